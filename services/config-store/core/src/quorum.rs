//! The quorum view from quorumd, and the condition for writing: enough votes, held by members that run a replica.

use std::collections::BTreeMap;

use quorate_types::{NodeId, RingId};

/// The votes in one ring, as quorumd counts them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumView {
    /// The ring that was counted. A view of another ring than the group's is ignored.
    pub ring: RingId,
    /// Whether the ring has quorum.
    pub quorate: bool,
    /// Votes of the whole cluster.
    pub expected_votes: u32,
    /// Votes that make a ring quorate.
    pub quorum: u32,
    /// Votes of the ring's members whose quorumd has reported. A QDevice is not listed, because it holds no copy.
    pub votes: BTreeMap<NodeId, u32>,
    /// Configured nodes that are not in the ring, for the operator.
    pub absent: Vec<NodeId>,
    /// With `last_man_standing` or `auto_tie_breaker`.
    pub changing_rule: Option<ChangingRule>,
    /// An operator has set the expected votes below those of corosync.conf.
    pub is_overridden: bool,
    /// The QDevice, if one is configured.
    pub device: Option<DeviceView>,
    /// With `two_node`.
    pub two_node: Option<TwoNodeView>,
}

/// A cluster with `two_node`, in which either node alone is quorate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TwoNodeView {
    /// Votes of both nodes of corosync.conf.
    pub configured: BTreeMap<NodeId, u32>,
    /// The other node has been a member since quorumd started. If not, a quorum means that the operator does not wait for it.
    pub has_met: bool,
}

/// The QDevice as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceView {
    /// Votes of all nodes of corosync.conf.
    pub configured: BTreeMap<NodeId, u32>,
    /// Votes of the device.
    pub votes: u32,
    /// Identifies the unbroken period in which the device has voted for this node's rings. Never reused.
    pub tenure: Option<u64>,
    /// This ring has the vote, and the other partitions' tenures have ended.
    pub is_exclusive: bool,
}

/// The inputs of an [`Electorate`](crate::Electorate).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangingRule {
    /// Votes of all nodes of corosync.conf.
    pub configured: BTreeMap<NodeId, u32>,
    /// The member that would decide a tie.
    pub tie_breaker: Option<NodeId>,
    /// An operator has lowered the expected votes to those of this ring.
    pub is_forced: bool,
}

impl QuorumView {
    /// Votes that must hold a write on disk before it is acknowledged: a majority of the expected ones,
    /// or all that are present where fewer suffice (`two_node`, an override by the operator).
    #[must_use]
    pub fn votes_needed(&self) -> u32 {
        let present: u32 = self.votes.values().sum();
        present.min(self.expected_votes / 2 + 1).max(1)
    }

    /// Votes of these members.
    #[must_use]
    pub fn votes_of<'a>(&self, members: impl IntoIterator<Item = &'a NodeId>) -> u32 {
        members.into_iter().filter_map(|member| self.votes.get(member)).sum()
    }

    /// Adds those `nodes` that it does not list, with their `configured` votes. Not if fewer votes are expected: the added
    /// ones would then replace the listed ones instead of being required too.
    pub(crate) fn include(&mut self, nodes: &[NodeId], configured: &BTreeMap<NodeId, u32>) {
        let device = self.device.as_ref().map_or(0, |device| device.votes);
        if self.expected_votes < configured.values().copied().fold(device, u32::saturating_add) {
            return;
        }
        for (node, votes) in configured.iter().filter(|(node, _)| nodes.contains(node)) {
            self.votes.entry(*node).or_insert(*votes);
        }
    }

    /// This view without the votes of the members other than `nodes`.
    pub(crate) fn reduced_to(&self, nodes: &[NodeId]) -> Self {
        let mut view = self.clone();
        view.votes.retain(|node, _| nodes.contains(node));
        view
    }

    /// Whether these members, which run a replica, may write together.
    ///
    /// # Errors
    /// [`Shortfall`] when the ring is not quorate, or too few of its members run a replica.
    pub fn check(&self, replicas: &[NodeId]) -> Result<(), Shortfall> {
        // Fast path: this runs several times per input, and usually every member runs a replica.
        if self.quorate && self.votes.keys().eq(replicas) && self.votes.values().any(|votes| *votes > 0) {
            return Ok(());
        }
        let votes_present = self.votes_of(replicas);
        let votes_needed = self.votes_needed().max(if self.quorate { 1 } else { self.quorum });
        if self.quorate && votes_present >= votes_needed {
            return Ok(());
        }
        let without_replica = self.votes.keys().filter(|node| !replicas.contains(node));
        Err(Shortfall {
            votes_present,
            votes_needed,
            expected_votes: self.expected_votes,
            absent: self.absent.clone(),
            without_replica: without_replica.copied().collect(),
            wiped_nodes: Vec::new(),
            awaited_nodes: Vec::new(),
        })
    }
}

