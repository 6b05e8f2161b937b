//! Tracks local requests from admission to reply. Each gets exactly one reply.
//!
//! A request is *queued* until the replica may send it, *sent* until the group delivers it in total order, and then *delivered*,
//! with a known result. The reply follows once that result is committed. When an epoch ends early, an in-flight request is *in
//! doubt*: unless the next epoch's history contains it, it is resent with the same id. If that retry is rejected while a replica
//! of the old epoch is offline, the outcome is unknown: that replica may have applied the first attempt, and exposes it until it
//! resynchronizes.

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

/// Maximum number of queued requests. Further ones are rejected with [`RequestError::Overloaded`].
pub const QUEUE_MAX: usize = 4096;
/// Maximum bytes of file content in queued requests.
pub const QUEUE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Requests with a sync deadline may exceed both limits by this fraction.
const RESERVE_DIVISOR: usize = 32;

/// Matches a reply to its local caller. The driver assigns it, and it is unique in this process.
pub type Handle = u64;

/// A local caller's write request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperationRequest {
    /// Identifies the request across retries: the same id is applied at most once within the log's
    /// window, whichever node it is sent to.
    pub id: RequestId,
    /// This node's clock, whole UTC seconds.
    pub mtime: u32,
    /// The caller's trace.
    pub trace: Option<TraceContext>,
    /// Optional fields added by later protocol versions.
    pub extensions: Extensions,
    /// The operation to apply.
    pub operation: Operation,
    /// From then on, the request fails with [`RequestError::DeadlineExceeded`] if the replica is synchronizing and has never sent it.
    /// Its caller is expected to replace it, so such a request is sent before the others: the replacement loses no time in the queue.
    pub sync_deadline: Option<Instant>,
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

/// Why a request failed or has an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The group cannot write. Nothing was sent.
    #[error("the config store is read-only")]
    NotQuorate(#[source] Shortfall),
    /// The operation was rejected; the tree is unchanged.
    #[error("the operation was rejected")]
    Rejected(#[source] OperationError),
    /// The operation was sent, and may have been applied. Read the entry to check, or retry with the same id.
    #[error("the outcome of the operation is unknown")]
    OutcomeUnknown,
    /// The deadline passed before the operation was sent. Nothing changed.
    #[error("the deadline passed while the replicas were synchronizing")]
    DeadlineExceeded,
    /// The queue is full. Nothing was sent.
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
    InDoubt { was_rejected: bool },
    Delivered { position: u64, result: Result<Applied, OperationError> },
}

#[derive(Debug)]
struct Pending {
    handle: Handle,
    kind: RequestKind,
    deadline: Instant,
    sync_deadline: Option<Instant>,
    was_sent: bool,
    /// An offline replica may have applied it in the uncommitted tail of an earlier epoch.
    may_be_applied: bool,
    stage: Stage,
}

impl Pending {
    /// The position in the queue: by priority, then by arrival.
    fn rank(&self, number: u64) -> (bool, u64) {
        (self.sync_deadline.is_none(), number)
    }
}

/// All pending requests, in arrival order.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    pending: BTreeMap<u64, Pending>,
    queued: BTreeSet<(bool, u64)>,
    queued_bytes: usize,
    deadlines: BTreeSet<(Instant, u64)>,
    /// Only of requests that were never sent.
    sync_deadlines: BTreeSet<(Instant, u64)>,
    sent: BTreeMap<RequestId, BTreeSet<u64>>,
    delivered: BTreeSet<(u64, u64)>,
    next: u64,
}

impl Requests {
    /// Queues a request, unless the queue is full.
    pub(crate) fn admit(
        &mut self,
        handle: Handle,
        kind: RequestKind,
        deadline: Instant,
        sync_deadline: Option<Instant>,
    ) -> Result<(), RequestError> {
        let limit = |max: usize| max + sync_deadline.map_or(0, |_| max / RESERVE_DIVISOR);
        if self.queued.len() >= limit(QUEUE_MAX) || self.queued_bytes + kind.bytes() > limit(QUEUE_BYTES_MAX)
        {
            return Err(RequestError::Overloaded);
        }
        let number = self.next;
        self.next += 1;
        self.deadlines.insert((deadline, number));
        self.sync_deadlines.extend(sync_deadline.map(|deadline| (deadline, number)));
        let pending = Pending {
            handle,
            kind,
            deadline,
            sync_deadline,
            was_sent: false,
            may_be_applied: false,
            stage: Stage::Queued,
        };
        self.pending.insert(number, pending);
        self.enqueue(number);
        Ok(())
    }

