//! Member side of a join's rollback: reverts [`admit`](super::admit).

use quorate_client::ConfigStore;
use quorate_pki::paths;
use quorate_proto::gateway::v1::WithdrawNodeRequest;
use quorate_types::{NodeName, Reason};

use super::promote::own_name;
use crate::{
    LocalNode,
    corosync::{self, Change, Changed, CurrentConf},
    error::{Error, Result},
};

/// Removes `caller` from corosync.conf unless it was promoted. Idempotent.
///
/// # Errors
/// PERMISSION_DENIED for another node's name; FAILED_PRECONDITION, reason `NOT_QUORATE` or
/// `NODE_CONFIRMED`; a config store error.
pub async fn withdraw(node: &LocalNode, caller: &NodeName, request: &WithdrawNodeRequest) -> Result<()> {
    own_name(caller, &request.node_name, "WithdrawNode")?;
    let what = format!("cannot withdraw node '{caller}'");
    node.require_quorum(&what).await?;
    let changed = unlist(node, &what, caller).await?;
    unpublish(&node.store, caller.as_str()).await;
    tracing::info!(name = %caller, config_version = changed.config_version, "node withdrawn");
    Ok(())
}

/// Removes a non-voting node from corosync.conf.
pub(super) async fn unlist(node: &LocalNode, what: &str, name: &NodeName) -> Result<Changed<()>> {
    corosync::update(node, what, |current: &mut CurrentConf| {
        let Some(known) = current.conf.node_named(name.as_str()) else { return Ok(Change::Unchanged(())) };
        if known.votes > 0 {
            let message = format!(
                "{what}: it was confirmed with {} vote(s); remove it with 'pvecm delnode {name}'",
                known.votes
            );
            return Err(Error::precondition(Reason::NodeConfirmed, message).with("node", name));
        }
        current.tree.remove_node(name.as_str()).map_err(Error::invalid_argument)?;
        Ok(Change::Write(()))
    })
    .await
}

/// Deletes a node's published files. Best effort: they are unused without an entry in corosync.conf.
pub(super) async fn unpublish(store: &ConfigStore, name: &str) {
    for path in [paths::certificate(name), paths::gateway(name), paths::joining(name)] {
        if let Err(error) = store.delete(&path, None).await {
            tracing::warn!(path, code = ?error.status().code(), "cannot delete a file of the withdrawn node");
        }
    }
}
