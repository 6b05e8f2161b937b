//! Activates the config store's new corosync.conf on this node, together with the other members: the driver of
//! [`config_store_core::conf_change`].

mod copies;
pub(crate) mod journal;
mod report;

use std::time::{Duration, Instant};

use bytes::Bytes;
use config_store_core::{
    ConfigPath, Expect, Operation, RequestId,
    conf_change::{ConfChange, ConfId, ConfInput, ConfOutput, MemberState},
    status::CONF_STATE_KEY,
};
use prometheus_client::metrics::gauge::Gauge;
use quorate_daemon::{Metrics, Root, clock::until, sleep_to_tick, telemetry::chain};
use quorate_types::NodeName;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use self::journal::{Journal, Rollback, SavedTrial};
pub(crate) use self::report::ConfNotes;
use crate::{
    commit::{Committer, WriteContext},
    conf_guard::COROSYNC_CONF,
    error::Error,
    local_conf::{ConfFile, LocalFile, OfferedConf, Readers, StoredConf, Unusable, install_credentials},
    status::{LogEvent, Status},
    view::View,
};

/// Lower bound of the timeout for a ring to form with a new file. The timeout grows with the failure detection time.
const RING_TIMEOUT_MIN: Duration = Duration::from_secs(10);
/// That timeout as a multiple of the failure detection time.
const RING_TIMEOUT_FACTOR: u32 = 4;
/// Interval for polling the local file, which an operator may edit.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between attempts to reconcile the copies.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout of a write that rolls a file back.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The writer of a rollback in the history of the file, by which `pvecm doctor` recognizes one.
const CALLER: &str = "configd";

/// The published status.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConfMetrics {
    differing: Gauge,
    waiting: Gauge,
    rolled_back: prometheus_client::metrics::counter::Counter,
}

impl ConfMetrics {
    pub(crate) fn register(metrics: &Metrics) -> Self {
        let new = Self::default();
        metrics.register(|registry| {
            registry.register("conf_members_differing", "Members whose corosync.conf differs from this node's while no change is in progress; anything but 0 can split the cluster", new.differing.clone());
            registry.register("conf_change_waits_for", "Members that have not stored the new corosync.conf yet; if it stays above 0, pvecm status names them", new.waiting.clone());
            registry.register("conf_changes_rolled_back", "Rollbacks of corosync.conf on this node because the ring did not form with the new version", new.rolled_back.clone());
        });
        new
    }
}

/// The task's dependencies.
pub(crate) struct Parts {
    pub(crate) root: Root,
    pub(crate) name: NodeName,
    pub(crate) status: Status,
    pub(crate) view: View,
    pub(crate) committer: Committer,
    pub(crate) readers: Readers,
    pub(crate) notes: ConfNotes,
    pub(crate) metrics: ConfMetrics,
    pub(crate) shutdown: CancellationToken,
}

/// Follows the config store's corosync.conf until shutdown.
///
/// `contents` is that file, once it is known to be the cluster's; `inputs` are the members' messages, in total order.
pub(crate) async fn follow_store(
    parts: Parts,
    contents: watch::Receiver<Option<OfferedConf>>,
    inputs: mpsc::UnboundedReceiver<ConfInput>,
) {
    let now = Instant::now();
    let journal = Journal::read(&parts.root);
    let mut task = Task {
        local: LocalFile::read(&parts.root),
        parts,
        change: ConfChange::new(RING_TIMEOUT_MIN),
        active: None,
        running: None,
        offered: None,
        key: None,
        before: None,
        replacement: None,
        unusable: None,
        obstacle: None,
        rollback: journal.rollback.clone(),
        journal,
        last_quorate: now,
        retry: now,
        next_prepare: now,
    };
    task.resume_trial();
    task.run(contents, inputs).await;
}

/// A file that replaces a rejected one in the config store.
struct Replacement {
    instead_of: ConfId,
    file: ConfFile,
}