    fn enqueue(&mut self, number: u64) {
        let pending = self.pending.get_mut(&number).expect("only pending requests are queued");
        pending.stage = Stage::Queued;
        self.queued_bytes += pending.kind.bytes();
        self.queued.insert(pending.rank(number));
    }

    fn dequeue(&mut self, number: u64) {
        if let Some(pending) = self.pending.get(&number)
            && self.queued.remove(&pending.rank(number))
        {
            self.queued_bytes -= pending.kind.bytes();
            if let Some(deadline) = pending.sync_deadline {
                self.sync_deadlines.remove(&(deadline, number));
            }
        }
    }

    /// Dequeues the next request, and marks it as sent.
    pub(crate) fn send_next(&mut self) -> Option<RequestKind> {
        let (_, number) = *self.queued.first()?;
        self.dequeue(number);
        let pending = self.pending.get_mut(&number)?;
        pending.stage = Stage::Sent;
        pending.was_sent = true;
        let kind = pending.kind.clone();
        self.sent.entry(kind.id()).or_default().insert(number);
        Some(kind)
    }

    /// Records the result of a sent request that the group delivered at `position` in the epoch.
    pub(crate) fn record(&mut self, id: RequestId, position: u64, result: Result<Applied, OperationError>) {
        let Some(numbers) = self.sent.get_mut(&id) else { return };
        let Some(number) = numbers.pop_first() else { return };
        if numbers.is_empty() {
            self.sent.remove(&id);
        }
        self.set_result(number, position, result);
    }

    fn set_result(&mut self, number: u64, position: u64, result: Result<Applied, OperationError>) {
        if let Some(pending) = self.pending.get_mut(&number) {
            pending.stage = Stage::Delivered { position, result };
            self.delivered.insert((position, number));
        }
    }

    /// Completes the requests up to this committed position, except those that are held back, and returns their replies.
    pub(crate) fn commit(
        &mut self,
        position: u64,
        is_held: impl Fn(&RequestId) -> bool,
    ) -> Vec<(Handle, Reply)> {
        let is_due = |number: &u64| self.pending.get(number).is_some_and(|it| !is_held(&it.kind.id()));
        let committed = self.delivered.range(..=(position, u64::MAX)).map(|(_, number)| *number);
        let due: Vec<u64> = committed.filter(is_due).collect();
        let mut replies = Vec::new();
        for number in due {
            let Some(pending) = self.finish(number) else { continue };
            if let Stage::Delivered { result, .. } = pending.stage {
                let rejection = |error| {
                    if pending.may_be_applied {
                        RequestError::OutcomeUnknown
                    } else {
                        RequestError::Rejected(error)
                    }
                };
                replies.push((pending.handle, result.map_err(rejection)));
            }
        }
        replies
    }

    /// Marks all sent and delivered requests as in doubt, at the end of an epoch.
    pub(crate) fn reopen(&mut self) {
        self.sent.clear();
        self.delivered.clear();
        for pending in self.pending.values_mut() {
            if matches!(pending.stage, Stage::Sent | Stage::Delivered { .. }) {
                let was_rejected = matches!(pending.stage, Stage::Delivered { result: Err(_), .. });
                pending.stage = Stage::InDoubt { was_rejected };
            }
        }
    }

    /// Resolves the in-doubt requests at position 0 of a new epoch. `find` looks a request up in its history; those not found are
    /// resent. `is_complete` means that this history has every write that any replica kept of the previous epoch.
    pub(crate) fn resolve(&mut self, is_complete: bool, find: impl Fn(&RequestId) -> Option<Applied>) {
        let mut in_doubt = Vec::new();
        for (number, pending) in &mut self.pending {
            if let Stage::InDoubt { was_rejected } = pending.stage {
                pending.may_be_applied |= !is_complete && !was_rejected;
                in_doubt.push(*number);
            }
        }
        for number in in_doubt {
            match &self.pending[&number].kind {
                RequestKind::Operation(envelope) => match find(&envelope.request) {
                    Some(applied) => self.set_result(number, 0, Ok(applied)),
                    None => self.enqueue(number),
                },
                RequestKind::Barrier(_) => self.enqueue(number),
            }
        }
    }

