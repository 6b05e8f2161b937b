//! Operations that copy disks: at most one per guest, cancellable, and rolled back after a crash. Each is part of a recorded
//! task (`quorate_task`), which receives its log and progress.
//!
//! Before each step that would need cleanup, a task writes an undo record to `var/lib/quorate/guestd/tasks/VMID.json`. The
//! next guestd applies leftover records as soon as the config store is writable.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_client::Priority;
use quorate_daemon::atomic_file::AtomicWrite;
use quorate_formats::{
    guest::{VolumeId, references},
    paths,
};
use quorate_proto::guest::v1::{TaskEvent, TaskProgress, task_event::Event};
use quorate_state::{Format, Newer};
use quorate_types::{GuestKind, Vmid};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::{block::mirror, error::Error, guests::Guests};

/// Interval between attempts to roll back.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How to roll back an interrupted task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum UndoRecord {
    /// A backup, or the source of a clone: remove the config lock and the partial archive.
    #[serde(rename = "read")]
    Unlock {
        /// The lock.
        lock: String,
        /// The partial archive, if any.
        file: Option<PathBuf>,
    },
    /// A create, restore, clone, import or move: delete the unreferenced volumes, and delete or unlock the configuration.
    #[serde(rename = "make")]
    AbortCreate {
        /// The volumes allocated so far.
        volumes: Vec<String>,
        /// The guest did not exist before.
        is_new: bool,
    },
}

/// A task file as it is read: fields beside the [`UndoRecord`] are ignored. It is written without a version marker, which the first
/// release would reject.
#[derive(Deserialize)]
struct TaskFile {
    #[serde(flatten)]
    undo: UndoRecord,
}

/// The tasks of this node.
#[derive(Debug)]
pub(crate) struct Tasks {
    directory: PathBuf,
    running: Mutex<BTreeMap<Vmid, CancellationToken>>,
}

/// A running task. Dropping it ends the task.
pub(crate) struct Task {
    guests: Arc<Guests>,
    vmid: Vmid,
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
}

impl Tasks {
    /// Keeps undo records in `state/tasks`.
    pub(crate) fn new(state: &Path) -> Self {
        Self { directory: state.join("tasks"), running: Mutex::default() }
    }

    /// Whether the guest has a running task, or an interrupted one is being rolled back.
    pub(crate) fn is_busy(&self, vmid: Vmid) -> bool {
        self.running().contains_key(&vmid)
    }

    fn running(&self) -> std::sync::MutexGuard<'_, BTreeMap<Vmid, CancellationToken>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Cancels the guest's task; [`Error::TaskUnknown`] if it has none.
    pub(crate) fn cancel(&self, vmid: Vmid) -> Result<(), Error> {
        self.running().get(&vmid).ok_or(Error::TaskUnknown(vmid.get()))?.cancel();
        Ok(())
    }

    fn record_path(&self, vmid: Vmid) -> PathBuf {
        self.directory.join(format!("{vmid}.json"))
    }

    /// Writes an undo record durably.
    fn save_record(&self, vmid: Vmid, undo: &UndoRecord) -> Result<(), Error> {
        let path = self.record_path(vmid);
        let text = serde_json::to_vec(undo).expect("names are JSON");
        AtomicWrite::new().create_parents().write(&path, text).map_err(Error::file(path))
    }

    fn remove_record(&self, vmid: Vmid) {
        let _ = fs::remove_file(self.record_path(vmid));
    }

    /// Rejects task files of a newer release.
    pub(crate) fn check_formats(&self) -> Result<(), Newer> {
        let mut entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        entries.try_for_each(|entry| Format::V1.check_file(&entry.path()))
    }

    /// The undo records left by earlier runs.
    fn load_records(&self) -> Vec<(Vmid, UndoRecord)> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let read = |entry: fs::DirEntry| {
            let vmid = entry.file_name().to_str()?.strip_suffix(".json")?.parse().ok()?;
            let path = entry.path();
            let parsed = fs::read(&path).and_then(|text| Ok(serde_json::from_slice::<TaskFile>(&text)?));
            let report = |error: &std::io::Error| {
                tracing::error!(path = %path.display(), %error, "cannot read the task file: the task is not rolled back");
            };
            Some((vmid, parsed.inspect_err(report).ok()?.undo))
        };
        entries.filter_map(read).collect()
    }
}

