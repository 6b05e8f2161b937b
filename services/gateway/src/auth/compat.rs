//! Sessions in a cluster with nodes of the first release, which ignore restrictions in `user.cfg` and have no allow-list.

use quorate_client::ConfigStore;
use quorate_daemon::client::DaemonChannel;
use quorate_types::NodeName;

use super::Caller;
use crate::{error::Error, proxy::local};

/// Whether this is a session's call that the serving node has to validate against the allow-list.
#[must_use]
pub fn needs_allow_list(caller: &Caller, path: &str) -> bool {
    matches!(caller, Caller::User { .. })
        && matches!(
            local::split(path),
            Some(
                (
                    "quorate.config.v1.ConfigService",
                    "Put" | "Mkdir" | "Rename" | "Delete" | "Touch" | "Transact"
                ) | ("quorate.guest.v1.GuestService", "Create" | "SetConfig" | "RollbackSnapshot")
                    | ("quorate.guest.v1.BackupService", "Backup" | "CloneGuest")
                    | ("quorate.gateway.v1.DiagnosticsService", _)
            )
        )
}

/// Checks that a node has the allow-list: it came with the release that reports a protocol level.
///
/// # Errors
/// [`Error::NodeOutdated`], or the error from querying the node.
pub async fn check_target(node: &NodeName, channel: DaemonChannel) -> Result<(), Error> {
    let status = ConfigStore::new(channel).status().await;
    let status = status
        .map_err(|error| Error::from(error).context(format!("cannot query the release of node '{node}'")))?;
    if status.local_level > 0 { Ok(()) } else { Err(Error::NodeOutdated(node.clone())) }
}
