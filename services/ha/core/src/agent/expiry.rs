//! Tracks what an expired lease does to the node's guests, for the log and the status. No decision depends on it.

use std::collections::{BTreeMap, BTreeSet};

use super::Process;
use crate::{local_lease::LocalLease, sid::Sid, times::Moment};

/// A step in the fencing of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fencing {
    /// The lease has expired under it.
    Fenced,
    /// The node has a lease again, and no other node has taken the guest over.
    Continued,
    /// It belongs to another node now.
    TakenOver,
    /// It is killed because a takeover cannot be ruled out before or after an override.
    Unproven,
    /// No other node has taken it over, but its process has not survived.
    Killed,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Expiry {
    /// The guests that depended on the lease in the last round in which it was valid, or at any time since.
    dependent: BTreeSet<Sid>,
    has_expired: bool,
    /// The dependent guests that still run in their grace after the expiry.
    in_grace: BTreeSet<Sid>,
    pub(super) killed: BTreeSet<Sid>,
    pub(super) events: BTreeMap<Fencing, BTreeSet<Sid>>,
}

impl Expiry {
    pub(super) fn observe(
        &mut self,
        now: Moment,
        lease: &LocalLease,
        processes: &BTreeMap<Sid, Process>,
        is_own: impl Fn(Sid) -> bool,
    ) {
        let has_expired = lease.left(now).is_zero();
        let had_expired = std::mem::replace(&mut self.has_expired, has_expired);
        let dependent = processes.iter().filter(|(sid, process)| {
            process.guarded && !lease.exempt.contains(sid) && !lease.revoked.contains(sid)
        });
        let dependent = dependent.map(|(sid, _)| *sid);
        if has_expired {
            self.dependent.extend(dependent);
            let running =
                if had_expired { std::mem::take(&mut self.in_grace) } else { self.dependent.clone() };
            let has_grace = !lease.left_with_grace(now).is_zero();
            let (in_grace, fenced): (BTreeSet<Sid>, _) =
                running.into_iter().partition(|sid| has_grace && lease.deferred.contains(sid));
            self.in_grace = in_grace;
            if !fenced.is_empty() {
                self.killed.retain(|_| had_expired);
                self.events.entry(Fencing::Fenced).or_default().extend(fenced);
            }
            return;
        }
        let fenced = &std::mem::replace(&mut self.dependent, dependent.collect())
            - &std::mem::take(&mut self.in_grace);
        for sid in fenced.into_iter().filter(|_| had_expired) {
            let event = if processes.contains_key(&sid) {
                Fencing::Continued
            } else if is_own(sid) {
                self.killed.insert(sid);
                Fencing::Killed
            } else {
                Fencing::TakenOver
            };
            self.events.entry(event).or_default().insert(sid);
        }
    }

    /// Records that a guest's process is about to be killed.
    pub(super) fn revoke(&mut self, sid: Sid, cause: Fencing) {
        self.dependent.remove(&sid);
        self.killed.extend((cause == Fencing::Unproven).then_some(sid));
        self.events.entry(cause).or_default().insert(sid);
    }
}