struct Task {
    parts: Parts,
    change: ConfChange,
    /// The local file at the last poll.
    local: LocalFile,
    /// The file that this node reports to the others: the local one, unless that is invalid or a proposal.
    active: Option<ConfFile>,
    /// The file that the daemons have loaded: `active`, unless that was edited without a higher version.
    running: Option<ConfFile>,
    /// The config store's file.
    offered: Option<ConfFile>,
    /// The ring key that is stored with it.
    key: Option<Bytes>,
    /// The file that was active before the last change.
    before: Option<ConfFile>,
    replacement: Option<Replacement>,
    /// Why this node rejects the config store's file.
    unusable: Option<String>,
    /// Why the winning copy has not replaced the other.
    obstacle: Option<String>,
    rollback: Option<Rollback>,
    /// The journal as stored on disk.
    journal: Journal,
    /// The last time at which this node was seen quorate, or else the start.
    last_quorate: Instant,
    /// The earliest time for the next attempt to make the copies equal.
    retry: Instant,
    /// The earliest time for the next attempt to stage a file that this node has rejected.
    next_prepare: Instant,
}

impl Task {
    async fn run(
        mut self,
        mut contents: watch::Receiver<Option<OfferedConf>>,
        mut inputs: mpsc::UnboundedReceiver<ConfInput>,
    ) {
        let shutdown = self.parts.shutdown.clone();
        let mut next_poll = std::pin::pin!(sleep_until_poll(Duration::ZERO));
        self.read_local_file().await;
        self.report();
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                input = inputs.recv() => match input {
                    Some(input) => self.feed(input),
                    None => return,
                },
                changed = contents.changed() => match changed {
                    Ok(()) => {
                        let content = contents.borrow_and_update().clone();
                        self.offer(content).await;
                    }
                    Err(_) => return,
                },
                () = until(self.change.next_deadline()) => self.feed(ConfInput::Timer),
                () = &mut next_poll => {
                    self.write_rollback().await;
                    self.prepare_again().await;
                    if self.read_local_file().await {
                        self.reconcile().await;
                    }
                    next_poll.set(sleep_until_poll(POLL_INTERVAL));
                }
            }
            self.drain().await;
            self.report();
            self.save_journal();
        }
    }

    fn resume_trial(&mut self) {
        let saved = self.journal.trial.as_ref().zip(self.local.valid());
        if let Some((trial, before)) = saved.and_then(|(saved, local)| saved.resume(local)) {
            tracing::warn!(config_version = trial.conf.version, "resuming the trial of corosync.conf");
            self.change.begin_trial(Instant::now(), trial);
            self.before = Some(before);
        }
    }

    fn save_journal(&mut self) {
        let trial = self.change.trial().zip(self.before.as_ref());
        let trial = trial.map(|(trial, before)| SavedTrial::new(trial, before));
        let journal = Journal { trial, rollback: self.rollback.clone() };
        if journal != self.journal {
            journal.write(&self.parts.root);
            self.journal = journal;
        }
    }

    fn feed(&mut self, input: ConfInput) {
        let now = Instant::now();
        self.change.handle_input(now, ConfInput::Quorate(self.parts.status.is_quorate()));
        self.change.handle_input(now, input);
    }

    async fn offer(&mut self, content: Option<OfferedConf>) {
        let Some(OfferedConf { conf: content, key, device }) = content else {
            self.offered = None;
            return;
        };
        self.key = key;
        self.read_local_file().await;
        (self.unusable, self.obstacle, self.retry) = (None, None, Instant::now());
        let file = match ConfFile::parse(&content) {
            Ok(file) => file,
            Err(error) => return self.mark_unusable(&error),
        };
        if file.conf.node_named(self.parts.name.as_str()).is_some()
            && let Err(error) = install_credentials(&self.parts.root, device.as_ref())
        {
            self.mark_unusable(&error);
        }
        if self.active.as_ref().is_some_and(|active| active.id == file.id) {
            self.running = Some(file.clone());
            self.parts.readers.reload_if_behind(file.id.version, &self.parts.shutdown).await;
        }
        // The other members have rolled back while this node was repeating its trial.
        let tried = self.change.trial().map(|trial| trial.conf);
        let replacement =
            tried.zip(self.before.as_ref()).and_then(|(conf, before)| Replacement::of(conf, before));
        if let Some(replacement) = replacement.filter(|replacement| replacement.file.id == file.id) {
            self.announce_rollback(replacement.instead_of, "the other nodes have rolled it back".to_owned());
        }
        let is_risky = self.running.as_ref().is_some_and(|running| file.is_risky_after(running));
        let nodes = file.conf.nodes.iter().map(|node| node.id).collect();
        let conf = file.id;
        self.offered = Some(file);
        self.feed(ConfInput::Offered { conf, nodes, is_risky });
    }

    fn mark_unusable(&mut self, error: &Unusable) {
        let why = chain(error);
        tracing::error!(error = why, "the cluster's corosync.conf is not applied on this node");
        self.unusable = Some(why);
    }

    async fn drain(&mut self) {
        while let Some(output) = self.change.poll_output() {
            match output {
                ConfOutput::Prepare(conf) => self.prepare(conf).await,
                ConfOutput::Publish(state) => self.publish_state(&state),
                ConfOutput::Activate(conf) => self.activate(conf).await,
                ConfOutput::Abort { conf, reason } => self.abort_change(conf, reason).await,
                ConfOutput::RollBack { conf, reason } => self.roll_back(conf, reason).await,
                ConfOutput::Confirmed(conf) => {
                    tracing::info!(
                        config_version = conf.version,
                        "the ring works with the new corosync.conf"
                    );
                }
            }
        }
    }

    fn publish_state(&self, state: &MemberState) {
        if let Err(error) = self.parts.status.publish(CONF_STATE_KEY, Bytes::from(state.to_string())) {
            tracing::warn!(%error, "cannot publish this node's corosync.conf state");
        }
    }

    async fn prepare(&mut self, conf: ConfId) {
        let Some(file) = self.offered.clone().filter(|file| file.id == conf) else { return };
        if let Some(ring) = self.parts.readers.ring().await {
            let worst = ring.detection_worst_case.and_then(|time| Duration::try_from(time).ok());
            self.change.set_bound(RING_TIMEOUT_MIN.max(worst.unwrap_or_default() * RING_TIMEOUT_FACTOR));
        }
        self.change.set_overridden(self.parts.readers.is_overridden().await);
        let result = self.store(&file).await;
        if let Err(error) = &result {
            self.mark_unusable(error);
            self.next_prepare = Instant::now() + RETRY_INTERVAL;
        }
        self.feed(ConfInput::Prepared { conf, result: result.map_err(|error| chain(&error)) });
    }

    /// Retries a rejected file that no member aborts, such as the result of a rollback: the cause may be fixed by now.
    async fn prepare_again(&mut self) {
        let is_aborted = self.change.rejection().is_some() && self.file_to_restore().is_some();
        if is_aborted || Instant::now() < self.next_prepare {
            return;
        }
        let rejected = self.change.rejected_here();
        let Some(file) = self.offered.as_ref().filter(|file| Some(file.id) == rejected).cloned() else {
            return;
        };
        if self.store(&file).await.is_ok() {
            self.unusable = None;
            self.feed(ConfInput::Prepared { conf: file.id, result: Ok(()) });
        }
        self.next_prepare = Instant::now() + RETRY_INTERVAL;
    }

    async fn store(&self, file: &ConfFile) -> Result<(), Unusable> {
        self.check(file).await?;
        file.store_after(self.running.as_ref(), &self.parts.root, self.key.as_ref())
    }

    /// Whether this node's ring could run with a file.
    async fn check(&self, file: &ConfFile) -> Result<(), Unusable> {
        if file.conf.node_named(self.parts.name.as_str()).is_none() {
            return Err(Unusable::NotListed(self.parts.name.clone()));
        }
        let checked =
            self.parts.committer.check_with_ring(file.text.clone(), Instant::now() + WRITE_TIMEOUT).await;
        checked.map_err(|error| match error {
            Error::ConfNotRunnable(why) => Unusable::NotRunnable(why),
            other => Unusable::NotRunnable(other.to_string()),
        })
    }

    async fn activate(&mut self, conf: ConfId) {
        let Some(file) = self.offered.clone().filter(|file| file.id == conf) else { return };
        self.before.clone_from(&self.running);
        // A crash prevented the rollback, and now all members accept the file.
        self.rollback.take_if(|rollback| rollback.config_version == conf.version && conf.version > 0);
        self.save_journal();
        match self.activate_staged(&file, "the cluster's file changed before the edit took effect") {
            Ok(()) => self.parts.readers.reload(&self.parts.shutdown).await,
            Err(error) => self.mark_unusable(&error),
        }
    }

    /// The file that replaces a rejected offer. `None` if they differ only in their version: another try would end the same way.
    fn file_to_restore(&self) -> Option<&ConfFile> {
        let is_new =
            |file: &&ConfFile| self.offered.as_ref().is_none_or(|it| !it.equals_ignoring_version(file));
        // A node that was offline during its rename rejects every file with its old name, and its own is outdated.
        let is_renaming =
            crate::conf_guard::is_being_renamed_to(&self.parts.view.tree(), self.parts.name.as_str());
        self.running.as_ref().filter(is_new).filter(|_| !is_renaming)
    }

    async fn abort_change(&mut self, conf: ConfId, reason: String) {
        self.replacement = self.file_to_restore().and_then(|file| Replacement::of(conf, file));
        if self.replacement.is_some() {
            self.announce_rollback(conf, reason);
            self.write_rollback().await;
        }
    }

    /// Each member does this independently, because they may be partitioned.
    async fn roll_back(&mut self, conf: ConfId, reason: String) {
        if !self.parts.root.corosync_conf().exists() {
            // This node has left the cluster meanwhile: nothing may bring it back into the ring.
            return;
        }
        tracing::error!(config_version = conf.version, reason, "rolling back corosync.conf");
        self.parts.metrics.rolled_back.inc();
        let Some(replacement) = self.before.take().and_then(|file| Replacement::of(conf, &file)) else {
            return;
        };
        let stored = replacement.file.store(&self.parts.root, None);
        if let Err(error) =
            stored.and_then(|()| self.activate_staged(&replacement.file, "a rollback came first"))
        {
            return self.mark_unusable(&error);
        }
        self.replacement = Some(replacement);
        self.announce_rollback(conf, reason);
        self.parts.readers.reload(&self.parts.shutdown).await;
        self.write_rollback().await;
    }

    /// Reports and records a rollback immediately, because the store may stay read-only for a long time.
    fn announce_rollback(&mut self, conf: ConfId, reason: String) {
        let note = LogEvent::ConfRolledBack { version: conf.version, reason };
        self.parts.status.log_event(&note);
        self.record_rollback(conf.version, conf.version.saturating_add(1), &note);
        self.report();
        self.save_journal();
    }

    /// Writes the rollback to the config store, unless the file has changed there. Retries until this node is
    /// writable.
    async fn write_rollback(&mut self) {
        let Some(replacement) = &self.replacement else { return };
        let stored = StoredConf::read(&self.parts.view.tree());
        if let Some(stored) = stored.filter(|stored| stored.file.id == replacement.instead_of) {
            if !self.parts.status.is_quorate() {
                return;
            }
            if let Err(error) = self.write(&replacement.file, stored.version, CALLER).await {
                return tracing::warn!(
                    error = chain(&error),
                    "cannot write corosync.conf to the config store yet"
                );
            }
        }
        self.replacement = None;
    }

    /// Replaces the store's copy if its entry still has the version `replaces`.
    async fn write(&self, file: &ConfFile, replaces: u64, caller: &str) -> Result<(), Error> {
        let operation = Operation::Put {
            path: COROSYNC_CONF.parse::<ConfigPath>().expect("a plain name is a path"),
            expect: Expect::Version(replaces),
            content: Bytes::from(file.text.clone()),
        };
        let context =
            WriteContext { id: RequestId(rand::random()), deadline: Instant::now() + WRITE_TIMEOUT, caller };
        self.parts.committer.commit(operation, context).await.map(drop)
    }
}

impl Replacement {
    fn of(instead_of: ConfId, file: &ConfFile) -> Option<Self> {
        let file = file.with_version(instead_of.version.checked_add(1)?)?;
        Some(Self { instead_of, file })
    }
}

/// Sleeps until the tick nearest to the end of `pause`. Consecutive polls must be spaced apart, or a partly written
/// file would appear stable.
async fn sleep_until_poll(pause: Duration) {
    sleep_to_tick(pause + pause / 2).await;
}
