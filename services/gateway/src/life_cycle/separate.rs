//! This node leaves its cluster and goes on alone, without being installed anew. Source: pvecm(1),
//! "Separate a Node Without Reinstalling".
//!
//! 1. Check everything; nothing is changed if anything fails.
//! 2. Note it (`separate/pending.rs`): from here on there is no way back, and whoever finds the note goes on.
//! 3. Leave the ring, and remove what the daemons start it with: the tree is this node's own now.
//! 4. Remove from the tree what is the cluster's (`separate/leftovers.rs`), corosync.conf last: with it configd forgets the
//!    epochs, so that this tree never has a say in another cluster's.
//! 5. Take a certificate of its own.
//!
//! Steps 3 to 5 do nothing where they were done before. The members need not be asked: whatever they do, this node has nothing
//! left by which it could take part.

mod high_availability;
pub(super) mod leftovers;
pub mod pending;
mod storages;

use std::{path::Path, time::SystemTime};

use corosync_conf::ClusterConf;
use quorate_daemon::status;
use quorate_proto::{
    gateway::v1::{SeparateNodeRequest, SeparateNodeResponse},
    quorum::v1::{QuorumStatus, quorum_node::State},
};
use tonic::{Code, Status};

use self::{leftovers::Leftovers, pending::Pending};
use super::{ThisNode, create::identity_failed, join, local::file_failed, ready};
use crate::{
    files,
    refusal::{Checks, prefixed},
    roster,
    tree::COROSYNC_CONF,
};

/// Separates this node from its cluster.
///
/// # Errors
/// FAILED_PRECONDITION, reason `NOT_IN_CLUSTER`, `JOIN_UNDER_WAY`, `HA_GUESTS`, `DISKS_SHARED` or `STORAGES_UNREADABLE`, when nothing was changed; what
/// a daemon says, or INTERNAL for a file, when it must be called again.
pub async fn separate(
    node: &ThisNode,
    request: &SeparateNodeRequest,
) -> Result<SeparateNodeResponse, Status> {
    let what = "cannot separate this node";
    let _busy = node.begin(what)?;
    let (plan, pending) = match Pending::read(&node.root)? {
        Some(pending) => (resumed(node, &pending), pending),
        None => make(node, what, request).await?,
    };
    if !request.validate_only {
        pending.write(&node.root)?;
        carry_out(node).await.map_err(|status| half_way(&status))?;
        tracing::info!(cluster = pending.cluster, "this node was separated from its cluster");
    }
    Ok(plan)
}

/// All checks, and what there is to be told.
async fn make(
    node: &ThisNode,
    what: &str,
    request: &SeparateNodeRequest,
) -> Result<(SeparateNodeResponse, Pending), Status> {
    let file = node.tree.read(COROSYNC_CONF).await;
    let file = file.map_err(|status| prefixed(&format!("{what}: cannot read the tree"), &status))?;
    let Some(text) = roster::local_conf(&node.root).or_else(|| file.map(|file| file.text())) else {
        let message = format!("{what}: it is in no cluster; nothing was changed");
        return Err(status::error(Code::FailedPrecondition, "NOT_IN_CLUSTER", message, [("", ""); 0]));
    };
    // One that cannot be read is no reason to stay.
    let conf = ClusterConf::parse(&text).ok();
    let mut checks = Checks::default();
    if join::pending::Pending::read(&node.root)?.is_some() {
        let why = "it is just joining; wait until that has ended, or is taken back";
        checks.fail("JOIN_UNDER_WAY", &node.name, why);
    }
    high_availability::check(node, &mut checks).await?;
    let mut warnings = storages::check(node, request.force, &mut checks).await?;
    checks.finish(what)?;
    if let Ok(votes) = ready::votes_now(&node.daemons).await {
        warnings.extend(lost_quorum(&votes));
    }
    let cluster = conf.as_ref().map_or_else(String::new, |conf| conf.totem.cluster_name.clone());
    let Leftovers { steps, .. } = leftovers::of(&node.tree, node.name.as_str()).await?;
    let first =
        format!("this node leaves the ring of cluster '{cluster}'; its keys and corosync.conf are removed");
    let steps = std::iter::once(first).chain(steps).collect();
    let hints = hints(node, &cluster);
    let plan = SeparateNodeResponse {
        cluster_name: cluster.clone(),
        steps,
        warnings,
        hints,
        resumed: false,
        node_name: node.name.to_string(),
    };
    Ok((plan, Pending { cluster }))
}