    /// Rejects all requests that were never sent.
    pub(crate) fn reject_unsent(&mut self, error: &RequestError) -> Vec<(Handle, Reply)> {
        self.finish_all(error, |pending| !pending.was_sent)
    }

    /// Fails all requests: the unsent ones with `error`, the others with an unknown outcome.
    pub(crate) fn end_all(&mut self, error: &RequestError) -> Vec<(Handle, Reply)> {
        let mut replies = self.reject_unsent(error);
        replies.extend(self.finish_all(&RequestError::OutcomeUnknown, |_| true));
        replies
    }

    fn finish_all(
        &mut self,
        error: &RequestError,
        predicate: impl Fn(&Pending) -> bool,
    ) -> Vec<(Handle, Reply)> {
        let numbers: Vec<u64> = self.pending.iter().filter(|(_, p)| predicate(p)).map(|(n, _)| *n).collect();
        let ended = numbers.into_iter().filter_map(|number| self.finish(number));
        ended.map(|pending| (pending.handle, Err(error.clone()))).collect()
    }

    /// Fails the requests whose deadline has passed.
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

    /// Fails the unsent requests whose sync deadline has passed, while the replica is synchronizing.
    pub(crate) fn expire_unsent(&mut self, now: Instant) -> Vec<(Handle, Reply)> {
        let due: Vec<u64> =
            self.sync_deadlines.range(..=(now, u64::MAX)).map(|(_, number)| *number).collect();
        let expired = due.into_iter().filter_map(|number| self.finish(number));
        expired.map(|pending| (pending.handle, Err(RequestError::DeadlineExceeded))).collect()
    }

