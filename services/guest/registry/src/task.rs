//! Which guests have a task or are to be restarted, and how a task reports its progress to its caller and to its record
//! (`quorate_task`).

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use guestd_volumes::{Operation, reserve::Progress};
use parking_lot::Mutex;
use quorate_daemon::Daemon;
use quorate_proto::guest::v1::{TaskEvent, TaskProgress, task_event::Event};
use quorate_state::{FileError, Format, Newer};
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;

use crate::Error;

/// How long a copy waits for the first measurement of its target's free space.
const WATCH_WAIT_MAX: Duration = Duration::from_secs(1);

/// The tasks of this node.
#[derive(Debug)]
pub struct Tasks {
    state: PathBuf,
    /// Has a file for each guest that an operation is to start again. Unlike a record, it can be changed without quorum.
    restarts: PathBuf,
    /// The host is shutting down.
    are_restarts_ended: AtomicBool,
    /// The number of stop requests for each guest.
    stops: Mutex<BTreeMap<Vmid, u64>>,
    /// The number of those that have ended a guest's process without waiting for a shutdown.
    kills: Mutex<BTreeMap<Vmid, u64>>,
    pub(crate) running: Mutex<BTreeMap<Vmid, CancellationToken>>,
    /// The interrupted operations that still hold their guests, by ID.
    recovering: Mutex<BTreeMap<String, Vmid>>,
}

/// Delivers task events to the recorded task, and to the caller. The latter is lossy: the caller may be slow or gone.
#[derive(Clone)]
pub struct ProgressSink {
    send: Arc<dyn Fn(TaskEvent) + Send + Sync>,
    pub(crate) recorded: Option<quorate_task::Task>,
    /// Precedes each ordinary line in the recorded task.
    level: &'static str,
}

/// The progress of a copy.
#[derive(Debug, Default)]
pub struct ByteCounters {
    /// Total size of the disks.
    pub total: AtomicU64,
    /// Bytes processed.
    pub done: AtomicU64,
    /// Bytes processed that were not skipped as zero.
    pub data: AtomicU64,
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
            kills: Mutex::default(),
            running: Mutex::default(),
            recovering: Mutex::default(),
        }
    }

    /// The number of running tasks.
    pub fn count(&self) -> usize {
        self.running.lock().len()
    }

    /// Whether the guest has a running task, or is held by an interrupted one.
    pub fn is_busy(&self, vmid: Vmid) -> bool {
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
    pub fn cancel(&self, vmid: Vmid) -> Result<(), Error> {
        let running = self.running.lock().get(&vmid).cloned();
        match running {
            Some(task) => task.cancel(),
            None if self.is_busy(vmid) => self.forget_restart(vmid),
            None => return Err(Error::TaskUnknown(vmid.get())),
        }
        Ok(())
    }

    /// Has the guest started if its present operation is interrupted.
    pub fn request_restart(&self, vmid: Vmid) -> Result<(), Error> {
        let path = self.restarts.join(vmid.to_string());
        fs::create_dir_all(&self.restarts).and_then(|()| fs::write(&path, "")).map_err(Error::file(path))
    }

    /// Whether a [request](Self::request_restart) stands.
    pub fn should_run(&self, vmid: Vmid) -> bool {
        !self.are_restarts_ended.load(Ordering::SeqCst) && self.restarts.join(vmid.to_string()).exists()
    }

    /// Keeps a stop-mode backup or an interrupted operation from starting the guest.
    pub fn forget_restart(&self, vmid: Vmid) {
        // Fails if there was no request.
        let _ = fs::remove_file(self.restarts.join(vmid.to_string()));
    }

    /// Like [`Self::forget_restart`], for a stop or a shutdown, which also cancels the reboots in progress.
    pub fn note_stop(&self, vmid: Vmid) {
        *self.stops.lock().entry(vmid).or_default() += 1;
        self.forget_restart(vmid);
    }

    /// Notes that a stop is about to end a running guest, which overrules the shutdowns in progress.
    pub fn note_kill(&self, vmid: Vmid) {
        *self.kills.lock().entry(vmid).or_default() += 1;
    }

    /// The number of [kills](Self::note_kill) of a guest.
    pub fn kill_count(&self, vmid: Vmid) -> u64 {
        self.kills.lock().get(&vmid).copied().unwrap_or_default()
    }

    /// The number of [stops](Self::note_stop) of a guest.
    pub fn stop_count(&self, vmid: Vmid) -> u64 {
        self.stops.lock().get(&vmid).copied().unwrap_or_default()
    }

    /// Whether the guest was stopped since it had this [count](Self::stop_count), or the host is shutting down.
    pub fn is_stopped_since(&self, vmid: Vmid, count: u64) -> bool {
        self.are_restarts_ended.load(Ordering::SeqCst) || self.stop_count(vmid) != count
    }

    /// [`Self::forget_restart`] for all guests.
    pub fn forget_restarts(&self) {
        let _ = fs::remove_dir_all(&self.restarts);
    }

    /// Like [`Self::forget_restarts`], and ignores all later requests.
    pub fn end_restarts(&self) {
        self.are_restarts_ended.store(true, Ordering::SeqCst);
        self.forget_restarts();
    }

    /// Rejects task files of a newer release.
    pub fn check_formats(&self) -> Result<(), Newer> {
        let entries =
            guestd_volumes::directory::entries(&self.state.join("tasks"), "its formats are not checked");
        entries.iter().try_for_each(|entry| reject_newer(&entry.path()))
    }
}

