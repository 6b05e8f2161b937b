//! Flow control: how much a member sends on a visit, and whether before or behind the token.

use std::collections::{BTreeMap, BTreeSet};

use membership_core::srp::{EXTRA_MAX, Params, message::Packet, seq_lt};
use quorate_types::{NodeId, RingId};

use super::Violation;
use crate::history::Event;

const AGREED: &str = "the token leaves early only by agreement";
const BOUNDED: &str = "a visit keeps to its window";

/// Token visits, as the wire shows them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Visits {
    /// Those whose token left before their last message.
    pub accelerated: u64,
    /// Those with more than `max_messages`.
    pub widened: u64,
    /// Those whose token asked for a message.
    pub requesting: u64,
}

/// Checks that visits are corosync's until the member knows of an agreement for this very ring, so always in recovery and
/// beside corosync; and that wider ones keep to the buffers.
#[derive(Debug)]
pub struct FlowChecker {
    params: Params,
    agreed: BTreeSet<(NodeId, RingId)>,
    /// The highest number that a token of each ring has given away.
    given: BTreeMap<RingId, u32>,
    /// The message that each node sent last.
    last_sent: BTreeMap<NodeId, (RingId, u32)>,
    visits: Visits,
}

impl FlowChecker {
    /// For nodes that allow no more than these parameters do.
    #[must_use]
    pub fn new(params: Params) -> Self {
        Self {
            params,
            agreed: BTreeSet::new(),
            given: BTreeMap::new(),
            last_sent: BTreeMap::new(),
            visits: Visits::default(),
        }
    }

    /// What was seen so far.
    #[must_use]
    pub fn visits(&self) -> Visits {
        self.visits
    }

    /// Notes agreements.
    pub fn observe(&mut self, node: NodeId, event: &Event) {
        if let Event::FeaturesAgreed { ring, level: 1.., .. } = event {
            self.agreed.insert((node, *ring));
        }
    }

    /// A packet leaves a node.
    ///
    /// # Errors
    /// The [`Violation`] of the visit that it ends.
    pub fn sent(&mut self, node: NodeId, packet: &Packet) -> Result<(), Violation> {
        match packet {
            Packet::Mcast(mcast) => {
                self.last_sent.insert(node, (mcast.ring_id, mcast.seq));
                Ok(())
            }
            Packet::OrfToken(token) => {
                self.visits.requesting += u64::from(!token.rtr.is_empty());
                self.token(node, token.ring_id, token.seq)
            }
            _ => Ok(()),
        }
    }

    fn token(&mut self, node: NodeId, ring: RingId, seq: u32) -> Result<(), Violation> {
        let params = &self.params;
        let given = self.given.entry(ring).or_insert(params.initial_seq);
        if !seq_lt(*given, seq) {
            return Ok(());
        }
        let count = seq.wrapping_sub(std::mem::replace(given, seq));
        let is_early = self.last_sent.get(&node) != Some(&(ring, seq));
        self.visits.accelerated += u64::from(is_early);
        self.visits.widened += u64::from(count > params.max_messages);
        let has_agreed = self.agreed.contains(&(node, ring));
        let room = (params.socket_buffer / params.net_mtu).saturating_sub(params.window_size);
        // A token on the wire means two members at least.
        let extra = if has_agreed && params.adaptive_windows { (room / 2).min(EXTRA_MAX) } else { 0 };
        let property = if is_early && !(has_agreed && params.accelerated_token) {
            AGREED
        } else if count > params.max_messages + extra {
            BOUNDED
        } else {
            return Ok(());
        };
        let what = format!("{node} sent {count} messages up to {seq} on one visit of {ring}");
        Err(Violation { checker: "flow", property, what })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::testing::ring;

    #[test]
    fn early_tokens_and_long_visits_need_an_agreement_and_room() {
        let (node, ring) = (NodeId::new(1).unwrap(), ring(1, 5));
        for (level, before, all, broken) in [
            (0, 17, 17, None),
            (0, 5, 17, Some(AGREED)),
            (0, 18, 18, Some(BOUNDED)),
            (1, 12, 27, None),
            (1, 28, 28, Some(BOUNDED)),
        ] {
            let mut checker = FlowChecker::new(Params { socket_buffer: 70 * 1410, ..Params::default() });
            checker.observe(node, &Event::FeaturesAgreed { ring, level, fast: false });
            checker.last_sent.insert(node, (ring, before));
            assert_eq!(checker.token(node, ring, all).err().map(|violation| violation.property), broken);
        }
    }
}