impl Task {
    /// Begins a task; [`Error::TaskRunning`] if the guest has one.
    pub(crate) fn begin(guests: &Arc<Guests>, vmid: Vmid, progress: ProgressSink) -> Result<Self, Error> {
        let cancelled = quorate_task::cancellation();
        match guests.tasks.running().entry(vmid) {
            Entry::Occupied(_) => return Err(Error::TaskRunning(vmid.get())),
            Entry::Vacant(free) => {
                free.insert(cancelled.clone());
            }
        }
        let task = Self { guests: guests.clone(), vmid, cancelled, progress, counters: Arc::default() };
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

    /// Replaces the task's undo record. Call it before the step that it covers.
    pub(crate) fn record_undo(&self, undo: &UndoRecord) -> Result<(), Error> {
        self.guests.tasks.save_record(self.vmid, undo)?;
        if let UndoRecord::AbortCreate { volumes, .. } = undo {
            for volume in volumes.iter().filter_map(|volume| volume.parse::<VolumeId>().ok()) {
                self.guests.volume_journal.forget(&volume);
            }
        }
        Ok(())
    }

    /// Adds a volume to an [`UndoRecord::AbortCreate`], and records that.
    pub(crate) fn add_volume(&self, undo: &mut UndoRecord, volume: &VolumeId) -> Result<(), Error> {
        if let UndoRecord::AbortCreate { volumes, .. } = undo {
            volumes.push(volume.to_string());
        }
        self.record_undo(undo)
    }

    /// Rolls the task back. On failure, retries in the background.
    pub(crate) async fn undo(&self, undo: UndoRecord) {
        if let Err(error) = apply_undo(&self.guests, self.vmid, &undo).await {
            let error = quorate_daemon::telemetry::chain(&error);
            tracing::warn!(vmid = self.vmid.get(), error, "cannot roll back the task; will retry");
            tokio::spawn(retry_undo(self.guests.clone(), self.vmid, undo));
            return;
        }
        self.guests.tasks.remove_record(self.vmid);
    }

    /// Discards the undo record: the task's changes are final.
    pub(crate) fn commit(&self) {
        self.guests.tasks.remove_record(self.vmid);
    }

    /// Fails with [`Error::Cancelled`] if the task was cancelled.
    pub(crate) fn check_cancelled(&self) -> Result<(), Error> {
        if self.cancelled.is_cancelled() { Err(Error::Cancelled(self.vmid.get())) } else { Ok(()) }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.cancelled.cancel();
        self.guests.tasks.running().remove(&self.vmid);
    }
}

impl ProgressSink {
    /// Passes events to `send`, which must not block.
    pub(crate) fn new(send: impl Fn(TaskEvent) + Send + Sync + 'static) -> Self {
        Self { send: Arc::new(send), recorded: quorate_task::current() }
    }

    /// Sends an event to the caller only.
    pub(crate) fn send(&self, event: TaskEvent) {
        (self.send)(event);
    }

