//! Sessions in a cluster with nodes of the first release, which ignore restrictions in `user.cfg` and have no allow-list.

use std::time::SystemTime;

use quorate_daemon::{
    client::{DaemonChannel, deadline},
    status,
};
use quorate_pki::token::unix_seconds;
use quorate_proto::config::v1::{GetStatusRequest, config_service_client::ConfigServiceClient};
use quorate_types::NodeName;
use tonic::{Code, Status};

use super::{accounts::Denial, login, sessions::Sessions, users::ROOT};
use crate::{auth::Caller, client::READ, refusal::prefixed, route};

/// Checks a user for whom another node calls, and lowers its role to the one that it has here. A user that this replica does not know
/// yet keeps the role that the other node gave it.
///
/// # Errors
/// UNAUTHENTICATED, reason `LOGIN_REFUSED`; or why the accounts cannot be read.
pub async fn check_forwarded_user(sessions: &Sessions, user: &mut Caller) -> Result<(), Status> {
    let Caller::User { name, role, .. } = user else { return Ok(()) };
    if name == ROOT {
        return Ok(());
    }
    match sessions.accounts().await?.role(name, unix_seconds(SystemTime::now())) {
        Ok(own) => *role = own.min(*role),
        Err(Denial::Unknown) => {}
        Err(denial) => return Err(login::denied(name, &denial)),
    }
    Ok(())
}

/// Whether this is a session's call that the serving node has to validate against the allow-list.
#[must_use]
pub fn needs_allow_list(caller: &Caller, path: &str) -> bool {
    matches!(caller, Caller::User { .. })
        && matches!(
            route::split(path),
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
/// FAILED_PRECONDITION, reason `NODE_OUTDATED`; or why the node does not answer.
pub async fn check_target(node: &NodeName, channel: DaemonChannel) -> Result<(), Status> {
    let answer = ConfigServiceClient::new(channel).get_status(deadline(GetStatusRequest {}, READ)).await;
    let answer =
        answer.map_err(|why| prefixed(&format!("cannot query the release of node '{node}'"), &why))?;
    if answer.into_inner().local_level > 0 {
        return Ok(());
    }
    let message = format!(
        "node '{node}' runs a release that cannot validate this call of a web login; upgrade it, or use the command line on a node"
    );
    Err(status::error(Code::FailedPrecondition, "NODE_OUTDATED", message, [("node", node)]))
}
