//! A learner: a member that catches up while the others write. See `docs/internals/replication.md`, "Slow members and learners".
//!
//! It requests a snapshot through the group, so it knows the place in the order at which the source takes it. It fetches the
//! snapshot point to point, adopts it, applies the operations that were ordered meanwhile, and is then in the epoch.

mod backlog;
mod download;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_types::NodeId;

use self::{
    backlog::{Backlog, Ordered},
    download::Download,
};
use super::{
    Replica,
    adopt::{AdoptError, Goal},
    phase::{EpochStart, Parts, Phase},
    reports::Mark,
};
use crate::{
    fetch::{Query, Request, Response},
    io::{Output, Progress},
    message::Message,
    transfer::bucket_sums,
    tree::EMPTY_VERSION,
};

/// How long a source has to open a snapshot, from the delivery of the request, by the number of earlier timeouts. The first two are
/// attributed to hung sources, and must leave the node its HA lease.
const OPEN_TIMEOUTS_MS: &[u64] = &[1000, 1000, 2000, 4000, 8000, 16_000, 32_000, 64_000];
/// The same for a piece. After two timeouts, the link is probably slow. The first exceeds the driver's timeout for connecting.
const PIECE_TIMEOUTS_MS: &[u64] = &[2500, 2500, 20_000, 40_000, 80_000];
/// A response through the ring gets at least this many times as long as the delivery of the request for the snapshot took.
const RING_DELIVERIES: u32 = 3;
/// If that request, with its 8 KiB of sums, gets its response within this time, the ring carries a piece within the first timeout.
const FAST_OPENING: Duration = Duration::from_millis(75);
/// The longest wait for the ring.
const RING_TIMEOUT_MAX: Duration = Duration::from_secs(80);
/// After this many failed point-to-point calls in a row, the snapshot comes through the group.
const DIRECT_FAILURES_MAX: u32 = 2;
/// After this many failed transfers without a new entry, the learner requests a round.
const FAILURES_MAX: u32 = 8;

/// The state of a learner in one epoch.
#[derive(Debug)]
pub(super) struct Learner {
    start: EpochStart,
    /// The last version that this replica shares with the epoch's history.
    common: u64,
    /// The local tree does not match its history.
    diverged: bool,
    /// Bucket sums have missed a difference.
    compares_all: bool,
    parts: BTreeMap<NodeId, Parts>,
    /// The last durability report of each member.
    reports: BTreeMap<NodeId, Mark>,
    download: Option<Download>,
    /// Selects the source among the participants.
    turn: usize,
    /// How many requests have timed out.
    timeouts: usize,
    failures: u32,
    direct_failures: u32,
}

impl Learner {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.download.as_ref()?.deadline
    }

    fn timeout(&self, schedule_ms: &[u64]) -> Duration {
        Duration::from_millis(schedule_ms[self.timeouts.min(schedule_ms.len() - 1)])
    }

    /// Counts a timeout. A direct call that times out may be on a slow link, where pieces on the ring would delay all writes. So it
    /// counts as failed only if the ring is fast, and the replica lacks only a part of the history.
    fn timed_out(&mut self) {
        self.timeouts = self.timeouts.saturating_add(1);
        let opening = self.download.as_ref().and_then(|download| download.opening);
        let is_fast = !self.compares_all && opening.is_some_and(|time| time <= FAST_OPENING);
        let suits_ring = is_fast && self.common > EMPTY_VERSION;
        self.direct_failures += u32::from(suits_ring && self.is_direct());
    }

    fn is_direct(&self) -> bool {
        self.direct_failures < DIRECT_FAILURES_MAX
    }

    fn backlog(&mut self) -> Option<&mut Backlog> {
        self.download.as_mut()?.backlog.as_mut()
    }

    /// A message of the running epoch.
    pub(super) fn record(&mut self, from: NodeId, message: Message) {
        let current = self.start.epoch;
        let (head, content) = match message {
            Message::Operation { epoch, head, content } if epoch == current => (head, Some(content)),
            Message::OperationOfParts { epoch, request, parts, head } if epoch == current => {
                (head, self.parts.remove(&from).unwrap_or_default().complete(request, parts))
            }
            Message::Part { epoch, request, index, content } if epoch == current => {
                return self.parts.entry(from).or_default().add(request, index, &content);
            }
            Message::Durable { epoch, position, version, checksum } if epoch == current => {
                self.reports.insert(from, Mark { epoch, position, version, checksum });
                return;
            }
            _ => return,
        };
        match (self.backlog(), content) {
            (Some(backlog), Some(content)) => backlog.push(from, &head, &content),
            (Some(backlog), None) => backlog.miss(),
            (None, _) => {}
        }
    }
}

