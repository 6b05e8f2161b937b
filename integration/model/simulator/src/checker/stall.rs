//! While a majority is healthy, its callers do not wait long.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quorate_types::NodeId;

use super::{Checker, Violation};
use crate::{
    event::SimTime,
    history::{Event, Observation, Outcome, WriteId},
};

/// Whose callers may wait for how long.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StallLimit {
    /// The nodes that no fault strikes.
    pub healthy: BTreeSet<NodeId>,
    /// The longest wait.
    pub bound: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Request {
    Write(WriteId),
    Read(u64),
}

#[derive(Debug)]
struct Wait {
    node: NodeId,
    since: SimTime,
    /// When the request failed, if it has.
    failed: Option<SimTime>,
}

/// Checks P12: each write and linearizable read at a healthy node succeeds within the bound. A failure does not end the
/// wait: its caller would retry, so it lasts until a request of that kind, made at that node after the failure, succeeds.
///
/// All writes of the run must be valid. Retries are not timed, as the log may answer them without the cluster.
#[derive(Debug)]
pub struct StallChecker {
    limit: StallLimit,
    waits: BTreeMap<Request, Wait>,
    longest: Duration,
}

impl StallChecker {
    /// A checker for this limit.
    #[must_use]
    pub fn new(limit: StallLimit) -> Self {
        Self { limit, waits: BTreeMap::new(), longest: Duration::ZERO }
    }

    /// The longest wait so far.
    #[must_use]
    pub fn longest(&self) -> Duration {
        self.longest
    }

    fn submitted(&mut self, observation: &Observation, request: Request) {
        if self.limit.healthy.contains(&observation.node) {
            self.waits.insert(request, Wait { node: observation.node, since: observation.at, failed: None });
        }
    }

    fn ended(&mut self, at: SimTime, request: Request, succeeded: bool) {
        let Some(wait) = self.waits.get_mut(&request) else { return };
        if !succeeded {
            wait.failed = Some(at);
            return;
        }
        let (node, since) = (wait.node, wait.since);
        self.waits.retain(|other, wait| {
            let is_alike =
                wait.node == node && std::mem::discriminant(other) == std::mem::discriminant(&request);
            *other != request && !(is_alike && wait.failed.is_some_and(|failed| failed <= since))
        });
    }
}

impl Checker for StallChecker {
    fn observe(&mut self, observation: &Observation) -> Result<(), Violation> {
        let at = observation.at;
        if let Some((request, wait)) = self.waits.iter().min_by_key(|(_, wait)| wait.since) {
            self.longest = self.longest.max(at - wait.since);
            if at - wait.since > self.limit.bound {
                let (Wait { node, since, .. }, bound) = (wait, self.limit.bound);
                let what =
                    format!("{request:?} at node {node} has waited since {since:?}, longer than {bound:?}");
                return Err(Violation {
                    checker: "stall",
                    property: "P12 a minority does not stall the others",
                    what,
                });
            }
        }
        match observation.event {
            Event::Submitted { write, attempt: 0, .. } => self.submitted(observation, Request::Write(write)),
            Event::ReadSubmitted(read) => self.submitted(observation, Request::Read(read)),
            Event::Replied { write, attempt: 0, outcome } => {
                self.ended(at, Request::Write(write), matches!(outcome, Outcome::Acknowledged { .. }));
            }
            Event::ReadReplied { read, version } => self.ended(at, Request::Read(read), version.is_some()),
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::testing::{judge, node};

    const ACKNOWLEDGED: Outcome = Outcome::Acknowledged { epoch: (1, 1, 0), version: 2 };

    fn submitted(id: u32, write: WriteId) -> (u32, Event) {
        (id, Event::Submitted { write, attempt: 0, lasting: true })
    }

    fn replied(id: u32, write: WriteId, outcome: Outcome) -> (u32, Event) {
        (id, Event::Replied { write, attempt: 0, outcome })
    }

    /// Whether the history and ten more milliseconds keep a bound of five. Node 3 is sick.
    fn holds(history: &[(u32, Event)]) -> bool {
        let limit = StallLimit { healthy: [node(1), node(2)].into(), bound: Duration::from_millis(5) };
        let later = vec![(3, Event::QuorumStarted); 10];
        judge(&mut StallChecker::new(limit), &[history, &later[..]].concat()).is_ok()
    }

    #[test]
    fn only_requests_at_healthy_nodes_must_be_answered() {
        assert!(holds(&[submitted(1, 1), replied(1, 1, ACKNOWLEDGED), submitted(3, 2)]));
        assert!(!holds(&[submitted(1, 1)]));
        assert!(!holds(&[(2, Event::ReadSubmitted(1))]));
    }

    #[test]
    fn a_refused_write_waits_until_a_later_one_succeeds_at_its_node() {
        let then = |id| {
            [submitted(1, 1), replied(1, 1, Outcome::Refused), submitted(id, 2), replied(id, 2, ACKNOWLEDGED)]
        };
        assert!(holds(&then(1)));
        assert!(!holds(&then(2)));
    }
}
