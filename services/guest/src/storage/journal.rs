//! The records of volumes that a crash would orphan: `var/lib/quorate/guestd/volumes/TOKEN.json`.
//!
//! A record is written before a volume is created, or before a guest gives it up. It ends when the volume is deleted, when a
//! task's undo record takes it over, or when nothing works on the guest any more. The next guestd deletes the volumes of leftover
//! records unless a configuration refers to them. Until then, their names are not allocated again.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_daemon::{atomic_file::AtomicWrite, telemetry::chain};
use quorate_formats::guest::{VolumeId, volume::Format};
use quorate_storage::{Error as PluginError, Plugin};
use quorate_types::Vmid;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::OnlineStorage;
use crate::{error::Error, guests::Guests};

/// Interval between looks for records that have ended.
const INTERVAL: Duration = Duration::from_millis(250);
/// Interval between attempts to delete a leftover.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The version of a record's file.
const FILE_FORMAT: quorate_state::Format = quorate_state::Format::V1;

/// The records of this node.
#[derive(Debug)]
pub(crate) struct VolumeJournal {
    directory: PathBuf,
    records: Mutex<BTreeMap<PathBuf, Record>>,
}

#[derive(Debug, Clone)]
struct Record {
    vmid: Vmid,
    /// Without its base.
    volume: VolumeId,
    /// It lasts until its volume is settled: an earlier guestd wrote it, or the volume is being deleted.
    is_leftover: bool,
    /// [`run`] is to start settling it.
    is_due: bool,
}

/// The content of a record's file.
#[derive(Serialize, Deserialize)]
struct Stored {
    vmid: u32,
    volume: String,
}

impl VolumeJournal {
    /// Keeps its records in `state/volumes`, and reads those that are there.
    pub(crate) fn new(state: &Path) -> Self {
        let directory = state.join("volumes");
        let files = fs::read_dir(&directory).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut records = BTreeMap::new();
        for path in files.filter(|path| path.extension().is_some_and(|extension| extension == "json")) {
            if let Some(record) = read(&path) {
                records.insert(path, record);
            } else {
                tracing::error!(path = %path.display(), "cannot read the record: an unused volume may be left");
            }
        }
        Self { directory, records: Mutex::new(records) }
    }

    fn records(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Record>> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a guest's volumes durably. The caller holds the guest lock, or runs the guest's task.
    pub(crate) fn record(&self, vmid: Vmid, volumes: &[VolumeId]) -> Result<(), Error> {
        for volume in volumes.iter().map(VolumeId::without_base) {
            let path = self.directory.join(format!("{:016x}.json", rand::random::<u64>()));
            let stored = Stored { vmid: vmid.get(), volume: volume.to_string() };
            let text = serde_json::to_vec(&FILE_FORMAT.marked(&stored)).map_err(io::Error::from);
            text.and_then(|text| AtomicWrite::new().create_parents().write(&path, text))
                .map_err(Error::file(&path))?;
            self.records().insert(path, Record { vmid, volume, is_leftover: false, is_due: false });
        }
        Ok(())
    }

    /// Ends the records of a volume.
    pub(crate) fn forget(&self, volume: &VolumeId) {
        let volume = volume.without_base();
        self.end(|record| record.volume == volume);
    }

    /// Makes the ends of records durable.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        match fs::File::open(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            opened => opened.and_then(|directory| directory.sync_all()).map_err(Error::file(&self.directory)),
        }
    }

    /// Keeps the records of a volume that is deleted without its guest's lock.
    pub(super) fn keep(&self, volume: &VolumeId) {
        self.update(volume, |record| record.is_leftover = true);
    }

    /// Has the failed deletion of a recorded volume retried in the background.
    pub(super) fn retry(&self, volume: &VolumeId) {
        self.update(volume, |record| (record.is_leftover, record.is_due) = (true, true));
    }

    fn update(&self, volume: &VolumeId, change: impl Fn(&mut Record)) {
        let volume = volume.without_base();
        self.records().values_mut().filter(|record| record.volume == volume).for_each(change);
    }

    /// The leftovers that no earlier call has returned.
    fn take_due(&self) -> Vec<(Vmid, VolumeId)> {
        let take = |record: &mut Record| {
            std::mem::take(&mut record.is_due).then(|| (record.vmid, record.volume.clone()))
        };
        self.records().values_mut().filter_map(take).collect()
    }

    fn end(&self, has_ended: impl Fn(&Record) -> bool) {
        self.records().retain(|path, record| {
            if !has_ended(record) {
                return true;
            }
            let _ = fs::remove_file(path);
            false
        });
    }

    /// The volumes of the leftover records, with their guests.
    pub(super) fn leftovers(&self) -> Vec<(Vmid, VolumeId)> {
        let records = self.records();
        let left = records.values().filter(|record| record.is_leftover);
        left.map(|record| (record.vmid, record.volume.clone())).collect()
    }
}

fn read(path: &Path) -> Option<Record> {
    let stored: Stored = FILE_FORMAT.parse(path.display(), &fs::read(path).ok()?).ok()?;
    Some(Record {
        vmid: Vmid::try_from(stored.vmid).ok()?,
        volume: stored.volume.parse().ok()?,
        is_leftover: true,
        is_due: true,
    })
}

