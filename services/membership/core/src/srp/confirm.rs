//! Whether the ring is still whole: a question that a rotation of the token answers.
//!
//! A node that was paused, or cut off, does not know that the others have formed another ring. What it knows is this: a token
//! that left it after the question and comes back was handled by every member in between, so at that time all of them
//! were still in this ring. And whatever any member had sent before the question has a number at or below the one the token
//! had when it left. Once all of that is delivered, nothing that was agreed on before the question is missing here. So an answer
//! costs no message, and one rotation answers all that asked before it.
//!
//! A question is never lost: if the ring changes, a rotation of the next one answers it.

use super::{Output, Ring, State, order::seq_le};

/// Questions are counted; an answer is for all up to a number.
#[derive(Debug, Default)]
pub(super) struct Questions {
    asked: u64,
    answered: u64,
}

impl Questions {
    pub(super) fn are_open(&self) -> bool {
        self.asked > self.answered
    }
}

/// A rotation that answers questions.
#[derive(Debug, Clone, Copy)]
pub(super) struct Confirming {
    /// Questions up to this one were asked before the token left.
    questions: u64,
    /// The highest number that any message had then.
    seq: u32,
}

impl Ring {
    /// Somebody asks. Questions are answered in their order, each by [`Output::Confirmed`] or by that of a later one.
    pub(super) fn ask(&mut self) {
        self.questions.asked += 1;
        if matches!(self.state, State::Operational) {
            self.cancel_token_hold();
        }
    }

    /// The token is here, with all numbers up to `seq` given: a rotation ends, and the next one may begin.
    pub(super) fn confirm_on_visit(&mut self, seq: u32) {
        if let Some(Confirming { questions, seq }) = self.rotation.confirming
            && seq_le(seq, self.order.high_delivered)
        {
            self.rotation.confirming = None;
            self.questions.answered = questions;
            self.outputs.push_back(Output::Confirmed { ring: self.ring_id, seq, questions });
        }
        self.begin_to_confirm(seq);
    }

    /// The token leaves after questions were asked.
    pub(super) fn begin_to_confirm(&mut self, seq: u32) {
        if self.rotation.confirming.is_none() && self.questions.are_open() {
            self.rotation.confirming = Some(Confirming { questions: self.questions.asked, seq });
        }
    }
}
