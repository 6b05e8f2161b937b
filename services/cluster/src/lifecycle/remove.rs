//! Removes another node from the cluster. Source: pvecm(1), "Remove a Cluster Node".
//!
//! One transaction takes the node out of corosync.conf, archives its directory (`record.rs`), deletes its tokens and SSH keys
//! (`references.rs`) and rotates the ring key ([`rekey`]). That revokes its certificate and locks it out of the ring. A node
//! that is still in the ring would receive the new key, so in that case the rotation follows once it has left.

pub mod record;
pub(crate) mod references;

use std::time::Duration;

use corosync_conf::{ClusterConf, Node};
use futures_util::future::join_all;
use quorate_client::Transaction;
use quorate_pki::{ca, fingerprint::Fingerprint, paths};
use quorate_proto::{
    gateway::v1::{RemoveNodeRequest, RemoveNodeResponse},
    quorum::v1::{QuorumStatus, quorum_device::Vote, quorum_node::State},
};
use quorate_types::Reason;
use tonic::Code;

use self::{
    record::{DIRECTORY, RemovalRecord},
    references::References,
};
use super::{
    address, online,
    rekey::{self, RotationBlocker},
    session_key, voting,
};
use crate::{
    LocalNode,
    checks::Checks,
    copies,
    corosync::{self, CurrentConf},
    error::{Error, Result},
    nodes::replication,
};

/// Timeout for resolving the node's host names.
const LOOKUP: Duration = Duration::from_secs(2);

/// The validated removal.
struct Plan {
    present: CurrentConf,
    target: Node,
    is_online: bool,
    record: RemovalRecord,
    references: References,
    /// Whether the key is rotated in the same transaction.
    key: Result<(), RotationBlocker>,
    /// Missing parent directories of the archive.
    directories: Vec<&'static str>,
}

/// Removes a node by its name or one of its addresses, on behalf of `caller`.
///
/// # Errors
/// NOT_FOUND, reason `NODE_UNKNOWN`; FAILED_PRECONDITION, reason `NOT_IN_CLUSTER`, `NODE_IS_LOCAL`,
/// `NOT_QUORATE`, `NODE_ONLINE`, `QUORUM_WOULD_BE_LOST` or `REPLICATION_ROLE_MISMATCH`; `CONFIGURATION_CONTENDED`; a config store error.
pub async fn remove(
    node: &LocalNode,
    caller: &str,
    request: &RemoveNodeRequest,
) -> Result<RemoveNodeResponse> {
    let what = format!("cannot remove node '{}'", request.node);
    for _ in 0..corosync::TRIES {
        let mut plan = plan_removal(node, &what, request).await?;
        if request.validate_only {
            return Ok(plan.answer(plan.present.conf.totem.config_version, false));
        }
        let Some(config_version) = plan.write(node, &what).await? else { continue };
        let name = plan.target.name.as_str();
        tracing::info!(name, node_id = %plan.target.id, config_version, caller, "node removed");
        node.log(caller, &format!("node '{name}' (id {}) removed from the cluster", plan.target.id)).await;
        plan.move_the_rest(node).await;
        let removed = voting::wait_for_removal(node, plan.target.id);
        let applied = copies::unless_rolled_back(&node.store, &what, config_version, removed).await;
        applied.map_err(|error| {
            if !error.is(Reason::ConfRolledBack) {
                let key = if plan.key.is_ok() { "" } else { "the ring key is unchanged, and " };
                return error.outcome(format!("{key}the removal was committed but may have been rolled back; repeat the command if 'pvecm nodes' lists the node"));
            }
            let archive = plan.record.archive();
            error.outcome(format!("the node is listed again, but its certificate is revoked and its files are in {archive}; fix the cause and repeat the command"))
        })?;
        let key_changed = plan.key.is_ok() || plan.is_online && rotate_key(node).await;
        return Ok(plan.answer(config_version, key_changed));
    }
    Err(corosync::contended(&what))
}

