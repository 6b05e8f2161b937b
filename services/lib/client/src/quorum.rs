//! Predicates on a quorum status: a possible split brain under `two_node`, and the effect of losing nodes.

use corosync_conf::ClusterConf;
use quorate_formats::replication::promotion::{Cluster, QuorumRule};
use quorate_proto::quorum::v1::{QuorumStatus, quorum_node::State};

/// Whether `two_node` is in force.
#[must_use]
pub fn is_two_node(status: &QuorumStatus) -> bool {
    status.flags.iter().any(|flag| flag == "2Node")
}

/// Whether a node that has started is inquorate until it has seen all others.
#[must_use]
pub fn waits_for_all(status: &QuorumStatus) -> bool {
    status.flags.iter().any(|flag| flag == "WaitForAll")
}

/// Whether an absent node may be quorate too: with `two_node`, unless an operator has ruled that out with `pvecm expected 1`.
#[must_use]
pub fn is_contested(status: &QuorumStatus) -> bool {
    is_two_node(status)
        && status.nodes.iter().any(|node| node.state() != State::Member)
        && status.expected_override.is_none_or(|it| it.expected_votes > status.total_votes)
}

/// A sentence with the votes, if the other members would lose quorum without the `leaving` ones. `None` also if there is no
/// quorum to lose, or no other member.
#[must_use]
pub fn loss_without(status: &QuorumStatus, leaving: &[&str]) -> Option<String> {
    let members = status.nodes.iter().filter(|node| node.state() == State::Member);
    let (gone, rest): (Vec<_>, Vec<_>) = members.partition(|node| leaving.contains(&node.name.as_str()));
    if !status.quorate || gone.is_empty() || rest.is_empty() {
        return None;
    }
    // The QDevice counts only if it votes for every remaining member.
    let has_device = rest.iter().all(|node| node.device.split(',').any(|flag| flag == "V"));
    let device = status.device.as_ref().filter(|_| has_device).map_or(0, |device| device.votes);
    let left = rest.iter().fold(device, |sum, node| sum.saturating_add(node.votes));
    let tie_breaker = status.changing_rule.as_ref().map_or(0, |rule| rule.tie_breaker);
    let wins_tie = left == status.expected_votes / 2
        && (status.expected_votes.is_multiple_of(2) || waits_for_all(status))
        && rest.iter().any(|node| node.node_id == tie_breaker);
    (left < status.quorum && !wins_tie).then(|| {
        let names: Vec<String> = gone.iter().map(|node| format!("'{}'", node.name)).collect();
        let (noun, names) = (if names.len() == 1 { "node" } else { "nodes" }, names.join(", "));
        format!(
            "without {noun} {names} the cluster would lose quorum, with {left} of {} required votes",
            status.quorum
        )
    })
}

