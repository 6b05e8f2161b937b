//! Member side of `pvecm add --force`: a reinstalled node replaces the offline member of the same name.
//!
//! The member's ID, votes and directory stay. One transaction revokes what the old installation holds: its certificate, its SSH
//! keys and the ring key. The votes are never taken away, so an interrupted join leaves only an offline member, and can be
//! repeated. The replication protocol discounts the votes of an empty replica until it is in sync.

use corosync_conf::{ClusterConf, Node};
use quorate_client::Transaction;
use quorate_daemon::scoped::{self, ScopedIp};
use quorate_formats::ssh_keys::{self, KEY_FILES};
use quorate_pki::{fingerprint::Fingerprint, paths};
use quorate_types::{NodeId, Reason};

use super::{
    candidate::{self, Candidate, ClusterView},
    create::make_directories,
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

/// The metadata without which a joining node of release 0.2.1 assumes that this member cannot replace a node.
const REPLACEABLE: &str = "replaceable";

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
    // --force has other uses, and an unrelated host may have the same name.
    let is_its_address =
        |address: &String| candidate.addresses.iter().any(|new| scoped::ip_of(address) == Some(new.ip));
    let is_same_host = known.addresses.values().any(is_its_address)
        || view.gateways.get(name.as_str()) == Some(&candidate.gateway.to_string());
    if !is_same_host && candidate.node_id.is_none() && !checks.has(Reason::NodeOnline) {
        let why = format!(
            "the cluster's offline node '{name}' has other addresses; if this node is its new installation, confirm that \
                 with --nodeid {id}; otherwise give this node another name with 'pvecm rename'"
        );
        checks.fail(Reason::NodeNameTaken, name, why).with("node_id", id).with(REPLACEABLE, true);
    }
}

/// Takes an old installation out of the ring, which it can enter until the key is rotated.
///
/// # Errors
/// `NODE_REMOVED` if this node was replaced; a config store error.
pub(super) async fn leave_if_replaced(node: &LocalNode) -> Result<()> {
    let own = Fingerprint::of(&node.identity.current().chain[0]).to_string();
    let records = record::all(&node.store).await?;
    if !records.iter().any(|(_, _, record)| record.is_replacement() && record.certificate == own) {
        return Ok(());
    }
    let message = "this node was replaced by a new installation; power it off, or run 'pvecm separate'";
    tracing::error!("{message}");
    node.leave_ring().await;
    Err(Error::precondition(Reason::NodeRemoved, message))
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
    make_directories(node, name).await.context(what)?;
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
        if blocker.is_none() {
            rekey::add(&mut transaction, &current);
        }
        let key_due = blocker.as_ref().is_some_and(RotationBlocker::is_temporary);
        add_record(node, (&known, &current), key_due, &mut transaction).await.context(what)?;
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

/// Removes the SSH keys of the old installation, and replaces the session key that it knows.
async fn credentials(node: &LocalNode, known: &Node) -> Result<Transaction> {
    let addresses: Vec<String> = known.addresses.values().cloned().collect();
    let mut transaction = Transaction::default();
    super::session_key::replace(&node.store, &mut transaction).await?;
    for path in KEY_FILES {
        let Some(file) = node.store.get(path).await? else { continue };
        if let Some((rest, _)) = ssh_keys::without(&file.text(), known.name.as_str(), &addresses) {
            transaction.put(path, rest, Some(file.version));
        }
    }
    Ok(transaction)
}

/// Records the old installation's certificate, and whether the key rotation is deferred.
async fn add_record(
    node: &LocalNode,
    (known, current): (&Node, &CurrentConf),
    key_due: bool,
    transaction: &mut Transaction,
) -> Result<()> {
    let removed = RemovalRecord {
        name: known.name.to_string(),
        node_id: known.id.get(),
        addresses: Vec::new(),
        config_version: current.next_version(),
        removed: quorate_daemon::clock::now(),
        removed_by: node.name.to_string(),
        certificate: remove::certificate(node, known.name.as_str()).await?,
        key_due,
    };
    node.store.create_dir_all(&removed.archive()).await?;
    transaction.put(record::path(&removed.archive()), removed.to_json(), None);
    Ok(())
}

fn set_addresses(current: &mut CurrentConf, known: &Node, candidate: &Candidate) -> Result<()> {
    for ((&link, old), new) in known.addresses.iter().zip(&candidate.addresses) {
        if old.parse::<ScopedIp>().ok() != Some(*new) {
            current
                .tree
                .set_address(known.name.as_str(), link, &new.to_string())
                .map_err(Error::invalid_argument)?;
        }
    }
    Ok(())
}
