//! Rounds that do not wait for a slow or far-behind minority. See `services/config-store/core/README.md`, "Slow members and learners".
//!
//! Such a round is restarted with fewer participants. That is safe for any quorum, so all that is decided here affects
//! availability only. The members that are left out enter the epoch on their own (`observer.rs`, `learner/`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use quorate_types::NodeId;

use super::{Replica, phase::Phase};
use crate::{
    message::MemberState,
    sync::{self, CatchUp},
};

/// How much longer each further member waits before it acts in place of a slow one.
const QUICK_STEP: Duration = Duration::from_millis(50);
/// Upper bound of the backoff of the wait for stragglers. It is below every timeout of a step.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The largest transfer that the other participants wait for, in bytes.
pub(super) const ROUND_TRANSFER_MAX: usize = 64 * 1024;
/// About the size of a log record, or of an entry without its content.
const ITEM_BYTES: usize = 128;

/// How long a member waits for the `rank` lower ones to act, while writes are blocked.
///
/// Every member responds to a start, and to each further one that is sent before it arrives; on a large and busy ring, those
/// responses would in turn delay the delivery. So only the first four ranks follow each other quickly. The others follow in groups of
/// doubling size, each a `step` later, which keeps the last rank's wait well within an HA lease.
pub(super) fn stagger(rank: u32, step: Duration) -> Duration {
    quick_stagger(rank, step) + step * rank.saturating_sub(2).max(1).ilog2()
}

/// The same wait before a message that needs no response.
pub(super) fn quick_stagger(rank: u32, step: Duration) -> Duration {
    step.min(QUICK_STEP) * rank
}

/// How to restart a round that is delayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Remedy {
    /// With the participants that have responded.
    Narrow,
    /// With all members: a participant of a narrowed round is slow, and one that was left out may not be.
    Widen,
}

/// Times one step of a round: the states, or the `Ready` messages.
#[derive(Debug)]
pub(super) struct StepTimer {
    pub(super) started: Instant,
    due: Option<(Remedy, Instant)>,
    /// This replica has sent a new start, which ends the round.
    pub(super) has_restarted: bool,
}

impl StepTimer {
    pub(super) fn new(now: Instant) -> Self {
        Self { started: now, due: None, has_restarted: false }
    }
}

impl Replica {
    /// Whether a member whose state is unknown may be left out early. After a start of the whole cluster, or an override of the
    /// expected votes, it may be the only one with the newest writes, and gets the full exchange timeout.
    fn may_skip_unknown(&self) -> bool {
        let is_overridden = self.votes.last().is_some_and(|view| {
            let configured = view.votes.values().sum::<u32>() as usize + view.absent.len();
            (view.expected_votes as usize) < configured
                && view.changing_rule.as_ref().is_none_or(|rule| rule.is_forced)
        });
        self.last_epoch.is_some() && !is_overridden
    }

    /// Whether a round of only these members may need a large transfer, which a round of all would end by a demotion.
    pub(super) fn would_block_survivors(&self, states: &BTreeMap<NodeId, MemberState>) -> bool {
        let target = &states[&sync::winner(states)];
        // Only a replica with the winner's state knows the sizes.
        let is_current = states
            .get(&self.settings.node)
            .is_some_and(|own| sync::catch_up(target, own) == CatchUp::Nothing);
        self.pacing.may_await_silent_member()
            && self.survivors(target, states).is_some()
            && !(is_current && self.suffice(states, &self.near_nodes(target, states)))
    }

    /// This replica's remedy for the current step, and the members that have responded in it.
    fn remedy(&self) -> Option<(Remedy, BTreeSet<NodeId>)> {
        let (participants, responded, is_enough) = match &self.phase {
            Phase::Exchange(exchange) => {
                let responded: BTreeSet<NodeId> = exchange.states.keys().copied().collect();
                let is_enough = self.may_skip_unknown()
                    && self.suffice(&exchange.states, &responded)
                    && !self.would_block_survivors(&exchange.states);
                (exchange.participants.len(), responded, is_enough)
            }
            Phase::Update(update) => {
                (update.states.len(), update.ready.clone(), self.suffice(&update.states, &update.ready))
            }
            _ => return None,
        };
        if !responded.contains(&self.settings.node) || !self.may_start() {
            return None;
        }
        if is_enough {
            return Some((Remedy::Narrow, responded));
        }
        (self.pacing.may_widen() && participants < self.members().len()).then_some((Remedy::Widen, responded))
    }

