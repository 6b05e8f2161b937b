//! The agent's lease: renewals, exemptions, and the decision which guests continue after an expiry.
//!
//! A renewal is a compare-and-swap of `nodes/NODE/lrm_status`. Once acknowledged, it grants a lease for its lifetime,
//! counted from *before* it was sent. An unacknowledged renewal may still have been applied. So the local lease never lasts
//! longer, and never exempts more guests, than any renewal that a manager may have seen: a restriction takes effect before
//! the write, and an extension after the acknowledgement. A conflict means that a manager wrote the file first.
//!
//! A long lease or an exemption ends in two steps, so that a failed renewal costs the guests nothing. Renewals repeat it until
//! one is acknowledged. Only then is it withdrawn.
//!
//! A lease of more than [`RESTART`], for a slow guest's shutdown, reaches the guards as an extension, which needs no agent.
//!
//! While the local replica is a learner, it cannot write, and its files are stale or missing. A touch of the file then takes the
//! place of a renewal: it restarts the managers' wait and changes nothing else, so it extends only the time of the local lease.
//!
//! A renewal that is sent after the expiry begins a new epoch. A takeover deletes the guest's lease, and none can follow the
//! renewal within its lifetime. So the guests whose lease this node holds *after* the acknowledgement continue, and no others.

use std::{collections::BTreeSet, time::Duration};

use super::{Agent, Fencing, Output, Quorum, WriteResult, deferral::Terms, peer, returned};
use crate::{
    files::{Edit, Files},
    sid::Sid,
    status::{self, AgentState, AgentStatus, Mode},
    times::{IDLE, Moment, RENEW, RESTART, RESTART_EXTENSION, RESUME_DELAY, START, next_renewal},
};

/// How long renewals stay reduced after a full config store has rejected one.
const SHRINK_PERIOD: Duration = Duration::from_secs(30);
/// The most that `until` of a long lease lies ahead. It is below [`RESTART`], because a reader may sample its clock before it reads the file.
const UNTIL_MAX: Duration = Duration::from_secs(590);

/// The guests of a renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Guests {
    /// Guests that have a guard, or get one when they start.
    pub(super) covered: BTreeSet<Sid>,
    /// Guests for which the node needs a lease.
    pub(super) dependent: BTreeSet<Sid>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Renewal {
    pub(super) sent: Moment,
    pub(super) epoch: u64,
    /// The quorum when it was sent.
    quorum: Quorum,
    /// The lifetime of the local lease. The status may publish a longer one.
    lifetime: Duration,
    pub(super) covered: BTreeSet<Sid>,
    dependent: BTreeSet<Sid>,
    terms: Terms,
    pub(super) status: AgentStatus,
}

impl Agent {
    /// Ends the local lease if a manager has fenced this node while it still appears valid.
    pub(super) fn notice_fence(&mut self, now: Moment, files: &Files, outputs: &mut Vec<Output>) {
        // After a merge, the fence may have the same version as a discarded renewal.
        let fence = files
            .agent(&self.name)
            .filter(|(agent, version)| agent.state == AgentState::Fenced && *version >= self.acknowledged);
        let Some((fence, _)) = fence else { return };
        let covers_deferred = !fence.guarded.is_disjoint(&self.lease.deferred);
        let left = if covers_deferred { self.lease.left_with_grace(now) } else { self.lease.left(now) };
        if !left.is_zero() {
            outputs.push(self.end_lease());
        }
    }

    fn end_lease(&mut self) -> Output {
        (self.lease.until, self.lease.extended_until) = (Moment::ZERO, Moment::ZERO);
        self.last = None;
        Output::PublishLease(self.lease.clone())
    }

