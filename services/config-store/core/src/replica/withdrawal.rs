//! A replica whose disk blocks every write leaves the group, if the others can then continue as a reduced group. So does a blank
//! one without quorumd.
//!
//! The others cannot leave it out themselves: it might miss that, and still count as a witness. Leaving is always safe, so
//! all that is decided here affects availability only.

use std::time::{Duration, Instant};

use quorate_types::NodeId;

use super::{
    Replica,
    overriding::Standing,
    phase::Phase,
    verdict::{Round, Situation, Verdict, decide},
};
use crate::io::Reason;

/// How long an overdue batch may block the others. Together with the second until it is overdue, this fits into an HA lease twice.
const BLOCKING_MAX: Duration = Duration::from_secs(3);
/// A replica that leaves again within this time delays its return, so that the others can renew their leases. After a single
/// stall it returns at once, because a delay would cost it its own.
const FLAP_WINDOW: Duration = Duration::from_secs(60);

/// Whether this replica keeps its place in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Stage {
    #[default]
    None,
    /// It leaves at this time, unless its disk catches up.
    Due(Instant),
    /// It has left. It returns at this time, or when its batch is stored if that is later.
    Until(Instant),
}

/// This replica's absences from the group.
#[derive(Debug, Default)]
pub(super) struct Withdrawal {
    stage: Stage,
    /// When it last left because of its disk.
    left_at: Option<Instant>,
}

impl Replica {
    /// Whether this replica should be in the group. While it should not, the driver leaves the group and stays out.
    #[must_use]
    pub fn wants_group(&self) -> bool {
        !matches!(self.phase, Phase::Failed) && !matches!(self.withdrawal.stage, Stage::Until(_))
    }

    /// When [`Self::update_withdrawal`] acts.
    pub(super) fn withdrawal_deadline(&self) -> Option<Instant> {
        match self.withdrawal.stage {
            Stage::None => None,
            Stage::Due(at) => Some(at),
            Stage::Until(at) => self.may_return().then_some(at),
        }
    }

    pub(super) fn update_withdrawal(&mut self, now: Instant) {
        self.withdrawal.stage = match self.withdrawal.stage {
            Stage::Until(at) if at > now || !self.may_return() => return,
            _ if !self.is_blocking() => Stage::None,
            Stage::Due(at) if at > now => return,
            Stage::Due(_) if self.lacks_first_view() => {
                tracing::warn!(node = %self.settings.node, "an empty store cannot synchronize without quorumd: leaving the group until it responds");
                self.detach(Reason::GroupLost);
                self.announce_state();
                Stage::Until(now)
            }
            Stage::Due(_) => {
                tracing::error!(node = %self.settings.node, "this node's disk blocks all writes: leaving the group until it responds");
                self.detach(Reason::DiskHangs);
                self.announce_state();
                let is_flapping =
                    self.withdrawal.left_at.replace(now).is_some_and(|last| now < last + FLAP_WINDOW);
                Stage::Until(if is_flapping { now + self.settings.rejoin_delay } else { now })
            }
            Stage::None | Stage::Until(_) => Stage::Due(now + BLOCKING_MAX),
        };
    }

    /// Whether this replica is blank and has no quorumd, so that it withholds its state from every round.
    fn lacks_first_view(&self) -> bool {
        self.votes.last().is_none() && self.awaits_view()
    }

    fn may_return(&self) -> bool {
        !self.disk.is_busy() && !self.lacks_first_view()
    }

    fn is_blocking(&self) -> bool {
        (self.lacks_first_view() && matches!(self.phase, Phase::Exchange(_)))
            || (self.disk.is_stalled() && self.blocks_others())
    }

    /// Whether all other members wait for this one, and could continue without it.
    fn blocks_others(&self) -> bool {
        let me = self.settings.node;
        let Some(listed) = self.view_of_ring() else {
            // Without quorumd it cannot determine this, and cannot continue alone either.
            return self.device_electorate().is_some() && self.members().len() > 1;
        };
        match &self.phase {
            Phase::Active(active) => {
                let others: Vec<NodeId> = self.members().iter().copied().filter(|node| *node != me).collect();
                let rest = Situation { members: &others, standing: Standing::None, ..self.situation() };
                let could_succeed = match active.ledger.electorate() {
                    Some(electorate) => electorate.is_quorum(|node| others.contains(&node)),
                    // The others have completed a round, so the vote makes them witnesses.
                    None => self.votes.tenure().is_some(),
                };
                listed.votes_of(&others) > 0
                    && decide(&rest, Round::Group) == Verdict::ProceedReduced
                    && could_succeed
                    && others.iter().all(|node| active.ledger.has_stored_more(*node, me))
            }
            Phase::Update(update) => {
                // Members outside a narrowed round are far behind or slow, and cannot replace this one.
                let others = update.participants(|node| node != me);
                listed.votes_of(&others) > 0
                    && others.is_subset(&update.ready)
                    && self.could_continue(&self.states_with_promises(update), &others)
            }
            _ => false,
        }
    }
}
