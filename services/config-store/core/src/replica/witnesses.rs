//! A quorum by `last_man_standing` or `auto_tie_breaker` need have no node in common with those who acknowledged a write.
//!
//! It has if an epoch began in the ring in which the rule changed, or later. Otherwise a round must not go on without
//! the members of that ring, its *witnesses*. `docs/protocols/replication.md`, "When the rule for quorum changes".

use std::collections::BTreeMap;

use quorate_types::NodeId;

use super::Replica;
use crate::{message::MemberState, quorum::QuorumView};

impl Replica {
    /// Whether a round may go on with these states; if not, callers are told who is waited for.
    pub(super) fn hears_witnesses(&mut self, states: &BTreeMap<NodeId, MemberState>) -> bool {
        let unheard = self.view.as_ref().map(|view| unheard(view, states)).unwrap_or_default();
        if unheard != self.unheard && !unheard.is_empty() {
            tracing::warn!(node = %self.settings.node, ?unheard, "the rule for quorum changed while the replicas were not in sync: waiting for those that were there");
        }
        self.unheard = unheard;
        self.unheard.is_empty()
    }
}

/// Witnesses that take no part, of rings later than all epochs of those who do.
fn unheard(view: &QuorumView, states: &BTreeMap<NodeId, MemberState>) -> Vec<NodeId> {
    let latest = states.values().map(|state| state.epoch.seq).max().unwrap_or_default();
    let unheard = view.witnesses.iter().filter(|(node, seq)| **seq > latest && !states.contains_key(node));
    unheard.map(|(node, _)| *node).collect()
}
