//! Requests of local callers, from admission to the one reply each of them gets.
//!
//! A request is *queued* until the replica may send it, *sent* until it comes back in the group's order,
//! *answered* once its result is known, and replied to when that result can no longer be lost. When an
//! epoch ends early, a request that was on its way is *open*: the next epoch's history decides whether it
//! happened, and if not it is sent again under the same id. If it is refused then, and a replica of the old epoch is away,
//! its outcome is unknown: that one may have performed it the first time, and shows it until it is in sync again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use crate::{
    epoch::Epoch,
    log::Record,
    operation::{Envelope, Extensions, Operation, RequestId, TraceContext},
    quorum::Shortfall,
    tree::OperationError,
};

/// Most requests that wait to be sent. More are refused with [`RequestError::Overloaded`].
pub const QUEUE_MAX: usize = 4096;
/// Most bytes of file content that wait to be sent.
pub const QUEUE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Names a request to its caller on this node: unique in this process, chosen by the driver.
pub type Handle = u64;

/// A write as a local caller asks for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperationRequest {
    /// Identifies the request across retries: the same id is applied at most once within the log's
    /// window, whichever node it is sent to.
    pub id: RequestId,
    /// This node's clock, whole UTC seconds.
    pub mtime: u32,
    /// The caller's trace.
    pub trace: Option<TraceContext>,
    /// What later versions add.
    pub extensions: Extensions,
    /// What to do.
    pub operation: Operation,
}

/// The result of a successful request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// The version that the write created. For a barrier: a committed version that includes every write
    /// acknowledged before the barrier was requested.
    pub version: u64,
    /// The epoch it was written in.
    pub epoch: Epoch,
    /// The entry that it changed; 0 for a barrier.
    pub inode: u64,
}

impl Applied {
    pub(crate) fn of(record: &Record) -> Self {
        Self { version: record.version(), epoch: record.epoch, inode: record.change.inode }
    }
}

