//! Member side of `pvecm add --force`: a reinstalled node replaces the offline member of the same name.
//!
//! The member's ID, votes and directory stay. One transaction revokes what the old installation holds: its certificate, its SSH
//! keys and the ring key. The votes are never taken away, so an interrupted join leaves only an offline member, and can be
//! repeated. The replication protocol discounts the votes of an empty replica until it is in sync.

use std::{net::IpAddr, time::SystemTime};

use corosync_conf::{ClusterConf, Node};
use quorate_client::Transaction;
use quorate_formats::ssh_keys::{self, KEY_FILES};
use quorate_pki::{paths, token::unix_seconds};
use quorate_types::{NodeId, Reason};
use tonic::Code;

use super::{
    candidate::{self, Candidate, ClusterView},
    create::make_guest_directories,
    online,
    rekey::{self, RotationBlocker},
    remove::{
        self,
        record::{self, RemovalRecord},
    },
};
use crate::{
    LocalNode,
    checks::Checks,
    corosync::{self, Changed, Committed, CurrentConf},
    error::{Context as _, Error, Result},
};

/// The member that the candidate asks to replace. A node whose first join never completed is admitted anew instead.
pub(super) fn target<'a>(
    conf: &'a ClusterConf,
    candidate: &Candidate,
    view: &ClusterView,
) -> Option<&'a Node> {
    let is_joining = |known: &Node| known.votes == 0 && view.joining.contains_key(known.name.as_str());
    conf.node_named(candidate.name.as_str()).filter(|known| candidate.replace && !is_joining(known))
}

/// Checks that `known` can be replaced.
pub(super) fn check(known: &Node, candidate: &Candidate, view: &ClusterView, checks: &mut Checks) {
    let Node { name, id, .. } = known;
    if view.online.contains(&id.get()) {
        let why = format!(
            "the member '{name}' (ID {id}) is online, so this node cannot replace it; power it off for good, or give \
             this node another name with 'pvecm rename'"
        );
        checks.fail(Reason::NodeOnline, name, why);
    }
    if let Some(wanted) = candidate.node_id.filter(|wanted| wanted != id) {
        let why = format!("the member '{name}' has the ID {id}, not {wanted}; omit --nodeid to replace it");
        checks.fail(Reason::NodeIdDiffers, name, why);
    }
}

/// Checks that the old installation is not merely cut off from the ring: it could still run the node's guests.
pub(super) async fn check_gone(
    node: &LocalNode,
    known: &Node,
    candidate: &Candidate,
    view: &ClusterView,
    checks: &mut Checks,
) {
    let elsewhere = view.gateways.get(known.name.as_str()).filter(|at| **at != candidate.gateway.to_string());
    if let Some(address) = elsewhere
        && !checks.has(Reason::NodeOnline)
        && node.connect(known).await.is_ok()
    {
        let name = &known.name;
        let why = format!(
            "the member '{name}' still responds at {address} and may run guests; power it off for good"
        );
        checks.fail(Reason::NodeOnline, name, why);
    }
}

/// Commits the replacement. Why the ring key was not rotated, if it was not, is added to `warnings`.
///
/// # Errors
/// The failed checks, if the cluster has changed since the validation; a config store error.
pub(super) async fn commit(
    node: &LocalNode,
    what: &str,
    candidate: &Candidate,
    (view, certificate): (ClusterView, &str),
    warnings: &mut Vec<String>,
) -> Result<Changed<NodeId>> {
    let (name, mut view) = (candidate.name.as_str(), view);
    make_guest_directories(node, name).await.context(what)?;
    for _ in 0..corosync::TRIES {
        let mut current = corosync::read(node, what).await?;
        let votes = node.require_quorum(what).await?;
        view.online = online(&votes);
        let mut checks = Checks::default();
        candidate::check(&current.conf, candidate, &view, &mut checks);
        checks.finish(what)?;
        let Some(known) = target(&current.conf, candidate, &view).cloned() else { break };

        let mut transaction = credentials(node, &known).await.context(what)?;
        transaction.put(paths::certificate(name), certificate.to_owned(), None);
        transaction.put(paths::gateway(name), format!("{}\n", candidate.gateway), None);
        let blocker = rekey::is_possible(&current.conf, &votes, Some(name)).err();
        match &blocker {
            None => rekey::add(&mut transaction, &current),
            Some(blocker) if blocker.is_temporary() => {
                defer_rotation(node, &known, &current, &mut transaction).await.context(what)?;
            }
            Some(_) => {}
        }
        set_addresses(&mut current, &known, candidate)?;
        let written = corosync::commit(node, what, &mut current, transaction).await?;
        if let Some(Committed { text, config_version }) = written {
            let message = format!("node '{name}' (id {}) replaced by a new installation", known.id);
            node.log("root@pam", &message).await;
            warnings.extend(blocker.as_ref().map(exposure));
            return Ok(Changed { value: known.id, text, config_version });
        }
    }
    Err(corosync::contended(what))
}

fn exposure(blocker: &RotationBlocker) -> String {
    format!("the old installation can still enter the ring, so do not start it: {}", blocker.describe())
}

/// Removes the SSH keys of the old installation.
async fn credentials(node: &LocalNode, known: &Node) -> Result<Transaction> {
    let addresses: Vec<String> = known.addresses.values().cloned().collect();
    let mut transaction = Transaction::default();
    for path in KEY_FILES {
        let Some(file) = node.store.get(path).await? else { continue };
        if let Some((rest, _)) = ssh_keys::without(&file.text(), known.name.as_str(), &addresses) {
            transaction.put(path, rest, Some(file.version));
        }
    }
    Ok(transaction)
}

/// Records the old installation as removed, which makes the members rotate the key once all are online.
async fn defer_rotation(
    node: &LocalNode,
    known: &Node,
    current: &CurrentConf,
    transaction: &mut Transaction,
) -> Result<()> {
    let removed = RemovalRecord {
        name: known.name.to_string(),
        node_id: known.id.get(),
        addresses: known.addresses.values().cloned().collect(),
        config_version: current.next_version(),
        removed: unix_seconds(SystemTime::now()),
        removed_by: node.name.to_string(),
        certificate: remove::certificate(node, known.name.as_str()).await?,
        key_due: true,
    };
    node.store.create_dir_all(&removed.archive()).await?;
    transaction.put(record::path(&removed.archive()), removed.to_json(), None);
    Ok(())
}

fn set_addresses(current: &mut CurrentConf, known: &Node, candidate: &Candidate) -> Result<()> {
    for ((&link, old), new) in known.addresses.iter().zip(&candidate.addresses) {
        if old.parse::<IpAddr>().ok() != Some(*new) {
            let set = current.tree.set_address(known.name.as_str(), link, &new.to_string());
            set.map_err(|error| Error::without_reason(Code::InvalidArgument, error.to_string()))?;
        }
    }
    Ok(())
}
