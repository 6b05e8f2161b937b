//! The event loop that owns the replica, feeds it inputs and executes its outputs.
//!
//! Inputs are RPCs, group deliveries, quorum changes, disk write completions and timers. A burst of deliveries is fed as a whole,
//! so that the replica stores it as one batch.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use config_store_core::{
    Applied, BatchId, Change, ConfigPath, Envelope, Extensions, FileVersion, Handle, Input, Operation,
    OperationRequest, Output, Replica, Reply, RequestId, State, Tree,
};
use corosync_conf::{DEVICE_CREDENTIALS_PATH, RING_KEY_PATH};
use quorate_daemon::{Health, clock};
use quorate_proto::{config::v1 as proto, quorum::v1::QuorumStatus};
use quorate_types::RingId;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tracing::Span;

use crate::{
    archive::{self, ArchiveReason},
    conf_guard::{self, COROSYNC_CONF},
    convert,
    discarded_renewal::DiscardedRenewal,
    error::Error,
    group::{GroupInput, Outgoing},
    group_events,
    handle::{Command, Write},
    identity::{Identity, IdentitySource},
    local_conf::OfferedConf,
    local_override,
    metrics::StoreMetrics,
    opening::{self, StoreLocation},
    rejection,
    replication::{Fetch, Fetched, Fetcher},
    rocks::StoreError,
    status::{LogEvent, Status},
    store_thread::{Report, StoreThread},
    view::View,
    votes,
    watchers::Watchers,
};

/// Interval between attempts to reopen a failed store.
const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of commands handled before the replica's outputs are executed.
const COMMANDS_PER_TURN: usize = 64;
/// Maximum number of group responses in one burst.
const DELIVERIES_PER_TURN: usize = 16;
/// Placeholder batch id for a store failure with no batch in flight.
const NO_BATCH: BatchId = 0;

/// The driver's dependencies and channels.
pub(crate) struct Parts {
    pub(crate) store_path: PathBuf,
    pub(crate) identities: IdentitySource,
    /// The tree as readers see it.
    pub(crate) view: View,
    /// Publishes this node's store events and quorum state to the cluster.
    pub(crate) status: Status,
    pub(crate) commands: mpsc::Receiver<Command>,
    pub(crate) group: mpsc::Receiver<GroupInput>,
    pub(crate) quorum: mpsc::Receiver<Option<QuorumStatus>>,
    /// Signals the group task to leave and rejoin.
    pub(crate) rejoin: Arc<Notify>,
    /// The group's task stays out of the group while this is false.
    pub(crate) wants_group: watch::Sender<bool>,
    /// Publishes the config store's corosync.conf.
    pub(crate) conf: watch::Sender<Option<OfferedConf>>,
    pub(crate) discarded_renewal: DiscardedRenewal,
    pub(crate) health: Health,
    pub(crate) metrics: StoreMetrics,
    pub(crate) shutdown: CancellationToken,
}

enum PendingReply {
    /// With the size of the content that is written.
    Write(Option<u64>, oneshot::Sender<Result<(Applied, Option<proto::Entry>), Error>>),
    Transaction(oneshot::Sender<Result<(Applied, Vec<proto::Change>), Error>>),
    Barrier(oneshot::Sender<Result<(), Error>>),
    Touch(oneshot::Sender<Result<Option<Bytes>, Error>>),
}

impl PendingReply {
    /// Returns the error to the caller, unless it has disconnected.
    fn fail(self, error: Error) {
        match self {
            Self::Write(_, responder) => drop(responder.send(Err(error))),
            Self::Transaction(responder) => drop(responder.send(Err(error))),
            Self::Barrier(responder) => drop(responder.send(Err(error))),
            Self::Touch(responder) => drop(responder.send(Err(error))),
        }
    }
}

/// The replica and its I/O state.
pub(crate) struct Driver {
    parts: Parts,
    replica: Replica,
    identity: Identity,
    store: StoreThread,
    written: mpsc::UnboundedReceiver<Report>,
    fetcher: Fetcher,
    outgoing: Option<mpsc::UnboundedSender<Outgoing>>,
    multicasts: Vec<Bytes>,
    votes: Option<QuorumStatus>,
    /// Whether the last [`Input::LocalOverride`] named a ring.
    has_local_override: bool,
    pending: BTreeMap<Handle, PendingReply>,
    last_handle: Handle,
    watchers: Watchers,
    /// Readers see writes that the cluster has discarded; the next committed step rolls them back.
    exposes_discarded_writes: bool,
    /// Spans of operations whose batch is not on disk yet.
    apply_spans: Vec<Span>,
    ring: RingId,
    conflict_entries: u64,
    store_failure: Option<String>,
    store_retry: Option<Instant>,
    batch_started: Option<Instant>,
}

