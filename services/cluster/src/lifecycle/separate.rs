//! Takes this node out of its cluster and makes it standalone. Source: pvecm(1), "Separate a Node Without Reinstalling".
//!
//! 1. Check all preconditions.
//! 2. Write the journal (`journal.rs`). From here on the separation only rolls forward.
//! 3. Leave the ring, and delete the local corosync.conf and keys.
//! 4. Delete the cluster's data from the config store (`cleanup.rs`), corosync.conf last. That makes configd forget its
//!    epochs, so this replica can never win a synchronization in another cluster.
//! 5. Install a self-signed certificate.
//!
//! Steps 3 to 5 are idempotent. The other members are not contacted: this node keeps no credentials with which to rejoin.

pub(super) mod cleanup;
pub(crate) mod ha;
pub mod journal;
mod replication;
mod storages;

use corosync_conf::ClusterConf;
use quorate_proto::{
    gateway::v1::{SeparateNodeRequest, SeparateNodeResponse},
    quorum::v1::{QuorumStatus, quorum_node::State},
};
use quorate_types::Reason;

use self::{cleanup::Cleanup, journal::SeparationJournal};
use super::join::journal::JoinJournal;
use crate::{
    LocalNode,
    checks::Checks,
    corosync::COROSYNC_CONF,
    error::{Context as _, Error, Result},
    files,
    lifecycle::journal::Journal as _,
};

/// Separates this node from its cluster.
///
/// # Errors
/// FAILED_PRECONDITION with `NOT_IN_CLUSTER`, `JOIN_UNDER_WAY`, `HA_GUESTS`, `QUORUM_WOULD_BE_LOST`, `DISKS_SHARED`,
/// `STORAGES_UNREADABLE` or `REPLICATION_UNSUPPORTED`, before any change. After any other error the call must be repeated.
pub async fn separate(node: &LocalNode, request: &SeparateNodeRequest) -> Result<SeparateNodeResponse> {
    let what = "cannot separate this node";
    let _busy = node.begin(what).await?;
    let (plan, journal) = match SeparationJournal::read(&node.root)? {
        Some(journal) => (resumed(node, &journal), journal),
        None => plan_separation(node, what, request).await?,
    };
    if !request.validate_only {
        journal.write(&node.root)?;
        execute(node).await.context(INCOMPLETE)?;
        tracing::info!(cluster = journal.cluster, "this node was separated from its cluster");
    }
    Ok(plan)
}

/// Checks the preconditions and builds the response.
async fn plan_separation(
    node: &LocalNode,
    what: &str,
    request: &SeparateNodeRequest,
) -> Result<(SeparateNodeResponse, SeparationJournal)> {
    let file = node.store.get(COROSYNC_CONF).await;
    let file = file.context(format!("{what}: cannot read the config store"))?;
    let Some(text) = node.local_conf().or_else(|| file.map(|file| file.text())) else {
        let message = format!("{what}: it is not in a cluster; nothing was changed");
        return Err(Error::precondition(Reason::NotInCluster, message));
    };
    // An invalid corosync.conf does not prevent the separation.
    let conf = ClusterConf::parse(&text).ok();
    let mut checks = Checks::default();
    if JoinJournal::read(&node.root)?.is_some() {
        let why = "a join is in progress; wait until it completes or is rolled back";
        checks.fail(Reason::JoinUnderWay, &node.name, why);
    }
    ha::check(node, &mut checks).await?;
    let mut warnings = storages::check(node, request.force, &mut checks).await?;
    let leeway = (request.force, node.store.is_writable().await);
    warnings.extend(replication::check(&node.store, node.name.as_str(), leeway, &mut checks).await?);
    let votes = node.daemons.quorum_status().await;
    if let (Ok(votes), false) = (&votes, request.force) {
        ha::check_quorum(node, votes, &mut checks).await?;
    }
    checks.finish(what)?;
    match votes {
        Ok(votes) => warnings.extend(lost_quorum(&votes)),
        Err(_) => warnings.push(
            "quorumd does not respond: check that the other nodes keep quorum without this one".to_owned(),
        ),
    }
    let cluster = conf.as_ref().map_or_else(String::new, |conf| conf.totem.cluster_name.clone());
    let Cleanup { steps, .. } = cleanup::of(&node.store, node.name.as_str()).await?;
    let first =
        format!("this node leaves the ring of cluster '{cluster}'; its keys and corosync.conf are removed");
    let steps = std::iter::once(first).chain(steps).collect();
    Ok((SeparateNodeResponse { warnings, ..response(node, &cluster, steps) }, SeparationJournal { cluster }))
}