    fn step_timer(&mut self) -> Option<&mut StepTimer> {
        match &mut self.phase {
            Phase::Exchange(exchange) => Some(&mut exchange.timer),
            Phase::Update(update) => Some(&mut update.timer),
            _ => None,
        }
    }

    /// When [`Self::watch_stragglers`] acts.
    pub(super) fn straggler_deadline(&self) -> Option<Instant> {
        let timer = match &self.phase {
            Phase::Exchange(exchange) => &exchange.timer,
            Phase::Update(update) => &update.timer,
            _ => return None,
        };
        timer.due.map(|(_, at)| at)
    }

    /// Restarts a round that a minority delays. The stragglers get at least as long again as the others took, wider rounds
    /// included: if all members are slow, each restart would otherwise find new stragglers.
    pub(super) fn watch_stragglers(&mut self, now: Instant) {
        let (remedy, me, wait) = (self.remedy(), self.settings.node, self.settings.straggler_wait);
        let (backoff, step) = (self.pacing.elapsed(now).min(BACKOFF_MAX), self.settings.step);
        let Some(timer) = self.step_timer() else { return };
        let Some((remedy, responded)) = remedy.filter(|_| !timer.has_restarted) else {
            timer.due = None;
            return;
        };
        let at = timer.due.filter(|(planned, _)| *planned == remedy).map(|(_, at)| at).unwrap_or_else(|| {
            let wait = wait.max(now.saturating_duration_since(timer.started));
            let wait = if remedy == Remedy::Widen { wait * 2 } else { wait.max(backoff) };
            let rank = u32::try_from(responded.range(..me).count()).expect("far fewer than 2^32 members");
            now + wait + stagger(rank, step)
        });
        timer.due = (at > now).then_some((remedy, at));
        if at > now {
            return;
        }
        timer.has_restarted = true;
        match remedy {
            Remedy::Narrow => self.narrow(responded, "slow"),
            Remedy::Widen => self.start_round_of(self.members().to_vec()),
        }
    }

    /// At the winner: restarts the round without participants that need a large transfer, if the others suffice.
    pub(super) fn leave_out_far_behind(
        &mut self,
        target: &MemberState,
        states: &BTreeMap<NodeId, MemberState>,
    ) -> bool {
        let near = self.near_nodes(target, states);
        let narrows = near.len() < states.len()
            && self.pacing.may_leave_out_far_behind()
            && self.suffice(states, &near);
        if narrows {
            self.narrow(near, "far behind");
        }
        narrows
    }

    fn near_nodes(&self, target: &MemberState, states: &BTreeMap<NodeId, MemberState>) -> BTreeSet<NodeId> {
        states.iter().filter(|(_, state)| self.is_near(target, state)).map(|(node, _)| *node).collect()
    }

    fn is_near(&self, target: &MemberState, state: &MemberState) -> bool {
        let bytes = match sync::catch_up(target, state) {
            CatchUp::Nothing => 0,
            CatchUp::Delta => {
                let inodes = self.log.after(state.version).map(|record| record.change.inode);
                let entries =
                    BTreeSet::from_iter(inodes).into_iter().filter_map(|inode| self.tree.entry(inode));
                let contents: usize = entries.map(|entry| ITEM_BYTES + entry.content().len()).sum();
                contents + ITEM_BYTES * self.log.after(state.version).count()
            }
            CatchUp::Index { .. } => {
                self.tree.byte_count() + ITEM_BYTES * (self.tree.entry_count() + self.log.after(0).count())
            }
        };
        bytes <= ROUND_TRANSFER_MAX
    }

    fn narrow(&mut self, participants: BTreeSet<NodeId>, cause: &str) {
        let without: Vec<u32> = self
            .members()
            .iter()
            .filter(|node| !participants.contains(node))
            .map(|node| node.get())
            .collect();
        tracing::info!(node = %self.settings.node, ?without, cause, "continuing without members; they catch up on their own");
        self.stats.rounds_narrowed += 1;
        self.start_round_of(participants.into_iter().collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_ranks_follow_quickly_and_the_last_within_a_lease() {
        let millis = |rank| stagger(rank, Duration::from_millis(500)).as_millis();
        assert_eq!([0, 1, 3, 4, 5, 6, 15, 31].map(millis), [0, 50, 150, 700, 750, 1300, 2250, 3550]);
    }
}
