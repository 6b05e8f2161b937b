//! Changes this node's name or address in node.toml, and restarts the daemons, which read it only when they start.

use std::io;

use futures_util::future::join_all;
use quorate_daemon::{node_edit, ownership, restart};
use quorate_types::Reason;
use tonic::Code;

use super::retry;
use crate::{
    LocalNode,
    error::{Error, Result},
};

/// All daemons but clusterd.
pub(super) const OTHER_DAEMONS: [&str; 8] =
    ["membershipd", "quorumd", "configd", "filterd", "guestd", "migrationd", "had", "gatewayd"];

fn failed(what: impl std::fmt::Display) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::new(Code::Internal, Reason::FileNotWritten, format!("cannot write {what}: {error}"))
}

/// Sets keys of node.toml.
pub(super) fn set(node: &LocalNode, settings: &[(&str, String)]) -> Result<()> {
    node_edit::set(&node.root, settings).map_err(failed(node.root.node_toml().display()))
}

/// Sets the name in node.toml and in the mark of ownership. The daemons can start after each of the writes.
pub(super) fn set_name(node: &LocalNode, old: &str, new: &str) -> Result<()> {
    let mark = node.root.owner_mark();
    ownership::transfer(&node.root, &[old, new]).map_err(failed(mark.display()))?;
    set(node, &[("name", new.to_owned())])?;
    ownership::transfer(&node.root, &[new]).map_err(failed(mark.display()))
}

/// Requests a restart of these daemons.
pub(super) fn restart(node: &LocalNode, daemons: &[&str]) -> Result<()> {
    let requested = daemons.iter().try_for_each(|daemon| restart::request(&node.root, daemon));
    requested.map_err(failed(node.root.run_dir().display()))
}

/// Restarts clusterd, which then resumes the procedure. Returns only an error.
pub(super) async fn restart_self(node: &LocalNode) -> Result<()> {
    restart(node, &[crate::NAME])?;
    std::future::pending().await
}

/// The other daemons that respond. An operator may have disabled some.
pub(super) async fn running(node: &LocalNode) -> Vec<String> {
    let responses = join_all(OTHER_DAEMONS.map(|daemon| node.daemons.health(daemon))).await;
    let running = OTHER_DAEMONS.into_iter().zip(responses).filter(|(_, response)| response.is_ok());
    running.map(|(daemon, _)| daemon.to_owned()).collect()
}

/// Waits until the new process of a daemon responds.
pub(super) async fn restarted(node: &LocalNode, daemon: &str) -> Result<()> {
    retry(|| async {
        if !restart::is_pending(&node.root, daemon) && node.daemons.health(daemon).await.is_ok() {
            return Ok(());
        }
        let message = format!("{daemon} has not restarted; see its log, and restart it");
        Err(Error::new(Code::Unavailable, Reason::DaemonUnavailable, message))
    })
    .await
}
