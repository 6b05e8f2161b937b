//! Errors for rejected writes: a message with the cause and the remedy, and machine-readable metadata.

use config_store_core::{Replica, RequestError, Shortfall, State};
use quorate_proto::quorum::v1::QuorumStatus;
use quorate_types::NodeId;

use crate::error::Error;

/// Converts a request error into the error for the caller.
pub(crate) fn explain(error: RequestError, votes: Option<&QuorumStatus>, store: Option<&str>) -> Error {
    let (context, metadata) = match &error {
        RequestError::NotQuorate(shortfall) => {
            (not_quorate(shortfall, votes), quorum_metadata(shortfall, votes))
        }
        RequestError::Rejected(_) => ("nothing was changed".to_owned(), Vec::new()),
        RequestError::OutcomeUnknown if store.is_some() => {
            let why = store.unwrap_or_default();
            let text = format!(
                "this node's store failed during the write, and its outcome is unknown; check again when the \
                 store has recovered: {why}"
            );
            (text, Vec::new())
        }
        RequestError::OutcomeUnknown => {
            let text = "the membership changed during the write, and its outcome is unknown; read the file again, \
                        or retry with the same request ID";
            (text.to_owned(), Vec::new())
        }
        RequestError::DeadlineExceeded => {
            let text = "the replicas are still synchronizing; nothing was changed, try again in a moment";
            (text.to_owned(), Vec::new())
        }
        RequestError::Overloaded => {
            ("too many pending writes; nothing was changed, try again in a moment".to_owned(), Vec::new())
        }
        RequestError::StoreFailed => {
            let why = store.unwrap_or("a disk write failed");
            (
                format!(
                    "this node cannot write its replica and is read-only: {why}; free space or replace the disk, configd retries automatically"
                ),
                Vec::new(),
            )
        }
    };
    match error {
        RequestError::Rejected(operation) => Error::Entry(operation),
        error => Error::Request { context, error: Box::new(error), metadata },
    }
}

/// Describes a missing quorum: the votes present and needed, and which nodes are missing since when.
fn not_quorate(shortfall: &Shortfall, votes: Option<&QuorumStatus>) -> String {
    let Some(votes) = votes else {
        return "the quorum status is unknown (quorumd does not respond), so the configuration is read-only"
            .to_owned();
    };
    if !votes.reason.is_empty() {
        return format!("no quorum, the configuration is read-only: {}", votes.reason);
    }
    if !shortfall.wiped_nodes.is_empty() {
        return lost_store(shortfall, votes);
    }
    if !shortfall.awaited_nodes.is_empty() {
        return too_few_previous_members(shortfall, votes);
    }
    if shortfall.without_replica.is_empty() {
        return "the configuration is read-only until this node's replica has joined the others".to_owned();
    }
    format!(
        "the ring is quorate, but the running replicas have {} of {} votes, {} are needed; configd is missing on {}",
        shortfall.votes_present,
        shortfall.expected_votes,
        shortfall.votes_needed,
        names(&shortfall.without_replica, Some(votes)).join(", ")
    )
}

/// Members rejoined with an empty store, and offline nodes may have the only copy of writes that they had acknowledged.
fn lost_store(shortfall: &Shortfall, votes: &QuorumStatus) -> String {
    let names = |nodes: &[NodeId]| names(nodes, Some(votes));
    let offline =
        if shortfall.absent.is_empty() { "a backup".to_owned() } else { names(&shortfall.absent).join(", ") };
    format!(
        "the configuration is read-only: {} lost its store, and acknowledged writes may exist only on {offline}; \
         start {offline}, or, as a last resort, lower the expected votes (pvecm expected) to continue with the \
         available data",
        names(&shortfall.wiped_nodes).join(", ")
    )
}

/// A QDevice, `last_man_standing` or `auto_tie_breaker` made a quorum of nodes that may not have every acknowledged write.
fn too_few_previous_members(shortfall: &Shortfall, votes: &QuorumStatus) -> String {
    let names = names(&shortfall.awaited_nodes, Some(votes)).join(", ");
    format!(
        "the configuration is read-only: too few members of the last writing quorum are online, and acknowledged \
         writes may exist only on {names}; start those nodes or their configd, or run 'pvecm expected {}' to continue with the \
         available data (the override lasts 30 minutes unless HA guests depend on it, or the time given with \
         --for; then the votes of corosync.conf apply again)",
        votes.total_votes
    )
}

fn names<'a>(nodes: impl IntoIterator<Item = &'a NodeId>, votes: Option<&QuorumStatus>) -> Vec<String> {
    let name = |node: &NodeId| {
        let known = votes.and_then(|votes| votes.nodes.iter().find(|known| known.node_id == node.get()));
        known
            .filter(|known| !known.name.is_empty())
            .map_or_else(|| format!("node {node}"), |it| it.name.clone())
    };
    nodes.into_iter().map(name).collect()
}

fn quorum_metadata(shortfall: &Shortfall, votes: Option<&QuorumStatus>) -> Vec<(&'static str, String)> {
    let (present, needed, expected) = match votes {
        Some(votes)
            if !votes.quorate || !shortfall.awaited_nodes.is_empty() || !shortfall.wiped_nodes.is_empty() =>
        {
            (votes.total_votes, votes.quorum, votes.expected_votes)
        }
        _ => (shortfall.votes_present, shortfall.votes_needed, shortfall.expected_votes),
    };
    let missing = shortfall.absent.iter().chain(&shortfall.without_replica).filter(|_| votes.is_some());
    vec![
        ("votes_present", present.to_string()),
        ("votes_needed", needed.to_string()),
        ("votes_expected", expected.to_string()),
        ("missing", names(missing, votes).join(",")),
    ]
}