    pub(crate) fn next_sync_deadline(&self) -> Option<Instant> {
        self.sync_deadlines.first().map(|(deadline, _)| *deadline)
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    pub(crate) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    fn finish(&mut self, number: u64) -> Option<Pending> {
        self.dequeue(number);
        let pending = self.pending.remove(&number)?;
        self.deadlines.remove(&(pending.deadline, number));
        if let Stage::Delivered { position, .. } = &pending.stage {
            self.delivered.remove(&(*position, number));
        }
        if let Some(numbers) = self.sent.get_mut(&pending.kind.id()) {
            // A sent request keeps its slot, so that its delivery is not attributed to another request with the same id.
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
    fn a_reply_waits_until_its_position_is_committed() {
        let now = Instant::now();
        let mut requests = Requests::default();
        requests.admit(10, operation_request(1), soon(now), None).unwrap();
        requests.send_next().unwrap();
        requests.record(RequestId([1; 16]), 3, Ok(applied(7)));
        assert_eq!(requests.commit(2, |_| false), []);
        assert_eq!(requests.commit(3, |_| false), [(10, Ok(applied(7)))]);
        assert_eq!((requests.commit(9, |_| false), requests.expire(soon(now))), (vec![], vec![]));
    }

    #[test]
    fn a_timeout_has_an_unknown_outcome_only_for_a_sent_request() {
        let now = Instant::now();
        let mut requests = Requests::default();
        requests.admit(10, operation_request(1), soon(now), None).unwrap();
        requests.send_next().unwrap();
        requests.admit(11, operation_request(2), soon(now), None).unwrap();
        let replies = requests.expire(soon(now));
        assert_eq!(
            replies,
            [(10, Err(RequestError::OutcomeUnknown)), (11, Err(RequestError::DeadlineExceeded))]
        );
        assert_eq!(requests.pending_count(), 0);
    }

    #[test]
    fn the_sync_deadline_ends_only_a_request_that_was_never_sent() {
        let now = Instant::now();
        let (later, mut requests) = (soon(soon(now)), Requests::default());
        requests.admit(10, operation_request(1), later, Some(soon(now))).unwrap();
        requests.send_next().unwrap();
        requests.reopen();
        requests.resolve(false, |_| None);
        requests.admit(11, operation_request(2), later, Some(soon(now))).unwrap();
        requests.admit(12, operation_request(3), later, None).unwrap();
        assert_eq!((requests.expire_unsent(now), requests.next_sync_deadline()), (vec![], Some(soon(now))));
        assert_eq!(requests.expire_unsent(soon(now)), [(11, Err(RequestError::DeadlineExceeded))]);
        assert_eq!((requests.pending_count(), requests.next_sync_deadline()), (2, None));
    }

    #[test]
    fn an_in_doubt_request_is_resolved_from_history_or_resent() {
        let now = Instant::now();
        let mut requests = Requests::default();
        requests.admit(10, operation_request(1), soon(now), None).unwrap();
        requests.admit(11, operation_request(2), soon(now), None).unwrap();
        requests.send_next().unwrap();
        requests.send_next().unwrap();
        requests.reopen();
        requests.resolve(true, |id| (*id == RequestId([1; 16])).then(|| applied(5)));
        assert_eq!(requests.commit(0, |_| false), [(10, Ok(applied(5)))]);
        assert_eq!(requests.send_next().unwrap().id(), RequestId([2; 16]));
    }

    /// The reply to a request that was sent in one epoch, is missing from the next one's history, and is rejected there.
    fn rejected_on_retry(
        is_complete: bool,
        first: Option<Result<Applied, OperationError>>,
    ) -> Vec<(Handle, Reply)> {
        let (id, mut requests) = (RequestId([1; 16]), Requests::default());
        requests.admit(10, operation_request(1), soon(Instant::now()), None).unwrap();
        requests.send_next().unwrap();
        if let Some(result) = first {
            requests.record(id, 1, result);
        }
        requests.reopen();
        requests.resolve(is_complete, |_| None);
        requests.send_next().unwrap();
        requests.record(id, 1, Err(OperationError::IsRoot));
        requests.commit(1, |_| false)
    }

    #[test]
    fn a_request_that_may_be_in_a_lost_tail_has_an_unknown_outcome() {
        let unknown = [(10, Err(RequestError::OutcomeUnknown))];
        assert_eq!(rejected_on_retry(false, None), unknown);
        assert_eq!(rejected_on_retry(false, Some(Ok(applied(5)))), unknown);
        let rejected = [(10, Err(RequestError::Rejected(OperationError::IsRoot)))];
        assert_eq!(rejected_on_retry(false, Some(Err(OperationError::IsRoot))), rejected);
        assert_eq!(rejected_on_retry(true, None), rejected);
    }

    #[test]
    fn two_callers_of_one_request_id_get_one_reply_each() {
        let now = Instant::now();
        let mut requests = Requests::default();
        requests.admit(10, operation_request(1), soon(now), None).unwrap();
        requests.admit(11, operation_request(1), soon(now), None).unwrap();
        requests.send_next().unwrap();
        requests.send_next().unwrap();
        requests.record(RequestId([1; 16]), 1, Ok(applied(5)));
        requests.record(RequestId([1; 16]), 2, Ok(applied(5)));
        assert_eq!(requests.commit(2, |_| false), [(10, Ok(applied(5))), (11, Ok(applied(5)))]);
    }

    #[test]
    fn a_request_with_a_sync_deadline_overtakes_a_full_queue_within_a_reserve() {
        let (deadline, mut requests) = (soon(Instant::now()), Requests::default());
        let mut fill = |id, sync_deadline| {
            (0..)
                .take_while(|_| requests.admit(0, operation_request(id), deadline, sync_deadline).is_ok())
                .count()
        };
        assert_eq!((fill(1, None), fill(2, Some(deadline))), (QUEUE_MAX, 128));
        let sent: Vec<u8> = std::iter::from_fn(|| requests.send_next()).map(|it| it.id().0[0]).collect();
        assert_eq!(sent, [vec![2; 128], vec![1; QUEUE_MAX]].concat());
    }

    #[test]
    fn the_queue_is_bounded() {
        let now = Instant::now();
        let mut requests = Requests::default();
        for handle in 0..QUEUE_MAX as u64 {
            requests.admit(handle, operation_request(1), soon(now), None).unwrap();
        }
        assert_eq!(
            requests.admit(9999, operation_request(1), soon(now), None),
            Err(RequestError::Overloaded)
        );
        requests.send_next().unwrap();
        assert_eq!(requests.admit(9999, operation_request(1), soon(now), None), Ok(()));
    }
}