/// The shortest timeout of a response through the ring.
fn ring_timeout(download: &Download) -> Duration {
    (download.delivery * RING_DELIVERIES).min(RING_TIMEOUT_MAX)
}

impl Replica {
    /// How far this replica has come, while it is a learner.
    #[must_use]
    pub fn catch_up_progress(&self) -> Option<Progress> {
        let Phase::Learning(learner) = &self.phase else { return None };
        let download = learner.download.as_ref()?;
        let (entries, bytes) = self.staging.size();
        let entries_total = download.difference.as_ref().map(|difference| difference.wanted.len());
        Some(Progress {
            source: download.source,
            is_direct: learner.is_direct(),
            entries,
            entries_total,
            bytes,
        })
    }

    pub(super) fn start_learning(&mut self, start: EpochStart, common: u64, diverged: bool) {
        tracing::info!(node = %self.settings.node, epoch = %start.epoch, version = self.tree.version(), "catching up as a learner");
        self.phase = Phase::Learning(Box::new(Learner {
            start,
            common,
            diverged,
            compares_all: false,
            parts: BTreeMap::new(),
            reports: BTreeMap::new(),
            download: None,
            turn: self.settings.node.get() as usize,
            timeouts: 0,
            failures: 0,
            direct_failures: 0,
        }));
    }

    /// Sends the next request, if none is outstanding and the disk keeps up.
    pub(super) fn learn(&mut self, now: Instant) {
        if let Phase::Learning(learner) = &mut self.phase
            && learner.deadline().is_some_and(|deadline| deadline <= now)
        {
            learner.timed_out();
            self.download_failed(now, "the source did not respond");
        }
        let Phase::Learning(learner) = &mut self.phase else { return };
        let (is_direct, timeout) = (learner.is_direct(), learner.timeout(PIECE_TIMEOUTS_MS));
        let Some(download) = &mut learner.download else { return self.open_download(now) };
        if download.deadline.is_some() || !self.staging.has_room() {
            return;
        }
        download.deadline = Some(now + if is_direct { timeout } else { timeout.max(ring_timeout(download)) });
        let (peer, transfer) = (download.source, download.id);
        let request =
            Request { learner: self.settings.node, transfer, query: download.next_query() }.encode();
        if is_direct {
            let address = download.header.as_ref().map(|header| header.address.clone());
            let address = address.filter(|address| !address.is_empty());
            self.outputs.push_back(Output::Fetch { peer, address, transfer, request });
        } else {
            self.send_control(Message::Fetch { to: peer, request });
        }
    }

    fn open_download(&mut self, now: Instant) {
        let Phase::Learning(learner) = &mut self.phase else { return };
        let sources = &learner.start.participants;
        let source = *sources.iter().nth(learner.turn % sources.len()).expect("a round has participants");
        self.transfers += 1;
        let transfer = self.settings.incarnation.wrapping_add(self.transfers);
        let sums = if learner.compares_all { Vec::new() } else { bucket_sums(&self.tree) };
        let query = Query::Open { epoch: learner.start.epoch, sums };
        // Until the request is delivered, the source is not at fault, and another request would only wait behind this one.
        learner.download = Some(Download::new(transfer, source, now, now + RING_TIMEOUT_MAX));
        let request = Request { learner: self.settings.node, transfer, query }.encode();
        self.send_control(Message::Fetch { to: source, request });
    }

    /// The group has delivered this replica's request for a snapshot: operations from here on are not in it.
    pub(super) fn snapshot_taken(&mut self, now: Instant, transfer: u64) {
        let Phase::Learning(learner) = &mut self.phase else { return };
        let timeout = learner.timeout(OPEN_TIMEOUTS_MS);
        if let Some(download) = learner.download.as_mut().filter(|download| download.id == transfer) {
            download.backlog = Some(Backlog::default());
            download.delivery = now.saturating_duration_since(download.requested);
            download.deadline = Some(now + timeout.max(ring_timeout(download)));
        }
    }

    fn awaits(&self, transfer: u64) -> bool {
        let Phase::Learning(learner) = &self.phase else { return false };
        learner
            .download
            .as_ref()
            .is_some_and(|download| download.id == transfer && download.deadline.is_some())
    }