    /// Revokes the guests that a merge has given to another node, and kills all revoked ones.
    pub(super) fn kill_revoked(&mut self, now: Moment, files: &Files, outputs: &mut Vec<Output>) {
        let before = self.lease.revoked.clone();
        self.lease.revoked.retain(|sid| self.processes.contains_key(sid));
        let lost: Vec<Sid> =
            self.guards().filter(|sid| self.merge.has_lost(&self.name, *sid, files)).collect();
        self.revoke(lost, Fencing::TakenOver);
        self.merge.expire(now);
        if self.lease.revoked != before {
            outputs.push(Output::PublishLease(self.lease.clone()));
        }
        // Each result starts a round, so kills are rate-limited: they would multiply while guestd is down.
        if !self.lease.revoked.is_empty() && self.last_kill.is_none_or(|last| now >= last + RENEW) {
            self.last_kill = Some(now);
            outputs.extend(self.lease.revoked.iter().copied().map(Output::Kill));
        }
    }

    fn revoke(&mut self, sids: Vec<Sid>, cause: Fencing) {
        for sid in sids {
            if self.lease.revoked.insert(sid) {
                self.expiry.revoke(sid, cause);
            }
        }
    }

    /// The guests whose process has a guard.
    pub(super) fn guards(&self) -> impl Iterator<Item = Sid> {
        self.processes.iter().filter(|(_, process)| process.guarded).map(|(sid, _)| *sid)
    }

    /// Whether an exemption or a grace may end: the last renewal has succeeded, and its lease is not about to expire.
    pub(super) fn may_withdraw(&self, now: Moment) -> bool {
        self.last.is_some() && self.lease.left(now) > START
    }

    /// Whether the agent leaves its guests without a deadline. A minority under an override does so for a restart too, because it
    /// [cannot extend its lease](Agent::extended_lifetime).
    fn stops_for_good(&self) -> bool {
        let can_extend =
            !self.extended_lifetime(Duration::ZERO, RESTART_EXTENSION, self.merge.quorum()).is_zero();
        self.mode == Mode::Restart && !(self.has_successor && can_extend)
    }

    /// The guests that keep running after the lease expires.
    fn exempt(&self, now: Moment, files: &Files, guests: &Guests) -> BTreeSet<Sid> {
        let exempts_all = self.stops_for_good() || files.disarm().is_some();
        let may_withdraw = self.may_withdraw(now);
        let is_exempt = |sid: &Sid| {
            exempts_all
                || self.pinned.contains(&sid.vmid())
                || (!may_withdraw && self.lease.exempt.contains(sid))
        };
        guests.dependent.iter().copied().filter(is_exempt).collect()
    }

