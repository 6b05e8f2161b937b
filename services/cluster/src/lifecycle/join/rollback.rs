//! Rolls back a failed join, on this node and in the cluster.

use quorate_daemon::client::deadline;
use quorate_pki::{ca, fingerprint::Fingerprint};
use quorate_proto::gateway::v1::WithdrawNodeRequest;
use quorate_types::Reason;

use super::{
    Admission, JoinFailure,
    apply::{Snapshot, call_member},
    journal::JoinJournal,
};
use crate::{
    LocalNode,
    error::Error,
    files,
    lifecycle::{create::record_failure, journal::Journal as _, progress::Progress},
};

/// Outcome of `WithdrawNode`.
enum Withdrawn {
    /// The cluster no longer lists this node.
    Yes,
    /// The node was already promoted, so the join succeeded.
    Confirmed,
    /// The node replaced a member, whose entry must stay.
    NotNeeded,
    /// No member was reachable, or it rejected the request.
    No(Error),
}

/// Rolls back the join, unless the member reports that the node was promoted.
///
/// # Errors
/// `why`, followed by the outcome of the rollback.
pub(super) async fn roll_back(
    node: &LocalNode,
    admission: &Admission,
    snapshot: Option<Snapshot>,
    why: Error,
    progress: &Progress,
) -> Result<(), JoinFailure> {
    progress.step(format!("failed: {}", why.message())).await;
    progress.step("rolling back").await;
    let there = match withdraw(node, admission).await {
        Withdrawn::Confirmed => {
            tracing::warn!(
                reason = why.message(),
                "this node was promoted despite the error; not rolling back"
            );
            return JoinJournal::remove(&node.root)
                .map_err(|error| JoinFailure { error, is_restored: false });
        }
        Withdrawn::Yes => "the member withdrew the admission".to_owned(),
        Withdrawn::NotNeeded => {
            "the cluster keeps its entry and its guests for the next join with --force".to_owned()
        }
        Withdrawn::No(error) => format!(
            "the cluster still lists it without votes ({}): the next join of '{}' replaces that, or run 'pvecm \
             delnode {}' on a member",
            error.message(),
            node.name,
            node.name
        ),
    };
    let mut left = Vec::new();
    stop(node, &mut left).await;
    restore(node, snapshot, &mut left).await;
    let here = if left.is_empty() {
        "all changes on this node were rolled back and it is not in a cluster".to_owned()
    } else {
        format!("the rollback on this node was incomplete: {}", left.join("; "))
    };
    let error = why.outcome(format!("{here}; {there}; the join token is used up, issue a new one"));
    Err(JoinFailure { error, is_restored: left.is_empty() })
}

/// Calls `WithdrawNode`. That needs the new certificate, so it is installed first if necessary.
async fn withdraw(node: &LocalNode, admission: &Admission) -> Withdrawn {
    if admission.answer.replaced_votes.is_some() {
        return Withdrawn::NotNeeded;
    }
    let ca = match ca::certificates(&admission.answer.ca_pem) {
        Ok(ca) => Fingerprint::of(&ca[0]),
        Err(error) => return Withdrawn::No(Error::internal(error)),
    };
    if node.identity.current().ca_fingerprint() != Some(ca) {
        let taken = node.identity.install(&admission.answer.certificate_pem, &admission.answer.ca_pem);
        if let Err(error) = taken {
            return Withdrawn::No(error.into());
        }
    }
    let journal = JoinJournal {
        member: admission.member.clone(),
        others: admission.others.clone(),
        ca: ca.to_string(),
        votes: 0,
        tree_set_aside: true,
    };
    let request = WithdrawNodeRequest { node_name: node.name.to_string() };
    let withdrawn = call_member(node, &journal, |mut member| {
        let request = deadline(request.clone(), node.timeouts.member);
        async move { Ok(member.withdraw_node(request).await.map(drop)?) }
    });
    let Err(rejected) = withdrawn.await else { return Withdrawn::Yes };
    match rejected.reason() {
        Some(Reason::NodeConfirmed) => Withdrawn::Confirmed,
        Some(Reason::NodeRemoved) => Withdrawn::Yes,
        _ => Withdrawn::No(rejected),
    }
}

async fn stop(node: &LocalNode, left: &mut Vec<String>) {
    node.leave_ring().await;
    record_failure(left, node.remove_conf().map(drop));
    record_failure(left, node.reload_ring().await);
    record_failure(left, JoinJournal::remove(&node.root));
}

async fn restore(node: &LocalNode, snapshot: Option<Snapshot>, left: &mut Vec<String>) {
    if let Some(snapshot) = snapshot {
        match node.reload_config(true).await {
            Ok(_) => restore_store(node, &snapshot, left).await,
            Err(error) => left.push(error.message().to_owned()),
        }
        let authkey = match &snapshot.authkey {
            Some(key) => node.write_authkey(key),
            None => files::remove(&node.root.authkey()),
        };
        record_failure(left, authkey);
    }
    record_failure(left, node.reset_identity());
}

/// Writes the snapshot back. Its order puts parents first.
async fn restore_store(node: &LocalNode, snapshot: &Snapshot, left: &mut Vec<String>) {
    for (path, content) in &snapshot.entries {
        let restored = match content {
            Some(content) => node.store.put(path, content.clone(), None).await.map(drop),
            None => node.store.create_dir_all(path).await,
        };
        if let Err(error) = restored {
            left.push(format!("{path} in the config store ({})", error.message()));
            return;
        }
    }
}