/// Checks a file at startup. An unreadable one is left to its reader: the other guests need guestd.
pub fn reject_newer(path: &std::path::Path) -> Result<(), Newer> {
    match Format::V1.check_file(path) {
        Err(FileError::Newer(newer)) => return Err(newer),
        Err(error) => tracing::warn!(%error, "cannot check the format of a state file"),
        Ok(()) => {}
    }
    Ok(())
}

impl ProgressSink {
    /// Passes events to `send`, which must not block.
    pub fn new(send: impl Fn(TaskEvent) + Send + Sync + 'static) -> Self {
        Self { send: Arc::new(send), recorded: quorate_task::current(), level: "" }
    }

    /// Starts the recorded lines with their level, as in the log of vzdump.
    pub fn with_levels(self) -> Self {
        Self { level: "INFO: ", ..self }
    }

    /// Writes a line to the recorded task only.
    pub fn record(&self, message: &str) {
        self.recorded.iter().for_each(|task| task.log(&format!("{}{message}", self.level)));
    }

    /// Like [`Self::record`], for an error.
    pub fn record_error(&self, message: &str) {
        self.recorded.iter().for_each(|task| task.log(&format!("ERROR: {message}")));
    }

    /// Sends a warning, which the task's exit status counts.
    pub fn warn(&self, message: &str) {
        self.recorded.iter().for_each(|task| task.warn(message));
        self.send(TaskEvent { event: Some(Event::Message(format!("WARN: {message}"))) });
    }

    /// Sends an event to the caller only.
    pub fn send(&self, event: TaskEvent) {
        (self.send)(event);
    }

    /// Sends a line of task output.
    pub fn log(&self, message: impl Into<String>) {
        let message = message.into();
        self.record(&message);
        self.send(TaskEvent { event: Some(Event::Message(message)) });
    }
}

impl ByteCounters {
    /// Adds to the processed bytes, and to those that carried data.
    pub fn add(&self, done: u64, data: u64) {
        self.done.fetch_add(done, Ordering::Relaxed);
        self.data.fetch_add(data, Ordering::Relaxed);
    }

    /// Sets the processed bytes of a copy that does not report which of them were zero.
    pub fn set_done(&self, done: u64) {
        self.done.store(done, Ordering::Relaxed);
        self.data.store(done, Ordering::Relaxed);
    }

    /// Waits briefly for the watch of the free space, which can tell exactly whether a copy fits only before it begins.
    pub async fn wait_until_watched(&self) {
        let _ = tokio::time::timeout(WATCH_WAIT_MAX, self.watched.cancelled()).await;
    }

    /// The progress, for the watch of the free space.
    pub(crate) fn progress(&self) -> Progress {
        self.watched.cancel();
        Progress { total: self.total.load(Ordering::Relaxed), done: self.done.load(Ordering::Relaxed) }
    }

    pub(crate) fn to_proto(&self) -> TaskProgress {
        let [total_bytes, done_bytes, data_bytes] =
            [&self.total, &self.done, &self.data].map(|count| count.load(Ordering::Relaxed));
        TaskProgress { done_bytes, total_bytes, data_bytes }
    }
}
