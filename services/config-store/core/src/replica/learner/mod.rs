//! A learner: a member that catches up while the others write. See `services/config-store/core/README.md`, "Slow members and learners".
//!
//! It requests a snapshot through the group, so it knows the position in the total order at which the source takes it. It fetches the
//! snapshot point to point, adopts it, applies the operations that were ordered meanwhile, and is then in the epoch.

mod backlog;
mod download;
mod pace;
mod route;
mod sources;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_types::NodeId;

use self::{
    backlog::{Backlog, Ordered},
    download::Download,
    pace::Pace,
    route::Route,
    sources::Sources,
};
use super::{
    Replica,
    adopt::{AdoptError, Adoption, Goal},
    phase::{EpochStart, Parts, Phase},
    reports::Mark,
    touch::Confirmers,
};
use crate::{
    epoch::Epoch,
    fetch::{LogEnd, Query, Request, Response},
    io::{Output, Progress, Reason},
    message::Message,
    transfer::bucket_sums,
};

/// How long a source has to open a snapshot, from the delivery of the request.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a source has for a piece, in addition to the time of the fastest one.
const PIECE_TIMEOUT: Duration = Duration::from_millis(1500);
/// This many timeouts are attributed to hung sources or gateways. After them all nodes seem to be slow, and each doubles both limits.
const SHORT_TIMEOUTS: u32 = 4;
/// The limits stop doubling at about a minute.
const DOUBLINGS_MAX: u32 = 6;
/// A response gets at least this many times as long as the delivery of the request for the snapshot took.
const RING_DELIVERIES: u32 = 3;
/// The longest wait for the ring.
const RING_TIMEOUT_MAX: Duration = Duration::from_secs(80);
/// After this many failed transfers without a new entry, the learner requests a round.
const FAILURES_MAX: u32 = 8;

/// The state of a learner in one epoch.
#[derive(Debug)]
pub(super) struct Learner {
    start: EpochStart,
    /// The last version that this replica shares with the epoch's history.
    pub(super) common: u64,
    /// The local tree does not match its history.
    diverged: bool,
    /// Bucket sums have missed a difference.
    compares_all: bool,
    parts: BTreeMap<NodeId, Parts>,
    /// The last durability report of each member.
    reports: BTreeMap<NodeId, Mark>,
    download: Option<Download>,
    /// Set while a demoted replica waits for its promotion.
    fetched: Option<Fetched>,
    sources: Sources,
    pub(super) confirmers: Confirmers,
    /// How many requests have timed out.
    timeouts: u32,
    failures: u32,
    route: Route,
    /// When it requests a round, because it cannot catch up.
    leaves_at: Option<Instant>,
}

/// A verified snapshot.
#[derive(Debug)]
struct Fetched {
    adoption: Adoption,
    /// Its position in the epoch.
    position: u64,
    backlog: Backlog,
    is_promotion_requested: bool,
}

