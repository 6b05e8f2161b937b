//! The writing side: a daemon begins tasks, logs to them and ends them. A background loop per task does the I/O, so an operation
//! never blocks on its log.

use std::{collections::BTreeMap, fmt, io, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use quorate_client::{ConfigStore, Priority};
use quorate_daemon::{Root, clock, status};
use quorate_proto::task::ID_HEADER;
use quorate_types::Reason;
use tokio::{sync::Notify, time::timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, metadata::MetadataMap};

use crate::{Record, Store, Upid, as_user, cluster_log, record::Failure, text};

/// Prefix of the cluster log entry of an [announced](Spec::announce) task; its UPID follows.
pub const STARTING: &str = "starting task ";
/// Prefix of the cluster log entry of a finished task; its UPID, a space and its exit status follow.
pub const ENDED: &str = "end task ";

/// Interval at which a task's log is flushed and cancellation is polled.
const INTERVAL: Duration = Duration::from_millis(200);
/// How long an operation waits for its record to be written. A hung disk must not keep a guest from being stopped.
const WRITE_PATIENCE: Duration = Duration::from_secs(2);
/// Attempts to write the final record, one per [`INTERVAL`]: an hour.
const ATTEMPTS_MAX: u32 = 18_000;
/// Largest log of one task, in bytes. Further lines are dropped.
const LOG_MAX: u64 = 1 << 20;

/// Failures that mean that a call was turned away and may be repeated, as HA does every second.
const REJECTIONS: [Reason; 11] = [
    Reason::GuestElsewhere,
    Reason::GuestLocked,
    Reason::GuestRunning,
    Reason::HaManaged,
    Reason::HaNoLease,
    Reason::ImageLocked,
    Reason::LeaseHeld,
    Reason::NotQuorate,
    Reason::StorageNotResponding,
    Reason::Synchronising,
    Reason::TaskRunning,
];

/// What a new task is.
#[derive(Debug, Clone, Default)]
pub struct Spec {
    /// The task type, such as `qmstart`.
    pub kind: String,
    /// The object, usually a VMID.
    pub id: String,
    /// The first line of the log; may be empty. It must not contain secrets.
    pub summary: String,
    /// The daemon's own ID of an operation that it resumes after a restart; empty if a restart ends the task.
    pub resume_key: String,
    /// Hide the task from users.
    pub root_only: bool,
    /// Write the start to the cluster log too, before the operation runs.
    pub announce: bool,
    /// If set, clusterd sends a notification of the result, with these settings, such as `mailto`.
    pub notify: Option<BTreeMap<String, String>>,
    /// Cancelling this token cancels the task.
    pub parent: CancellationToken,
}

impl Spec {
    /// A task of this type for this object.
    #[must_use]
    pub fn new(kind: impl Into<String>, id: impl fmt::Display) -> Self {
        Self { kind: kind.into(), id: id.to_string(), ..Self::default() }
    }
}

/// The status of a task that was cancelled.
#[must_use]
pub fn cancelled() -> Status {
    status::plain(Code::Cancelled, Reason::TaskCancelled, "the task was cancelled")
}

/// Records the tasks of one daemon. Cheap to clone.
#[derive(Clone)]
pub struct Recorder(Arc<Owner>);

struct Owner {
    node: String,
    daemon: &'static str,
    store: Store,
    config: ConfigStore,
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.store.fmt(f)
    }
}

/// A running task. Cheap to clone. If the last clone is dropped before [`Task::finish`], the task fails, unless it is resumable.
#[derive(Clone)]
pub struct Task(Arc<Shared>);

struct Shared {
    upid: Upid,
    recorder: Recorder,
    state: Mutex<State>,
    /// Wakes the writer when the task has ended.
    ended: Notify,
    cancellation: CancellationToken,
    // The tokens below are one-shot flags.
    accepted: CancellationToken,
    first_write_done: CancellationToken,
    last_write_done: CancellationToken,
}

