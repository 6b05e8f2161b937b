//! Keeps the entry of a distant node from outlasting the HA leases, where no quarantine measures it in advance.
//!
//! A formation stalls writes for some 30 rotations. The first two, those of the commit token, measure the new ring with any program
//! and transport. If both take longer than the leases allow for, the members fail the newcomers, report the measured transit time,
//! and ignore non-members until the leases have followed. To Totem that is a failure and packet loss.
//!
//! A member without this feature would bring the newcomers back at once. Its ring assumes the worst of every absent node instead.
//!
//! Differs: corosync completes every formation.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use quorate_types::NodeId;
use tracing::info;

use super::delay::{ENTRY_MAX, NOTICE};
use crate::srp::{Reason, Ring, State, message::MembJoin};

/// This transit time already yields the longest HA lease. Assuming more would report an outage that no lease outlasts.
const ASSUMED_MAX: Duration = Duration::from_secs(3);
/// Rotations from the end of a synchronization until every member has renewed its lease.
const RENEWAL_ROTATIONS: u32 = 20;
/// How long the leases wait for the next attempt, beyond two consensus timeouts.
const RETRY_WAIT: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct Entry {
    /// All members of the last synchronized ring defer entries.
    is_agreed: bool,
    /// The transit time that the leases allowed for when the formation began.
    covered: Duration,
    /// An earlier transit time and until when it is still reported, so that the leases do not shrink just before an entry.
    retained: Option<(Duration, Instant)>,
    /// The start of the commit token's first rotation.
    committed: Option<Instant>,
    /// The deadline of its second rotation, if the first was too slow. A disk or one lost packet delays only one of them.
    deadline: Option<Instant>,
    attempt: Option<Attempt>,
    /// Where entries cannot be deferred: the highest transit time since a node is absent, and what is assumed for its return.
    highest: Duration,
    assumed: Duration,
}

/// A slow formation with nodes that have not entered since.
#[derive(Debug)]
struct Attempt {
    newcomers: BTreeSet<NodeId>,
    transit: Duration,
    /// When the leases allow for `transit`; `None` until a ring has synchronized without the newcomers.
    covered_at: Option<Instant>,
}

impl Attempt {
    fn is_covered(&self, now: Instant) -> bool {
        self.covered_at.is_some_and(|at| at <= now)
    }
}

impl Ring {
    /// Half of the votes can be quorate, as with a QDevice. A smaller ring needs the newcomers to renew any lease.
    fn can_defer(&self, members: &BTreeSet<NodeId>) -> bool {
        self.health.entry.is_agreed
            && self.params.votes.as_ref().is_some_and(|votes| votes.reach_half(members))
    }

    /// Called before an operational ring begins to gather.
    pub(in crate::srp) fn note_covered_transit(&mut self) {
        self.health.entry.covered = self.measured_transit();
        self.retain_transit(self.health.entry.covered);
    }

    fn retry_wait(&self) -> Duration {
        RETRY_WAIT + 2 * self.params.consensus
    }

    fn retain_transit(&mut self, transit: Duration) {
        if transit >= self.retained_transit() {
            self.health.entry.retained = Some((transit, self.now() + self.retry_wait()));
        }
    }

    fn retained_transit(&self) -> Duration {
        let retained = self.health.entry.retained.filter(|(_, until)| self.now() < *until);
        retained.map_or(Duration::ZERO, |(transit, _)| transit)
    }

    /// Called when the commit token first reaches this node.
    pub(in crate::srp) fn start_commit_rotation(&mut self) {
        (self.health.entry.committed, self.health.entry.deadline) = (self.now, None);
    }

    /// Called on entering recovery: records a slow first rotation through newcomers.
    pub(in crate::srp) fn measure_entry(&mut self) {
        let (State::Recovery(recovery), Some(committed)) = (&self.state, self.health.entry.committed) else {
            return;
        };
        let (members, newcomers): (BTreeSet<_>, BTreeSet<_>) =
            recovery.members.iter().partition(|&&node| recovery.is_transitional(node));
        // Without quarantine, probes still distinguish a starved node from a distant one.
        let probes_suffice = recovery.members.iter().all(|&node| self.supports_probes(node))
            && (self.may_quarantine() || self.pace.transit <= ENTRY_MAX / 2);
        if newcomers.is_empty() || probes_suffice || !self.can_defer(&members) {
            return;
        }
        let (now, announced, retained) = (self.now(), self.announced_transit(), self.retained_transit());
        // If this attempt comes too early for this member, the next one does not.
        self.retain_transit(announced);
        let entry = &mut self.health.entry;
        entry.covered = entry.covered.max(retained);
        if entry.attempt.as_ref().is_some_and(|attempt| attempt.is_covered(now)) {
            entry.covered = entry.covered.max(announced);
        }
        // An eighth is for jitter.
        let (rotation, limit) = (now - committed, ENTRY_MAX.max(entry.covered * 9 / 8));
        entry.deadline = (rotation > limit).then(|| now + limit);
        // Another member may measure a little more or have a shorter lease, and then all must defer.
        if rotation > ENTRY_MAX * 3 / 4 {
            entry.attempt = Some(Attempt { newcomers, transit: rotation * 5 / 4, covered_at: None });
        }
    }

