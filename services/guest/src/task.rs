//! What works on a guest for long: one task for each, that can be taken back, and that leaves nothing behind if this daemon is
//! killed.
//!
//! Before a task makes what would have to be removed if it broke off, it writes that down in `var/lib/quorate/guestd/tasks/VMID.json`.
//! The next guestd undoes what it finds there, as soon as the tree can be written.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use guest_core::{Kind, Vmid, VolumeId, references};
use quorate_proto::guest::v1::{TaskEvent, TaskProgress, task_event::Event};
use quorate_state::{Format, Newer};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::{
    error::Error,
    guests::{Guests, config_path},
    tree::ERROR,
};

/// Pause between two looks whether the tree can be written.
const AGAIN: Duration = Duration::from_secs(1);
/// Pause between two reports on how far a task is.
const REPORT: Duration = Duration::from_secs(1);

/// What is to be undone if a task breaks off.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Undo {
    /// A guest was read: it has a lock, and a file is incomplete if there is one.
    Read {
        /// The lock.
        lock: String,
        /// The file.
        file: Option<PathBuf>,
    },
    /// A guest was being made, or replaced.
    Make {
        /// Its new disks.
        volumes: Vec<String>,
        /// It was not there before.
        is_new: bool,
    },
}

/// A task file as it is read: fields beside the [`Undo`] are ignored. It is written without a version marker, which the first
/// release would reject.
#[derive(Deserialize)]
struct TaskFile {
    #[serde(flatten)]
    undo: Undo,
}

/// The tasks of this node.
#[derive(Debug)]
pub(crate) struct Tasks {
    directory: PathBuf,
    running: Mutex<BTreeMap<Vmid, CancellationToken>>,
}

/// A task under way; it is over when this is dropped.
pub(crate) struct Task {
    guests: Arc<Guests>,
    vmid: Vmid,
    /// Somebody wants it to end.
    pub(crate) cancelled: CancellationToken,
    /// Whoever watches.
    pub(crate) told: Teller,
    /// How far it is.
    pub(crate) counts: Arc<Counts>,
}

/// Tells whoever watches. Nobody may; who is slow misses something.
#[derive(Clone)]
pub(crate) struct Teller(Arc<dyn Fn(TaskEvent) + Send + Sync>);

/// How far a task is, counted by the thread that does the work.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    /// Bytes of the disks.
    pub(crate) total: AtomicU64,
    /// Bytes that were looked at.
    pub(crate) done: AtomicU64,
    /// Bytes that were not zero.
    pub(crate) data: AtomicU64,
}

impl Tasks {
    /// None runs; the directory is below `state`.
    pub(crate) fn new(state: &Path) -> Self {
        Self { directory: state.join("tasks"), running: Mutex::default() }
    }

    /// Whether something is done with this guest, or what an earlier guestd had begun is being undone.
    pub(crate) fn is_busy(&self, vmid: Vmid) -> bool {
        self.running().contains_key(&vmid)
    }

    fn running(&self) -> std::sync::MutexGuard<'_, BTreeMap<Vmid, CancellationToken>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a task back.
    ///
    /// # Errors
    /// [`Error::TaskUnknown`].
    pub(crate) fn cancel(&self, vmid: Vmid) -> Result<(), Error> {
        self.running().get(&vmid).ok_or(Error::TaskUnknown(vmid.get()))?.cancel();
        Ok(())
    }

    fn file(&self, vmid: Vmid) -> PathBuf {
        self.directory.join(format!("{vmid}.json"))
    }

    /// Writes down what is to be undone: on the disk before it is done.
    fn write(&self, vmid: Vmid, undo: &Undo) -> Result<(), Error> {
        let path = self.file(vmid);
        let text = serde_json::to_vec(undo).expect("names are JSON");
        let written = fs::create_dir_all(&self.directory).and_then(|()| {
            let staged = path.with_extension("new");
            let mut file = File::create(&staged)?;
            file.write_all(&text)?;
            file.sync_all()?;
            fs::rename(&staged, &path)?;
            File::open(&self.directory)?.sync_all()
        });
        written.map_err(Error::file(path))
    }

    fn forget(&self, vmid: Vmid) {
        let _ = fs::remove_file(self.file(vmid));
    }

    /// Rejects task files of a newer release.
    pub(crate) fn check_formats(&self) -> Result<(), Newer> {
        let mut entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        entries.try_for_each(|entry| Format::V1.check_file(&entry.path()))
    }