struct State {
    record: Record,
    /// The record differs from its file.
    is_dirty: bool,
    is_discarded: bool,
    is_announced: bool,
    /// Why the latest write failed.
    write_error: Option<String>,
    /// Lines that are not written yet.
    pending: String,
    log_bytes: u64,
}

impl Recorder {
    /// A recorder for a daemon of the node below `root`. Needs a runtime; touches no file yet.
    #[must_use]
    pub fn new(root: &Root, node: &str, daemon: &'static str) -> Self {
        let (store, config) = (Store::new(root), ConfigStore::local(root));
        Self(Arc::new(Owner { node: node.to_owned(), daemon, store, config }))
    }

    /// Begins a task. If its record cannot be written, it runs all the same; see [`Task::recorded`].
    pub async fn begin(&self, spec: Spec, user: &str) -> Task {
        let record = Record {
            upid: Upid::new(&self.0.node, &spec.kind, &spec.id, user),
            root_only: spec.root_only,
            notify: spec.notify,
            daemon: self.0.daemon.to_owned(),
            resume_key: spec.resume_key,
            warnings: 0,
            done_bytes: 0,
            total_bytes: 0,
            cancel_requested: false,
            end_time: None,
            error: None,
        };
        let task = self.open(record, 0, spec.parent.child_token());
        task.state().push(&spec.summary);
        task.state().is_announced = spec.announce;
        if spec.announce {
            self.log(task.upid(), Priority::Info, format!("{STARTING}{}", task.upid())).await;
        }
        let _ = timeout(WRITE_PATIENCE, task.0.first_write_done.cancelled()).await;
        task
    }

    /// Fails the tasks that an earlier run of this daemon left unfinished, and returns those with a [`Spec::resume_key`]
    /// instead. Call it once, after binding the daemon's socket and before beginning a task.
    #[must_use]
    pub fn recover(&self) -> Vec<Task> {
        let mut resumable = Vec::new();
        for record in self.0.store.active().into_iter().filter(|record| record.daemon == self.0.daemon) {
            let log_bytes = self.0.store.log_bytes(&record.upid.name());
            let is_resumable = record.end_time.is_none() && !record.resume_key.is_empty();
            let task = self.open(record, log_bytes, CancellationToken::new());
            if is_resumable {
                resumable.push(task);
            } else {
                task.end(Err(&self.interrupted("check the state of its object before you retry")));
            }
        }
        resumable
    }

    /// The status of a task that a restart of this daemon ended.
    #[must_use]
    pub fn interrupted(&self, detail: &str) -> Status {
        let message = format!("the task was interrupted by a restart of {}; {detail}", self.0.daemon);
        status::plain(Code::Aborted, Reason::TaskInterrupted, message)
    }

    /// The user of the newest running task on this node, of any daemon, that `is_wanted` selects.
    pub async fn user_of(&self, is_wanted: impl Fn(&Upid) -> bool) -> Option<String> {
        let store = self.0.store.clone();
        let active = timeout(INTERVAL, tokio::task::spawn_blocking(move || store.active())).await;
        active.ok()?.ok()?.into_iter().map(|record| record.upid).rfind(is_wanted).map(|upid| upid.user)
    }

    fn open(&self, record: Record, log_bytes: u64, cancellation: CancellationToken) -> Task {
        let upid = record.upid.clone();
        let state = State {
            record,
            is_dirty: true,
            is_discarded: false,
            is_announced: false,
            write_error: None,
            pending: String::new(),
            log_bytes,
        };
        let task = Task(Arc::new(Shared {
            upid,
            recorder: self.clone(),
            state: Mutex::new(state),
            ended: Notify::new(),
            cancellation,
            accepted: CancellationToken::new(),
            first_write_done: CancellationToken::new(),
            last_write_done: CancellationToken::new(),
        }));
        tokio::spawn(task.clone().write_until_ended());
        task
    }