fn resumed(node: &ThisNode, pending: &Pending) -> SeparateNodeResponse {
    let cluster = &pending.cluster;
    SeparateNodeResponse {
        cluster_name: cluster.clone(),
        steps: vec![format!("the separation from cluster '{cluster}', which was interrupted, is completed")],
        warnings: Vec::new(),
        hints: hints(node, cluster),
        resumed: true,
        node_name: node.name.to_string(),
    }
}

fn hints(node: &ThisNode, cluster: &str) -> Vec<String> {
    let name = &node.name;
    vec![
        format!(
            "cluster '{cluster}' still counts this node: on one of its members, 'pvecm delnode {name}'; if they have no quorum, \
             'pvecm expected' first"
        ),
        "'pvecm create' or 'pvecm add' makes this node a member of another cluster".to_owned(),
    ]
}

/// What the others lose, if they lose their quorum.
fn lost_quorum(votes: &QuorumStatus) -> Option<String> {
    let others = votes.nodes.iter().filter(|known| known.node_id != votes.node_id);
    let stay: u32 = others.filter(|known| known.state() == State::Member).map(|known| known.votes).sum();
    (votes.quorate && stay < votes.quorum).then(|| {
        format!(
            "the cluster loses its quorum: {stay} of {} expected votes stay, {} are needed",
            votes.expected_votes, votes.quorum
        )
    })
}

/// Steps 3 to 5, and the end of the note.
async fn carry_out(node: &ThisNode) -> Result<(), Status> {
    if roster::local_conf(&node.root).is_some() {
        node.leave_ring().await;
    }
    leave(node).await?;
    leftovers::remove(&node.tree, node.name.as_str()).await?;
    if node.root.corosync_conf().exists() {
        // configd was about to bring another corosync.conf into force when it was told that there is none.
        leave(node).await?;
    }
    let own = node.identity.leave_cluster(&node.subject(), SystemTime::now());
    own.map_err(|error| identity_failed(&error))?;
    Pending::remove(&node.root)
}

/// Removes what the ring starts with, and tells the daemons.
async fn leave(node: &ThisNode) -> Result<(), Status> {
    for path in [node.root.corosync_conf(), node.root.authkey(), node.root.qdevice_credentials()] {
        // Beside those in use: a configuration on its way, and files half written.
        let beside = [
            path.with_added_extension("prepared"),
            path.with_added_extension("new"),
            path.with_extension("new"),
        ];
        std::iter::once(&path).chain(&beside).try_for_each(|path| remove(path))?;
    }
    node.reload_ring().await?;
    node.reload_config(false).await.map(drop)
}

fn remove(path: &Path) -> Result<(), Status> {
    files::remove(path).map_err(|error| file_failed(&error))
}

fn half_way(status: &Status) -> Status {
    let prefix =
        "this node is separated in part; remove the cause and run 'pvecm separate' again, which goes on";
    prefixed(prefix, status)
}

/// Whether this node was separated by hand: no corosync.conf is left, neither its own nor the tree's.
///
/// # Errors
/// What configd says.
pub async fn was_done_by_hand(node: &ThisNode) -> Result<bool, Status> {
    let is_gone = roster::local_conf(&node.root).is_none() && node.tree.read(COROSYNC_CONF).await?.is_none();
    Ok(is_gone && Pending::read(&node.root)?.is_none())
}

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::QuorumNode;

    use super::*;

    #[test]
    fn the_loss_of_the_others_quorum_is_told_before() {
        let votes = |present: u32| QuorumStatus {
            quorate: true,
            node_id: 3,
            expected_votes: 3,
            quorum: 2,
            nodes: (1..=3)
                .map(|node_id| QuorumNode {
                    node_id,
                    votes: 1,
                    state: if node_id <= present || node_id == 3 { State::Member } else { State::Dead }
                        .into(),
                    ..QuorumNode::default()
                })
                .collect(),
            ..QuorumStatus::default()
        };
        assert_eq!(lost_quorum(&votes(2)), None);
        let told = lost_quorum(&votes(1)).unwrap();
        assert!(told.ends_with("1 of 3 expected votes stay, 2 are needed"), "{told}");
    }
}
