//! Readmission backoff for failed nodes.
//!
//! No messages are delivered while a ring forms. A node that flaps, or can send but not receive, would start one formation
//! after another. So a ring with a majority ignores it for a time that grows with each consecutive failure. To the protocol
//! that is packet loss.
//!
//! A node that [takes part in probing](super::health) is quarantined: its probes must be good for that long. Any other node
//! only has to wait, and a gathering node accepts its packets, so a corosync member, which has no backoff, still brings it
//! in.
//!
//! Differs: corosync gathers with any node at once.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use quorate_types::NodeId;
use tracing::{info, warn};

use super::{Ring, State};

/// How long a node is ignored after its first, second, third and any further failure in a row.
const DELAYS: [Duration; 4] =
    [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];
/// A failure this long after the end of the last delay counts as the first.
const FORGET_AFTER: Duration = Duration::from_secs(10);

/// The nodes that failed recently.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    nodes: BTreeMap<NodeId, Failure>,
}

#[derive(Debug)]
struct Failure {
    /// The index into [`DELAYS`].
    step: usize,
    /// The end of that delay.
    until: Instant,
    state: QuarantineState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QuarantineState {
    /// It may return when the delay has ended.
    Waiting,
    /// Quarantined, and its probes are bad or missing.
    Sick,
    /// Quarantined, and its probes are good.
    Recovering,
}

impl Backoff {
    pub(super) fn has_failed_once(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|failure| failure.step == 0)
    }

    /// An orderly leave is not a failure.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }
}

impl Ring {
    /// A ring is being installed: counts a failure for each node that was gathered with and is not a member.
    pub(super) fn count_failures(&mut self) {
        let (now, may_quarantine) = (self.now(), self.may_quarantine());
        if self.members.len() * 2 <= self.params.nodes && !may_quarantine {
            // A minority has no work to protect, and cannot determine which node is faulty.
            return self.backoff.nodes.clear();
        }
        self.backoff.nodes.retain(|node, failure| {
            if !may_quarantine || self.members.contains(node) {
                failure.state = QuarantineState::Waiting;
            }
            failure.state != QuarantineState::Waiting || now < failure.until + FORGET_AFTER
        });
        for &node in self.proc_list.difference(&self.members) {
            let last = self.backoff.nodes.get(&node);
            // Another node proposed it while it was still quarantined, so it had no chance to fail again.
            if last.is_some_and(|last| last.state != QuarantineState::Waiting) && self.supports_probes(node) {
                continue;
            }
            let step = last.map_or(0, |last| (last.step + 1).min(DELAYS.len() - 1));
            let state = if may_quarantine && self.supports_probes(node) {
                QuarantineState::Sick
            } else {
                QuarantineState::Waiting
            };
            self.backoff.nodes.insert(node, Failure { step, until: now + DELAYS[step], state });
            if step > 0 {
                warn!(me = %self.me, %node, delay = ?DELAYS[step], "node keeps failing: delaying its readmission");
            }
        }
    }

    pub(super) fn is_quarantined(&self, node: NodeId) -> bool {
        self.backoff.nodes.get(&node).is_some_and(|failure| failure.state != QuarantineState::Waiting)
            && self.supports_probes(node)
            && self.may_quarantine()
    }

    pub(super) fn quarantined(&self) -> Vec<NodeId> {
        self.backoff.nodes.keys().copied().filter(|node| self.is_quarantined(*node)).collect()
    }

    /// Releases a quarantined node once its probes have been good for its whole delay.
    pub(super) fn review_quarantine(&mut self, node: NodeId, is_good: bool) {
        let now = self.now();
        let Some(failure) = self.backoff.nodes.get_mut(&node) else { return };
        if !is_good {
            if now >= failure.until + FORGET_AFTER {
                failure.step = 0;
            }
            (failure.until, failure.state) = (now + DELAYS[failure.step], QuarantineState::Sick);
        } else if now < failure.until || failure.state == QuarantineState::Sick {
            // At least one more interval, in which the other members see the good probes too.
            failure.state = QuarantineState::Recovering;
        } else {
            self.end_quarantine(node);
        }
    }

    fn end_quarantine(&mut self, node: NodeId) {
        let now = self.now();
        self.backoff
            .nodes
            .entry(node)
            .and_modify(|it| (it.until, it.state) = (now, QuarantineState::Waiting));
        self.clear_misses(node);
        info!(me = %self.me, %node, "node responds to probes in time again: ending its quarantine");
    }

    /// Handles quarantined nodes that another node proposes. Recovering ones are admitted, because the members end a
    /// quarantine at slightly different times. The others count as failed.
    pub(super) fn apply_quarantine(&mut self) {
        for node in self.quarantined() {
            if !self.proc_list.contains(&node) {
                continue;
            }
            if self.backoff.nodes[&node].state == QuarantineState::Recovering {
                self.end_quarantine(node);
            } else {
                self.failed_list.insert(node);
            }
        }
    }

    /// Whether this node's attempt to join must be ignored. If it is quarantined, the attempt triggers probing.
    pub(super) fn must_ignore(&mut self, node: NodeId) -> bool {
        if self.is_quarantined(node) {
            self.note_degradation();
            return true;
        }
        matches!(self.state, State::Operational)
            && !self.members.contains(&node)
            && (self.defers_entries()
                || self.backoff.nodes.get(&node).is_some_and(|failure| self.now() < failure.until))
    }
}