/// Why the replica is not writable, in one sentence; empty if it is.
pub(crate) fn state_reason(replica: &Replica, votes: Option<&QuorumStatus>, store: Option<&str>) -> String {
    match replica.state() {
        State::Local | State::Synced => String::new(),
        State::Synchronising if !replica.outdated().is_empty() => outdated(replica, votes),
        State::Synchronising if !replica.incompatible().is_empty() => incompatible(replica, votes),
        State::Synchronising if replica.catch_up_progress().is_some() => {
            "this replica is catching up; the other nodes are writable".to_owned()
        }
        State::Synchronising => "the replicas are synchronizing".to_owned(),
        State::Failed => store.unwrap_or("a disk write failed").to_owned(),
        State::Alone | State::NotQuorate => not_quorate(&replica.shortfall(), votes),
    }
}

/// A node between incompatible versions, usually after an upgrade of this node or of the others.
fn incompatible(replica: &Replica, votes: Option<&QuorumStatus>) -> String {
    let names = names(replica.incompatible().keys(), votes);
    format!(
        "this node and {} run incompatible versions and cannot synchronize; install the same version on all nodes \
         ('pvecm doctor' lists the versions)",
        names.join(", ")
    )
}

/// Names the members that are too old to synchronize with this release.
fn outdated(replica: &Replica, votes: Option<&QuorumStatus>) -> String {
    let names = names(replica.outdated(), votes);
    format!(
        "{}: rejected, because this release cannot synchronize with 0.2.0 or earlier; install 0.2.1 there first",
        names.join(", ")
    )
}

/// Names the nodes that hold the cluster level back; empty if none.
pub(crate) fn level_note(replica: &Replica, votes: Option<&QuorumStatus>) -> String {
    if !replica.outdated().is_empty() {
        return outdated(replica, votes);
    }
    let names = names(&replica.level_holdouts(), votes);
    if names.is_empty() {
        return String::new();
    }
    let (names, level) = (names.join(", "), replica.local_level());
    format!("{names}: offline or on an older release; level {level} needs all nodes upgraded and online")
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_proto::quorum::v1::QuorumNode;

    #[test]
    fn no_quorum_names_the_votes_and_the_missing() {
        let votes = QuorumStatus {
            total_votes: 1,
            quorum: 2,
            expected_votes: 3,
            reason: "2 of 3 votes needed, 1 present; missing: hp2 (since 12:30:13 UTC, lost)".to_owned(),
            nodes: vec![QuorumNode { node_id: 2, name: "hp2".to_owned(), ..QuorumNode::default() }],
            ..QuorumStatus::default()
        };
        let shortfall = Shortfall { absent: vec![NodeId::new(2).expect("not 0")], ..Shortfall::default() };

        let error = explain(RequestError::NotQuorate(shortfall), Some(&votes), None);

        assert!(error.to_string().contains("missing: hp2 (since 12:30:13 UTC, lost)"), "{error}");
        match error {
            Error::Request { metadata, .. } => {
                assert!(metadata.contains(&("missing", "hp2".to_owned())), "{metadata:?}")
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_write_in_flight_reports_the_store_failure() {
        let why = Some("No space left on device");
        let error = explain(RequestError::OutcomeUnknown, None, why).to_string();
        assert!(error.contains("store failed") && error.contains("No space left on device"), "{error}");
        let error = explain(RequestError::OutcomeUnknown, None, None).to_string();
        assert!(error.contains("the membership changed"), "{error}");
    }

    #[test]
    fn a_quorate_node_that_waits_reports_the_votes_of_its_ring() {
        let votes = QuorumStatus {
            quorate: true,
            total_votes: 2,
            quorum: 2,
            expected_votes: 3,
            ..QuorumStatus::default()
        };
        let shortfall =
            Shortfall { awaited_nodes: vec![NodeId::new(1).expect("not 0")], ..Shortfall::default() };
        assert!(quorum_metadata(&shortfall, Some(&votes)).contains(&("votes_expected", "3".to_owned())));
    }

    #[test]
    fn an_overridden_ring_that_lost_another_node_names_it_and_the_next_override() {
        let nodes = vec![QuorumNode { node_id: 3, name: "hp3".to_owned(), ..QuorumNode::default() }];
        let votes = QuorumStatus {
            quorate: true,
            total_votes: 2,
            expected_votes: 3,
            nodes,
            ..QuorumStatus::default()
        };
        let shortfall =
            Shortfall { awaited_nodes: vec![NodeId::new(3).expect("not 0")], ..Shortfall::default() };
        let text = not_quorate(&shortfall, Some(&votes));
        assert!(text.contains("only on hp3;") && text.contains("'pvecm expected 2'"), "{text}");
    }

    #[test]
    fn a_failed_store_reports_the_disk_error() {
        let error = explain(RequestError::StoreFailed, None, Some("No space left on device"));
        assert!(error.to_string().contains("No space left on device"), "{error}");
    }
}
