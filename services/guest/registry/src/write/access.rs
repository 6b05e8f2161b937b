//! The values that prove that a guest's configuration may be written.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use quorate_client::Transaction;
use quorate_formats::guest::VmConfig;
use quorate_types::Vmid;
use tokio::sync::OwnedMutexGuard;

use super::{Change, Permissions, Write};
use crate::{Error, LoadedConfig};

/// The in-memory lock that serializes the operations on one guest. It is released when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct GuestLock {
    pub(crate) vmid: Vmid,
    _held: Arc<OwnedMutexGuard<()>>,
}

impl GuestLock {
    pub(crate) fn new(vmid: Vmid, held: OwnedMutexGuard<()>) -> Self {
        Self { vmid, _held: Arc::new(held) }
    }
}

/// What a [`WriteGuard`] needs to be held until the write is committed.
pub type Permit = Option<Box<dyn Send + Sync>>;

/// Sees each change of a local guest's configuration before it is committed. Replication implements it.
pub trait WriteGuard: Send + Sync {
    /// Rejects the replacement of the first configuration by the second, or adds to `transaction` what must change with it.
    fn admit<'a>(
        &'a self,
        configs: (&'a LoadedConfig, &'a VmConfig),
        transaction: &'a mut Transaction,
    ) -> BoxFuture<'a, Result<Permit, Error>>;
}

/// The right to write one guest's configuration. Only an [admission](LoadedConfig::admit) yields it.
pub struct WriteAccess {
    pub(crate) vmid: Vmid,
    /// The guest lock, and the guard that each new content has to pass. A failover has neither.
    pub(crate) owner: Option<(GuestLock, Arc<dyn WriteGuard>)>,
}

impl WriteAccess {
    /// A change that succeeds only if the file is still `loaded`.
    ///
    /// # Panics
    /// If that is the configuration of another guest.
    pub fn write<'a>(&'a self, loaded: &'a LoadedConfig, change: Change<'a>) -> Write<'a> {
        assert_eq!(self.vmid, loaded.vmid, "a write needs the admission of its own guest");
        let (others, permissions) = (Transaction::default(), Permissions::Keep);
        Write { access: self, loaded, change, others, record: None, permissions }
    }

    /// The write that stores `loaded` as the caller has changed it.
    pub fn save<'a>(&'a self, loaded: &'a LoadedConfig) -> Write<'a> {
        self.write(loaded, Change::Replace(&loaded.config))
    }
}
