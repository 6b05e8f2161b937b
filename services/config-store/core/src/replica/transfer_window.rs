//! A transfer within a round that may end in a [demotion](super::demotion): its flow control, and the deferred promise.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::NodeId;

use super::{Replica, overriding::overriding_nodes, phase::Phase, stragglers::ROUND_TRANSFER_MAX};
use crate::{
    message::{MemberState, Message, PIECE_MAX},
    sync::{self, CatchUp},
};

/// The smallest piece of a paced transfer, in bytes.
const PIECE_MIN: usize = 16 * 1024;

/// Paces a transfer within a round, so that the next round does not wait long behind an abandoned one.
///
/// The send window cannot do that: the ring delivers a message to its sender megabytes before a slow receiver has it.
#[derive(Debug)]
pub(super) struct TransferWindow {
    pub(super) sent: u64,
    /// The losers that lack the winner's state, each with the bytes that it has acknowledged.
    pending: BTreeMap<NodeId, u64>,
    /// At a loser, the bytes of all pieces so far.
    delivered: u64,
    /// The participants that could continue if all others were demoted; `None` if no demotion would help.
    pub(super) survivors: Option<BTreeSet<NodeId>>,
    /// This replica does not adopt or promise yet: a promise would bind the survivors to an electorate that includes the others.
    pub(super) defers_promise: bool,
}

impl TransferWindow {
    /// Whether this loser's last acknowledgement has not been delivered yet.
    pub(super) fn is_pending(&self, node: NodeId) -> bool {
        self.pending.contains_key(&node)
    }

    /// The size of the next piece, if one may be sent. About as much may be in flight as the slowest loser has received.
    pub(super) fn room(&self) -> Option<usize> {
        let received = self.pending.values().copied().min().unwrap_or(self.sent);
        let in_flight = self.sent.saturating_sub(received);
        let room = received.max(ROUND_TRANSFER_MAX as u64).saturating_sub(in_flight);
        (room > 0).then(|| usize::try_from(room).unwrap_or(usize::MAX).clamp(PIECE_MIN, PIECE_MAX))
    }
}

impl Replica {
    /// The window of a round that may end in a demotion: all members take part and support that, one is behind, and the quorum
    /// rule is not a plain majority. All participants get the same result.
    pub(super) fn transfer_window(
        &self,
        target: &MemberState,
        states: &BTreeMap<NodeId, MemberState>,
    ) -> Option<TransferWindow> {
        let may_be_reduced = !target.electorates.0.is_empty() || !overriding_nodes(states).is_empty();
        if !may_be_reduced || !self.is_full_round(states) {
            return None;
        }
        let current = current_nodes(target, states);
        let behind: Vec<NodeId> = states.keys().copied().filter(|node| !current.contains(node)).collect();
        (!behind.is_empty()).then(|| TransferWindow {
            sent: 0,
            pending: behind.into_iter().map(|node| (node, 0)).collect(),
            delivered: 0,
            survivors: None,
            defers_promise: true,
        })
    }

    pub(super) fn has_quorate_view(&self) -> bool {
        self.view_of_ring().is_some_and(|view| view.quorate)
    }

    /// Decides whether a demotion would still help, after a message of the round or a new quorum view.
    pub(super) fn review_transfer(&mut self) {
        let Phase::Update(update) = &self.phase else { return };
        let Some(window) = update.window.as_ref().filter(|_| !update.done) else { return };
        let caught_up = update.participants(|node| !window.is_pending(node));
        let is_blocked = !window.pending.is_empty() && !self.suffice(&update.states, &caught_up);
        let survivors = if !is_blocked {
            None
        } else if self.has_quorate_view() {
            self.survivors(update.target(), &self.states_with_promises(update))
        } else {
            // The others would not defer their promise if they could not continue.
            update.ready.is_empty().then(|| nodes_of_epoch(update.target(), &update.states))
        };
        if let Phase::Update(update) = &mut self.phase
            && let Some(window) = &mut update.window
        {
            window.survivors = survivors;
            window.defers_promise &= window.survivors.is_some() && update.ready.is_empty();
        }
    }

    /// The participants with the winner's state, if they could continue. Otherwise all of its epoch: one that has restarted may lack its last batch.
    pub(super) fn survivors(
        &self,
        target: &MemberState,
        states: &BTreeMap<NodeId, MemberState>,
    ) -> Option<BTreeSet<NodeId>> {
        let candidates = [current_nodes(target, states), nodes_of_epoch(target, states)];
        candidates.into_iter().find(|nodes| self.could_continue(states, nodes))
    }

    /// At a loser, after a piece of this length. It adopts only where its last acknowledgement is delivered, so that the
    /// survivors know that it may have their history.
    pub(super) fn acknowledge_piece(&mut self, length: usize) {
        let Phase::Update(update) = &mut self.phase else { return };
        let Some(window) = update.window.as_mut().filter(|it| it.is_pending(self.settings.node)) else {
            return;
        };
        window.delivered += length as u64;
        let (round, bytes, is_complete) = (update.round, window.delivered, update.adoption.is_some());
        self.send_control(Message::Received { round, bytes, is_complete });
    }

    pub(super) fn handle_received(&mut self, from: NodeId, bytes: u64, is_complete: bool) {
        let Phase::Update(update) = &mut self.phase else { return };
        let Some(window) = &mut update.window else { return };
        if is_complete {
            window.pending.remove(&from);
        } else if let Some(received) = window.pending.get_mut(&from) {
            *received = bytes;
        }
    }
}

/// The participants that have the winner's state.
fn current_nodes(target: &MemberState, states: &BTreeMap<NodeId, MemberState>) -> BTreeSet<NodeId> {
    let current = states.iter().filter(|(_, state)| sync::catch_up(target, state) == CatchUp::Nothing);
    current.map(|(node, _)| *node).collect()
}

/// Those, and the others that were in the winner's epoch.
fn nodes_of_epoch(target: &MemberState, states: &BTreeMap<NodeId, MemberState>) -> BTreeSet<NodeId> {
    let of_epoch = states.iter().filter(|(_, state)| state.epoch == target.epoch);
    of_epoch.map(|(node, _)| *node).chain(current_nodes(target, states)).collect()
}