async fn plan_removal(node: &LocalNode, what: &str, request: &RemoveNodeRequest) -> Result<Plan> {
    let present = corosync::read(node, what).await?;
    let target = find(&present.conf, &request.node, what)?.clone();
    let votes = node.require_quorum(what).await?;
    let is_online = online(&votes).contains(&target.id.get());
    let mut checks = Checks::default();
    check(node, &present.conf, &target, &votes, request.force, &mut checks);
    checks.finish(what)?;
    let name = target.name.as_str();
    copies::require_same(&node.store, &node.root, what, Some(name)).await?;
    let archive = record::archive(name, present.next_version());
    let addresses: Vec<String> = target.addresses.values().cloned().collect();
    let mut references = references::of(&node.store, name, &addresses, &archive).await?;
    let replicas = replication::remove(&node.store, name, quorate_daemon::clock::now()).await?;
    let mut checks = Checks::default();
    for vmid in replicas.stranded.iter().filter(|_| !request.force) {
        let why = format!(
            "it owns guest {vmid}, of which another node has a replica; recover the guest there with 'pvesr promote', or use --force"
        );
        checks.fail(Reason::ReplicationRoleMismatch, name, why);
    }
    checks.finish(what)?;
    references.withdraw(replicas);
    // A node that is still in the ring would receive the new key.
    let possible = rekey::is_possible(&present.conf, &votes, Some(name));
    let key = if is_online { possible.and(Err(RotationBlocker::TargetOnline)) } else { possible };
    let record = RemovalRecord {
        name: name.to_owned(),
        node_id: target.id.get(),
        addresses: with_resolved(addresses).await,
        config_version: present.next_version(),
        removed: quorate_daemon::clock::now(),
        removed_by: node.name.to_string(),
        certificate: certificate(node, name).await?,
        key_due: key.as_ref().is_err_and(RotationBlocker::is_temporary),
    };
    let there: Vec<String> =
        node.store.list_recursive("").await?.into_iter().map(|entry| entry.path).collect();
    let directories =
        ["priv", DIRECTORY].into_iter().filter(|needed| !there.iter().any(|path| path == needed));
    Ok(Plan { target, is_online, record, references, key, directories: directories.collect(), present })
}

/// Appends the IP addresses of host names: packets carry only addresses, and the name may not resolve later.
async fn with_resolved(mut addresses: Vec<String>) -> Vec<String> {
    let lookups: Vec<_> =
        addresses.iter().map(|name| tokio::time::timeout(LOOKUP, address::of_name(name))).collect();
    let answers = join_all(lookups).await;
    for found in answers.into_iter().flatten().flatten() {
        let found = found.to_string();
        if !addresses.iter().any(|known| same_address(known, &found)) {
            addresses.push(found);
        }
    }
    addresses
}

/// The preconditions of a removal.
fn check(
    node: &LocalNode,
    conf: &ClusterConf,
    target: &Node,
    votes: &QuorumStatus,
    force: bool,
    checks: &mut Checks,
) {
    let name = &target.name;
    if *name == node.name {
        let why = "it is the local node; run this command on another member";
        checks.fail(Reason::NodeIsLocal, name, why);
        return;
    }
    let is_online = online(votes).contains(&target.id.get());
    if is_online && !force {
        let why = "it is online; power it off permanently first (it should not return to this network with its old \
                   configuration), or use --force";
        checks.fail(Reason::NodeOnline, name, why);
    }
    let (present, expected) = votes_without(conf, target, votes);
    if is_online && present < expected / 2 + 1 {
        let why = format!(
            "without it {expected} votes are expected, of which {present} are present and {} are needed: the cluster would \
             lose quorum; bring offline members back or remove them first",
            expected / 2 + 1
        );
        checks.fail(Reason::QuorumWouldBeLost, name, why);
    }
}

/// The present and the expected votes after the removal, including the QDevice's.
fn votes_without(conf: &ClusterConf, target: &Node, votes: &QuorumStatus) -> (u32, u32) {
    let mut rest = conf.clone();
    rest.nodes.retain(|known| known.id != target.id);
    let of_arbiter = rest.device_votes().unwrap_or(0);
    let is_granted = votes.device.as_ref().is_some_and(|device| device.vote() == Vote::Granted);
    let granted = if is_granted { of_arbiter } else { 0 };
    let expected: u32 = rest.nodes.iter().map(|known| known.votes).sum();
    let present: u32 = votes
        .nodes
        .iter()
        .filter(|known| known.state() == State::Member && known.node_id != target.id.get())
        .map(|known| known.votes)
        .sum();
    (present.saturating_add(granted), expected.saturating_add(of_arbiter))
}

