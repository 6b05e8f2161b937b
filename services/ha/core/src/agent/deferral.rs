//! The longer lease of the guests that an expiry would harm: it would kill them, or have the watchdog reset their node.
//!
//! A renewal publishes the whole time as its lifetime, and names the last part, which only these *deferred* guests need. That part
//! is a *grace*, in which they keep running, followed by the delay of a watchdog that was armed for them. A manager fences the
//! other guests after the usual lease. Like an exemption, a grace is withdrawn before a write and granted after its acknowledgement.

use std::{collections::BTreeSet, time::Duration};

use super::{Agent, Quorum};
use crate::{
    sid::Sid,
    status::{AgentStatus, Mode, MountProtection},
    times::Moment,
};

/// The guests that need a longer lease, and its parts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deferral {
    /// Their VMIDs.
    pub vmids: BTreeSet<u32>,
    /// Those of them whose late writes only a reset discards. The watchdog ignores the others.
    pub watched: BTreeSet<u32>,
    /// The least time for which they run without a renewal.
    pub lifetime: Duration,
    /// The time that a watchdog needs afterwards to reset the node, if only they wait for it.
    pub reset_delay: Duration,
}

/// What one renewal grants. The fields are those of [`LocalLease`](crate::LocalLease).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Terms {
    deferred: BTreeSet<Sid>,
    grace: Duration,
    watched: BTreeSet<Sid>,
    unwatched: BTreeSet<Sid>,
}

impl Agent {
    /// Sets the guests that need a longer lease. One that relies on the watchdog keeps it while it is on this node.
    pub fn set_deferral(&mut self, deferral: Deferral) {
        self.deferral = deferral;
    }

    /// The delay of the watchdog for all guests, and that for only the deferred ones. With `two_node`, a merge can discard the
    /// guest lease of a running guest, so a manager needs a fence to cover all guests.
    pub(super) fn reset_delays(&self) -> (Duration, Duration) {
        match self.peer.exists() {
            true => (self.fence_delay + self.deferral.reset_delay, Duration::ZERO),
            false => (self.fence_delay, self.deferral.reset_delay),
        }
    }

    /// Adds the deferral to a renewal that grants this `lifetime` to all guests.
    pub(super) fn defer(&self, now: Moment, status: &mut AgentStatus, lifetime: Duration) -> Terms {
        // After a fork of the config store, the other side assumes that this node's guests have the usual lease.
        let may_fork = self.peer.exists()
            || self.is_minority
            || matches!(self.merge.quorum(), Quorum::Overridden { .. });
        let grace = if may_fork { Duration::ZERO } else { self.deferral.lifetime.saturating_sub(lifetime) };
        let (common_delay, own_delay) = self.reset_delays();
        let deferral = grace + own_delay;
        // A withdrawal precedes its renewal, so it waits for a sound lease. guestd relies on the watchdog before its report has arrived.
        let keeps_it = |sid: &Sid| {
            self.lease.deferred.contains(sid)
                && (!self.may_withdraw(now) || (!own_delay.is_zero() && self.lease.watched.contains(sid)))
        };
        let needs_it = |sid: &Sid| self.deferral.vmids.contains(&sid.vmid()) || keeps_it(sid);
        let deferred: BTreeSet<Sid> =
            status.guarded.iter().copied().filter(|sid| !deferral.is_zero() && needs_it(sid)).collect();
        let needs_reset =
            |sid: &Sid| self.deferral.watched.contains(&sid.vmid()) || self.lease.watched.contains(sid);
        let watched = match (common_delay.is_zero(), own_delay.is_zero()) {
            (false, _) => status.guarded.clone(),
            (true, false) => deferred.iter().copied().filter(needs_reset).collect(),
            (true, true) => BTreeSet::new(),
        };
        let unwatched = if own_delay.is_zero() { BTreeSet::new() } else { &status.guarded - &watched };
        // A renewal in a full config store repeats the stored lists.
        status.protection.remove(&MountProtection::Deferred);
        if deferred.is_empty() {
            return Terms { watched, unwatched, ..Terms::default() };
        }
        let millis = deferral.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX);
        status.protection.insert(MountProtection::Deferred, deferred.iter().map(|sid| sid.vmid()).collect());
        (status.lifetime_ms, status.deferral_ms) = (status.lifetime_ms.saturating_add(millis), Some(millis));
        Terms { deferred, grace, watched, unwatched }
    }

    /// Restricts the local lease to a renewal that is about to be sent, and whose usual lease lasts until `end`.
    pub(super) fn restrict_deferral(&mut self, status: &AgentStatus, terms: &Terms, end: Moment) {
        // A restart without quorum must not end a grace, which the longer lease of its renewal covers.
        let is_covered = status.mode == Mode::Restart && self.lease.end() + self.lease.grace <= end;
        self.lease
            .deferred
            .retain(|sid| is_covered || terms.deferred.contains(sid) || !status.guarded.contains(sid));
        self.lease.watched.retain(|sid| terms.watched.contains(sid));
        self.lease.unwatched.retain(|sid| !terms.watched.contains(sid));
        if !terms.deferred.is_empty() {
            self.lease.grace = self.lease.grace.min((end + terms.grace).saturating_sub(self.lease.end()));
        }
    }

    /// Restricts the grace to that of a stored renewal, before a touch of it extends the local lease.
    pub(super) fn restrict_deferral_to(&mut self, stored: &AgentStatus) {
        self.lease.deferred.retain(|sid| stored.is_deferred(*sid));
        self.lease.grace = self.lease.grace.min(stored.deferral().saturating_sub(self.reset_delays().1));
    }

    pub(super) fn grant_deferral(&mut self, terms: Terms) {
        // A copy that was taken over is not guarded, and may need long to exit.
        self.lease.unwatched.retain(|sid| self.processes.contains_key(sid));
        self.lease.unwatched.extend(terms.unwatched);
        (self.lease.deferred, self.lease.grace, self.lease.watched) =
            (terms.deferred, terms.grace, terms.watched);
    }
}
