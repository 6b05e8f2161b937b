//! One step of a node's planner, and the selection of the sender.
//!
//! There is no leader. A node with a due message publishes a claim unless it sees another, and sends one step later unless a
//! member with a lower name has claimed too. So one node sends if a board reaches the members within [`TICK`]. If it does not,
//! a message may be sent twice, but is not lost.

use std::{collections::BTreeMap, time::Duration};

use quorate_types::Reason;

use crate::{
    Board, Boards, Finding, Ha, Message, Presence, State, ledger::Entry, message::digest, timers::Timers,
};

/// The pause between the publication of a board and the next step.
pub const TICK: Duration = Duration::from_secs(2);
/// The seconds after which the claim of a crashed or hung daemon is ignored.
const CLAIM_TIMEOUT: u64 = 12;
/// The seconds for which a node with a failing target leaves a message to the other members.
const CLAIM_DELAY: u64 = 12;
/// The seconds after the start of the daemon, or the return of a node, in which findings are still settling.
pub(crate) const WARM_UP: u64 = 30;

/// The cluster as one node sees it.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    /// Seconds since the planner was created, by a monotonic clock.
    pub uptime: u64,
    /// Unix time.
    pub time: u64,
    /// Whether this node is quorate or standalone.
    pub quorate: bool,
    /// All nodes of the cluster; empty if the membership is unknown or the node is standalone.
    pub nodes: BTreeMap<String, Presence>,
    /// `None` unless the config store is in sync.
    pub ha: Option<Ha>,
    /// The warnings and errors; `None` before the first examination.
    pub findings: Option<Vec<Finding>>,
}

impl Observation {
    pub(crate) fn is_absent(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|presence| *presence != Presence::Member)
    }
}

/// A message that is due, and the ledger entries that record it.
pub(crate) struct Due {
    pub(crate) message: Message,
    pub(crate) entries: Vec<(String, Entry)>,
}

/// The planner of one node.
#[derive(Debug, Clone, Default)]
pub struct Planner {
    pub(crate) node: String,
    pub(crate) state: State,
    pub(crate) timers: Timers,
    /// The HA status of the previous step, since a fence and the move of its guests can appear at once.
    pub(crate) previous_ha: Option<Ha>,
    /// The uptime at which each node was last absent.
    pub(crate) last_absent: BTreeMap<String, u64>,
    /// This node's entry when it last had quorum. Even if open, it does not cover a later loss of quorum.
    pub(crate) quorate_entry: Entry,
    claim: Option<u64>,
    is_idle: bool,
}

impl Planner {
    /// A planner that continues from a stored state.
    #[must_use]
    pub fn new(node: &str, state: State) -> Self {
        Self { node: node.to_owned(), state, ..Self::default() }
    }

    /// The state to store.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The board to publish.
    #[must_use]
    pub fn board(&self) -> Board {
        Board { stopped: false, claim: self.claim, ledger: self.state.ledger.clone() }
    }

    /// Whether no message is pending. The next step then needs no boards, and no results of HA's commands.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// Whether the guests of a failed node are being followed.
    #[must_use]
    pub fn follows_guests(&self) -> bool {
        !self.state.displaced.is_empty()
    }

    /// Returns the messages that this node sends now.
    pub fn step(&mut self, seen: &Observation, boards: &Boards) -> Vec<Message> {
        self.timers.begin_step(seen.uptime);
        self.last_absent.retain(|_, last| seen.uptime < *last + WARM_UP);
        let absent = seen.nodes.keys().filter(|node| seen.is_absent(node));
        self.last_absent.extend(absent.map(|node| (node.clone(), seen.uptime)));
        let mut due = self.plan_nodes(seen, boards);
        due.extend(self.plan_findings(seen, boards));
        self.previous_ha.clone_from(&seen.ha);

        let is_idle = self.timers.is_empty() && self.state.displaced.is_empty() && seen.uptime >= WARM_UP;
        let was_idle = std::mem::replace(&mut self.is_idle, is_idle);
        let has_claimed = self.claim.take().is_some();
        let rival = self.first_claimant(seen, boards);
        if due.is_empty() || was_idle || rival.is_some_and(|rival| !has_claimed || *rival < self.node) {
            return Vec::new();
        }
        if !has_claimed {
            if !self.should_defer(seen) || self.timers.age("deferred".to_owned()) >= CLAIM_DELAY {
                self.claim = Some(seen.time);
            }
            return Vec::new();
        }
        let messages = due.into_iter().map(|due| self.commit(due, seen.time)).collect();
        self.remember_subjects(seen);
        messages
    }

    fn should_defer(&self, seen: &Observation) -> bool {
        let mut findings = seen.findings.iter().flatten();
        findings.any(|it| it.id == Reason::NotificationTargetFailed.as_str() && it.node == self.node)
            && seen.nodes.keys().any(|node| *node != self.node && !seen.is_absent(node))
    }

    fn first_claimant<'a>(&mut self, seen: &Observation, boards: &'a Boards) -> Option<&'a String> {
        let members = boards.iter().filter(|(node, board)| !seen.is_absent(node) && !board.stopped);
        let claims = members.filter_map(|(node, board)| Some((node, board.claim?)));
        let live =
            claims.filter(|(node, time)| self.timers.age(format!("claim {node} {time}")) < CLAIM_TIMEOUT);
        live.map(|(node, _)| node).min()
    }

    fn commit(&mut self, Due { message, entries }: Due, time: u64) -> Message {
        // The hour distinguishes a later event whose previous entry has been evicted.
        let mut event = (time / 3600).to_string();
        for (key, entry) in entries {
            event += &format!(" {key} {}", self.state.entry(&key).time);
            self.state.record(&key, entry);
        }
        Message { key: digest(&event), ..message }
    }
}
