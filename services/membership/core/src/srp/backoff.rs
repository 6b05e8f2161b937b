//! A node that keeps failing is readmitted with backoff.
//!
//! No messages are delivered while a ring forms. A node that flaps, or is heard but does not hear, would start one formation
//! right after the other. So from its second failure in a row, an operational ring with a majority of the nodes ignores it for
//! a while. To the protocol that is packet loss. A gathering node hears everybody, so a corosync member, which has no backoff,
//! still brings such a node in.
//!
//! Differs: corosync gathers with any node at once.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use quorate_types::NodeId;
use tracing::warn;

use super::{Ring, State};

/// How long a node is ignored after its first, second, third and any further failure in a row.
const DELAYS: [Duration; 4] =
    [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];
/// A failure this long after the end of the last delay counts as the first.
const FORGET_AFTER: Duration = Duration::from_secs(10);

/// The nodes that failed recently.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    /// For each, the index into [`DELAYS`] and the end of that delay.
    nodes: BTreeMap<NodeId, (usize, Instant)>,
}

impl Backoff {
    /// An orderly leave is not a failure.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }
}

impl Ring {
    /// A ring is being installed: counts a failure for each node that was gathered with and is not a member.
    pub(super) fn count_failures(&mut self) {
        let now = self.now();
        self.backoff.nodes.retain(|_, (_, until)| now < *until + FORGET_AFTER);
        if self.members.len() * 2 <= self.params.nodes {
            // A minority has no work to protect, and cannot tell whose fault it is.
            return self.backoff.nodes.clear();
        }
        for &node in self.proc_list.difference(&self.members) {
            let step = self.backoff.nodes.get(&node).map_or(0, |(step, _)| (step + 1).min(DELAYS.len() - 1));
            self.backoff.nodes.insert(node, (step, now + DELAYS[step]));
            if step > 0 {
                warn!(me = %self.me, %node, delay = ?DELAYS[step], "node keeps failing: delaying its readmission");
            }
        }
    }

    /// Whether packets of this node must not start a gathering now.
    pub(super) fn backs_off_from(&self, node: NodeId) -> bool {
        matches!(self.state, State::Operational)
            && !self.members.contains(&node)
            && self.backoff.nodes.get(&node).is_some_and(|(_, until)| self.now() < *until)
    }
}