enum Event {
    Command(Option<Command>),
    Group(Option<GroupInput>),
    Quorum(Option<Option<QuorumStatus>>),
    Store(Report),
    Fetched(Fetched),
    Deadline,
    Stop,
}

impl Driver {
    /// Opens the store and loads the replica. If the store is read-only, so is the replica until the store is writable again.
    pub(crate) fn open(parts: Parts) -> Result<Self, Error> {
        let identity = parts.identities.read()?;
        let location = StoreLocation { path: &parts.store_path, repair: parts.identities.has_peers()? };
        let (opened, failure) = opening::open_or_read(location, &identity)?;
        tracing::info!(version = opened.replica.tree().version(), checksum = %opened.replica.tree().checksum(), standalone = identity.node.is_none(), "replica loaded");
        log_repair(&parts.status, opened.damaged.as_deref());
        parts.view.reset(opened.replica.tree().clone());
        let mut driver = Self {
            fetcher: Fetcher::start(parts.identities.root().clone()),
            parts,
            identity,
            replica: opened.replica,
            store: opened.store,
            written: opened.written,
            conflict_entries: opened.conflict_entries,
            outgoing: None,
            multicasts: Vec::new(),
            votes: None,
            has_local_override: false,
            pending: BTreeMap::new(),
            last_handle: 0,
            watchers: Watchers::default(),
            exposes_discarded_writes: false,
            apply_spans: Vec::new(),
            ring: RingId::default(),
            store_failure: None,
            store_retry: None,
            batch_started: None,
        };
        driver.set_gateway_address_file();
        match failure {
            Some(error) => driver.store_failed(Some(NO_BATCH), &error),
            None => driver.detect_separation(),
        }
        Ok(driver)
    }

    /// Runs until shutdown, then closes the store.
    pub(crate) async fn run(mut self) -> Result<(), Error> {
        self.drain().await;
        self.publish().await;
        loop {
            match self.wait().await {
                Event::Stop | Event::Command(None) | Event::Group(None) | Event::Quorum(None) => break,
                Event::Command(Some(command)) => self.commands(command).await,
                Event::Group(Some(input)) => self.group_inputs(input).await,
                Event::Quorum(Some(status)) => self.quorum(status),
                Event::Store(report) => self.report(report),
                Event::Fetched((transfer, response)) => self.feed(Input::Fetched { transfer, response }),
                Event::Deadline => self.deadline().await,
            }
            self.drain().await;
            self.publish().await;
        }
        self.store.close().await;
        Ok(())
    }

    async fn wait(&mut self) -> Event {
        let deadline =
            [self.replica.next_deadline(), self.store_retry, self.parts.discarded_renewal.deadline()]
                .into_iter()
                .flatten()
                .min();
        tokio::select! {
            biased;
            () = self.parts.shutdown.cancelled() => Event::Stop,
            // While the store is closed, so is this channel, which disables the branch.
            Some(report) = self.written.recv() => Event::Store(report),
            status = self.parts.quorum.recv() => Event::Quorum(status),
            input = self.parts.group.recv() => Event::Group(input),
            Some(fetched) = self.fetcher.results.recv() => Event::Fetched(fetched),
            () = clock::until(deadline) => Event::Deadline,
            command = self.parts.commands.recv() => Event::Command(command),
        }
    }

    fn feed(&mut self, input: Input) {
        self.replica.handle_input(Instant::now(), input);
    }

    /// Handles queued commands together, so that concurrent requests share a multicast, a disk batch and a confirmation request.
    async fn commands(&mut self, first: Command) {
        self.command(first).await;
        for _ in 1..COMMANDS_PER_TURN {
            let Ok(next) = self.parts.commands.try_recv() else { break };
            self.command(next).await;
        }
    }

