//! Operations that copy disks: at most one per guest, and cancellable. Each is part of a recorded task (`quorate_task`), which
//! receives its log and progress.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use guestd_volumes::reserve::Progress;
use parking_lot::Mutex;
use quorate_daemon::{Daemon, telemetry::chain};
use quorate_proto::guest::v1::{TaskEvent, TaskProgress, task_event::Event};
use quorate_state::{FileError, Format, Newer};
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;

use crate::{
    engine::{self, GuestLock, Operation},
    error::Error,
    registry::Guests,
};

/// Interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a copy waits for the first measurement of its target's free space.
const WATCH_WAIT_MAX: Duration = Duration::from_secs(1);

/// The tasks of this node.
#[derive(Debug)]
pub(crate) struct Tasks {
    state: PathBuf,
    /// Has a file for each guest that an operation is to start again. Unlike a record, it can be changed without quorum.
    restarts: PathBuf,
    /// The host is shutting down.
    are_restarts_ended: AtomicBool,
    /// The number of stop requests for each guest.
    stops: Mutex<BTreeMap<Vmid, u64>>,
    running: Mutex<BTreeMap<Vmid, CancellationToken>>,
    /// The interrupted operations that still hold their guests, by ID.
    recovering: Mutex<BTreeMap<String, Vmid>>,
}

/// A running task. Dropping it ends the task.
pub(crate) struct Task {
    guests: Arc<Guests>,
    vmid: Vmid,
    /// Owns its lock and its volumes.
    pub(crate) operation: Operation,
    /// Cancelled by `CancelTask`, with the recorded task, and on drop.
    pub(crate) cancelled: CancellationToken,
    /// Receives its messages and progress.
    pub(crate) progress: ProgressSink,
    /// Updated by the copy thread.
    pub(crate) counters: Arc<ByteCounters>,
}

/// Delivers task events to the recorded task, and to the caller. The latter is lossy: the caller may be slow or gone.
#[derive(Clone)]
pub(crate) struct ProgressSink {
    send: Arc<dyn Fn(TaskEvent) + Send + Sync>,
    recorded: Option<quorate_task::Task>,
    /// Precedes each ordinary line in the recorded task.
    level: &'static str,
}

/// The progress of a copy.
#[derive(Debug, Default)]
pub(crate) struct ByteCounters {
    /// Total size of the disks.
    pub(crate) total: AtomicU64,
    /// Bytes processed.
    pub(crate) done: AtomicU64,
    /// Bytes processed that were not skipped as zero.
    pub(crate) data: AtomicU64,
    /// Cancelled once the watch of the free space has taken its first measurement.
    watched: CancellationToken,
}

impl Tasks {
    pub(crate) fn new(daemon: &Daemon) -> Self {
        let (state, restarts) = (daemon.state_dir(), daemon.root.run_dir().join("guest-restarts"));
        Self {
            state,
            restarts,
            are_restarts_ended: AtomicBool::new(false),
            stops: Mutex::default(),
            running: Mutex::default(),
            recovering: Mutex::default(),
        }
    }

    /// The number of running tasks.
    pub(crate) fn count(&self) -> usize {
        self.running.lock().len()
    }

    /// Whether the guest has a running task, or is held by an interrupted one.
    pub(crate) fn is_busy(&self, vmid: Vmid) -> bool {
        self.running.lock().contains_key(&vmid) || self.recovering.lock().values().any(|held| *held == vmid)
    }

    /// Notes whether an interrupted operation still holds its guest.
    pub(crate) fn note_recovery(&self, operation: &Operation) {
        let (record, mut recovering) = (operation.record(), self.recovering.lock());
        match record.guest().filter(|_| record.holds_guest()) {
            Some(vmid) => recovering.insert(operation.id().to_owned(), vmid),
            None => recovering.remove(operation.id()),
        };
    }

    /// Cancels the guest's task, or the restart after an interrupted one; [`Error::TaskUnknown`] if it has neither.
    pub(crate) fn cancel(&self, vmid: Vmid) -> Result<(), Error> {
        let running = self.running.lock().get(&vmid).cloned();
        match running {
            Some(task) => task.cancel(),
            None if self.is_busy(vmid) => self.forget_restart(vmid),
            None => return Err(Error::TaskUnknown(vmid.get())),
        }
        Ok(())
    }

