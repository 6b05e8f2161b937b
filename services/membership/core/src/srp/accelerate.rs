//! The accelerated token: it leaves before the last packets of a long visit, so that the next member sends meanwhile.
//!
//! Only the order of sending changes. To the others it is a token that has overtaken messages, as it may on any network:
//! they lower its aru for one rotation. So no promise depends on when a member begins or ends to do this.
//!
//! Source: Babay and Amir, *Fast total ordering for modern data centers*, ICDCS 2016.

use super::{Destination, Output, Ring, message::OrfToken};

/// Shorter visits keep their order: little would overlap, and their messages would be safe one rotation later.
const VISIT_MIN: u32 = 8;
/// Most packets behind the token: what several members send at once must fit into the switch. Those beyond `max_messages`
/// come on top, as they get fewer when it does not.
const BEHIND_MAX: u32 = 15;
/// What is missing on one visit may not have been sent yet; by the next one it has.
const MISSES_MIN: u32 = 2;

impl Ring {
    /// Where among the outputs the token is to go, if not at their end. The last `sent` of them are new messages.
    pub(super) fn early_place(&self, token: &OrfToken, sent: u32) -> Option<usize> {
        let is_awaited =
            self.backlog() > 0 || self.flow.others_have_backlog(token) || self.rotation.demand.is_asked_for();
        let most = BEHIND_MAX + sent.saturating_sub(self.params.max_messages);
        (self.rotation.extensions.accelerated_token && sent >= VISIT_MIN && is_awaited)
            .then(|| self.outputs.len() - (sent * 3 / 4).min(most) as usize)
    }

    /// Moves the token to that place, if it was passed on since.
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

    /// Visits on which a message must be missing before it is asked for.
    pub(super) fn misses_before_request(&self) -> u32 {
        let least = if self.rotation.extensions.accelerated_token { MISSES_MIN } else { 0 };
        self.params.miss_count_const.max(least)
    }
}