fn resumed(node: &LocalNode, journal: &SeparationJournal) -> SeparateNodeResponse {
    let cluster = &journal.cluster;
    let step = format!("the interrupted separation from cluster '{cluster}' is completed");
    SeparateNodeResponse { resumed: true, ..response(node, cluster, vec![step]) }
}

fn response(node: &LocalNode, cluster: &str, steps: Vec<String>) -> SeparateNodeResponse {
    let (cluster_name, node_name, hints) = (cluster.to_owned(), node.name.to_string(), hints(node, cluster));
    SeparateNodeResponse { cluster_name, node_name, steps, hints, ..SeparateNodeResponse::default() }
}

fn hints(node: &LocalNode, cluster: &str) -> Vec<String> {
    let name = &node.name;
    vec![
        format!(
            "cluster '{cluster}' still lists this node: run 'pvecm delnode {name}' on one of its members; if they have no quorum, \
             run 'pvecm expected' first"
        ),
        "the cluster's API tokens do not work on this node; remove them with 'pveum user token remove', and add new ones".to_owned(),
        "'pvecm create' or 'pvecm add' makes this node a member of another cluster".to_owned(),
    ]
}

/// A warning if the remaining members would lose quorum.
fn lost_quorum(votes: &QuorumStatus) -> Option<String> {
    let others = votes.nodes.iter().filter(|known| known.node_id != votes.node_id);
    let stay: u32 = others.filter(|known| known.state() == State::Member).map(|known| known.votes).sum();
    (votes.quorate && stay < votes.quorum).then(|| {
        format!(
            "the cluster loses its quorum: {stay} of {} expected votes remain, {} are needed",
            votes.expected_votes, votes.quorum
        )
    })
}

/// Runs steps 3 to 5 and removes the journal.
async fn execute(node: &LocalNode) -> Result<()> {
    if node.local_conf().is_some() {
        node.leave_ring().await;
    }
    leave(node).await?;
    cleanup::remove(&node.store, node.name.as_str()).await?;
    if node.root.corosync_conf().exists() {
        // configd activated a pending corosync.conf concurrently with the reload.
        leave(node).await?;
    }
    node.reset_identity()?;
    SeparationJournal::remove(&node.root)
}

/// Deletes the ring's local files and reloads the daemons.
async fn leave(node: &LocalNode) -> Result<()> {
    for path in [node.root.corosync_conf(), node.root.authkey(), node.root.qdevice_credentials()] {
        // Also a prepared configuration, and temporary files of this release and of 0.1.
        let beside = [
            path.with_added_extension("prepared"),
            path.with_added_extension("new"),
            path.with_extension("new"),
        ];
        std::iter::once(&path).chain(&beside).try_for_each(|path| files::remove(path))?;
    }
    node.reload_ring().await?;
    node.reload_config(false).await.map(drop)
}

/// Prefix of an error after the journal was written.
const INCOMPLETE: &str =
    "the separation is incomplete; fix the cause and run 'pvecm separate' again to resume it";

/// Whether this node was separated manually: neither the local nor the stored corosync.conf exists.
///
/// # Errors
/// A config store error.
pub async fn was_done_by_hand(node: &LocalNode) -> Result<bool> {
    let is_gone = node.local_conf().is_none() && node.store.get(COROSYNC_CONF).await?.is_none();
    Ok(is_gone && SeparationJournal::read(&node.root)?.is_none())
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
        let described = lost_quorum(&votes(1)).unwrap();
        assert!(described.ends_with("1 of 3 expected votes remain, 2 are needed"), "{described}");
    }
}