    /// Has the guest started if its present operation is interrupted.
    pub(crate) fn request_restart(&self, vmid: Vmid) -> Result<(), Error> {
        let path = self.restarts.join(vmid.to_string());
        fs::create_dir_all(&self.restarts).and_then(|()| fs::write(&path, "")).map_err(Error::file(path))
    }

    /// Whether a [request](Self::request_restart) stands.
    pub(crate) fn should_run(&self, vmid: Vmid) -> bool {
        !self.are_restarts_ended.load(Ordering::SeqCst) && self.restarts.join(vmid.to_string()).exists()
    }

    /// Keeps a stop-mode backup or an interrupted operation from starting the guest.
    pub(crate) fn forget_restart(&self, vmid: Vmid) {
        // Fails if there was no request.
        let _ = fs::remove_file(self.restarts.join(vmid.to_string()));
    }

    /// Like [`Self::forget_restart`], for a stop or a shutdown, which also cancels the reboots in progress.
    pub(crate) fn note_stop(&self, vmid: Vmid) {
        *self.stops.lock().entry(vmid).or_default() += 1;
        self.forget_restart(vmid);
    }

    /// The number of [stops](Self::note_stop) of a guest.
    pub(crate) fn stop_count(&self, vmid: Vmid) -> u64 {
        self.stops.lock().get(&vmid).copied().unwrap_or_default()
    }

    /// Whether the guest was stopped since it had this [count](Self::stop_count), or the host is shutting down.
    pub(crate) fn is_stopped_since(&self, vmid: Vmid, count: u64) -> bool {
        self.are_restarts_ended.load(Ordering::SeqCst) || self.stop_count(vmid) != count
    }

    /// [`Self::forget_restart`] for all guests.
    pub(crate) fn forget_restarts(&self) {
        let _ = fs::remove_dir_all(&self.restarts);
    }

    /// Like [`Self::forget_restarts`], and ignores all later requests.
    pub(crate) fn end_restarts(&self) {
        self.are_restarts_ended.store(true, Ordering::SeqCst);
        self.forget_restarts();
    }

    /// Rejects task files of a newer release.
    pub(crate) fn check_formats(&self) -> Result<(), Newer> {
        let entries =
            guestd_volumes::directory::entries(&self.state.join("tasks"), "its formats are not checked");
        entries.iter().try_for_each(|entry| reject_newer(&entry.path()))
    }
}

/// Checks a file at startup. An unreadable one is left to its reader: the other guests need guestd.
pub(crate) fn reject_newer(path: &std::path::Path) -> Result<(), Newer> {
    match Format::V1.check_file(path) {
        Err(FileError::Newer(newer)) => return Err(newer),
        Err(error) => tracing::warn!(%error, "cannot check the format of a state file"),
        Ok(()) => {}
    }
    Ok(())
}

impl Task {
    /// Begins a task; [`Error::TaskRunning`] if the guest has one.
    pub(crate) fn begin(guests: &Arc<Guests>, vmid: Vmid, progress: ProgressSink) -> Result<Self, Error> {
        let cancelled = quorate_task::cancellation();
        match guests.tasks.running.lock().entry(vmid) {
            Entry::Occupied(_) => return Err(Error::TaskRunning(vmid.get())),
            Entry::Vacant(free) => {
                free.insert(cancelled.clone());
            }
        }
        let operation = guests.volumes.journal.begin(vmid);
        let task =
            Self { guests: guests.clone(), vmid, operation, cancelled, progress, counters: Arc::default() };
        tokio::spawn(report(task.cancelled.child_token(), task.counters.clone(), task.progress.clone()));
        Ok(task)
    }

    /// Cancels the task when `token` is cancelled.
    pub(crate) fn cancel_with(&self, token: &CancellationToken) {
        let (token, cancelled) = (token.clone(), self.cancelled.clone());
        tokio::spawn(async move {
            cancelled.run_until_cancelled(token.cancelled()).await;
            cancelled.cancel();
        });
    }

