//! Predicates on a quorum status, for detecting a possible split brain under `two_node`.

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

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::{ExpectedOverride, QuorumNode};

    use super::*;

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