    async fn command(&mut self, command: Command) {
        match command {
            Command::Write { write, responder } => {
                let size = match &write.operation {
                    Operation::Put { content, .. } => Some(content.len() as u64),
                    _ => None,
                };
                self.write(write, PendingReply::Write(size, responder));
            }
            Command::Transact { write, responder } => self.write(write, PendingReply::Transaction(responder)),
            Command::Barrier { deadline, responder } => {
                let handle = self.next_handle(PendingReply::Barrier(responder));
                self.feed(Input::Barrier { handle, id: RequestId(rand::random()), deadline });
            }
            Command::Touch { path, deadline, responder } => {
                let (handle, id) =
                    (self.next_handle(PendingReply::Touch(responder)), RequestId(rand::random()));
                self.feed(Input::Touch { handle, id, path, mtime: clock::now() as u32, deadline });
            }
            Command::Watch { prefixes, after, responder } => {
                let _ = responder.send(self.watchers.add(
                    &self.replica,
                    &self.parts.view.tree(),
                    prefixes,
                    after,
                ));
            }
            Command::Versions { path, before, limit, responder } => {
                let _ = responder.send(self.versions(&path, before, limit));
            }
            Command::ReadStore { read } => self.store.read(read),
            Command::Scrub => self.store.scrub(),
            Command::ConflictDropped { entries } => {
                self.conflict_entries = self.conflict_entries.saturating_sub(entries);
            }
            Command::Serve { request, responder } => {
                let _ = responder.send(self.replica.serve(request).map_err(Error::SnapshotRequest));
            }
            Command::Status { responder } => {
                let _ = responder.send(self.status());
            }
            Command::Reload { discard_tree, responder } => {
                self.drain().await;
                let _ = responder.send(self.reload(discard_tree).await);
            }
        }
    }

    fn next_handle(&mut self, pending: PendingReply) -> Handle {
        self.last_handle += 1;
        self.pending.insert(self.last_handle, pending);
        self.last_handle
    }

    fn write(&mut self, write: Write, pending: PendingReply) {
        let tree = self.replica.tree();
        let name = self.parts.identities.name();
        if let Err(rejection) = conf_guard::check(&write.operation, tree, &self.identity, name) {
            return pending.fail(Error::ConfRejected(rejection));
        }
        let mut extensions = Extensions::default();
        if !write.caller.is_empty() {
            extensions.push_caller(&write.caller).expect("a bounded name is the first extension");
        }
        let handle = self.next_handle(pending);
        let request = OperationRequest {
            sync_deadline: write.sync_deadline,
            id: write.id,
            mtime: clock::now() as u32,
            trace: write.trace,
            extensions,
            operation: write.operation,
        };
        self.feed(Input::Request { handle, request, deadline: write.deadline });
    }

    /// Handles queued deliveries as one burst, so that they share a disk batch.
    async fn group_inputs(&mut self, first: GroupInput) {
        let is_delivery = matches!(first, GroupInput::Batch(_));
        self.group(first);
        if !is_delivery {
            return;
        }
        for _ in 1..DELIVERIES_PER_TURN {
            match self.parts.group.try_recv() {
                Ok(delivery @ GroupInput::Batch(_)) => self.group(delivery),
                Ok(stream_change) => {
                    // The burst's outputs belong to the old stream.
                    self.feed(Input::EndOfBatch);
                    self.drain().await;
                    return self.group(stream_change);
                }
                Err(_) => break,
            }
        }
        self.feed(Input::EndOfBatch);
    }

    fn group(&mut self, input: GroupInput) {
        match input {
            GroupInput::Joined(outgoing) => {
                self.multicasts.clear();
                self.outgoing = Some(outgoing);
            }
            GroupInput::Lost => {
                self.outgoing = None;
                self.feed(Input::GroupLost);
            }
            GroupInput::Batch(events) => {
                for event in events {
                    let Some(input) = group_events::decode(event) else { continue };
                    if let Input::Members { ring, .. } = &input {
                        self.ring = *ring;
                    }
                    self.feed(input);
                }
            }
        }
    }

    fn quorum(&mut self, status: Option<QuorumStatus>) {
        let input = match status.as_ref().and_then(votes::view) {
            Some(view) => Input::Quorum(view),
            None => Input::QuorumLost,
        };
        self.parts
            .status
            .set_quorate(status.as_ref().is_some_and(|status| status.ring_present && status.quorate));
        // Keep the last quorum status, so that errors can name the missing nodes while quorumd is down.
        if status.is_some() {
            self.votes = status;
            self.check_local_override();
        }
        self.feed(input);
    }