/// The fingerprint of a node's published certificate; empty if it has none.
pub(super) async fn certificate(node: &LocalNode, name: &str) -> Result<String> {
    let file = node.store.get(&paths::certificate(name)).await?;
    let found = file.and_then(|file| ca::certificates(&file.text()).ok());
    Ok(found.map(|found| Fingerprint::of(&found[0]).to_string()).unwrap_or_default())
}

impl Plan {
    /// Commits the removal with as many moves as fit in the transaction; `None` on a conflict.
    async fn write(&mut self, node: &LocalNode, what: &str) -> Result<Option<u64>> {
        let mut transaction = Transaction::default();
        self.directories.iter().for_each(|path| transaction.mkdir(*path));
        let archive = self.record.archive();
        transaction.mkdir(&archive);
        transaction.put(record::path(&archive), self.record.to_json(), None);
        if self.key.is_ok() {
            rekey::add(&mut transaction, &self.present);
        }
        session_key::replace(&node.store, &mut transaction).await?;
        transaction.append(self.references.credentials.clone());
        // Reserve one operation for corosync.conf.
        let room = Transaction::MAX_OPERATIONS.saturating_sub(transaction.len() + 1);
        let mut moves = self.references.moves.clone();
        transaction.append(moves.take(room));
        self.present.tree.remove_node(self.target.name.as_str()).map_err(Error::invalid_argument)?;
        let written = corosync::commit(node, what, &mut self.present, transaction).await?;
        self.references.moves = moves;
        Ok(written.map(|written| written.config_version))
    }

    /// Archives the files that did not fit in the transaction. The removal is committed, so a failure is only reported.
    async fn move_the_rest(&mut self, node: &LocalNode) {
        if let Err(error) = references::retire_vmids(&node.store, &self.references.vmids).await {
            tracing::warn!(%error, "cannot record the VMIDs of the removed node's guests");
        }
        while !self.references.moves.is_empty() {
            let some = self.references.moves.take(Transaction::MAX_OPERATIONS);
            if let Err(error) = node.store.transact(some).await {
                let name = &self.target.name;
                tracing::warn!(%name, reason = error.message(), "cannot archive the node's whole directory");
                self.references
                    .steps
                    .push(format!("part of nodes/{name} was not archived: {}", error.message()));
                return;
            }
        }
    }

    fn answer(&self, config_version: u64, key_changed: bool) -> RemoveNodeResponse {
        RemoveNodeResponse {
            config_version,
            hints: self.hints(key_changed),
            archive: self.record.archive(),
            key_changed,
            steps: self.steps(),
            guests: self.references.guests.clone(),
        }
    }

    fn steps(&self) -> Vec<String> {
        let name = &self.target.name;
        let mut steps = vec![
            format!(
                "node '{name}' (id {}, {} vote(s)) is removed from corosync.conf",
                self.target.id, self.target.votes
            ),
            format!("nodes/{name} is moved to {}/node; its certificate is revoked", self.record.archive()),
        ];
        steps.extend(self.references.steps.iter().cloned());
        steps.push(session_key::STEP.to_owned());
        steps.push(match &self.key {
            Ok(()) => "the ring key is rotated".to_owned(),
            Err(blocker) => blocker.describe(),
        });
        steps
    }

    /// Follow-up work for the operator.
    fn hints(&self, key_changed: bool) -> Vec<String> {
        let (name, archive) = (&self.target.name, self.record.archive());
        let effect = if self.present.conf.quorum.device.is_some() {
            "can get the QDevice's vote if it was the last to write before an override; in \
             that case keep it off, or block it on the QNetd server"
        } else {
            "cannot affect the cluster if it starts again"
        };
        let mut hints = vec![format!(
            "'{name}' {effect}; to reuse it, delete its \
             etc/corosync and var/lib/quorate or reinstall it, and join it with 'pvecm add'"
        )];
        if !key_changed && let Err(blocker) = &self.key {
            hints.push(blocker.describe());
        }
        if !self.references.exposed_tokens.is_empty() {
            hints.push(format!(
                "'{name}' knows the secrets of these API tokens, which an earlier release stored; replace them: {}",
                self.references.exposed_tokens.join(", ")
            ));
        }
        if let Some(file) = &self.references.guest_file {
            hints.push(format!(
                "{} guest(s) were configured on '{name}': {}; their configs are in {archive}/node; restore one with 'pvecm cfg \
                 mv {archive}/node/{file} nodes/NODE/{file}'",
                self.references.guests.len(),
                self.references.guests.join(", ")
            ));
        }
        hints.extend(
            self.references
                .named_in
                .iter()
                .map(|path| format!("{path} still references '{name}'; review it")),
        );
        hints.push(format!("delete {archive} when it is no longer needed: 'pvecm cfg rm -r {archive}'"));
        hints
    }
}

