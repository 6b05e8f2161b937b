//! Who may be the only one to know what was decided before the rule for quorum changed by itself.
//!
//! Two majorities of the same votes have a node in common, and through it what one decided reaches the other.
//! `last_man_standing` lowers the votes, and `auto_tie_breaker` changes the node that decides, whether or not anything was
//! handed on in the ring in which they did. Its members are *witnesses*: who keeps state must have brought it up to
//! date in that ring or a later one, or else hear all of them. corosync has nothing like it, and nothing is sent.
//!
//! `docs/protocols/replication.md`, "When the rule for quorum changes".

use std::collections::BTreeMap;

use quorate_types::{NodeId, RingId};

/// Witnesses, each with the sequence of the last ring in which it became one.
#[derive(Debug, Clone, Default)]
pub(crate) struct Witnesses {
    /// Of falls of the expected votes.
    of_votes: BTreeMap<NodeId, u64>,
    /// Of the ring since which the same node decides a tie.
    of_tie: BTreeMap<NodeId, u64>,
    /// Whether this node is quorate by the tie breaker alone.
    is_tie: bool,
}

impl Witnesses {
    /// A window of `last_man_standing` has lowered the expected votes in this ring.
    pub(crate) fn votes_fell(&mut self, ring: RingId, witnesses: impl Iterator<Item = NodeId>) {
        self.of_votes.extend(witnesses.map(|node| (node, ring.seq)));
    }

    /// This ring is quorate by its votes, and another node may have decided ties before it.
    pub(crate) fn decider_chosen(&mut self, ring: RingId, members: impl Iterator<Item = NodeId>) {
        self.of_tie = members.map(|node| (node, ring.seq)).collect();
    }

    /// Whether quorum rests on the tie breaker from now on.
    pub(crate) const fn tie(&mut self, is_tie: bool) {
        self.is_tie = is_tie;
    }

    /// An operator or corosync.conf has said what to expect.
    pub(crate) fn release(&mut self) {
        self.of_votes.clear();
        self.of_tie.clear();
    }

    /// The sequence of the ring of which this node is a witness.
    pub(crate) fn of(&self, node: NodeId) -> Option<u64> {
        let of_tie = self.of_tie.get(&node).filter(|_| self.is_tie);
        self.of_votes.get(&node).max(of_tie).copied()
    }
}