impl Guests {
    /// Runs `create`, which gives a volume the guest's next name that is not `taken`, and records that volume beforehand. The
    /// plugin chooses the name, so this records it in each of the `formats` that it can have.
    pub(super) async fn create_recorded<T>(
        &self,
        storage: &OnlineStorage,
        (vmid, formats, taken): (Vmid, Vec<Format>, BTreeSet<String>),
        create: impl Future<Output = Result<(VolumeId, T), Error>>,
    ) -> Result<(VolumeId, T), Error> {
        let entry = storage.entry.clone();
        let predict = move |plugin: &dyn Plugin| -> Result<Vec<VolumeId>, PluginError> {
            let (present, infix) = (plugin.list(Some(vmid))?, format!("-{vmid}-disk-"));
            let names = present.iter().map(VolumeId::file_name).chain(taken.iter().map(String::as_str));
            let used: BTreeSet<usize> = names
                .filter_map(|name| name.split_once(infix.as_str())?.1.split('.').next()?.parse().ok())
                .collect();
            let number = (0..used.len()).find(|number| !used.contains(number)).unwrap_or(used.len());
            let label = format!("disk-{number}");
            let next = formats.iter().filter_map(|format| entry.volume_id(vmid, &label, *format).ok());
            // With `tagged_only`, a volume can exist without being listed.
            Ok(next
                .filter(|volume| matches!(plugin.describe(volume), Err(PluginError::Missing(_))))
                .collect())
        };
        let predicted = storage.call(predict).await?;
        self.volume_journal.record(vmid, &predicted)?;
        let created = create.await;
        let actual = created.as_ref().ok().map(|(volume, _)| volume.without_base());
        for wrong in predicted.iter().filter(|volume| actual.as_ref() != Some(*volume)) {
            self.volume_journal.forget(wrong);
        }
        // A concurrent call has taken the predicted name. The caller must learn of the volume even if this fails.
        if let Some(volume) = actual.filter(|volume| !predicted.contains(volume))
            && let Err(error) = self.volume_journal.record(vmid, &[volume])
        {
            tracing::warn!(error = chain(&error), "cannot record a new volume");
        }
        created
    }

    /// Deletes the volume of a leftover record unless it is needed, and ends the record.
    pub(super) async fn settle_leftover(&self, vmid: Vmid, volume: &VolumeId) -> Result<(), Error> {
        // First, so that a storage that hangs does not hold up the guest's commands.
        match self.storage(volume.storage()).await {
            Ok(_) | Err(Error::StorageUnknown(_)) => {}
            Err(error) => return Err(error),
        }
        let _guest_lock = self.lock_guest(vmid).await;
        // The rollback of a move takes its volume away from QEMU.
        if self.tasks.is_busy(vmid) {
            return Err(Error::TaskRunning(vmid.get()));
        }
        // It may have been deleted meanwhile, and its name reused.
        if !self.volume_journal.leftovers().contains(&(vmid, volume.clone())) {
            return Ok(());
        }
        match self.load_latest_config(vmid).await {
            Ok(_) | Err(Error::GuestUnknown(_)) => {
                for (_, outcome) in self.free_volumes(std::slice::from_ref(volume), true).await? {
                    match outcome {
                        Ok(_) | Err(Error::VolumeReferenced { .. } | Error::StorageUnknown(_)) => {}
                        Err(error) => return Err(error),
                    }
                }
            }
            // That node may have given the name to a new volume, or this may be the only copy of a disk.
            Err(Error::OnOtherNode { node, .. }) => {
                tracing::warn!(%volume, node, "keeping a volume that may be unused: its guest has moved");
            }
            Err(error) => return Err(error),
        }
        self.volume_journal.forget(volume);
        Ok(())
    }

    /// Ends the records of the guests that nothing works on: their commands have committed or deleted the volumes.
    pub(super) fn end_idle_records(&self) {
        self.volume_journal.end(|record| {
            !record.is_leftover
                && !self.tasks.is_busy(record.vmid)
                && self.try_lock_guest(record.vmid).is_some()
        });
    }
}

/// Settles the leftover records, and ends the others, until `ended`. The interrupted tasks must be registered before.
pub(crate) async fn run(guests: &Arc<Guests>, ended: CancellationToken) {
    loop {
        for (vmid, volume) in guests.volume_journal.take_due() {
            tokio::spawn(settle(guests.clone(), vmid, volume));
        }
        let is_over = ended.run_until_cancelled(sleep(INTERVAL)).await.is_none();
        guests.end_idle_records();
        if is_over {
            return;
        }
    }
}

async fn settle(guests: Arc<Guests>, vmid: Vmid, volume: VolumeId) {
    let mut is_logged = false;
    while let Err(error) = guests.settle_leftover(vmid, &volume).await {
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!(%volume, error = chain(&error), "cannot check a leftover volume; will retry");
        }
        sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_deletion_is_retried_once_and_its_record_lasts() {
        let state = tempfile::tempdir().unwrap();
        let (journal, vmid) = (VolumeJournal::new(state.path()), Vmid::try_from(100).unwrap());
        let volumes: [VolumeId; 2] = ["s:vm-100-disk-0", "s:vm-100-disk-1"].map(|id| id.parse().unwrap());
        journal.record(vmid, &volumes).unwrap();
        journal.keep(&volumes[0]);
        assert_eq!(journal.take_due(), []);

        journal.retry(&volumes[0]);
        journal.end(|record| !record.is_leftover);

        let expected = [(vmid, volumes[0].clone())];
        assert_eq!(journal.take_due(), expected);
        assert_eq!(journal.take_due(), []);
        assert_eq!(VolumeJournal::new(state.path()).take_due(), expected);
    }
}