    fn check_local_override(&mut self) {
        let (root, tree) = (self.parts.identities.root(), self.replica.tree());
        let edit = self.votes.as_ref().and_then(|status| local_override::detect(root, tree, status));
        if std::mem::replace(&mut self.has_local_override, edit.is_some()) || edit.is_some() {
            self.feed(Input::LocalOverride(edit));
        }
    }

    fn report(&mut self, report: Report) {
        match report {
            Report::Written(batch, result) => self.written(batch, result),
            Report::Damaged(damage) => self.repair(damage),
            Report::Rewritten { archived, conflict_entries } => {
                tracing::warn!(kept = %archived.display(), "the store was rewritten");
                self.conflict_entries = conflict_entries;
                self.parts.status.log_event(&LogEvent::StoreRewritten { kept: archived });
            }
            Report::Closed(error) => self.store_failed(Some(NO_BATCH), &error),
        }
    }

    /// Rewrites a corrupt store from memory. Call it only at the start of a loop iteration, when every batch that the replica has
    /// produced has reached the store thread.
    fn repair(&self, damage: String) {
        tracing::error!(damage, "the store is corrupt: rewriting it from memory");
        self.parts.status.log_event(&LogEvent::DamageFound { damage });
        self.store.rewrite(self.replica.full_batch(), self.replica.file_history().past_contents());
    }

    fn written(&mut self, batch: BatchId, result: Result<(), StoreError>) {
        if let Some(started) = self.batch_started.take() {
            self.parts.metrics.batch_written(started.elapsed());
        }
        self.apply_spans.clear();
        match result {
            Ok(()) => self.feed(Input::Stored { batch }),
            Err(error) => {
                // A compaction detected the corruption before a scrub did.
                if error.is_damage() {
                    self.repair(quorate_daemon::telemetry::chain(&error));
                }
                self.store_failed(Some(batch), &error.into());
            }
        }
    }

    fn store_failed(&mut self, batch: Option<u64>, error: &Error) {
        let text = quorate_daemon::telemetry::chain(error);
        tracing::error!(error = text, retry = ?STORE_RETRY_INTERVAL, "the store failed: this replica is read-only and leaves the group");
        self.store_failure = Some(text);
        self.store_retry = Some(Instant::now() + STORE_RETRY_INTERVAL);
        if let Some(batch) = batch {
            self.feed(Input::StoreFailed { batch });
        }
        self.leave_group();
    }

    fn leave_group(&mut self) {
        self.outgoing = None;
        self.multicasts.clear();
        self.parts.wants_group.send_replace(self.replica.wants_group());
        self.parts.rejoin.notify_one();
    }

    async fn deadline(&mut self) {
        self.parts.discarded_renewal.retry(Instant::now());
        if self.store_retry.is_some_and(|retry| retry <= Instant::now()) {
            self.store_retry = None;
            if let Err(error) = self.restart().await {
                self.store_failed(None, &error);
            }
        }
        self.feed(Input::Timer);
    }

    /// Reloads the replica from its store, with the node identity from corosync.conf.
    async fn restart(&mut self) -> Result<(), Error> {
        let identity = self.parts.identities.read()?;
        self.stop_store().await;
        let resumes = identity == self.identity && identity.node.is_some();
        self.install(identity, resumes)
    }

    /// Stops the store thread, so that the store can be reopened.
    async fn stop_store(&mut self) {
        self.fail_pending();
        let (batches, written) = mpsc::unbounded_channel();
        drop(batches);
        let ended = std::mem::replace(&mut self.store, StoreThread::ended());
        self.written = written;
        self.batch_started = None;
        ended.close().await;
    }