    /// Sends a renewal if one is due or the status has changed.
    pub(super) fn renew(
        &mut self,
        now: Moment,
        files: &Files,
        guests: Guests,
        clock: u64,
        outputs: &mut Vec<Output>,
    ) {
        let (state, lifetime, interval) = match self.mode {
            _ if guests.dependent.is_empty() && self.lease.guarded.is_empty() => {
                (AgentState::WaitForAgentLock, Duration::ZERO, IDLE)
            }
            // The length of this lease shows guestd that no agent renews it.
            _ if self.stops_for_good() => (AgentState::Active, RESTART, RENEW),
            Mode::Restart => (AgentState::Active, self.lifetime + RESTART_EXTENSION, RENEW),
            _ => (AgentState::Active, self.lifetime + self.extra_lifetime, RENEW),
        };
        let (fence_delay, _) = self.reset_delays();
        let published = match state {
            AgentState::Active => lifetime.max(self.lease.left(now)) + fence_delay,
            _ => lifetime,
        };
        let exempt = self.exempt(now, files, &guests);
        let mut status = AgentStatus {
            state,
            mode: self.mode,
            leaving: self.leaving,
            timestamp: clock,
            lifetime_ms: published.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX),
            deferral_ms: None,
            unfenced: BTreeSet::new(),
            guarded: &guests.covered - &exempt,
            disarmed: files.disarm().is_some() && exempt.is_subset(&self.lease.exempt),
            exempt,
            unsuspendable: self.unsuspendable.clone(),
            protection: self.protection.clone(),
            killed: self.expiry.killed.clone(),
            results: self.results.clone(),
            waiting: self.waiting.clone(),
            containers: files.resources().keys().any(|sid| sid.is_container()),
            other: files.agent(&self.name).map(|(old, _)| old.other.clone()).unwrap_or_default(),
        };
        // The node may be cut off between a start and the next renewal. A start that relies on the watchdog takes no lock for
        // which a takeover could wait.
        let is_mounting = |sid: &Sid| {
            self.protection
                .get(&status::MountProtection::Unchecked)
                .is_some_and(|it| it.contains(&sid.vmid()))
        };
        let has_guard = |sid| self.processes.get(sid).is_some_and(|process| process.guarded);
        for sid in
            status.guarded.iter().filter(|sid| sid.is_container() && !has_guard(*sid) && !is_mounting(sid))
        {
            status.protection.entry(status::MountProtection::Enabled).or_default().insert(sid.vmid());
        }
        // A stop for the host's shutdown has no command ID. It starts nothing, and may outlast the last renewal.
        let commands = self.in_flight.iter().filter(|(_, uid)| !uid.is_empty()).map(|(sid, _)| sid);
        self.peer.publish(&mut status, self.merge.quorum(), self.processes.keys().chain(commands).copied());
        self.returned.publish(&mut status);
        self.shrink(now, files, &mut status);
        let terms = self.defer(now, &mut status, lifetime);
        let mut covered = guests.covered;
        covered.retain(|sid| status.guarded.contains(sid) || status.exempt.contains(sid));
        let is_due = self.last.as_ref().is_none_or(|last| {
            let is_unchanged =
                AgentStatus { timestamp: clock, ..last.status.clone() } == status && last.covered == covered;
            !is_unchanged || now >= next_renewal(last.sent, interval, self.clock_offset)
        });
        if !is_due {
            return;
        }
        let before = self.lease.clone();
        let end = now + published.saturating_sub(fence_delay);
        self.lease.until = before.until.min(end);
        self.lease.extended_until = before.extended_until.min(end);
        self.restrict_deferral(&status, &terms, end);
        self.lease.guarded.extend(&covered);
        self.lease.exempt.retain(|sid| !status.guarded.contains(sid));
        if self.lease != before {
            outputs.push(Output::PublishLease(self.lease.clone()));
        }
        let path = status::agent_path(&self.name);
        let expected = files.version(&path).max(self.version);
        self.listed.retain(|sid| expected == 0 || covered.contains(sid));
        let text = status::print(&peer::stamped(status.clone()));
        outputs.push(Output::Write(Edit::Put { path, text, expected }));
        let epoch = self.lease.epoch + u64::from(self.lease.left(now).is_zero());
        let quorum = self.merge.quorum();
        let dependent = guests.dependent;
        self.pending_renewal =
            Some(Renewal { sent: now, epoch, quorum, lifetime, covered, dependent, terms, status });
    }

    /// Reduces the status for a full config store. After one rejected renewal, omits all messages; after two, also all new guests
    /// and results.
    fn shrink(&mut self, now: Moment, files: &Files, status: &mut AgentStatus) {
        self.no_room.take_if(|(_, at)| now >= *at + SHRINK_PERIOD);
        let Some((count, _)) = self.no_room else { return };
        status.waiting.clear();
        status.unsuspendable.clear();
        status.protection =
            files.agent(&self.name).map(|(stored, _)| stored.protection.clone()).unwrap_or_default();
        status.killed.clear();
        status.results.values_mut().for_each(|result| result.message.clear());
        if let Some((stored, _)) = files.agent(&self.name).filter(|_| count > 1) {
            let is_stored = |sid: &Sid| stored.guarded.contains(sid) || stored.exempt.contains(sid);
            status.guarded.retain(is_stored);
            status.exempt.retain(is_stored);
            status.results.retain(|uid, _| stored.results.contains_key(uid));
            peer::shrink(status, stored);
            returned::shrink(status, stored);
        }
    }

    /// Processes the result of the pending renewal.
    #[must_use]
    pub fn handle_write_result(&mut self, written: WriteResult) -> Vec<Output> {
        let Some(renewal) = self.pending_renewal.take() else { return Vec::new() };
        if written == WriteResult::NoRoom {
            self.no_room = Some((self.no_room.map_or(1, |(count, _)| count.saturating_add(1)), renewal.sent));
        }
        let WriteResult::Acknowledged(version) = written else {
            // Retry with the version of the next snapshot.
            self.version = 0;
            self.last = None;
            return Vec::new();
        };
        (self.version, self.acknowledged) = (version, version);
        // No guard is armed in epoch 0, or on an idle node.
        if renewal.epoch == self.lease.epoch
            || self.lease.epoch == 0
            || renewal.status.state != AgentState::Active
        {
            return self.grant(renewal, &BTreeSet::new());
        }
        self.pending_renewal = Some(renewal);
        vec![Output::ReadLeases(self.processes.keys().chain(&self.lease.guarded).copied().collect())]
    }

    /// Whether a touch may take the place of the pending renewal. It cannot begin an epoch, which needs the guest leases.
    #[must_use]
    pub fn may_touch(&self) -> bool {
        self.pending_renewal.as_ref().is_some_and(|renewal| renewal.epoch == self.lease.epoch)
    }

    /// Processes a committed touch of this node's file, in place of the result of the pending renewal. `text` is the file at the
    /// touch. The touch has changed its version, so that renewal can no longer be applied.
    #[must_use]
    pub fn handle_touch(&mut self, text: &str) -> Vec<Output> {
        let may_touch = self.may_touch();
        let Some(renewal) = self.pending_renewal.take() else { return Vec::new() };
        (self.version, self.last) = (0, None);
        let Some(stored) = status::parse::<AgentStatus>(text).filter(|_| may_touch) else {
            return Vec::new();
        };
        // A guest is missing if this node got it in a history that the others have discarded.
        let is_listed = |sid: Sid| stored.guarded.contains(&sid) || stored.exempt.contains(&sid);
        let lists_all = self.guards().filter(|sid| self.listed.contains(sid)).all(is_listed);
        match stored.state {
            AgentState::Fenced => vec![self.end_lease()],
            AgentState::Active if lists_all => {
                self.restrict_deferral_to(&stored);
                let lifetime = stored
                    .base_lifetime()
                    .saturating_sub(self.reset_delays().0)
                    .min(renewal.lifetime)
                    .min(UNTIL_MAX);
                self.lease.until = self.lease.until.max(renewal.sent + lifetime);
                self.record_override();
                self.trust_members(&renewal);
                vec![Output::PublishLease(self.lease.clone())]
            }
            _ => Vec::new(),
        }
    }

    /// Processes the result of [`Output::ReadLeases`]: the guests whose lease this node holds, or `None` if a read failed.
    #[must_use]
    pub fn handle_leases(&mut self, held: Option<BTreeSet<Sid>>) -> Vec<Output> {
        let (Some(renewal), Some(mut held)) = (self.pending_renewal.take(), held) else {
            self.last = None;
            return Vec::new();
        };
        self.revoke(self.guards().filter(|sid| !held.contains(sid)).collect(), Fencing::TakenOver);
        // The absent nodes may have run a guest before they failed. Its old memory would then corrupt its disks.
        let is_unproven = match self.merge.quorum() {
            Quorum::Overridden { may_be_stale } => may_be_stale && !self.lease.overridden,
            // Or they have run it since the expiry, in a history that has lost against this node's override.
            Quorum::Partial | Quorum::Other => self.is_minority,
            Quorum::None | Quorum::WholePair | Quorum::UnsyncedPair => false,
        };
        if is_unproven {
            held.retain(|sid| self.lease.exempt.contains(sid));
            self.revoke(self.guards().filter(|sid| !held.contains(sid)).collect(), Fencing::Unproven);
        }
        // A suspended VM is reported without a guard while that is being replaced.
        let resumes = self.processes.iter().any(|(sid, process)| {
            let is_fenced =
                process.guarded || self.lease.guarded.contains(sid) || renewal.dependent.contains(sid);
            is_fenced && held.contains(sid) && !self.lease.exempt.contains(sid)
        });
        // The last nodes have returned since the renewal was sent, so the leases may be those of a history that is about to lose.
        let is_outdated = matches!(self.merge.quorum(), Quorum::WholePair | Quorum::Other)
            && renewal.quorum != self.merge.quorum();
        let waits = match self.merge.quorum() {
            _ if !resumes => false,
            // An override does not end the wait: this node may have inherited it from the awaited member.
            _ if self.returned.waits() || returned::records_wait(&renewal.status) => {
                self.resume_at = Some(renewal.sent + RESUME_DELAY);
                true
            }
            // It is not known yet whether an override has made the write possible.
            Quorum::None => true,
            // An absent node may be about to return with a history that wins. A stopping agent cannot wait for that.
            Quorum::Partial | Quorum::UnsyncedPair => {
                self.mode == Mode::Active
                    && renewal.sent < *self.resume_at.get_or_insert(renewal.sent + RESUME_DELAY)
            }
            Quorum::WholePair | Quorum::Other => is_outdated,
            Quorum::Overridden { .. } => false,
        };
        if !waits {
            return self.grant(renewal, &held);
        }
        self.record_override();
        // An outdated renewal is repeated at once.
        self.last = (!is_outdated).then_some(renewal);
        vec![Output::PublishLease(self.lease.clone())]
    }

    /// Records whether a renewal was acknowledged under an override. That is unknown if quorum was lost right afterwards.
    fn record_override(&mut self) {
        if self.merge.quorum() != Quorum::None {
            self.lease.overridden = matches!(self.merge.quorum(), Quorum::Overridden { .. });
            self.is_minority = self.merge.quorum() == Quorum::Overridden { may_be_stale: true };
        }
    }

    /// Records that the ring's members have taken nothing over before the end of the extended lease.
    fn trust_members(&mut self, renewal: &Renewal) {
        // Without quorum, the members of the ring that acknowledged the renewal are not known yet.
        if self.merge.quorum() != Quorum::None
            && (!self.returned.waits() || self.returned.is_overdue(renewal.sent))
        {
            match renewal.status.state {
                AgentState::Active => self.returned.trust(self.lease.until),
                _ => self.returned.trust_idle(renewal.sent, self.lifetime),
            }
        }
    }

    /// Publishes the lease of an acknowledged renewal. In a new epoch, only the guests in `held` continue.
    fn grant(&mut self, renewal: Renewal, held: &BTreeSet<Sid>) -> Vec<Output> {
        if renewal.epoch != self.lease.epoch {
            self.lease.continued = held.iter().map(|sid| (*sid, self.lease.oldest_epoch(*sid))).collect();
            self.lease.epoch = renewal.epoch;
        }
        self.record_override();
        let limit = if renewal.status.mode == Mode::Restart { RESTART } else { UNTIL_MAX };
        self.lease.until = renewal.sent + renewal.lifetime.min(limit);
        self.lease.extended_until =
            if renewal.lifetime > limit { renewal.sent + renewal.lifetime } else { Moment::ZERO };
        self.trust_members(&renewal);
        self.lease.guarded.clone_from(&renewal.covered);
        self.listed.clone_from(&renewal.covered);
        self.lease.exempt.clone_from(&renewal.status.exempt);
        self.grant_deferral(renewal.terms.clone());
        (self.last, self.resume_at) = (Some(renewal), None);
        vec![Output::PublishLease(self.lease.clone())]
    }
}
