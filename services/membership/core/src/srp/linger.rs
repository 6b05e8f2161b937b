//! The token lingers where it was used, until somebody else wants it.
//!
//! A token that turns for nothing costs every member a wake-up per rotation, just when all of them are busy with the message
//! that it brought. So in a small ring with the fast [`Pace`](super::Pace) a member that has sent something, or got an
//! answer, keeps it for a moment; what it has next leaves at once. To Totem that is one long visit: order, flow control and
//! recovery are untouched, and all that can go wrong here is a wait until the moment is over.
//!
//! A member that sent while it kept the token keeps it again at its next visit, even with nothing queued. A steady sender thus
//! costs one rotation per moment, instead of the three after which the ring rests and the token hold cancel that wakes it.
//!
//! Who wants the token says so in one of two ways. While it has it, in the token's `backlog`, which then counts what is left
//! *after* the visit. Otherwise by a token hold cancel, as on any idle ring.

use std::{collections::BTreeSet, time::Instant};

use quorate_types::NodeId;

use super::{Guarantee, Ring, State, message::OrfToken};

/// Visits after the delivery of a message by which every member has seen twice that all have it.
const VISITS_UNTIL_SAFE: u32 = 3;

/// Who needs the token, as far as this node has heard.
#[derive(Debug, Default)]
pub(super) struct Demand {
    /// Other members that have asked for it since it last left this node, and sent nothing since.
    waiting: BTreeSet<NodeId>,
    /// For so many visits it must go on, as a message waits to become safe.
    visits_owed: u32,
    /// This node has sent while it kept the token, so more is likely to follow.
    pub(super) is_sending: bool,
}

impl Demand {
    pub(super) fn asked(&mut self, member: NodeId) {
        self.waiting.insert(member);
    }

    pub(super) fn is_asked_for(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// A message shows that its origin has had the token.
    pub(super) fn delivered(&mut self, origin: NodeId, guarantee: Guarantee) {
        self.waiting.remove(&origin);
        if guarantee == Guarantee::Safe {
            self.visits_owed = VISITS_UNTIL_SAFE;
        }
    }

    /// The token comes to all others before it is here again.
    pub(super) fn passed(&mut self) {
        self.waiting.clear();
        self.visits_owed = self.visits_owed.saturating_sub(1);
    }
}

impl Ring {
    /// Until when a token that is used now may stay; `None` on a ring whose token does not linger.
    pub(super) fn linger_until(&self) -> Option<Instant> {
        let is_settled = matches!(self.state, State::Operational) && !self.waiting_trans_ack;
        let lingers = self.rotation.extensions.lingering && is_settled && self.members.len() > 1;
        self.pace.linger.filter(|_| lingers).map(|linger| self.now() + linger)
    }

    /// Ends a visit, or a part of one. The token stays `until` then at most; `rests`: the ring is idle, and this node its
    /// representative.
    pub(super) fn linger_or_pass_on(&mut self, mut token: OrfToken, until: Option<Instant>, rests: bool) {
        let left = self.backlog().saturating_add(u32::from(self.questions.are_open()));
        self.flow.leave_backlog(&mut token, left);
        let Demand { waiting, visits_owed, .. } = &self.rotation.demand;
        let is_wanted = token.backlog > 0 || !waiting.is_empty() || *visits_owed > 0;
        let may_linger = token.aru == token.seq
            && token.rtr.is_empty()
            && self.flow.still_allowed(&token, &self.params) + self.rotation.window.unused > 0;
        // A message that never arrives fills the window: then a backlog is no reason for the token to spin.
        let rests = rests && (!is_wanted || !token.rtr.is_empty());
        // Wherever it is from now on, it comes by itself only if it knows that it is needed here.
        self.rotation.token_held = left == 0 || rests;
        match until.filter(|until| may_linger && !is_wanted && *until > self.now()) {
            _ if rests => self.keep_token(token),
            Some(until) => self.keep_token_until(token, until),
            None => self.pass_on(token),
        }
    }
}