    /// Opens the store and replaces the replica. `resumes` means that the node remains the same member of the same cluster.
    fn install(&mut self, identity: Identity, resumes: bool) -> Result<(), Error> {
        // A damaged store is discarded only if other copies are known to exist.
        let repair = self.parts.identities.has_peers().unwrap_or(false);
        let location = StoreLocation { path: &self.parts.store_path, repair };
        let opened = opening::open(location, &identity)?;
        log_repair(&self.parts.status, opened.damaged.as_deref());
        self.replica = opened.replica;
        self.set_gateway_address_file();
        let tree = self.replica.tree().clone();
        if resumes {
            self.parts.view.resume(tree);
        } else {
            self.parts.view.reset(tree);
        }
        self.store = opened.store;
        self.written = opened.written;
        self.conflict_entries = opened.conflict_entries;
        self.identity = identity;
        self.store_failure = None;
        self.watchers.reset(self.replica.tree().version(), self.replica.log());
        if let Some(view) = self.votes.as_ref().and_then(votes::view) {
            self.check_local_override();
            self.feed(Input::Quorum(view));
        }
        self.detect_separation();
        self.leave_group();
        Ok(())
    }

    /// Learners reach this node at the address that its gateway has published.
    fn set_gateway_address_file(&mut self) {
        let path = quorate_pki::paths::gateway(self.parts.identities.name().as_str());
        self.replica.set_address_file(path.parse().expect("a node name is valid in a path"));
    }

    /// A node with neither a local nor a stored corosync.conf has permanently left its cluster. While either exists, it may
    /// rejoin, and must keep its promised epoch.
    fn detect_separation(&mut self) {
        let is_standalone = self.identity.node.is_none() && !self.parts.identities.is_local_mode();
        if is_standalone && self.replica.tree().lookup(COROSYNC_CONF).is_none() {
            self.feed(Input::Separated);
        }
    }

    /// Fails the pending requests of a replica that is being replaced.
    fn fail_pending(&mut self) {
        for (_, pending) in std::mem::take(&mut self.pending) {
            pending.fail(Error::Stopped);
        }
    }

    async fn reload(&mut self, discard_tree: bool) -> Result<String, Error> {
        let identity = self.parts.identities.read()?;
        if !discard_tree && identity == self.identity {
            self.store.scrub();
            return Ok(String::new());
        }
        self.stop_store().await;
        let reloaded = self.reopen(discard_tree, identity);
        if let Err(error) = &reloaded {
            // The store is closed. Notify the replica, or its next batch would be lost.
            self.store_failed(Some(NO_BATCH), error);
        }
        let backup = reloaded?.display().to_string();
        tracing::info!(standalone = self.identity.node.is_none(), backup, "replica reloaded");
        Ok(backup)
    }

    fn reopen(&mut self, discard_tree: bool, identity: Identity) -> Result<PathBuf, Error> {
        let backup = match discard_tree {
            true => archive::archive_store(&self.parts.store_path, ArchiveReason::BeforeJoin)?,
            false => PathBuf::new(),
        };
        self.install(identity, false)?;
        Ok(backup)
    }