    /// What earlier runs have left.
    fn left(&self) -> Vec<(Vmid, Undo)> {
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
    /// Begins a task.
    ///
    /// # Errors
    /// [`Error::TaskRunning`] if something works on the guest.
    pub(crate) fn begin(guests: &Arc<Guests>, vmid: Vmid, told: Teller) -> Result<Self, Error> {
        let cancelled = CancellationToken::new();
        match guests.tasks.running().entry(vmid) {
            Entry::Occupied(_) => return Err(Error::TaskRunning(vmid.get())),
            Entry::Vacant(free) => {
                free.insert(cancelled.clone());
            }
        }
        let task = Self { guests: guests.clone(), vmid, cancelled, told, counts: Arc::default() };
        tokio::spawn(report(task.cancelled.child_token(), task.counts.clone(), task.told.clone()));
        Ok(task)
    }

    /// Writes down what would have to be undone from now on.
    ///
    /// # Errors
    /// [`Error::File`].
    pub(crate) fn undo_if_broken_off(&self, undo: &Undo) -> Result<(), Error> {
        self.guests.tasks.write(self.vmid, undo)
    }

    /// Undoes, after something went wrong; what cannot be undone now is when it can.
    pub(crate) async fn undo(&self, undo: Undo) {
        if let Err(error) = undo_now(&self.guests, self.vmid, &undo).await {
            let error = quorate_daemon::telemetry::chain(&error);
            tracing::warn!(vmid = self.vmid.get(), error, "is undone later");
            tokio::spawn(undo_later(self.guests.clone(), self.vmid, undo));
            return;
        }
        self.guests.tasks.forget(self.vmid);
    }

    /// Nothing is to be undone any more.
    pub(crate) fn is_settled(&self) {
        self.guests.tasks.forget(self.vmid);
    }

    /// Refuses to go on if somebody wants the task to end.
    ///
    /// # Errors
    /// [`Error::Cancelled`].
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.cancelled.is_cancelled() { Err(Error::Cancelled(self.vmid.get())) } else { Ok(()) }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.cancelled.cancel();
        self.guests.tasks.running().remove(&self.vmid);
    }
}

impl Teller {
    /// Passes events on to this function, which must not wait.
    pub(crate) fn new(tell: impl Fn(TaskEvent) + Send + Sync + 'static) -> Self {
        Self(Arc::new(tell))
    }

    /// Passes on what was told elsewhere.
    pub(crate) fn tell(&self, event: TaskEvent) {
        (self.0)(event);
    }

    /// Tells a sentence.
    pub(crate) fn say(&self, message: impl Into<String>) {
        self.tell(TaskEvent { event: Some(Event::Message(message.into())) });
    }
}

impl Counts {
    /// Takes note of bytes that were looked at, and of those that were not zero.
    pub(crate) fn add(&self, done: u64, data: u64) {
        self.done.fetch_add(done, Ordering::Relaxed);
        self.data.fetch_add(data, Ordering::Relaxed);
    }

    fn told(&self) -> TaskProgress {
        let [total_bytes, done_bytes, data_bytes] =
            [&self.total, &self.done, &self.data].map(|count| count.load(Ordering::Relaxed));
        TaskProgress { done_bytes, total_bytes, data_bytes }
    }
}

/// Tells now and then how far a task is.
async fn report(over: CancellationToken, counts: Arc<Counts>, told: Teller) {
    let mut last = TaskProgress::default();
    while over.run_until_cancelled(tokio::time::sleep(REPORT)).await.is_some() {
        let now = counts.told();
        if now != last {
            last = now;
            told.tell(TaskEvent { event: Some(Event::Progress(now)) });
        }
    }
}

/// Undoes what an earlier guestd has left.
pub(crate) async fn clear_up(guests: Arc<Guests>, shutdown: CancellationToken) {
    for (vmid, undo) in guests.tasks.left() {
        tracing::info!(vmid = vmid.get(), ?undo, "a task broke off with the last guestd");
        // Nothing new is begun before that.
        guests.tasks.running().insert(vmid, CancellationToken::new());
        let guests = guests.clone();
        tokio::spawn(async move {
            undo_later(guests.clone(), vmid, undo).await;
            guests.tasks.running().remove(&vmid);
        });
    }
    shutdown.cancelled().await;
}