/// What disk replication may assume of the cluster.
///
/// `stored` is the config store's corosync.conf; a quorum that it does not explain
/// rests on a local file, and counts as an override.
#[must_use]
pub fn for_replication(status: &QuorumStatus, stored: &ClusterConf) -> Cluster {
    let rule = match &status.device {
        _ if is_two_node(status) || stored.quorum.two_node => QuorumRule::TwoNode,
        Some(device) if device.algorithm == "lms" => QuorumRule::Lms,
        Some(_) => QuorumRule::FfSplit,
        None => QuorumRule::Majority,
    };
    let is_member =
        |id: u32| status.nodes.iter().any(|node| node.node_id == id && node.state() == State::Member);
    let members = stored.nodes.iter().filter(|node| is_member(node.id.get())).map(|node| node.votes);
    let is_granted = status.device.as_ref().is_some_and(|device| device.tenure != 0);
    let votes: u64 = members.chain(stored.device_votes().filter(|_| is_granted)).map(u64::from).sum();
    let is_explained = match status.changing_rule {
        Some(rule) => !rule.forced,
        None => 2 * votes > u64::from(stored.expected_votes()),
    };
    Cluster { rule, is_overridden: status.expected_override.is_some() || (status.quorate && !is_explained) }
}

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::{ExpectedOverride, QuorumNode};

    use super::*;

    /// Members `n1`, `n2` and so on, each with its votes and QDevice flags.
    fn ring(members: &[(u32, &str)], quorum: u32) -> QuorumStatus {
        let node = |(&(votes, device), node_id): (&(u32, &str), u32)| QuorumNode {
            node_id,
            name: format!("n{node_id}"),
            votes,
            device: device.to_owned(),
            state: State::Member.into(),
            ..QuorumNode::default()
        };
        let mut status = QuorumStatus { quorate: true, quorum, ..QuorumStatus::default() };
        status.nodes = members.iter().zip(1..).map(node).collect();
        status.device.get_or_insert_default().votes = 1;
        status
    }

    #[test]
    fn the_loss_of_a_node_counts_votes_the_qdevice_and_the_tie_breaker() {
        let losses = |status: &QuorumStatus| ["n1", "n2"].map(|name| loss_without(status, &[name]).is_some());
        assert_eq!(losses(&ring(&[(1, ""); 3], 2)), [false, false]);
        assert_eq!(losses(&ring(&[(1, ""); 2], 2)), [true, true]);
        assert_eq!(losses(&ring(&[(1, ""); 2], 1)), [false, false], "two_node");
        assert_eq!(losses(&ring(&[(1, "")], 1)), [false, false], "no member remains");
        assert_eq!(losses(&ring(&[(2, ""), (1, "")], 2)), [true, false]);
        assert_eq!(losses(&ring(&[(1, "A,V,NMW"), (1, "A,NV,NMW")], 2)), [true, false]);
        let mut tied = QuorumStatus { expected_votes: 2, ..ring(&[(1, ""); 2], 2) };
        tied.changing_rule.get_or_insert_default().tie_breaker = 1;
        assert_eq!(losses(&tied), [true, false]);
        assert_eq!(
            loss_without(&ring(&[(1, ""); 3], 2), &["n1", "n3"]).unwrap(),
            "without nodes 'n1', 'n3' the cluster would lose quorum, with 1 of 2 required votes"
        );
    }

    #[test]
    fn a_quorum_that_the_stored_file_does_not_explain_is_an_override_for_replication() {
        let node = |id| format!("node {{\nname: n{id}\nnodeid: {id}\nring0_addr: 10.0.0.{id}\n}}\n");
        let text = format!(
            "totem {{\nversion: 2\ncluster_name: a\nconfig_version: 1\n}}\nnodelist {{\n{}}}\n\
             quorum {{\nprovider: corosync_votequorum\n}}\n",
            [1, 2, 3].map(node).concat()
        );
        let stored = ClusterConf::parse(&text).unwrap();
        let status = |members: usize| QuorumStatus { device: None, ..ring(&vec![(1, ""); members], 1) };
        let healthy = Cluster { rule: QuorumRule::Majority, is_overridden: false };
        assert_eq!(for_replication(&status(2), &stored), healthy);
        assert_eq!(for_replication(&status(1), &stored), Cluster { is_overridden: true, ..healthy });
        let forced = QuorumStatus { expected_override: Some(ExpectedOverride::default()), ..status(2) };
        assert!(for_replication(&forced, &stored).is_overridden);
        let mut lms = status(2);
        lms.device.get_or_insert_default().algorithm = "lms".into();
        assert_eq!(for_replication(&lms, &stored).rule, QuorumRule::Lms);
    }

    #[test]
    fn a_lone_node_with_two_node_is_contested_unless_it_expects_only_its_own_vote() {
        for (flag, peer, expected, expectation) in [
            ("2Node", State::Unspecified, None, true),
            ("2Node", State::Unspecified, Some(2), true),
            ("2Node", State::Unspecified, Some(1), false),
            ("2Node", State::Member, None, false),
            ("Qdevice", State::Unspecified, None, false),
        ] {
            let node = |state: State| QuorumNode { state: state.into(), ..QuorumNode::default() };
            let status = QuorumStatus {
                flags: vec![flag.to_owned()],
                nodes: vec![node(State::Member), node(peer)],
                total_votes: 1,
                expected_override: expected
                    .map(|expected_votes| ExpectedOverride { expected_votes, ..Default::default() }),
                ..QuorumStatus::default()
            };
            assert_eq!(is_contested(&status), expectation, "{status:?}");
        }
    }
}