    /// Executes all pending outputs of the replica.
    async fn drain(&mut self) {
        if let Some(common) = self.replica.discards_after() {
            self.parts.discarded_renewal.record(self.replica.tree(), common);
        }
        while let Some(output) = self.replica.poll_output() {
            match output {
                Output::Multicast(message) => self.multicasts.push(message),
                Output::Hint(payload) => self.send(Outgoing::Hint(payload)),
                Output::Confirm { request } => self.send(Outgoing::Confirm(request)),
                Output::Fetch { peer, address, transfer, request } => {
                    self.fetcher.fetch(Fetch { peer, address, transfer, request });
                }
                Output::Store(batch) => {
                    self.batch_started = Some(Instant::now());
                    self.store.write(batch);
                }
                Output::Reply { handle, reply } => self.reply(handle, reply),
                Output::Touched { handle, content } => {
                    if let Some(PendingReply::Touch(responder)) = self.pending.remove(&handle) {
                        let _ = responder.send(Ok(content));
                    }
                }
                Output::Performed { envelope, result, .. } => {
                    self.record_operation(&envelope, result.is_ok())
                }
                Output::Committed(steps) => {
                    self.parts.view.follow(steps);
                    if std::mem::take(&mut self.exposes_discarded_writes) {
                        self.watchers.reset(self.parts.view.tree().version(), self.replica.log());
                    }
                }
                Output::Changed(changes) => self.changed(&changes),
                Output::WatchReset { version } => {
                    self.exposes_discarded_writes = false;
                    self.watchers.reset(version, self.replica.log());
                    self.follow_conf();
                }
                Output::Adopted { from, version, changed, removed } => {
                    tracing::info!(
                        from,
                        version,
                        changed = changed.len(),
                        removed = removed.len(),
                        "synchronized the config store from the cluster"
                    );
                    self.parts.status.log_event(&LogEvent::Synchronized { from, version });
                    self.check_local_override();
                    self.follow_conf();
                }
                Output::StateChanged { to, .. } => {
                    let is_standalone = to == State::Local && !self.parts.identities.is_local_mode();
                    if is_standalone || to == State::Synced {
                        archive::clear_lost_marker(&self.parts.store_path);
                    }
                    self.parts.health.set(crate::SERVICE, matches!(to, State::Local | State::Synced)).await;
                    if to == State::Synced {
                        if self.parts.view.in_sync(self.replica.tree()) {
                            self.watchers.reset(self.replica.tree().version(), self.replica.log());
                        }
                        self.watchers.in_sync(&self.replica);
                        self.follow_conf();
                    }
                }
                Output::ConflictKept { header, paths } => {
                    self.exposes_discarded_writes |= self.parts.view.tree().version() > header.common;
                    self.conflict_entries += paths.len() as u64;
                    tracing::warn!(
                        entries = paths.len(),
                        first = paths.first().map(ToString::to_string),
                        "local writes made outside the cluster were kept as a conflict copy"
                    );
                    self.parts.status.log_event(&LogEvent::ConflictKept { entries: paths.len() });
                }
                Output::DivergenceDetected { node, version } => {
                    tracing::error!(%node, version, "a replica diverged at the same version; resynchronizing");
                }
            }
        }
        let multicasts = std::mem::take(&mut self.multicasts);
        if !multicasts.is_empty() {
            self.send(Outgoing::Multicast(multicasts));
        }
        let wants_group = self.replica.wants_group();
        if wants_group != *self.parts.wants_group.borrow() {
            self.leave_group();
        }
    }

    fn send(&self, message: Outgoing) {
        if let Some(outgoing) = &self.outgoing {
            // A stream that has ended is reported through its own input.
            let _ = outgoing.send(message);
        }
    }

    fn reply(&mut self, handle: Handle, reply: Reply) {
        let Some(pending) = self.pending.remove(&handle) else { return };
        let reply = reply
            .map_err(|error| rejection::explain(error, self.votes.as_ref(), self.store_failure.as_deref()));
        match pending {
            PendingReply::Write(size, responder) => {
                // Return the entry as this request wrote it. With the version of a later write, the caller's next
                // compare-and-swap would overwrite data that it never read.
                let tree = self.parts.view.tree();
                let entry = |applied: &Applied| {
                    let record = self.replica.log().get(applied.version)?;
                    convert::written(&record.change, size, tree.entry(applied.inode))
                };
                let _ = responder.send(reply.map(|applied| (applied.clone(), entry(&applied))));
            }
            PendingReply::Transaction(responder) => {
                let _ = responder.send(reply.map(|applied| (applied.clone(), self.changes_of(&applied))));
            }
            PendingReply::Barrier(responder) => drop(responder.send(reply.map(|_| ()))),
            PendingReply::Touch(responder) => drop(responder.send(reply.map(|_| None))),
        }
    }

    /// The file history for readers, limited to committed versions.
    fn versions(&self, path: &ConfigPath, before: u64, limit: usize) -> Vec<FileVersion> {
        let before = before.min(self.parts.view.tree().version().saturating_add(1));
        self.replica.file_history().versions(path, before).take(limit).cloned().collect()
    }

    /// The changes of a transaction, given its last version; empty if it contained only checks.
    fn changes_of(&self, applied: &Applied) -> Vec<proto::Change> {
        let log = self.replica.log();
        let Some(last) = log.get(applied.version).filter(|_| applied.inode != 0) else { return Vec::new() };
        let versions = (log.first()..=applied.version).rev();
        let records =
            versions.map_while(|version| log.get(version)).take_while(|one| one.request == last.request);
        let tree = self.parts.view.tree();
        let mut changes: Vec<_> = records.map(|record| convert::change(&record.change, &tree)).collect();
        changes.reverse();
        changes
    }

