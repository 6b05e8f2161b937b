//! What a plugin needs from the node on which it runs.

use std::{
    collections::BTreeMap,
    fmt::{self, Debug},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use crate::Error;

/// The least time for which a [`ClusterLock`] stays exclusive, even if its holder loses quorum.
pub const LOCK_VALIDITY: Duration = Duration::from_secs(90);

/// The node that uses a storage.
#[derive(Clone)]
pub struct Host {
    /// The paths of `storage.cfg` are below it. Devices are not.
    pub root: PathBuf,
    /// The files of the config store that the storage needs, such as its password, by their paths there.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// Serializes changes to the metadata of shared LVM.
    pub cluster_lock: Arc<dyn ClusterLock>,
}

impl Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").field("root", &self.root).finish_non_exhaustive()
    }
}

/// A lock per storage that excludes all other nodes and threads.
pub trait ClusterLock: Debug + Send + Sync {
    /// Blocks until it has the lock. Dropping the result releases it.
    ///
    /// # Errors
    /// [`Error::Unusable`] without quorum, or if the lock stays taken.
    fn acquire(&self, storage: &str) -> Result<Box<dyn Send>, Error>;
}