    /// [`crate::engine::run`] with the task's operation. The caller learns of the volumes that are left.
    pub(crate) fn run<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        self.run_for(self, work)
    }

    /// Like [`Self::run`], for work that is cancelled through `copier`. That happens before the work fills a storage.
    pub(crate) fn run_for<T>(
        &self,
        copier: &Self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        let mut work = Box::pin(work);
        async move {
            let result = tokio::select! {
                result = &mut work => result,
                shortage = engine::space::watch_operation(&self.guests, &self.operation, || copier.counters.progress()) => {
                    copier.cancelled.cancel();
                    work.await.or(Err(shortage))
                }
            };
            let kept = engine::settle(&self.guests, &self.operation, GuestLock::Take).await.kept;
            for (volume, error) in kept {
                let message = format!("{volume} could not be deleted: {}", chain(&error));
                self.progress.send(TaskEvent { event: Some(Event::Message(message)) });
            }
            result
        }
    }

    /// Fails with [`Error::Cancelled`] if the task was cancelled.
    pub(crate) fn check_cancelled(&self) -> Result<(), Error> {
        if self.cancelled.is_cancelled() { Err(Error::Cancelled(self.vmid.get())) } else { Ok(()) }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.cancelled.cancel();
        self.guests.tasks.running.lock().remove(&self.vmid);
    }
}

impl ProgressSink {
    /// Passes events to `send`, which must not block.
    pub(crate) fn new(send: impl Fn(TaskEvent) + Send + Sync + 'static) -> Self {
        Self { send: Arc::new(send), recorded: quorate_task::current(), level: "" }
    }

    /// Starts the recorded lines with their level, as in the log of vzdump.
    pub(crate) fn with_levels(self) -> Self {
        Self { level: "INFO: ", ..self }
    }

    /// Writes a line to the recorded task only.
    pub(crate) fn record(&self, message: &str) {
        self.recorded.iter().for_each(|task| task.log(&format!("{}{message}", self.level)));
    }

    /// Like [`Self::record`], for an error.
    pub(crate) fn record_error(&self, message: &str) {
        self.recorded.iter().for_each(|task| task.log(&format!("ERROR: {message}")));
    }

    /// Sends a warning, which the task's exit status counts.
    pub(crate) fn warn(&self, message: &str) {
        self.recorded.iter().for_each(|task| task.warn(message));
        self.send(TaskEvent { event: Some(Event::Message(format!("WARN: {message}"))) });
    }

    /// Sends an event to the caller only.
    pub(crate) fn send(&self, event: TaskEvent) {
        (self.send)(event);
    }

    /// Sends a line of task output.
    pub(crate) fn log(&self, message: impl Into<String>) {
        let message = message.into();
        self.record(&message);
        self.send(TaskEvent { event: Some(Event::Message(message)) });
    }
}

impl ByteCounters {
    /// Adds to the processed bytes, and to those that carried data.
    pub(crate) fn add(&self, done: u64, data: u64) {
        self.done.fetch_add(done, Ordering::Relaxed);
        self.data.fetch_add(data, Ordering::Relaxed);
    }

    /// Sets the processed bytes of a copy that does not report which of them were zero.
    pub(crate) fn set_done(&self, done: u64) {
        self.done.store(done, Ordering::Relaxed);
        self.data.store(done, Ordering::Relaxed);
    }

    /// Waits briefly for the watch of the free space, which can tell exactly whether a copy fits only before it begins.
    pub(crate) async fn wait_until_watched(&self) {
        let _ = tokio::time::timeout(WATCH_WAIT_MAX, self.watched.cancelled()).await;
    }

    /// The progress, for the watch of the free space.
    fn progress(&self) -> Progress {
        self.watched.cancel();
        Progress { total: self.total.load(Ordering::Relaxed), done: self.done.load(Ordering::Relaxed) }
    }

    fn to_proto(&self) -> TaskProgress {
        let [total_bytes, done_bytes, data_bytes] =
            [&self.total, &self.done, &self.data].map(|count| count.load(Ordering::Relaxed));
        TaskProgress { done_bytes, total_bytes, data_bytes }
    }
}

/// Reports progress periodically while it changes.
async fn report(over: CancellationToken, counters: Arc<ByteCounters>, progress: ProgressSink) {
    let mut last = TaskProgress::default();
    while over.run_until_cancelled(tokio::time::sleep(REPORT_INTERVAL)).await.is_some() {
        let now = counters.to_proto();
        if now != last {
            last = now;
            if let Some(task) = &progress.recorded {
                task.progress(now.done_bytes, now.total_bytes);
            }
            progress.send(TaskEvent { event: Some(Event::Progress(now)) });
        }
    }
}