    async fn log(&self, upid: &Upid, priority: Priority, message: String) {
        as_user(upid.user.clone(), cluster_log(&self.0.config, self.0.daemon, priority, message)).await;
    }
}

impl State {
    fn push(&mut self, text: &str) {
        for line in text.lines().map(text::line) {
            if self.record.end_time.is_some() || self.log_bytes > LOG_MAX {
                return;
            }
            self.log_bytes += line.len() as u64 + 1;
            let is_full = self.log_bytes > LOG_MAX;
            self.pending += if is_full { "(the log is full; further lines are dropped)" } else { &line };
            self.pending.push('\n');
        }
    }
}

impl Task {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    /// The task's ID.
    #[must_use]
    pub fn upid(&self) -> &Upid {
        &self.0.upid
    }

    /// Its [`Spec::resume_key`].
    #[must_use]
    pub fn resume_key(&self) -> String {
        self.state().record.resume_key.clone()
    }

    /// Adds the header `quorate-task-id` to a response's metadata.
    pub fn identify(&self, metadata: &mut MetadataMap) {
        if let Ok(upid) = self.upid().to_string().parse() {
            metadata.insert(ID_HEADER, upid);
        }
    }

    /// Declares that the request has passed its checks: a caller that does not wait gets the UPID now, and learns of a later
    /// failure from the task. Logging and progress imply this.
    pub fn accept(&self) {
        self.0.accepted.cancel();
    }

    pub(crate) async fn accepted(&self) {
        self.0.accepted.cancelled().await;
    }

    pub(crate) fn is_accepted(&self) -> bool {
        self.0.accepted.is_cancelled()
    }

    /// A token that is cancelled when cancellation of the task is requested.
    #[must_use]
    pub fn cancellation(&self) -> CancellationToken {
        self.0.cancellation.child_token()
    }

    /// Appends to the log.
    pub fn log(&self, text: &str) {
        self.state().push(text);
        self.accept();
    }

    /// Appends a warning, which the exit status counts.
    pub fn warn(&self, text: &str) {
        let mut state = self.state();
        if state.record.end_time.is_none() {
            state.push(&format!("WARN: {text}"));
            state.record.warnings += 1;
            state.is_dirty = true;
        }
    }

    /// Sets the progress, and logs it at every tenth of the total. A total of 0 is unknown.
    pub fn progress(&self, done_bytes: u64, total_bytes: u64) {
        let percent = |done: u64, total: u64| (u128::from(done) * 100).checked_div(total.into()).unwrap_or(0);
        let now = percent(done_bytes, total_bytes).min(100);
        let mut state = self.state();
        if state.record.end_time.is_some() {
            return;
        }
        if now / 10 > percent(state.record.done_bytes, state.record.total_bytes) / 10 {
            state.push(&format!("{now}% ({} of {} MiB)", done_bytes >> 20, total_bytes >> 20));
        }
        (state.record.done_bytes, state.record.total_bytes, state.is_dirty) = (done_bytes, total_bytes, true);
        self.accept();
    }

    /// Checks that the task can be looked up, as a caller that does not wait needs.
    ///
    /// # Errors
    /// `TASK_NOT_RECORDED`; the task has then been discarded.
    pub async fn recorded(&self) -> Result<(), Status> {
        let written = timeout(5 * WRITE_PATIENCE, self.0.first_write_done.cancelled()).await;
        let cause = match written {
            Ok(()) => self.state().write_error.clone(),
            Err(_) => Some("the disk does not respond".to_owned()),
        };
        let Some(cause) = cause else { return Ok(()) };
        self.discard();
        let message =
            format!("nothing was started: cannot record a task on node '{}': {cause}", self.upid().node);
        Err(status::plain(Code::ResourceExhausted, Reason::TaskNotRecorded, message))
    }

    /// Ends the task, and waits until readers see that. Only the first result counts.
    pub async fn finish(&self, result: Result<(), &Status>) {
        self.end(result);
        let _ = timeout(WRITE_PATIENCE, self.0.last_write_done.cancelled()).await;
    }