    /// The result of a point-to-point request.
    pub(super) fn fetched_directly(&mut self, now: Instant, transfer: u64, response: Option<Bytes>) {
        if !self.awaits(transfer) {
            return;
        }
        if let Phase::Learning(learner) = &mut self.phase {
            learner.direct_failures = if response.is_some() { 0 } else { learner.direct_failures + 1 };
        }
        match response {
            Some(response) => self.fetched(now, response),
            None => self.download_failed(now, "the source is unreachable"),
        }
        self.flush();
    }

    /// A response, which came either way. One that cannot be decoded ends in a timeout.
    pub(super) fn fetched(&mut self, now: Instant, response: Bytes) {
        let Ok(Response { transfer, chunk }) = Response::decode(response) else {
            return self.stats.messages_malformed += 1;
        };
        if !self.awaits(transfer) {
            return self.stats.messages_out_of_place += 1;
        }
        let Some(chunk) = chunk else { return self.download_failed(now, "the source has no snapshot") };
        let Phase::Learning(learner) = &mut self.phase else { return };
        let Some(download) = &mut learner.download else { return };
        self.stats.transfer_bytes_received += chunk.bytes.len() as u64;
        download.opening.get_or_insert(now.saturating_duration_since(download.requested));
        let staged = self.staging.size();
        if let Err(error) = download.receive(chunk, &self.tree, &mut self.staging, &mut self.builder) {
            return self.download_failed(now, &error.to_string());
        }
        if self.staging.size() > staged {
            learner.failures = 0;
        }
        if download.is_complete() {
            self.finish_download(now);
        }
    }

    /// The next transfer uses another source, and keeps what was fetched.
    fn download_failed(&mut self, now: Instant, cause: &str) {
        let Phase::Learning(learner) = &mut self.phase else { return };
        let Some(download) = learner.download.take() else { return };
        learner.failures += 1;
        learner.turn += 1;
        tracing::warn!(node = %self.settings.node, source = %download.source, cause, next_is_direct = learner.is_direct(), "a snapshot transfer failed");
        if learner.failures >= FAILURES_MAX {
            self.cannot_catch_up(now, "no member serves a snapshot");
        }
    }

    fn finish_download(&mut self, now: Instant) {
        let Phase::Learning(learner) = &mut self.phase else { return };
        let Some(download) = learner.download.take() else { return };
        let Download { id: transfer, source, backlog, header, mut received, difference, .. } = download;
        let (Some(operations), Some(header), Some(difference)) =
            (backlog.and_then(Backlog::complete), header, difference)
        else {
            return tracing::info!(node = %self.settings.node, "too many writes since the snapshot: fetching a newer one");
        };
        received.entries =
            difference.wanted.iter().filter_map(|inode| self.staging.get(*inode).cloned()).collect();
        let goal = Goal {
            checksum: header.checksum,
            chain: received.history.as_ref().map(|history| history.chain).unwrap_or_default(),
            common: learner.common,
            diverged: learner.diverged,
        };
        let request = Request { learner: self.settings.node, transfer, query: Query::Close }.encode();
        self.send_control(Message::Fetch { to: source, request });
        match self.replace_by_index(received, difference.surplus, &goal) {
            Ok(()) => self.join_epoch(now, header.position, operations),
            Err(problem) => self.snapshot_does_not_apply(now, source, &problem),
        }
    }

    fn snapshot_does_not_apply(&mut self, now: Instant, source: NodeId, problem: &AdoptError) {
        tracing::error!(node = %self.settings.node, %problem, "the snapshot does not apply to this replica");
        self.stats.divergences += 1;
        self.outputs.push_back(Output::DivergenceDetected { node: source, version: self.tree.version() });
        let Phase::Learning(learner) = &mut self.phase else { return };
        learner.diverged = true;
        if std::mem::replace(&mut learner.compares_all, true) {
            self.cannot_catch_up(now, "a full snapshot failed too");
        }
    }

    /// The tree is that of the epoch at `position`, and `operations` are all that followed.
    fn join_epoch(&mut self, now: Instant, position: u64, operations: Vec<Ordered>) {
        let Phase::Learning(learner) = std::mem::replace(&mut self.phase, Phase::Waiting) else { return };
        let Learner { start, parts, reports, .. } = *learner;
        self.stats.snapshots_adopted += 1;
        self.enter_late(start, position);
        self.active().parts = parts;
        for Ordered { from, head, content } in operations {
            self.operation(now, from, false, head, content);
            if !matches!(self.phase, Phase::Active(_)) {
                return;
            }
        }
        reports.into_iter().for_each(|(from, mark)| self.member_durable(from, mark));
    }
}
