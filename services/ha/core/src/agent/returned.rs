//! Holds guests back while a node that has returned from an outage is in the ring without its replica.
//!
//! That node may have run them under an override, and only its replica could tell. A takeover follows the end of this node's
//! lease, so a member that entered the ring before then, and has stayed, holds nothing back.
//!
//! Suspended guests wait without a limit, because their memory may be outdated. A start waits only for the takeover time: without
//! its replica, that node cannot renew its lease.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    files::Files,
    status::AgentStatus,
    times::{IDLE, Moment},
};

/// The key in `lrm_status` that records the wait, so that a restarted agent continues it.
const AWAITS_REPLICA: &str = "awaits_replica";
/// Ends the cause for which a guest waits for a member's replica.
pub const REPLICA_REMEDY: &str = "start configd there; otherwise, guests start after the takeover time, once 'qm stop' has ended all suspended VMs of the waiting node";

#[derive(Debug, Clone, Default)]
pub(super) struct Returned {
    /// The other members whose replica is not known to be in the config store's group, and when each entered the ring.
    unsynced: BTreeMap<String, Moment>,
    /// A node that entered the ring before then has taken nothing over.
    trusted_until: Moment,
    /// The status that the previous agent left has been read.
    has_resumed: bool,
    /// When the last awaited member entered the ring, and when its lease and the margin have passed.
    hold: Option<(Moment, Moment)>,
}

impl Returned {
    pub(super) fn set_unsynced(&mut self, unsynced: BTreeMap<String, Moment>) {
        self.unsynced = unsynced;
    }

    /// Takes the end of a lease.
    pub(super) fn trust(&mut self, until: Moment) {
        self.trusted_until = until;
    }

    /// Takes the time of an idle agent's heartbeat. It has no lease, so an outage begins when the next one is that overdue.
    pub(super) fn trust_idle(&mut self, heartbeat: Moment, lifetime: Duration) {
        self.trust(heartbeat + IDLE + lifetime);
    }

    /// Continues the wait of the previous agent.
    pub(super) fn resume(&mut self, node: &str, files: &Files) {
        if !std::mem::replace(&mut self.has_resumed, true)
            && files.agent(node).is_some_and(|(own, _)| records_wait(own))
        {
            self.trust(Moment::ZERO);
        }
    }

    fn awaited(&self) -> impl Iterator<Item = (&String, &Moment)> {
        self.unsynced.iter().filter(|(_, entered)| **entered >= self.trusted_until)
    }

    /// Counts the takeover time, which would last until `end`, from the first acknowledged renewal without the awaited members.
    /// `renewed` is when the last one was sent.
    pub(super) fn observe(&mut self, renewed: Option<Moment>, end: Moment) {
        let entered = self.awaited().map(|(_, entered)| *entered).max();
        self.hold.take_if(|(known, _)| Some(*known) != entered);
        if let Some(entered) = entered.filter(|entered| renewed >= Some(*entered)) {
            self.hold = self.hold.or(Some((entered, end)));
        }
    }

    /// Whether members are awaited whose guarded guests no longer run.
    pub(super) fn is_overdue(&self, now: Moment) -> bool {
        self.hold.is_some_and(|(_, end)| now >= end)
    }

    pub(super) fn waits(&self) -> bool {
        self.awaited().next().is_some()
    }

    /// Why no guest may resume or start.
    pub(super) fn objection(&self) -> Option<String> {
        let nodes: Vec<String> = self.awaited().map(|(node, _)| format!("'{node}'")).collect();
        (!nodes.is_empty()).then(|| {
            format!(
                "the config store of {} is missing since an outage, in which an override may have moved guests; {REPLICA_REMEDY}",
                nodes.join(", ")
            )
        })
    }

    /// Records the wait in a renewal.
    pub(super) fn publish(&self, status: &mut AgentStatus) {
        status.other.remove(AWAITS_REPLICA);
        if self.waits() {
            status.other.insert(AWAITS_REPLICA.to_owned(), true.into());
        }
    }
}

/// Whether a renewal was sent during a wait.
pub(super) fn records_wait(status: &AgentStatus) -> bool {
    status.other.contains_key(AWAITS_REPLICA)
}

/// Omits the record from a renewal that must not grow.
pub(super) fn shrink(status: &mut AgentStatus, stored: &AgentStatus) {
    if !records_wait(stored) {
        status.other.remove(AWAITS_REPLICA);
    }
}
