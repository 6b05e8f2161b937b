//! The source of a snapshot transfer: a replica in the epoch serves its tree as it was at one position, and continues to write.
//!
//! A snapshot shares its contents with the live tree. There is at most one per learner, and none outlives the epoch.

use std::time::Instant;

use bytes::Bytes;
use quorate_types::NodeId;

use super::{Replica, phase::Phase};
use crate::{
    epoch::Epoch,
    fetch::{Chunk, Header, LogEnd, Query, Request, Response},
    log::Log,
    message::Message,
    path::ConfigPath,
    transfer::Job,
    tree::Tree,
    wire::WireError,
};

/// The longest address that is sent to a learner, in bytes.
const ADDRESS_MAX: usize = 512;

/// The tree and the log at one position, with the stream that the learner is reading.
#[derive(Debug)]
pub(super) struct Snapshot {
    transfer: u64,
    tree: Tree,
    log: Log,
    job: Job,
}

impl Replica {
    /// Sets the config store file that contains this node's address. Learners get its content with a snapshot, because their own
    /// tree may be empty.
    pub fn set_address_file(&mut self, path: ConfigPath) {
        self.address_file = Some(path);
    }

    /// Serves another replica's [`Output::Fetch`](crate::Output::Fetch). No output follows from it.
    ///
    /// # Errors
    /// [`WireError`] when the bytes are not a request.
    pub fn serve(&mut self, request: Bytes) -> Result<Bytes, WireError> {
        let request = Request::decode(request)?;
        Ok(Response { transfer: request.transfer, chunk: self.continue_stream(request) }.encode())
    }

    /// Handles a request delivered by the group, at the same position in the total order for all members.
    pub(super) fn fetch_message(&mut self, now: Instant, from: NodeId, to: NodeId, request: Bytes) {
        let Some(request) = Request::decode(request).ok().filter(|request| request.learner == from) else {
            return self.stats.messages_malformed += 1;
        };
        let (me, transfer) = (self.settings.node, request.transfer);
        if let (Phase::Active(active), Query::Open { .. } | Query::Close) = (&mut self.phase, &request.query)
        {
            active.snapshots.remove(&from);
        }
        let chunk = match request.query {
            Query::Open { .. } if from == me => return self.snapshot_taken(now, transfer),
            Query::Close => return,
            _ if to != me => return,
            Query::Open { epoch, log_end, sums } => self.open_snapshot(from, transfer, epoch, log_end, &sums),
            Query::Entries { .. } | Query::Next { .. } => self.continue_stream(request),
        };
        self.send_bulk(Message::Fetched { to: from, response: Response { transfer, chunk }.encode() });
    }

    fn open_snapshot(
        &mut self,
        learner: NodeId,
        transfer: u64,
        epoch: Epoch,
        log_end: Option<LogEnd>,
        sums: &[u64],
    ) -> Option<Chunk> {
        let (history, address) = (self.history(), self.address());
        let Phase::Active(active) = &mut self.phase else { return None };
        if self.promises.epoch() != epoch {
            return None;
        }
        let shared =
            log_end.filter(|end| self.log.get(end.version).is_some_and(|record| record.chain == end.chain));
        let (continues_log, since) = (shared.is_some(), shared.map_or(0, |end| end.version));
        let header = Header {
            position: active.ledger.position(),
            checksum: self.tree.checksum(),
            continues_log,
            address,
        };
        let job = Job::index(learner, since, sums, history, &self.tree, &self.log);
        let snapshot = Snapshot { transfer, tree: self.tree.clone(), log: self.log.clone(), job };
        active.snapshots.insert(learner, snapshot);
        self.stats.snapshots_served += 1;
        // This response goes through the ring, so it carries no data.
        Some(Chunk { header: Some(header), last: false, bytes: Bytes::new() })
    }

    fn continue_stream(&mut self, Request { learner, transfer, query }: Request) -> Option<Chunk> {
        let Phase::Active(active) = &mut self.phase else { return None };
        let snapshot = active.snapshots.get_mut(&learner).filter(|snapshot| snapshot.transfer == transfer)?;
        let bytes_max = match query {
            Query::Entries { inodes, bytes_max } => {
                snapshot.job = Job::entries(learner, &inodes);
                bytes_max
            }
            Query::Next { bytes_max } => bytes_max,
            // Only the group's order gives these a meaning.
            Query::Open { .. } | Query::Close => return None,
        };
        let piece = snapshot.job.next_piece(&snapshot.tree, &snapshot.log, bytes_max);
        self.stats.transfer_bytes_sent += piece.bytes.len() as u64;
        Some(Chunk { header: None, last: piece.last, bytes: piece.bytes })
    }

    fn address(&self) -> String {
        let file = self.address_file.as_ref().and_then(|path| self.tree.get(path));
        let text = file.and_then(|file| str::from_utf8(file.content()).ok());
        text.filter(|text| text.len() <= ADDRESS_MAX).unwrap_or_default().trim().to_owned()
    }
}
