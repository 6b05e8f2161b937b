//! A replica whose disk blocks every write leaves the group, if the others can then continue (`reduced.rs`). So does a blank
//! one without quorumd.
//!
//! The others cannot leave it out themselves: it might miss that, and still count as a witness. Leaving is always safe, so
//! all that is decided here affects availability only.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use quorate_types::NodeId;

use super::{Replica, phase::Phase};
use crate::io::Reason;

/// How long an overdue batch may block the others. Together with the second until it is overdue, this fits into an HA lease twice.
const BLOCKING_MAX: Duration = Duration::from_secs(3);
/// A replica that leaves again within this time delays its return, so that the others can renew their leases. After a single
/// stall it returns at once, because a delay would cost it its own.
const FLAP_WINDOW: Duration = Duration::from_secs(60);

/// Whether this replica keeps its place in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Withdrawal {
    #[default]
    None,
    /// It leaves at this time, unless its disk catches up.
    Due(Instant),
    /// It has left. It returns at this time, or when its batch is stored if that is later.
    Until(Instant),
}

impl Replica {
    /// Whether this replica should be in the group. While it should not, the driver leaves the group and stays out.
    #[must_use]
    pub fn wants_group(&self) -> bool {
        !matches!(self.phase, Phase::Failed) && !matches!(self.withdrawal, Withdrawal::Until(_))
    }

    /// When [`Self::update_withdrawal`] acts.
    pub(super) fn withdrawal_deadline(&self) -> Option<Instant> {
        match self.withdrawal {
            Withdrawal::None => None,
            Withdrawal::Due(at) => Some(at),
            Withdrawal::Until(at) => self.may_return().then_some(at),
        }
    }

    pub(super) fn update_withdrawal(&mut self, now: Instant) {
        self.withdrawal = match self.withdrawal {
            Withdrawal::Until(at) if at > now || !self.may_return() => return,
            _ if !self.is_blocking() => Withdrawal::None,
            Withdrawal::Due(at) if at > now => return,
            Withdrawal::Due(_) if self.lacks_first_view() => {
                tracing::warn!(node = %self.settings.node, "an empty store cannot synchronize without quorumd: leaving the group until it responds");
                self.detach(Reason::GroupLost);
                self.announce_state();
                Withdrawal::Until(now)
            }
            Withdrawal::Due(_) => {
                tracing::error!(node = %self.settings.node, "this node's disk blocks all writes: leaving the group until it responds");
                self.detach(Reason::DiskHangs);
                self.announce_state();
                let is_flapping = self.withdrew_at.replace(now).is_some_and(|last| now < last + FLAP_WINDOW);
                Withdrawal::Until(if is_flapping { now + self.settings.rejoin_delay } else { now })
            }
            Withdrawal::None | Withdrawal::Until(_) => Withdrawal::Due(now + BLOCKING_MAX),
        };
    }

    /// Whether this replica is blank and has no quorumd, so that it withholds its state from every round.
    fn lacks_first_view(&self) -> bool {
        self.view.is_none() && self.awaits_view()
    }

    fn may_return(&self) -> bool {
        self.in_flight.is_none() && !self.lacks_first_view()
    }

    fn is_blocking(&self) -> bool {
        (self.lacks_first_view() && matches!(self.phase, Phase::Exchange(_)))
            || (self.is_disk_stalled() && self.blocks_others())
    }

    /// Whether all other members wait for this one, and could continue without it.
    fn blocks_others(&self) -> bool {
        let me = self.settings.node;
        let Some((listed, view)) = self.view_of_ring().zip(self.group_view.as_ref()) else {
            // Without quorumd it cannot determine this, and cannot continue alone either.
            return self.device_electorate().is_some() && self.members().len() > 1;
        };
        match &self.phase {
            Phase::Active(active) => {
                let others: Vec<NodeId> = self.members().iter().copied().filter(|node| *node != me).collect();
                if !view.quorate || listed.votes_of(&others) == 0 || view.check(&others).is_ok() {
                    return false;
                }
                let could_succeed = match active.ledger.electorate() {
                    Some(electorate) => electorate.is_quorum(|node| others.contains(&node)),
                    // The others have completed a round, so the vote makes them witnesses.
                    None => self.tenure().is_some(),
                };
                self.may_be_reduced_to(view, &others)
                    && could_succeed
                    && others.iter().all(|node| active.ledger.has_stored_more(*node, me))
            }
            Phase::Update(update) => {
                // Members outside a narrowed round are far behind or slow, and cannot replace this one.
                let others: BTreeSet<NodeId> =
                    update.participants.iter().copied().filter(|node| *node != me).collect();
                listed.votes_of(&others) > 0
                    && others.is_subset(&update.ready)
                    && self.could_continue(&self.states_with_promises(update), &others)
            }
            _ => false,
        }
    }
}