    /// Counts an operation. If it is traced, each node opens a child of the caller's span until the batch is on disk.
    fn record_operation(&mut self, envelope: &Envelope, applied: bool) {
        self.parts.metrics.operation(envelope.operation.name(), applied);
        let Some(trace) = &envelope.trace else { return };
        let span = tracing::info_span!(
            "config.apply",
            otel.kind = "consumer",
            operation = envelope.operation.name(),
            path = %envelope.operation.path(),
            origin = envelope.origin,
            ring = %self.ring,
            version = self.replica.tree().version(),
            applied,
        );
        quorate_daemon::trace_context::set_remote_parent(&span, &convert::traceparent(trace));
        self.apply_spans.push(span);
    }

    fn changed(&mut self, changes: &[Change]) {
        self.watchers.notify(changes, &self.parts.view.tree(), self.replica.log());
        let touches_conf =
            |path: &ConfigPath| [COROSYNC_CONF, DEVICE_CREDENTIALS_PATH].contains(&path.as_str());
        // Without quorum, too: the change is committed, and may restore quorum.
        let is_cluster_state = matches!(self.replica.state(), State::Synced | State::NotQuorate);
        if !changes.iter().any(|change| touches_conf(&change.path)) {
            return;
        }
        if is_cluster_state {
            self.offer_conf(&self.parts.view.tree());
        }
        self.detect_separation();
    }

    /// Offers the stored corosync.conf to this node, once it is known to be the cluster's.
    fn follow_conf(&self) {
        if self.replica.state() == State::Synced {
            self.offer_conf(self.replica.tree());
        }
    }

    fn offer_conf(&self, tree: &Tree) {
        let content = |path| tree.lookup(path).map(|entry| entry.content().clone());
        let (key, device) = (content(RING_KEY_PATH), content(DEVICE_CREDENTIALS_PATH));
        let offered = content(COROSYNC_CONF).map(|conf| OfferedConf { conf, key, device });
        self.parts.conf.send_if_modified(|known| {
            let changed = *known != offered;
            *known = offered;
            changed
        });
    }

    async fn publish(&mut self) {
        self.parts.metrics.publish(&self.replica);
        self.parts.view.set_writable(matches!(
            self.replica.state(),
            State::Local | State::Synchronising | State::Synced
        ));
        if self.replica.state() == State::Failed {
            self.parts.health.set(crate::SERVICE, false).await;
        }
    }

    fn status(&self) -> proto::GetStatusResponse {
        let (replica, tree) = (&self.replica, self.replica.tree());
        let (full, capacity_note) = crate::capacity::report(replica);
        proto::GetStatusResponse {
            full,
            capacity_note,
            state: convert::state(replica.state()).into(),
            version: tree.version(),
            checksum: tree.checksum().to_string(),
            epoch: replica.epoch().seq,
            // Never ahead of what a read returns: clients use it to invalidate their caches.
            durable_version: replica.committed().min(self.parts.view.tree().version()),
            entries: tree.entry_count() as u64,
            content_bytes: tree.byte_count() as u64,
            oldest_version: replica.log().first(),
            ring: Some(self.ring.into()),
            members: replica.members().iter().map(|node| node.get()).collect(),
            last_writers: replica.last_writers().iter().map(|node| node.get()).collect(),
            conflict_copies: self.conflict_entries,
            reason: rejection::state_reason(replica, self.votes.as_ref(), self.store_failure.as_deref()),
            local_level: replica.local_level().get().into(),
            cluster_level: replica.cluster_level().get().into(),
            level_note: rejection::level_note(replica, self.votes.as_ref()),
            catch_up: replica.catch_up_progress().map(convert::catch_up),
            last_sync_time: self.parts.metrics.last_batch().try_into().ok(),
            // The gRPC handler fills in the remaining fields.
            conf_state: None,
            mount: String::new(),
            configuration_notes: Vec::new(),
        }
    }
}

/// Records in the cluster log that this node's corrupt store was replaced.
fn log_repair(status: &Status, damaged: Option<&Path>) {
    if let Some(path) = damaged {
        status.log_event(&LogEvent::StoreDamaged { path: path.to_owned() });
    }
}

/// Whether an error of [`Driver::open`] is permanent: the store is corrupt, lost, too new or unsupported.
pub(crate) fn is_permanent_error(error: &Error) -> bool {
    matches!(
        error,
        Error::Store(
            StoreError::Damaged { .. }
                | StoreError::Lost { .. }
                | StoreError::Newer { .. }
                | StoreError::Unsupported { .. }
        )
    )
}
