//! A corosync.conf that has been read, and is about to be changed.

use corosync_conf::{ClusterConf, ConfErrors, Tree};
use quorate_types::Reason;

use crate::{
    checks::NOTHING_CHANGED,
    error::{Error, Result},
};

/// The cluster's corosync.conf as read from the config store.
#[derive(Debug)]
pub struct CurrentConf {
    /// Version of the file in the store.
    pub file_version: u64,
    /// Syntax tree; an update modifies this.
    pub tree: Tree,
    /// Validated form of the file as it was read.
    pub conf: ClusterConf,
}

impl CurrentConf {
    /// Parses the file. `file_version` is 0 if it is not in the store yet.
    ///
    /// # Errors
    /// FAILED_PRECONDITION, reason `CONFIGURATION_INVALID`.
    pub fn parse(what: &str, text: &str, file_version: u64) -> Result<Self> {
        let parsed = Tree::parse(text).map_err(ConfErrors::from);
        let checked = parsed.and_then(|tree| Ok((ClusterConf::from_tree(&tree)?, tree)));
        let (conf, tree) = checked.map_err(|errors| {
            let message =
                format!("{what}: the cluster's corosync.conf is invalid, {NOTHING_CHANGED}: {errors}");
            Error::precondition(Reason::ConfigurationInvalid, message)
        })?;
        Ok(Self { file_version, tree, conf })
    }

    /// The `config_version` of the next update.
    #[must_use]
    pub fn next_version(&self) -> u64 {
        self.conf.totem.config_version.saturating_add(1)
    }
}
