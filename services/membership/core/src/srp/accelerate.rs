//! The accelerated token is forwarded before the last packets of a long visit, so that the next member sends concurrently.
//!
//! Only the send order changes. The others see a token that has overtaken messages, as it may on any network, and lower its
//! aru for one rotation. So no guarantee depends on when a member enables or disables acceleration.
//!
//! Source: Babay and Amir, *Fast total ordering for modern data centers*, ICDCS 2016.

use super::{Destination, Output, Ring, message::OrfToken};

/// Shorter visits keep their order: little would overlap, and their messages would be safe one rotation later.
const VISIT_MIN: u32 = 8;
/// Maximum packets sent after the token: concurrent bursts of several members must fit into the switch's buffer. Packets
/// beyond `max_messages` are not counted, because their number shrinks when it overflows.
const BEHIND_MAX: u32 = 15;
/// A message that is missing on one visit may not have been sent yet; by the next visit it has.
const MISSES_MIN: u32 = 2;

impl Ring {
    /// The token's index in the outputs, if it should not be last. The last `sent` outputs are new messages.
    pub(super) fn early_place(&self, token: &OrfToken, sent: u32) -> Option<usize> {
        let is_awaited =
            self.backlog() > 0 || self.flow.others_have_backlog(token) || self.rotation.demand.is_requested();
        let most = BEHIND_MAX + sent.saturating_sub(self.params.max_messages);
        (self.rotation.extensions.accelerated_token && sent >= VISIT_MIN && is_awaited)
            .then(|| self.outputs.len() - (sent * 3 / 4).min(most) as usize)
    }

    /// Moves the token to that index, if it has been forwarded since.
    pub(super) fn send_token_early(&mut self, place: Option<usize>) {
        let is_token = |output: &Output| matches!(output, Output::Send { to: Destination::Node(_), .. });
        if let Some(place) = place
            && let Some(distance) = self.outputs.range(place..).position(is_token)
            && let Some(token) = self.outputs.remove(place + distance)
        {
            self.outputs.insert(place, token);
            self.stats.token_accelerated += 1;
        }
    }

    /// Visits on which a message must be missing before its retransmission is requested.
    pub(super) fn misses_before_request(&self) -> u32 {
        let least = if self.rotation.extensions.accelerated_token { MISSES_MIN } else { 0 };
        self.params.miss_count_const.max(least)
    }
}