    /// Sends a line of task output.
    pub(crate) fn log(&self, message: impl Into<String>) {
        let message = message.into();
        if let Some(task) = &self.recorded {
            task.log(&message);
        }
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

/// Rolls back the tasks that an earlier guestd left unfinished, and then keeps the journal of volumes.
pub(crate) async fn recover_interrupted(guests: Arc<Guests>, shutdown: CancellationToken) {
    for (vmid, undo) in guests.tasks.load_records() {
        tracing::info!(
            vmid = vmid.get(),
            ?undo,
            "rolling back a task that an earlier guestd left unfinished"
        );
        // Blocks new tasks until the rollback is done.
        guests.tasks.running().insert(vmid, CancellationToken::new());
        let guests = guests.clone();
        tokio::spawn(async move {
            retry_undo(guests.clone(), vmid, undo).await;
            guests.tasks.running().remove(&vmid);
        });
    }
    crate::storage::journal::run(&guests, shutdown).await;
}

async fn retry_undo(guests: Arc<Guests>, vmid: Vmid, undo: UndoRecord) {
    loop {
        if guests.store.is_writable().await {
            match apply_undo(&guests, vmid, &undo).await {
                Ok(()) => break,
                Err(error) => {
                    tracing::warn!(vmid = vmid.get(), %error, "cannot roll back the task; will retry")
                }
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    guests.tasks.remove_record(vmid);
    guests.cluster_log(Priority::Error, format!("guest {vmid}: an interrupted task was rolled back")).await;
}

/// Deletes a partial archive. A hung storage must not keep the guest locked, so the deletion is then left to a later time.
async fn remove_partial(guests: &Guests, file: &Path) {
    let (place, file) = (guests.place_of(file).await, file.to_owned());
    let remove = move || {
        let (place, file) = (place.clone(), file.clone());
        async move { place.io(move || Ok(fs::remove_file(file))).await.is_ok() }
    };
    if !remove().await {
        tokio::spawn(async move {
            while !remove().await {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        });
    }
}

async fn apply_undo(guests: &Guests, vmid: Vmid, undo: &UndoRecord) -> Result<(), Error> {
    let (lock, is_new, volumes) = match undo {
        UndoRecord::Unlock { lock, file } => {
            if let Some(file) = file {
                remove_partial(guests, file).await;
            }
            (lock.as_str(), false, &[][..])
        }
        UndoRecord::AbortCreate { volumes, is_new } => ("create", *is_new, volumes.as_slice()),
    };
    let _guest_lock = guests.lock_guest(vmid).await;
    // Afterwards, a running VM has none of the volumes open unless its configuration refers to them.
    let vm = guests.vm(vmid).filter(|_| !volumes.is_empty());
    if let Some(vm) = &vm {
        mirror::settle(guests, vm).await?;
    }
    match guests.load_latest_config(vmid).await {
        Ok(mut loaded) if loaded.config.lock() == Some(lock) => {
            if is_new {
                guests.store.delete(&guests.config_path(loaded.kind, vmid), Some(loaded.version)).await?;
                guests.notify_changed(vmid);
            } else {
                if loaded.kind == GuestKind::Container && matches!(undo, UndoRecord::Unlock { .. }) {
                    guests.delete_temporary_snapshots(&loaded.config).await;
                }
                loaded.config.remove("lock");
                let text = loaded.config.to_string();
                guests.save_config(vmid, &loaded, text).await?;
            }
        }
        // The task may have completed. If the configuration was moved by hand, the only copy of its disks is here.
        Err(Error::OnOtherNode { node, .. }) => {
            for kind in GuestKind::ALL {
                let file = guests.store.get_linearizable(&paths::guest_config(&node, kind, vmid)).await?;
                let named = file.map(|file| references::in_file(&file.content)).unwrap_or_default();
                if named.iter().any(|reference| volumes.contains(&reference.text)) {
                    return Ok(());
                }
            }
        }
        Ok(_) | Err(Error::GuestUnknown(_)) => {}
        Err(error) => return Err(error),
    }
    let volumes: Vec<VolumeId> = volumes.iter().filter_map(|volume| volume.parse().ok()).collect();
    for (_, outcome) in guests.free_volumes(&volumes, vm.is_some()).await? {
        match outcome {
            // A volume that a guest refers to is not a leftover.
            Ok(_) | Err(Error::VolumeReferenced { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_undo_record_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let vmid = Vmid::try_from(100).unwrap();
        let undo =
            UndoRecord::AbortCreate { volumes: vec!["local:100/vm-100-disk-0.raw".into()], is_new: true };
        Tasks::new(dir.path()).save_record(vmid, &undo).unwrap();
        let next = Tasks::new(dir.path());
        assert_eq!(next.load_records(), [(vmid, undo)]);
        assert_eq!(
            fs::read_to_string(next.record_path(vmid)).unwrap(),
            r#"{"make":{"volumes":["local:100/vm-100-disk-0.raw"],"is_new":true}}"#
        );
        next.remove_record(vmid);
        assert_eq!(next.load_records(), []);
    }

    #[test]
    fn a_task_file_may_have_unknown_fields() {
        let state = tempfile::tempdir().unwrap();
        let (tasks, vmid) = (Tasks::new(state.path()), "100".parse().unwrap());
        let undo = UndoRecord::Unlock { lock: "backup".into(), file: None };
        tasks.save_record(vmid, &undo).unwrap();
        assert_eq!(
            fs::read_to_string(tasks.record_path(vmid)).unwrap(),
            r#"{"read":{"lock":"backup","file":null}}"#
        );
        fs::write(
            tasks.record_path(vmid),
            r#"{"later":1,"read":{"lock":"backup","more":2},"format_version":1}"#,
        )
        .unwrap();
        assert_eq!(tasks.load_records(), [(vmid, undo)]);
    }

    #[tokio::test]
    async fn undoing_keeps_the_disks_of_a_guest_that_was_completed_wherever_it_is_now() {
        let configd = crate::testing::FakeStore::default();
        let (_root, guests) = crate::testing::guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let volume = guests.allocate("local", vmid, 512, None, "").await.unwrap();
        let undo = UndoRecord::AbortCreate { volumes: vec![volume.volume_id.clone()], is_new: true };
        let [here, there] = ["hp1", "hp2"].map(|node| paths::guest_config(node, GuestKind::Vm, vmid));

        configd.put(&here, format!("scsi0: {}\n", volume.volume_id));
        apply_undo(&guests, vmid, &undo).await.unwrap();
        configd.rename(&here, &there);
        apply_undo(&guests, vmid, &undo).await.unwrap();
        assert!(Path::new(&volume.path).exists());

        configd.put(&there, "memory: 16\n");
        apply_undo(&guests, vmid, &undo).await.unwrap();
        assert!(!Path::new(&volume.path).exists());
    }
}
