//! Group commit: one batch is in flight, and all changes since then form the next one.

use std::time::{Duration, Instant};

use super::{Replica, phase::Phase, reports::Mark};
use crate::{
    batch::{Batch, BatchId},
    epoch::Epoch,
    io::{Output, Reason},
    message::Message,
    request::RequestError,
    tree::Touched,
};

/// How long reads and responses wait for the local disk, so that a restart does not roll them back. After that the other
/// members' disks suffice, because a hung disk must not cost the node its leases.
const LOCAL_SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// The batch in flight, and the position that it makes durable.
#[derive(Debug)]
struct InFlight {
    mark: Option<Mark>,
    /// The epoch and the committed version of the batch's lineage.
    commit: (Epoch, u64),
    /// The end of [`LOCAL_SYNC_TIMEOUT`], counted from the input that created the batch.
    due: Option<Instant>,
    is_overdue: bool,
}

/// The progress of the local disk. At most one batch is in flight, and it is the last one.
#[derive(Debug, Default)]
pub(super) struct Disk {
    last_batch: BatchId,
    in_flight: Option<InFlight>,
    /// The epoch and the committed version of the last lineage that this process has stored.
    stored_commit: (Epoch, u64),
    /// A batch was deferred, and is tried again at the end of the next input outside a burst.
    is_flush_due: bool,
}

impl Disk {
    pub(super) fn is_busy(&self) -> bool {
        self.in_flight.is_some()
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.in_flight.as_ref().is_some_and(|batch| batch.is_overdue)
    }

    pub(super) fn stored_commit(&self) -> (Epoch, u64) {
        self.stored_commit
    }

    /// The same once the batch in flight is stored.
    pub(super) fn newest_commit(&self) -> (Epoch, u64) {
        self.in_flight.as_ref().map_or(self.stored_commit, |batch| batch.commit)
    }

    pub(super) fn flush_later(&mut self) {
        self.is_flush_due = true;
    }

    /// Starts or checks the timeout of the batch in flight.
    pub(super) fn update_timer(&mut self, now: Instant) {
        if let Some(batch) = &mut self.in_flight {
            batch.is_overdue = *batch.due.get_or_insert(now + LOCAL_SYNC_TIMEOUT) <= now;
        }
    }

    /// The time at which the batch in flight becomes overdue.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.in_flight.as_ref().filter(|batch| !batch.is_overdue)?.due
    }

    /// Starts the next batch, and returns its ID.
    fn start(&mut self, mark: Option<Mark>, commit: (Epoch, u64)) -> BatchId {
        assert!(!self.is_busy(), "a second batch could reach the disk before the first");
        self.in_flight = Some(InFlight { mark, commit, due: None, is_overdue: false });
        self.last_batch += 1;
        self.last_batch
    }

    /// Ends the batch in flight, if it has this ID.
    fn finish(&mut self, id: BatchId) -> Option<InFlight> {
        let batch = self.in_flight.take_if(|_| id == self.last_batch)?;
        self.stored_commit = batch.commit;
        Some(batch)
    }
}

impl Replica {
    /// The replica's in-memory state, for an empty store that replaces a corrupt one between two batches. It lacks the
    /// conflict copies and past contents that are already stored.
    #[must_use]
    pub fn full_batch(&self) -> Batch {
        let mut builder = self.builder.clone();
        self.tree.entries().for_each(|entry| builder.put_entry(entry, Touched::Content));
        self.log.after(0).for_each(|record| builder.put_record(record));
        self.history.put_all(&mut builder);
        self.staging.put_all(&mut builder);
        builder.put_epochs(&self.epochs);
        builder.put_lineage(self.stored_lineage());
        builder.cut(self.disk.last_batch, &self.meta())
    }

    /// Stores the pending changes, unless a batch is in flight; its completion flushes again.
    pub(super) fn flush(&mut self) {
        if self.disk.is_busy() || matches!(self.phase, Phase::Failed) {
            return;
        }
        let mark = self.mark();
        if self.builder.is_clean() {
            if let Some(mark) = mark {
                self.durable(mark);
            }
            return;
        }
        if self.is_ahead() {
            self.disk.flush_later();
            return;
        }
        let id = self.disk.start(mark, (self.epoch(), self.lineage.committed));
        if let Phase::Update(update) = &mut self.phase
            && update.done
            && update.ready_batch.is_none()
        {
            update.ready_batch = Some(id);
        }
        let meta = self.meta();
        self.builder.put_lineage(self.stored_lineage());
        let batch = self.builder.cut(id, &meta);
        self.staging.batch_cut();
        self.stats.batches += 1;
        self.stats.batch_bytes += batch.size() as u64;
        self.outputs.push_back(Output::Store(batch));
    }

    /// Whether the last batch is still uncommitted. The next one could not be acknowledged yet, so it keeps growing, which
    /// saves syncs and reports. Among members with enough votes, the slowest is never ahead. Nor is one without quorum, which
    /// may not see the commits of those that wait for it.
    fn is_ahead(&self) -> bool {
        matches!(&self.phase, Phase::Active(active) if active.ledger.is_ahead(self.settings.node))
            && self.may_start()
    }

    /// Retries a deferred batch.
    pub(super) fn flush_waiting(&mut self) {
        if std::mem::take(&mut self.disk.is_flush_due) {
            self.flush();
        }
    }

    fn mark(&self) -> Option<Mark> {
        let (epoch, position) = match &self.phase {
            Phase::Active(active) => (self.epoch(), active.ledger.position()),
            Phase::Local(ledger) => (Epoch::LOCAL, ledger.position()),
            _ => return None,
        };
        Some(Mark { epoch, position, version: self.tree.version(), checksum: self.tree.checksum() })
    }

    pub(super) fn stored(&mut self, batch: BatchId) {
        let Some(in_flight) = self.disk.finish(batch) else { return };
        if let Phase::Update(update) = &self.phase
            && update.ready_batch == Some(batch)
        {
            let (round, epoch, checksum) = (update.round, update.epoch, self.tree.checksum());
            self.send_control(Message::Ready { round, epoch, checksum });
        }
        if let Some(mark) = in_flight.mark
            && !self.builder.is_clean()
        {
            self.durable(mark);
        }
        self.flush();
    }

    pub(super) fn store_failed(&mut self, batch: BatchId) {
        tracing::error!(node = %self.settings.node, batch, "cannot store a batch");
        self.enter(Phase::Failed, Reason::StoreFailed);
        self.forget_group();
        let replies = self.requests.end_all(&RequestError::StoreFailed);
        self.reply_all(replies);
    }
}