    /// Ends a task whose caller gets the error directly, and adds the UPID to it. A request that was invalid or turned away
    /// before it was [accepted](Self::accept) leaves no task.
    pub async fn fail(&self, mut error: Status) -> Status {
        let is_rejection = matches!(
            error.code(),
            Code::InvalidArgument | Code::NotFound | Code::AlreadyExists | Code::PermissionDenied
        ) || status::reason_of(&error).is_some_and(|reason| REJECTIONS.contains(&reason));
        if is_rejection && !self.is_accepted() && !self.state().is_announced {
            self.discard();
        } else {
            self.identify(error.metadata_mut());
        }
        self.finish(Err(&error)).await;
        error
    }

    fn discard(&self) {
        self.state().is_discarded = true;
        self.end(Ok(()));
    }

    fn end(&self, result: Result<(), &Status>) {
        let mut state = self.state();
        if state.record.end_time.is_none() {
            let record = &mut state.record;
            record.end_time = Some(clock::now().max(record.upid.start));
            record.cancel_requested |= self.0.cancellation.is_cancelled();
            record.error = result.err().map(|error| Failure {
                code: error.code().into(),
                reason: status::reason(error).map(|info| info.reason).unwrap_or_default(),
                message: text::line(error.message()),
            });
            if result.is_ok() {
                record.done_bytes = record.done_bytes.max(record.total_bytes);
            }
            state.is_dirty = true;
        }
        self.0.ended.notify_one();
    }

    async fn write_until_ended(self) {
        let mut attempts = 0;
        let record = loop {
            let is_abandoned = Arc::strong_count(&self.0) == 1;
            if is_abandoned && self.resume_key().is_empty() {
                self.end(Err(&Status::internal("the task ended without a result")));
            }
            let task = self.clone();
            let Ok((record, written)) = tokio::task::spawn_blocking(move || task.flush()).await else {
                return;
            };
            let error = written.err().map(|error| error.to_string());
            let (is_written, previous) =
                (error.is_none(), std::mem::replace(&mut self.state().write_error, error.clone()));
            if let (Some(error), None) = (error, previous) {
                tracing::error!(upid = %self.upid(), error, "cannot write the task record");
            }
            self.0.first_write_done.cancel();
            if record.end_time.is_some() {
                self.0.last_write_done.cancel();
                attempts += 1;
                if is_written || attempts >= ATTEMPTS_MAX {
                    break record;
                }
            } else if is_abandoned {
                return;
            }
            let _ = timeout(INTERVAL, self.0.ended.notified()).await;
        };
        if !self.state().is_discarded && !record.root_only {
            let priority = if record.error.is_some() { Priority::Error } else { Priority::Info };
            let message = format!("{ENDED}{} {}", self.upid(), record.exit_status());
            self.0.recorder.log(self.upid(), priority, message).await;
        }
    }

    /// Writes what has changed and polls for cancellation. Returns the record as of that write.
    fn flush(&self) -> (Record, io::Result<()>) {
        let (store, name) = (&self.0.recorder.0.store, self.upid().name());
        let is_first = !self.0.first_write_done.is_cancelled();
        let mut state = self.state();
        let (record, is_discarded) = (state.record.clone(), state.is_discarded);
        let is_dirty = std::mem::take(&mut state.is_dirty) || state.write_error.is_some();
        // A new task's record comes before its log, which pruning would otherwise take for a leftover.
        let is_deferred = is_first && record.end_time.is_none();
        let lines = if is_deferred { String::new() } else { std::mem::take(&mut state.pending) };
        drop(state);
        if is_discarded {
            return (record, store.discard(&name));
        }
        if store.is_cancelled(&name) {
            self.0.cancellation.cancel();
        }
        let logged = if lines.is_empty() { Ok(()) } else { store.append_log(&name, &lines) };
        let written = if is_dirty { store.write(&record) } else { Ok(()) };
        (record, written.and(logged))
    }
}