/// Why a request was not, or perhaps not, performed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The group cannot write. Nothing was sent.
    #[error("the config store is read-only")]
    NotQuorate(#[source] Shortfall),
    /// The operation was refused; the tree is unchanged.
    #[error("the operation was rejected")]
    Refused(#[source] OperationError),
    /// The operation was sent, and it is not known whether it happened. Read back, or repeat it under
    /// the same id.
    #[error("the outcome of the operation is unknown")]
    OutcomeUnknown,
    /// The deadline passed before the operation was sent. Nothing changed.
    #[error("the deadline passed while the replicas were synchronizing")]
    DeadlineExceeded,
    /// Too many requests wait. Nothing was sent.
    #[error("too many pending requests")]
    Overloaded,
    /// The store failed; this replica has left the group until it is restarted.
    #[error("the store failed")]
    StoreFailed,
}

/// The one reply to a request.
pub type Reply = Result<Applied, RequestError>;

/// The payload of a pending request.
#[derive(Debug, Clone)]
pub(crate) enum RequestKind {
    Operation(Envelope),
    Barrier(RequestId),
}

impl RequestKind {
    pub(crate) fn id(&self) -> RequestId {
        match self {
            Self::Operation(envelope) => envelope.request,
            Self::Barrier(id) => *id,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Operation(envelope) => envelope.operation.content().len(),
            Self::Barrier(_) => 0,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    Queued,
    Sent,
    Open { was_refused: bool },
    Answered { position: u64, result: Result<Applied, OperationError> },
}

#[derive(Debug)]
struct Pending {
    handle: Handle,
    kind: RequestKind,
    deadline: Instant,
    was_sent: bool,
    /// It may be in the lost end of an earlier epoch.
    may_show: bool,
    stage: Stage,
}

/// All pending requests, in the order in which they came.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    pending: BTreeMap<u64, Pending>,
    queued: BTreeSet<u64>,
    queued_bytes: usize,
    deadlines: BTreeSet<(Instant, u64)>,
    sent: BTreeMap<RequestId, BTreeSet<u64>>,
    answered: BTreeSet<(u64, u64)>,
    next: u64,
}

impl Requests {
    /// Takes a request in, unless too many wait.
    pub(crate) fn admit(
        &mut self,
        handle: Handle,
        kind: RequestKind,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        if self.queued.len() >= QUEUE_MAX || self.queued_bytes + kind.bytes() > QUEUE_BYTES_MAX {
            return Err(RequestError::Overloaded);
        }
        let number = self.next;
        self.next += 1;
        self.deadlines.insert((deadline, number));
        let pending =
            Pending { handle, kind, deadline, was_sent: false, may_show: false, stage: Stage::Queued };
        self.pending.insert(number, pending);
        self.enqueue(number);
        Ok(())
    }

    fn enqueue(&mut self, number: u64) {
        let pending = self.pending.get_mut(&number).expect("only pending requests are queued");
        pending.stage = Stage::Queued;
        self.queued_bytes += pending.kind.bytes();
        self.queued.insert(number);
    }

    fn unqueue(&mut self, number: u64) {
        if self.queued.remove(&number) {
            self.queued_bytes -= self.pending[&number].kind.bytes();
        }
    }

    /// The next request to send; it counts as sent.
    pub(crate) fn send_next(&mut self) -> Option<RequestKind> {
        let number = *self.queued.first()?;
        self.unqueue(number);
        let pending = self.pending.get_mut(&number)?;
        pending.stage = Stage::Sent;
        pending.was_sent = true;
        let kind = pending.kind.clone();
        self.sent.entry(kind.id()).or_default().insert(number);
        Some(kind)
    }

    /// A sent request came back in the group's order, with its result, at a position of the epoch.
    pub(crate) fn answer(&mut self, id: RequestId, position: u64, result: Result<Applied, OperationError>) {
        let Some(numbers) = self.sent.get_mut(&id) else { return };
        let Some(number) = numbers.pop_first() else { return };
        if numbers.is_empty() {
            self.sent.remove(&id);
        }
        self.set_answer(number, position, result);
    }

    fn set_answer(&mut self, number: u64, position: u64, result: Result<Applied, OperationError>) {
        if let Some(pending) = self.pending.get_mut(&number) {
            pending.stage = Stage::Answered { position, result };
            self.answered.insert((position, number));
        }
    }

    /// Completes the requests up to this committed position, except those that are held back, and returns their replies.
    pub(crate) fn commit(
        &mut self,
        position: u64,
        is_held: impl Fn(&RequestId) -> bool,
    ) -> Vec<(Handle, Reply)> {
        let is_due = |number: &u64| self.pending.get(number).is_some_and(|it| !is_held(&it.kind.id()));
        let committed = self.answered.range(..=(position, u64::MAX)).map(|(_, number)| *number);
        let due: Vec<u64> = committed.filter(is_due).collect();
        let mut replies = Vec::new();
        for number in due {
            let Some(pending) = self.finish(number) else { continue };
            if let Stage::Answered { result, .. } = pending.stage {
                let refusal = |error| {
                    if pending.may_show { RequestError::OutcomeUnknown } else { RequestError::Refused(error) }
                };
                replies.push((pending.handle, result.map_err(refusal)));
            }
        }
        replies
    }

    /// The epoch ended: what was sent or answered in it is open again.
    pub(crate) fn reopen(&mut self) {
        self.sent.clear();
        self.answered.clear();
        for pending in self.pending.values_mut() {
            if matches!(pending.stage, Stage::Sent | Stage::Answered { .. }) {
                let was_refused = matches!(pending.stage, Stage::Answered { result: Err(_), .. });
                pending.stage = Stage::Open { was_refused };
            }
        }
    }

    /// A new epoch began, at position 0: `find` tells what of the open requests is in its history. The
    /// others are sent again. `is_whole`: that history has all that any replica kept of the epoch before.
    pub(crate) fn resolve(&mut self, is_whole: bool, find: impl Fn(&RequestId) -> Option<Applied>) {
        let mut open = Vec::new();
        for (number, pending) in &mut self.pending {
            if let Stage::Open { was_refused } = pending.stage {
                pending.may_show |= !is_whole && !was_refused;
                open.push(*number);
            }
        }
        for number in open {
            match &self.pending[&number].kind {
                RequestKind::Operation(envelope) => match find(&envelope.request) {
                    Some(applied) => self.set_answer(number, 0, Ok(applied)),
                    None => self.enqueue(number),
                },
                RequestKind::Barrier(_) => self.enqueue(number),
            }
        }
    }

    /// Refuses all requests that were never sent.
    pub(crate) fn refuse_unsent(&mut self, error: &RequestError) -> Vec<(Handle, Reply)> {
        self.finish_all(error, |pending| !pending.was_sent)
    }

    /// Ends all requests: the unsent ones with `error`, the others with an unknown outcome.
    pub(crate) fn end_all(&mut self, error: &RequestError) -> Vec<(Handle, Reply)> {
        let mut replies = self.refuse_unsent(error);
        replies.extend(self.finish_all(&RequestError::OutcomeUnknown, |_| true));
        replies
    }

    fn finish_all(&mut self, error: &RequestError, which: impl Fn(&Pending) -> bool) -> Vec<(Handle, Reply)> {
        let numbers: Vec<u64> = self.pending.iter().filter(|(_, p)| which(p)).map(|(n, _)| *n).collect();
        let ended = numbers.into_iter().filter_map(|number| self.finish(number));
        ended.map(|pending| (pending.handle, Err(error.clone()))).collect()
    }

    /// Ends the requests whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<(Handle, Reply)> {
        let mut replies = Vec::new();
        while let Some((deadline, number)) = self.deadlines.first().copied()
            && deadline <= now
        {
            let Some(pending) = self.finish(number) else { continue };
            let unknown = pending.was_sent;
            let error = if unknown { RequestError::OutcomeUnknown } else { RequestError::DeadlineExceeded };
            replies.push((pending.handle, Err(error)));
        }
        replies
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    pub(crate) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    fn finish(&mut self, number: u64) -> Option<Pending> {
        self.unqueue(number);
        let pending = self.pending.remove(&number)?;
        self.deadlines.remove(&(pending.deadline, number));
        if let Stage::Answered { position, .. } = &pending.stage {
            self.answered.remove(&(*position, number));
        }
        if let Some(numbers) = self.sent.get_mut(&pending.kind.id()) {
            // The place in the group's order stays taken: another request of this id must not get it.
            if pending.stage != Stage::Sent {
                numbers.remove(&number);
            }
        }
        Some(pending)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn operation_request(id: u8) -> RequestKind {
        let operation = Operation::Mkdir { path: "a".parse().unwrap() };
        let request = RequestId([id; 16]);
        let extensions = Extensions::default();
        RequestKind::Operation(Envelope { request, origin: 1, mtime: 0, trace: None, extensions, operation })
    }

    fn applied(version: u64) -> Applied {
        Applied { version, epoch: Epoch::LOCAL, inode: version }
    }

    fn soon(now: Instant) -> Instant {
        now + Duration::from_secs(1)
    }

    #[test]
    fn a_reply_waits_until_its_position_is_certain() {
        let now = Instant::now();
        let mut requests = Requests::default();
        requests.admit(10, operation_request(1), soon(now)).unwrap();
        requests.send_next().unwrap();
        requests.answer(RequestId([1; 16]), 3, Ok(applied(7)));
        assert_eq!(requests.commit(2, |_| false), []);
        assert_eq!(requests.commit(3, |_| false), [(10, Ok(applied(7)))]);
        assert_eq!((requests.commit(9, |_| false), requests.expire(soon(now))), (vec![], vec![]));
    }

    #[test]
    fn the_deadline_tells_what_is_known() {
        let now = Instant::now();
        let mut requests = Requests::default();
        requests.admit(10, operation_request(1), soon(now)).unwrap();
        requests.send_next().unwrap();
        requests.admit(11, operation_request(2), soon(now)).unwrap();
        let replies = requests.expire(soon(now));
        assert_eq!(
            replies,
            [(10, Err(RequestError::OutcomeUnknown)), (11, Err(RequestError::DeadlineExceeded))]
        );
        assert_eq!(requests.pending_count(), 0);
    }

    #[test]
    fn an_open_request_is_answered_by_history_or_sent_again() {
        let now = Instant::now();
        let mut requests = Requests::default();
        requests.admit(10, operation_request(1), soon(now)).unwrap();
        requests.admit(11, operation_request(2), soon(now)).unwrap();
        requests.send_next().unwrap();
        requests.send_next().unwrap();
        requests.reopen();
        requests.resolve(true, |id| (*id == RequestId([1; 16])).then(|| applied(5)));
        assert_eq!(requests.commit(0, |_| false), [(10, Ok(applied(5)))]);
        assert_eq!(requests.send_next().unwrap().id(), RequestId([2; 16]));
    }

    /// The reply to a request that was sent in one epoch, is missing from the next one's history, and is rejected there.
    fn refused_when_sent_again(
        is_whole: bool,
        first: Option<Result<Applied, OperationError>>,
    ) -> Vec<(Handle, Reply)> {
        let (id, mut requests) = (RequestId([1; 16]), Requests::default());
        requests.admit(10, operation_request(1), soon(Instant::now())).unwrap();
        requests.send_next().unwrap();
        if let Some(result) = first {
            requests.answer(id, 1, result);
        }
        requests.reopen();
        requests.resolve(is_whole, |_| None);
        requests.send_next().unwrap();
        requests.answer(id, 1, Err(OperationError::IsRoot));
        requests.commit(1, |_| false)
    }

    #[test]
    fn a_request_that_may_be_in_a_lost_end_is_not_called_refused() {
        let unknown = [(10, Err(RequestError::OutcomeUnknown))];
        assert_eq!(refused_when_sent_again(false, None), unknown);
        assert_eq!(refused_when_sent_again(false, Some(Ok(applied(5)))), unknown);
        let refused = [(10, Err(RequestError::Refused(OperationError::IsRoot)))];
        assert_eq!(refused_when_sent_again(false, Some(Err(OperationError::IsRoot))), refused);
        assert_eq!(refused_when_sent_again(true, None), refused);
    }

    #[test]
    fn two_callers_of_one_request_id_get_one_reply_each() {
        let now = Instant::now();
        let mut requests = Requests::default();
        requests.admit(10, operation_request(1), soon(now)).unwrap();
        requests.admit(11, operation_request(1), soon(now)).unwrap();
        requests.send_next().unwrap();
        requests.send_next().unwrap();
        requests.answer(RequestId([1; 16]), 1, Ok(applied(5)));
        requests.answer(RequestId([1; 16]), 2, Ok(applied(5)));
        assert_eq!(requests.commit(2, |_| false), [(10, Ok(applied(5))), (11, Ok(applied(5)))]);
    }

    #[test]
    fn the_queue_is_bounded() {
        let now = Instant::now();
        let mut requests = Requests::default();
        for handle in 0..QUEUE_MAX as u64 {
            requests.admit(handle, operation_request(1), soon(now)).unwrap();
        }
        assert_eq!(requests.admit(9999, operation_request(1), soon(now)), Err(RequestError::Overloaded));
        requests.send_next().unwrap();
        assert_eq!(requests.admit(9999, operation_request(1), soon(now)), Ok(()));
    }
}