    /// Called at the end of the second rotation: gathers without the newcomers if it was too slow too, and returns whether it was.
    pub(in crate::srp) fn abort_slow_entry(&mut self) -> bool {
        let is_late = self.health.entry.deadline.take().is_some_and(|deadline| deadline < self.now());
        let Some(Attempt { newcomers, transit, .. }) = self.health.entry.attempt.as_ref().filter(|_| is_late)
        else {
            return false;
        };
        info!(me = %self.me, ?newcomers, ?transit, "deferring the entry of distant nodes until the HA leases are longer");
        self.failed_list.extend(newcomers);
        self.enter_gather(Reason::SlowEntry);
        true
    }

    /// Whether non-members must wait for the leases. Any of them could propose the distant ones.
    pub(in crate::srp) fn defers_entries(&self) -> bool {
        let is_pending = |it: &Attempt| !it.is_covered(self.now()) && !it.newcomers.is_subset(&self.members);
        self.health.entry.attempt.as_ref().is_some_and(is_pending) && self.can_defer(&self.members)
    }

    /// Whether a deferred node's join declares this node failed, as it does after being ignored. Failing it in return would hit
    /// its next attempt, and over a slow link that exchange can repeat forever.
    pub(in crate::srp) fn results_from_deferral(&self, join: &MembJoin) -> bool {
        let is_deferred = |attempt: &Attempt| attempt.newcomers.contains(&join.system_from);
        join.failed_list.contains(&self.me)
            && !self.members.contains(&join.system_from)
            && self.health.entry.attempt.as_ref().is_some_and(is_deferred)
            && !self.announced_transit().is_zero()
    }

    /// Prepares a synchronized ring for the entry of its absent nodes.
    pub(super) fn prepare_for_entries(&mut self) {
        let is_settled = matches!(self.state, State::Operational) && !self.waiting_trans_ack;
        let Some(votes) = self.params.votes.as_ref().filter(|_| is_settled) else { return };
        let absent: u32 = votes.nodes().map(|node| u32::from(!self.members.contains(&node))).sum();
        self.health.entry.is_agreed = self.rotation.extensions.deferred_entry;
        let is_protected =
            self.can_defer(&self.members) || self.members.iter().all(|&node| self.supports_probes(node));
        let (now, measured, token) = (self.now(), self.measured_transit(), self.params.token);
        // A ring that may not be quorate must readmit a distant member at once after a short outage.
        let is_quarantining = self.may_quarantine() && !self.defers_entries();
        if absent == 0 || is_quarantining || !self.can_defer(&self.members) {
            self.health.entry.retained = None;
        }

        let entry = &mut self.health.entry;
        entry.attempt.take_if(|attempt| attempt.newcomers.is_subset(&self.members));
        if let Some(attempt) = &mut entry.attempt {
            // All members see the same rotations, whereas the probes of some still include a newcomer.
            attempt
                .covered_at
                .get_or_insert(now + NOTICE + self.health.rotations.transit() * RENEWAL_ROTATIONS);
        }
        if absent == 0 || is_protected {
            (entry.highest, entry.assumed) = (Duration::ZERO, Duration::ZERO);
        } else {
            // A knet link comes up to a round trip of half the token timeout, and no ring forms above the whole.
            entry.highest = entry.highest.max(measured);
            entry.assumed = (entry.highest + token / 2 * absent).min(token).min(ASSUMED_MAX);
        }
    }

    /// The transit time of a deferred entry, while the next attempt is expected.
    fn announced_transit(&self) -> Duration {
        let is_expected = |it: &&Attempt| it.covered_at.is_some_and(|at| self.now() < at + self.retry_wait());
        self.health
            .entry
            .attempt
            .as_ref()
            .filter(is_expected)
            .map_or(Duration::ZERO, |attempt| attempt.transit)
    }

    /// The transit time that HA leases must allow for.
    pub(in crate::srp) fn reported_transit(&self) -> Duration {
        self.measured_transit()
            .max(self.announced_transit())
            .max(self.retained_transit())
            .max(self.health.entry.assumed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::srp::{Params, Votes};

    #[test]
    fn without_deferral_each_absent_node_counts_as_half_of_the_token_timeout() {
        let assumed = |(token, nodes)| {
            let id = |id| NodeId::new(id).unwrap();
            let votes = Some(Votes::new((1..=nodes).map(|node| (id(node), 1)).collect(), nodes, false));
            let token = Duration::from_millis(token);
            let mut ring =
                Ring::new(id(1), Params { token, votes, fast_detection: false, ..Params::default() }, 1);
            (ring.state, ring.waiting_trans_ack, ring.now) =
                (State::Operational, false, Some(Instant::now()));
            ring.members.insert(id(1));
            ring.prepare_for_entries();
            ring.reported_transit().as_millis()
        };
        assert_eq!([(3000, 1), (3000, 2), (1000, 4), (12_100, 2)].map(assumed), [0, 1500, 1000, 3000]);
    }
}
