//! Member side of a join, phase two (`ConfirmNode`): promotes a non-voting node that is in the ring and in sync.

use quorate_pki::paths;
use quorate_proto::gateway::v1::ConfirmNodeRequest;
use quorate_types::{NodeName, Reason};
use tonic::Code;

use super::{online, voting};
use crate::{
    LocalNode, copies,
    corosync::{self, Change, CurrentConf},
    error::{Context as _, Error, Result},
};

/// Gives `caller` its votes, deletes its joining marker and waits until quorumd counts them. Returns the resulting
/// `config_version`. Idempotent: only a node without votes gets any.
///
/// # Errors
/// PERMISSION_DENIED if the request names another node; FAILED_PRECONDITION with `NOT_QUORATE`, `NODE_NOT_IN_RING` or
/// `NODE_NOT_LISTED`; `CONF_ROLLED_BACK`; a config store error.
pub async fn promote(node: &LocalNode, caller: &NodeName, request: &ConfirmNodeRequest) -> Result<u64> {
    own_name(caller, &request.node_name, "ConfirmNode")?;
    let what = format!("cannot confirm node '{caller}'");
    let votes = node.require_quorum(&what).await?;
    let online = online(&votes);
    let changed = corosync::update(node, &what, |current: &mut CurrentConf| {
        let known = current.conf.node_named(caller.as_str()).ok_or_else(|| not_listed(&what, caller))?;
        if !online.contains(&known.id.get()) {
            return Err(not_in_ring(&what, caller, known.id.get()));
        }
        if known.votes > 0 || request.votes == 0 {
            return Ok(Change::Unchanged(()));
        }
        current.tree.set_votes(caller.as_str(), request.votes).map_err(Error::invalid_argument)?;
        Ok(Change::Write(()))
    })
    .await?;
    node.store.delete(&paths::joining(caller.as_str()), None).await.context(&what)?;
    if request.votes > 0 {
        let counted = voting::wait_for_votes(node, caller);
        copies::unless_rolled_back(&node.store, &what, changed.config_version, counted).await?;
    }
    tracing::info!(name = %caller, votes = request.votes, config_version = changed.config_version, "node confirmed");
    Ok(changed.config_version)
}

/// A node may promote or withdraw only itself.
pub(super) fn own_name(caller: &NodeName, named: &str, method: &str) -> Result<()> {
    if caller.as_str() == named {
        return Ok(());
    }
    let message =
        format!("{method} for node '{named}' requires that node's certificate, but the caller is '{caller}'");
    let metadata = [("caller", caller.as_str()), ("node", named)];
    Err(Error::new(Code::PermissionDenied, Reason::ForeignCertificate, message).with_all(metadata))
}

fn not_listed(what: &str, name: &NodeName) -> Error {
    let message = format!("{what}: it is not in corosync.conf; join again with a new token");
    Error::precondition(Reason::NodeNotListed, message).with("node", name)
}

fn not_in_ring(what: &str, name: &NodeName, id: u32) -> Error {
    let message = format!("{what}: it is not in this member's ring yet; nothing was changed");
    let metadata = [("node", name.to_string()), ("node_id", id.to_string())];
    Error::precondition(Reason::NodeNotInRing, message).with_all(metadata)
}
