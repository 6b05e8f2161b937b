//! The server's last decision, and whether it applies to the current ring.

use quorate_types::RingId;

use crate::{
    Vote,
    message::{Kind, ListKind, Message, VoteResult},
};

/// The server's last decision on one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Verdict {
    /// Whether it was a grant, for any ring; `None` while it has not decided.
    granted: Option<bool>,
    /// Whether it applies to the current ring.
    is_present: bool,
}

impl Verdict {
    /// The effective vote.
    pub(super) const fn vote(self) -> Vote {
        match (self.is_present, self.granted) {
            (true, Some(true)) => Vote::Granted,
            (true, Some(false)) => Vote::Refused,
            _ => Vote::Undecided,
        }
    }

    /// After a ring change, the server must repeat its decision.
    pub(super) const fn forget_ring(&mut self) {
        self.is_present = false;
    }

    /// Records a message of the server.
    ///
    /// "No change" refers to its last decision, which is therefore kept across rings. It counts only as the
    /// response to this node's report of the current ring.
    pub(super) fn record(&mut self, message: &Message, ring: Option<RingId>) {
        let is_about_ring = message.ring.is_some() && message.ring == ring;
        let is_about_members =
            message.kind == Kind::NodeListReply && message.list == Some(ListKind::Membership);
        match message.vote {
            Some(VoteResult::Ack) => self.granted = Some(true),
            Some(VoteResult::Nack) => self.granted = Some(false),
            Some(VoteResult::AskLater | VoteResult::WaitForReply) => self.granted = None,
            Some(VoteResult::NoChange) if is_about_members => {}
            Some(VoteResult::NoChange) | None => return,
        }
        self.is_present |= is_about_ring;
    }
}