async fn undo_later(guests: Arc<Guests>, vmid: Vmid, undo: Undo) {
    loop {
        if guests.tree.is_writable().await {
            match undo_now(&guests, vmid, &undo).await {
                Ok(()) => break,
                Err(error) => tracing::warn!(vmid = vmid.get(), %error, "cannot be undone yet"),
            }
        }
        tokio::time::sleep(AGAIN).await;
    }
    guests.tasks.forget(vmid);
    guests.tree.log(ERROR, format!("guest {vmid}: what had broken off was undone")).await;
}

async fn undo_now(guests: &Guests, vmid: Vmid, undo: &Undo) -> Result<(), Error> {
    let (lock, is_new, volumes) = match undo {
        Undo::Read { lock, file } => {
            if let Some(file) = file {
                let _ = fs::remove_file(file);
            }
            (lock.as_str(), false, &[][..])
        }
        Undo::Make { volumes, is_new } => ("create", *is_new, volumes.as_slice()),
    };
    let _turn = guests.turn(vmid).await;
    match guests.read_any_newest(vmid).await {
        Ok(mut read) if read.config.lock() == Some(lock) => {
            if is_new {
                guests.tree.delete(&guests.file_of(read.kind, vmid), read.version).await?;
                guests.changed(vmid);
            } else {
                read.config.remove("lock");
                let text = read.config.to_string();
                guests.write(vmid, &read, text).await?;
            }
        }
        // The task may have completed. If the configuration was moved by hand, the only copy of its disks is here.
        Err(Error::Elsewhere { node, .. }) => {
            for kind in Kind::ALL {
                let file = guests.tree.read_newest(&config_path(&node, kind, vmid)).await?;
                let named = file.map(|file| references::in_file(&file.content)).unwrap_or_default();
                if named.iter().any(|reference| volumes.contains(&reference.text)) {
                    return Ok(());
                }
            }
        }
        Ok(_) | Err(Error::Unknown(_)) => {}
        Err(error) => return Err(error),
    }
    let volumes: Vec<VolumeId> = volumes.iter().filter_map(|volume| volume.parse().ok()).collect();
    for (_, outcome) in guests.free(&volumes).await? {
        match outcome {
            // One that a guest refers to is no leftover.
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
    fn what_is_to_be_undone_is_found_by_the_next_guestd() {
        let dir = tempfile::tempdir().unwrap();
        let vmid = Vmid::try_from(100).unwrap();
        let undo = Undo::Make { volumes: vec!["local:100/vm-100-disk-0.raw".into()], is_new: true };
        Tasks::new(dir.path()).write(vmid, &undo).unwrap();
        let next = Tasks::new(dir.path());
        assert_eq!(next.left(), [(vmid, undo)]);
        next.forget(vmid);
        assert_eq!(next.left(), []);
    }

    #[test]
    fn a_task_file_may_have_unknown_fields() {
        let state = tempfile::tempdir().unwrap();
        let (tasks, vmid) = (Tasks::new(state.path()), "100".parse().unwrap());
        let undo = Undo::Read { lock: "backup".into(), file: None };
        tasks.write(vmid, &undo).unwrap();
        assert_eq!(
            fs::read_to_string(tasks.file(vmid)).unwrap(),
            r#"{"read":{"lock":"backup","file":null}}"#
        );
        fs::write(tasks.file(vmid), r#"{"later":1,"read":{"lock":"backup","more":2},"format_version":1}"#)
            .unwrap();
        assert_eq!(tasks.left(), [(vmid, undo)]);
    }

    #[tokio::test]
    async fn undoing_keeps_the_disks_of_a_guest_that_was_completed_wherever_it_is_now() {
        let configd = crate::testing::Configd::default();
        let (_root, guests) = crate::testing::guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let volume = guests.allocate("local", vmid, 512, None, "").await.unwrap();
        let undo = Undo::Make { volumes: vec![volume.volume_id.clone()], is_new: true };
        let [here, there] = ["hp1", "hp2"].map(|node| config_path(node, Kind::Machine, vmid));

        configd.put(&here, format!("scsi0: {}\n", volume.volume_id));
        undo_now(&guests, vmid, &undo).await.unwrap();
        configd.rename(&here, &there);
        undo_now(&guests, vmid, &undo).await.unwrap();
        assert!(Path::new(&volume.path).exists());

        configd.put(&there, "memory: 16\n");
        undo_now(&guests, vmid, &undo).await.unwrap();
        assert!(!Path::new(&volume.path).exists());
    }
}