/// The reason why the store is read-only: the vote counts and the missing nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, thiserror::Error)]
#[error("not quorate: replicas with {votes_present} of {expected_votes} votes, {votes_needed} needed")]
pub struct Shortfall {
    /// Votes of the members that run a replica.
    pub votes_present: u32,
    /// Votes that are needed; 0 if unknown.
    pub votes_needed: u32,
    /// Votes of the whole cluster; 0 when unknown.
    pub expected_votes: u32,
    /// Configured nodes that are not in the ring.
    pub absent: Vec<NodeId>,
    /// Nodes of the ring that run no replica.
    pub without_replica: Vec<NodeId>,
    /// Nodes with a wiped store, whose acknowledged writes may exist only on absent nodes.
    pub wiped_nodes: Vec<NodeId>,
    /// Nodes of the last electorates that take no part: they may have acknowledged writes that no participant has.
    pub awaited_nodes: Vec<NodeId>,
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn node(id: u32) -> NodeId {
        NodeId::new(id).unwrap()
    }

    pub(crate) fn view(expected: u32, quorum: u32, present: &[u32]) -> QuorumView {
        let votes: BTreeMap<NodeId, u32> = present.iter().map(|id| (node(*id), 1)).collect();
        QuorumView {
            changing_rule: None,
            is_overridden: false,
            device: None,
            two_node: None,
            ring: RingId { rep: present[0], seq: 4 },
            quorate: votes.len() as u32 >= quorum,
            expected_votes: expected,
            quorum,
            votes,
            absent: (1..=expected).filter(|id| !present.contains(id)).map(node).collect(),
        }
    }

    #[test]
    fn a_write_needs_a_majority_of_the_expected_votes() {
        for (expected, quorum, present, needed) in [
            (1, 1, &[1][..], 1),
            (2, 1, &[1, 2], 2),
            (2, 1, &[1], 1),
            (3, 2, &[1, 2, 3], 2),
            (3, 2, &[1, 2], 2),
            (4, 3, &[1, 2, 3, 4], 3),
            (5, 3, &[1, 2, 3, 4, 5], 3),
            (5, 1, &[1, 2], 2),
        ] {
            assert_eq!(view(expected, quorum, present).votes_needed(), needed, "{expected} {present:?}");
        }
    }

    #[test]
    fn an_unlisted_replica_never_replaces_a_listed_one() {
        let configured = [(node(1), 1), (node(2), 1)].into();
        for expected in [1, 2] {
            let mut view = view(expected, 1, &[1]);
            view.include(&[node(1), node(2)], &configured);
            assert_eq!(view.votes_needed(), expected);
            assert!(view.check(&[node(2)]).is_err());
        }
    }

    #[test]
    fn a_quorate_ring_with_too_few_replicas_cannot_write() {
        let view = view(3, 2, &[1, 2, 3]);
        assert_eq!(view.check(&[node(1), node(3)]), Ok(()));
        let shortfall = view.check(&[node(1)]).unwrap_err();
        assert_eq!((shortfall.votes_present, shortfall.votes_needed), (1, 2));
        assert_eq!(shortfall.without_replica, [node(2), node(3)]);
    }

    #[test]
    fn a_minority_reports_the_missing_votes_and_nodes() {
        let shortfall = view(4, 3, &[1, 2]).check(&[node(1), node(2)]).unwrap_err();
        assert_eq!((shortfall.votes_present, shortfall.votes_needed), (2, 3));
        assert_eq!(shortfall.absent, [node(3), node(4)]);
        let text = shortfall.to_string();
        assert_eq!(text, "not quorate: replicas with 2 of 4 votes, 3 needed");
    }
}