impl Learner {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.leaves_at.or_else(|| self.download.as_ref()?.deadline)
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.start.epoch
    }

    /// Whether the epoch's history includes this replica's up to a version.
    pub(super) fn continues(&self, version: u64) -> bool {
        version <= self.common
    }

    fn backed_off(&self, timeout: Duration) -> Duration {
        timeout * (1 << self.timeouts.saturating_sub(SHORT_TIMEOUTS - 1).min(DOUBLINGS_MAX))
    }

    /// Counts a timeout; that of a point-to-point call also as a failed call.
    fn timed_out(&mut self) {
        self.timeouts = self.timeouts.saturating_add(1);
        if self.download.as_ref().is_some_and(|download| download.is_open) && self.route.is_direct() {
            self.route.call_failed();
        }
    }

    /// A response after its timeout shows that its source was slow and not hung. Others may be as slow, so the short timeouts end.
    fn responded_late(&mut self) {
        if (1..SHORT_TIMEOUTS).contains(&self.timeouts) {
            self.timeouts = SHORT_TIMEOUTS;
            if let Some(deadline) = self.download.as_mut().and_then(|download| download.deadline.as_mut()) {
                *deadline += OPEN_TIMEOUT;
            }
        }
    }

    fn backlog(&mut self) -> Option<&mut Backlog> {
        match &mut self.fetched {
            Some(fetched) => Some(&mut fetched.backlog),
            None => self.download.as_mut()?.backlog.as_mut(),
        }
    }

    /// A message of the running epoch.
    pub(super) fn record(&mut self, from: NodeId, message: Message) {
        let current = self.start.epoch;
        self.sources.message_from(from);
        self.confirmers.message_from(from);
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

/// The shortest timeout of a response. The ring's delivery time includes the latency of every link.
fn ring_timeout(download: &Download) -> Duration {
    (download.delivery * RING_DELIVERIES).min(RING_TIMEOUT_MAX)
}

impl Replica {
    /// The catch-up progress, while this replica is a learner.
    #[must_use]
    pub fn catch_up_progress(&self) -> Option<Progress> {
        let Phase::Learning(learner) = &self.phase else { return None };
        let download = learner.download.as_ref()?;
        let (entries, bytes) = self.staging.size();
        let entries_total = download.difference.as_ref().map(|difference| difference.wanted.len());
        Some(Progress {
            source: download.source,
            is_direct: learner.route.is_direct(),
            entries,
            entries_total,
            bytes,
        })
    }

    pub(super) fn start_learning(&mut self, start: EpochStart, common: u64, diverged: bool) {
        tracing::info!(node = %self.settings.node, epoch = %start.epoch, version = self.tree.version(), "catching up as a learner");
        self.has_seen_history = true;
        let confirmers = Confirmers(start.participants.iter().copied().collect());
        self.phase = Phase::Learning(Box::new(Learner {
            confirmers,
            sources: Sources::new(&start.participants, self.settings.node),
            start,
            common,
            diverged,
            compares_all: false,
            parts: BTreeMap::new(),
            reports: BTreeMap::new(),
            download: None,
            fetched: None,
            timeouts: 0,
            failures: 0,
            route: Route::default(),
            leaves_at: None,
        }));
    }

    /// Sends the next request, if none is outstanding and the disk keeps up.
    pub(super) fn learn(&mut self, now: Instant) {
        if let Phase::Learning(learner) = &mut self.phase
            && learner.deadline().is_some_and(|deadline| deadline <= now)
        {
            if learner.leaves_at.is_none() {
                learner.timed_out();
                self.download_failed(now, "the source did not respond");
            } else if self.disk.is_busy() {
                // It would only stall the round.
                learner.leaves_at = Some(now + self.settings.step);
            } else {
                self.enter(Phase::Excluded(None), Reason::CannotRead);
                self.start_at = Some(now);
                self.act_on_timer(now);
            }
        }
        let Phase::Learning(learner) = &mut self.phase else { return };
        if let Some(fetched) = &mut learner.fetched {
            // The others would wait for a slow disk after the promotion.
            if !self.disk.is_busy() && !std::mem::replace(&mut fetched.is_promotion_requested, true) {
                self.request_promotion();
            }
            return;
        }
        if learner.leaves_at.is_some() {
            return;
        }
        let timeout = learner.backed_off(PIECE_TIMEOUT);
        let Some(download) = &mut learner.download else { return self.open_download(now) };
        if download.deadline.is_some() || !self.staging.has_room() {
            return;
        }
        // Not within the index, which a failed call would start over.
        if download.difference.is_some() && learner.route.retry_direct(now) {
            download.pace = Pace::new();
        }
        learner.sources.request_sent();
        download.requested = now;
        download.deadline = Some(now + ring_timeout(download).max(timeout + download.pace.latency()));
        let (peer, transfer) = (download.source, download.id);
        let request =
            Request { learner: self.settings.node, transfer, query: download.next_query() }.encode();
        if learner.route.is_direct() {
            let address = download.header.as_ref().map(|header| header.address.clone());
            let address = address.filter(|address| !address.is_empty());
            self.outputs.push_back(Output::Fetch { peer, address, transfer, request });
        } else {
            self.send_control(Message::Fetch { to: peer, request });
        }
    }

    fn open_download(&mut self, now: Instant) {
        let Phase::Learning(learner) = &mut self.phase else { return };
        let source = learner.sources.current();
        learner.sources.request_sent();
        let transfer = self.settings.incarnation.wrapping_add(self.staging.next_transfer());
        let sums = if learner.compares_all { Vec::new() } else { bucket_sums(&self.tree) };
        let log_end = Some(LogEnd { version: self.log.tip(), chain: *self.log.chain() });
        let query = Query::Open { epoch: learner.start.epoch, log_end, sums };
        // Until the request is delivered, the source is not at fault, and another request would only wait behind this one.
        learner.download = Some(Download::new(transfer, source, Pace::new(), now, now + RING_TIMEOUT_MAX));
        let request = Request { learner: self.settings.node, transfer, query }.encode();
        self.send_control(Message::Fetch { to: source, request });
    }

    /// The group has delivered this replica's request for a snapshot: operations from here on are not in it.
    pub(super) fn snapshot_taken(&mut self, now: Instant, transfer: u64) {
        let Phase::Learning(learner) = &mut self.phase else { return };
        let timeout = learner.backed_off(OPEN_TIMEOUT);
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
            match &response {
                Some(response) => learner.route.call_returned(response.len()),
                None => learner.route.call_failed(),
            }
        }
        match response {
            Some(response) => self.fetched(now, response),
            None => self.download_failed(now, "the source is unreachable"),
        }
        self.flush();
    }

    /// Handles a response from either route. One that cannot be decoded ends in a timeout.
    pub(super) fn fetched(&mut self, now: Instant, response: Bytes) {
        let Ok(Response { transfer, chunk }) = Response::decode(response) else {
            return self.stats.messages_malformed += 1;
        };
        if !self.awaits(transfer) {
            if let Phase::Learning(learner) = &mut self.phase {
                learner.responded_late();
            }
            return self.stats.messages_out_of_place += 1;
        }
        let Some(chunk) = chunk else { return self.download_failed(now, "the source has no snapshot") };
        let Phase::Learning(learner) = &mut self.phase else { return };
        let Some(download) = &mut learner.download else { return };
        self.stats.transfer_bytes_received += chunk.bytes.len() as u64;
        let time = now.saturating_duration_since(download.requested);
        if std::mem::replace(&mut download.is_open, true) {
            download.pace.record(chunk.bytes.len(), time);
        }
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
        learner.sources.failed();
        tracing::warn!(node = %self.settings.node, source = %download.source, cause, next_is_direct = learner.route.is_direct(), "a snapshot transfer failed");
        if learner.failures >= FAILURES_MAX {
            self.abort_learning(now, "no member serves a snapshot");
        }
    }

    /// Schedules the request for a round. Until then the replica stays a learner, so that its node keeps its HA lease.
    fn abort_learning(&mut self, now: Instant, problem: &str) {
        tracing::error!(node = %self.settings.node, problem, "cannot catch up");
        if let Phase::Learning(learner) = &mut self.phase {
            learner.leaves_at = Some(now + self.settings.rejoin_delay);
        }
    }

    fn finish_download(&mut self, now: Instant) {
        let Phase::Learning(learner) = &mut self.phase else { return };
        let Some(download) = learner.download.take() else { return };
        let Download { id: transfer, source, backlog, header, mut received, difference, .. } = download;
        let (Some(backlog), Some(header), Some(difference)) =
            (backlog.filter(Backlog::is_complete), header, difference)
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
            continues_log: header.continues_log,
        };
        let request = Request { learner: self.settings.node, transfer, query: Query::Close }.encode();
        self.send_control(Message::Fetch { to: source, request });
        let adoption = match self.prepare_index(received, difference.surplus, goal) {
            Ok(adoption) => adoption,
            Err(problem) => return self.snapshot_does_not_apply(now, source, &problem),
        };
        if let Phase::Learning(learner) = &mut self.phase {
            learner.fetched =
                Some(Fetched { adoption, position: header.position, backlog, is_promotion_requested: false });
        }
        if !self.is_demoted(self.settings.node) {
            self.join_epoch(now);
        }
    }

    fn snapshot_does_not_apply(&mut self, now: Instant, source: NodeId, problem: &AdoptError) {
        tracing::error!(node = %self.settings.node, %problem, "the snapshot does not apply to this replica");
        self.report_divergence(source, self.tree.version());
        let Phase::Learning(learner) = &mut self.phase else { return };
        learner.diverged = true;
        if std::mem::replace(&mut learner.compares_all, true) {
            self.abort_learning(now, "a full snapshot failed too");
        }
    }

    /// Adopts the fetched snapshot and applies the operations that followed it, if this replica has all of them.
    pub(super) fn join_epoch(&mut self, now: Instant) {
        let Phase::Learning(learner) = &mut self.phase else { return };
        let Some(Fetched { adoption, position, backlog, .. }) = learner.fetched.take() else { return };
        let Some(operations) = backlog.complete() else { return };
        let Phase::Learning(learner) = std::mem::replace(&mut self.phase, Phase::Waiting) else { return };
        let Learner { start, parts, reports, .. } = *learner;
        self.adopt(adoption);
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