/// Rotates the key now that the node has left the ring. Returns whether it did.
async fn rotate_key(node: &LocalNode) -> bool {
    rekey::catch_up(node).await.unwrap_or_else(|error| {
        tracing::warn!(reason = error.message(), "the key rotation is deferred until all members are online");
        false
    })
}

fn find<'a>(conf: &'a ClusterConf, named: &str, what: &str) -> Result<&'a Node> {
    let by_address =
        || conf.nodes.iter().find(|node| node.addresses.values().any(|a| same_address(a, named)));
    conf.node_named(named).or_else(by_address).ok_or_else(|| {
        let known: Vec<&str> = conf.nodes.iter().map(|node| node.name.as_str()).collect();
        let message = format!(
            "{what}: no node of this cluster has that name or address; the nodes are {}",
            known.join(", ")
        );
        Error::new(Code::NotFound, Reason::NodeUnknown, message).with("known", known.join(","))
    })
}

fn same_address(one: &str, other: &str) -> bool {
    let parsed = quorate_daemon::scoped::ip_of;
    one.eq_ignore_ascii_case(other) || parsed(one).is_some_and(|address| parsed(other) == Some(address))
}

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::{QuorumDevice, QuorumNode};

    use super::*;

    const CONF: &str = "totem {\n version: 2\n cluster_name: demo\n config_version: 2\n}\nnodelist {\n node {\n \
        name: n1\n nodeid: 1\n ring0_addr: 10.0.0.1\n }\n node {\n name: n2\n nodeid: 2\n ring0_addr: fd00::2\n }\n}\n\
        quorum {\n provider: corosync_votequorum\n}\n";

    #[test]
    fn the_votes_of_an_arbiter_are_expected_and_present_while_it_grants_them() {
        let mut conf = ClusterConf::parse(CONF).unwrap();
        conf.quorum.device = Some(corosync_conf::Device { votes: Some(1), ..Default::default() });
        let member =
            |node_id| QuorumNode { node_id, votes: 1, state: State::Member.into(), ..QuorumNode::default() };
        for (vote, present) in [(Vote::Granted, 2), (Vote::Unreachable, 1)] {
            let device = Some(QuorumDevice { vote: vote.into(), ..QuorumDevice::default() });
            let votes = QuorumStatus { nodes: vec![member(1), member(2)], device, ..QuorumStatus::default() };
            assert_eq!(votes_without(&conf, &conf.nodes[1], &votes), (present, 2));
        }
    }

    #[tokio::test]
    async fn a_host_name_is_recorded_with_its_addresses_and_an_address_once() {
        let recorded = with_resolved(vec!["localhost".into()]).await;
        assert!(recorded[0] == "localhost" && recorded.contains(&"127.0.0.1".to_owned()), "{recorded:?}");
        assert_eq!(with_resolved(vec!["fd00:0::2".into()]).await, ["fd00:0::2"]);
    }

    #[test]
    fn a_node_is_found_by_name_and_by_any_spelling_of_an_address() {
        let conf = ClusterConf::parse(CONF).unwrap();
        for named in ["n2", "fd00::2", "fd00:0:0::2"] {
            assert_eq!(find(&conf, named, "x").unwrap().id.get(), 2, "{named}");
        }
    }

    #[test]
    fn an_unknown_node_is_refused_with_those_that_are_known() {
        let conf = ClusterConf::parse(CONF).unwrap();
        let error = find(&conf, "n9", "cannot remove node 'n9'").unwrap_err();
        assert_eq!(error.code(), Code::NotFound);
        assert!(error.message().ends_with("the nodes are n1, n2"), "{}", error.message());
    }
}
