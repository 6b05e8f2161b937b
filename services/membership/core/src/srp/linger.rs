//! Lingering: the member that used the token keeps it until another one requests it.
//!
//! An idle rotation wakes every member while all are busy with the last message. In a small ring with the fast
//! [`Pace`](super::Pace), a member that has sent a message or confirmed the ring therefore keeps the token for the linger
//! time, and sends its next message at once. To Totem that is one long visit: ordering, flow control and recovery are
//! unchanged, and a lost request only delays a member until the linger time ends.
//!
//! A member that sent during one visit also keeps the token at its next one, even with nothing queued. A steady sender thus
//! costs one rotation per linger time, instead of the three before the token is held and a token hold cancel.
//!
//! A member requests the token through its `backlog` field, which then counts what is left *after* the visit, or by a token
//! hold cancel, as on any idle ring.

use std::{collections::BTreeSet, time::Instant};

use quorate_types::NodeId;

use super::{Guarantee, Ring, State, message::OrfToken};

/// Visits after the delivery of a message by which every member has seen twice that all have it.
const VISITS_UNTIL_SAFE: u32 = 3;

/// The demand for the token, as far as this node knows.
#[derive(Debug, Default)]
pub(super) struct Demand {
    /// Members that have requested the token since it last left this node, and have not sent since.
    waiting: BTreeSet<NodeId>,
    /// Visits for which the token must keep rotating, so that a message becomes safe.
    visits_owed: u32,
    /// This node has sent since the token last arrived, so more is likely to follow.
    pub(super) is_sending: bool,
}

impl Demand {
    pub(super) fn requested(&mut self, member: NodeId) {
        self.waiting.insert(member);
    }

    pub(super) fn is_requested(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// A message shows that its origin has had the token.
    pub(super) fn delivered(&mut self, origin: NodeId, guarantee: Guarantee) {
        self.waiting.remove(&origin);
        if guarantee == Guarantee::Safe {
            self.visits_owed = VISITS_UNTIL_SAFE;
        }
    }

    /// Records that the token was forwarded: it visits all other members before it returns.
    pub(super) fn passed(&mut self) {
        self.waiting.clear();
        self.visits_owed = self.visits_owed.saturating_sub(1);
    }
}

impl Ring {
    /// The linger deadline for a token that is used now; `None` if the ring does not linger.
    pub(super) fn linger_until(&self) -> Option<Instant> {
        let is_settled = matches!(self.state, State::Operational) && !self.waiting_trans_ack;
        let lingers = self.rotation.extensions.lingering && is_settled && self.members.len() > 1;
        self.pace.linger.filter(|_| lingers).map(|linger| self.now() + linger)
    }

    /// Ends a visit, or a part of one. The token is held until `until` at most. `is_idle` means that the ring is idle and
    /// this node is its representative.
    pub(super) fn linger_or_pass_on(&mut self, mut token: OrfToken, until: Option<Instant>, is_idle: bool) {
        let left = self.backlog().saturating_add(u32::from(self.confirmations.are_pending()));
        self.flow.leave_backlog(&mut token, left);
        let Demand { waiting, visits_owed, .. } = &self.rotation.demand;
        let is_wanted = token.backlog > 0 || !waiting.is_empty() || *visits_owed > 0;
        let may_linger = token.aru == token.seq
            && token.rtr.is_empty()
            && self.flow.still_allowed(&token, &self.params) + self.rotation.window.unused > 0;
        // A message that never arrives fills the window: then a backlog is no reason for the token to spin.
        let is_idle = is_idle && (!is_wanted || !token.rtr.is_empty());
        // Without a backlog in the token, this node must cancel the hold to get it back.
        self.rotation.token_held = left == 0 || is_idle;
        match until.filter(|until| may_linger && !is_wanted && *until > self.now()) {
            _ if is_idle => self.keep_token(token),
            Some(until) => self.keep_token_until(token, until),
            None => self.pass_on(token),
        }
    }
}
