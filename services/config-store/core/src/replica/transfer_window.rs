//! Flow control for a transfer within a round that may end in a [demotion](super::demotion).

use std::collections::BTreeMap;

use quorate_types::NodeId;

use super::{Replica, phase::Phase, stragglers::ROUND_TRANSFER_MAX};
use crate::{
    level::Feature,
    message::{MemberState, Message, PIECE_MAX},
    sync::{self, CatchUp},
};

/// The smallest piece of a paced transfer, in bytes.
const PIECE_MIN: usize = 16 * 1024;

/// Paces a transfer within a round, so that the next round does not wait long behind an abandoned one.
///
/// The send window cannot do that: the ring delivers a message to its sender megabytes before a slow receiver has it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TransferWindow {
    pub(super) sent: u64,
    received: u64,
}

impl TransferWindow {
    /// The size of the next piece, if one may be sent. About as much may be in flight as has been received.
    pub(super) fn room(self) -> Option<usize> {
        let in_flight = self.sent.saturating_sub(self.received);
        let room = self.received.max(ROUND_TRANSFER_MAX as u64).saturating_sub(in_flight);
        (room > 0).then(|| usize::try_from(room).unwrap_or(usize::MAX).clamp(PIECE_MIN, PIECE_MAX))
    }
}

impl Replica {
    /// The window of a round that may end in a demotion: all members take part and support that, and one is behind.
    pub(super) fn transfer_window(
        &self,
        target: &MemberState,
        states: &BTreeMap<NodeId, MemberState>,
    ) -> Option<TransferWindow> {
        let behind = states.values().filter(|state| sync::catch_up(target, state) != CatchUp::Nothing);
        let supports = |node: &NodeId| self.levels.supported_by(*node) >= Feature::Demotion.level();
        (behind.count() == 1 && states.len() == self.members().len() && states.keys().all(supports))
            .then(TransferWindow::default)
    }

    /// At the loser, after a piece of this length.
    pub(super) fn acknowledge_piece(&mut self, length: usize) {
        if let Phase::Update(update) = &mut self.phase
            && let Some(window) = update.window.as_mut().filter(|_| !update.done)
        {
            window.received += length as u64;
            let message = Message::Received { round: update.round, bytes: window.received };
            self.send_control(message);
        }
    }

    /// At the other participants.
    pub(super) fn handle_received(&mut self, bytes: u64) {
        if let Phase::Update(update) = &mut self.phase
            && let Some(window) = &mut update.window
        {
            window.received = bytes;
        }
    }
}
