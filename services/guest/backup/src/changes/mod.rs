//! Tracks the blocks of each VM's disks that have changed since its last backup to each `restic` storage.
//!
//! For each disk, a file lists those backups with the blocks that are known to have changed, and names one *watch* that accounts for
//! all later writes: a bitmap in QEMU while that has the disk open for writing, and otherwise a witness. Each transition folds
//! the old watch into the lists and starts the next one, which is in place before the old one ends:
//!
//! | event | old watch | new watch |
//! |---|---|---|
//! | a backup | a bitmap, or a witness that holds | a new one of the same kind |
//! | QEMU quits | the bitmap, read after the last write | a witness, taken before the lease is released |
//! | QEMU starts | a witness that holds | a bitmap, before the guest runs |
//! | a live migration | the source's bitmap, which it hands over through the config store | a bitmap on the target, before the guest runs |
//!
//! Every other event, such as a crash, a disk move or a rollback, leaves a watch that no longer exists or holds. The next backup then
//! reads the whole disk, so no operation needs to know about this module, and no failure here fails an operation.

mod ranges;
mod state;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use guestd_qemu::{
    changes::{self as bitmaps, Recorded},
    vm::Vm,
};
use guestd_registry::{Error, Registry};
use guestd_volumes::witness::Witness;
use parking_lot::Mutex;
use quorate_backup::operation::Changes;
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        drive::{self, Slot},
        references,
    },
    migration,
    storage::StorageKind,
};
use quorate_types::Vmid;
use tokio::{sync::OwnedMutexGuard, time::timeout};

use self::state::{Base, Disk, Handover, State, Watch};

/// How long a storage or the config store may delay the start or the end of a VM, for each disk.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

const UNTRACKED: &str = "this node has tracked no changes since a backup to this storage";
const NO_BITMAP: &str = "its bitmap is gone, as after a crash or a move of the disk";
const NO_HANDOVER: &str = "the source of the VM's migration has not handed over its changes";
const CHANGED: &str = "its volume may have been changed while the VM was not writing to it";
const NO_WITNESS: &str = "its storage cannot show that it was unchanged while the VM was not writing to it";
const LOADED: &str = "the VM was started from saved memory, which may have reverted the disk";

/// The knowledge that a backup has of one disk.
#[derive(Debug)]
pub struct Increment {
    /// The disk's volume.
    pub volume: String,
    /// The token by which the next backup finds this one.
    pub token: Option<String>,
    /// The writes since the previous backup.
    pub changes: Changes,
}

/// A backup between [`Tracker::begin`] and [`Tracker::collect`].
pub struct Capture {
    vmid: Vmid,
    /// The running VM, unless it writes to none of the disks.
    vm: Option<Arc<Vm>>,
    /// The ID of the new bitmaps.
    id: String,
    /// The keys of the disks that have one; an error if they could not be added.
    watched: Result<Vec<String>, String>,
    disks: BTreeMap<String, VolumeId>,
}

/// The tracking of all VMs of this node.
pub struct Tracker {
    registry: Arc<Registry>,
    /// Serializes the changes of each VM's file.
    locks: Mutex<BTreeMap<Vmid, Arc<tokio::sync::Mutex<()>>>>,
}

fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

fn warn(vmid: Vmid, error: &(impl std::error::Error + 'static)) {
    tracing::warn!(
        vmid = vmid.get(),
        error = chain(error),
        "cannot track changes; the next backup reads all data"
    );
}

/// The volumes of the drives in a configuration, by key. The writes to a transient drive never reach its volume.
fn drives(config: &VmConfig) -> BTreeMap<String, VolumeId> {
    let lasting = drive::drives(config).unwrap_or_default().into_iter().filter(|drive| !drive.is_transient());
    lasting.filter_map(|drive| Some((drive.slot.to_string(), drive.volume()?.clone()))).collect()
}

impl Disk {
    /// Adds the content of its bitmap to its bases. Fails with the reason if it has none.
    fn fold(
        &mut self,
        key: &str,
        recorded: &Recorded,
        handover: &mut Option<Handover>,
    ) -> Result<(), String> {
        let id = match &self.watch {
            Watch::Bitmap(id) => id,
            Watch::Arrived(id) => {
                let handover = handover.as_mut().filter(|handover| handover.migration == *id);
                self.bases = handover.and_then(|handover| handover.disks.remove(key)).ok_or(NO_HANDOVER)?;
                id
            }
            Watch::Idle(_) => return Err(CHANGED.to_owned()),
            Watch::Lost(reason) => return Err(reason.clone()),
        };
        let written = recorded.get(&(key.to_owned(), id.clone())).ok_or(NO_BITMAP)?;
        self.bases.iter_mut().for_each(|base| base.changed.add(written));
        Ok(())
    }

    /// Whether its witness holds, given the present one.
    fn is_unchanged(&self, volume: &VolumeId, now: Option<&Witness>) -> bool {
        self.volume == volume.to_string() && matches!(&self.watch, Watch::Idle(then) if Some(then) == now)
    }

    fn lose(&mut self, reason: impl Into<String>) {
        (self.watch, self.bases) = (Watch::Lost(reason.into()), Vec::new());
    }
}

impl Tracker {
    /// Reads no file yet.
    pub fn new(registry: Arc<Registry>) -> Self {
        Self { registry, locks: Mutex::default() }
    }

    async fn open(&self, vmid: Vmid) -> (State, OwnedMutexGuard<()>) {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            locks.entry(vmid).or_default().clone()
        };
        let guard = lock.lock_owned().await;
        (State::load(&self.registry, vmid).await, guard)
    }

    /// Stores a state. If that fails, the previous one is removed, which needs no free space.
    async fn save(&self, vmid: Vmid, state: &State) {
        if let Err(error) = state.save(&self.registry, vmid).await {
            warn(vmid, &error);
            let _ = State::default().save(&self.registry, vmid).await;
        }
    }

    async fn witness(&self, volume: &VolumeId) -> Option<Witness> {
        let storages = &self.registry.storages;
        storages.has_complete_witness(volume).await.ok().filter(|is_complete| *is_complete)?;
        timeout(STEP_TIMEOUT, storages.witness(volume)).await.ok()?.ok()
    }

    async fn handover(&self, vmid: Vmid, state: &State) -> Option<Handover> {
        state.disks.values().find(|disk| matches!(disk.watch, Watch::Arrived(_)))?;
        timeout(STEP_TIMEOUT, Handover::take(&self.registry, vmid)).await.ok()?
    }

    /// The names of the `restic` storages.
    async fn vaults(&self) -> Vec<String> {
        let config = self.registry.storages.storage_config().await.unwrap_or_default();
        let vaults = config.all().iter().filter(|entry| entry.kind() == StorageKind::Restic);
        vaults.map(|entry| entry.name.clone()).collect()
    }

    /// Adds the bitmap `id` to those of the disks that the VM writes to, and returns their keys.
    async fn watch<'a>(
        vm: &Vm,
        id: &str,
        keys: impl Iterator<Item = &'a String>,
    ) -> Result<Vec<String>, Error> {
        let written = vm.written_disks().await?;
        let keys = Vec::from_iter(keys.filter(|key| written.contains(*key)).cloned());
        bitmaps::start(vm, id, &keys).await?;
        Ok(keys)
    }

    /// Starts the bitmaps that record from a backup on. This must precede its point-in-time view, because a replicated VM is not
    /// paused for that.
    pub async fn begin(&self, vmid: Vmid, vm: Option<Arc<Vm>>, disks: &[references::Disk]) -> Capture {
        let transient = vm.as_ref().map(|vm| vm.transient_drives()).unwrap_or_default();
        // The state of UEFI and of the TPM is small, and is not written through a drive.
        let is_tracked = |key: &String| {
            (Slot::of(key).is_some() || references::is_unused_key(key)) && !transient.contains(key)
        };
        // Without image locks, a second VM may write to the volume, which this one's bitmap does not see.
        let storages = self.registry.storages.storage_config().await.unwrap_or_default();
        let has_one_writer =
            |volume: &VolumeId| storages.get(volume.storage()).is_some_and(|entry| entry.locks_images());
        let disks = disks.iter().filter(|disk| is_tracked(&disk.key) && has_one_writer(&disk.volume));
        let (id, disks) =
            (random_id(), BTreeMap::from_iter(disks.map(|disk| (disk.key.clone(), disk.volume.clone()))));
        let watched = match &vm {
            Some(vm) => Self::watch(vm, &id, disks.keys()).await.map_err(|error| chain(&error)),
            None => Ok(Vec::new()),
        };
        let vm = vm.filter(|_| watched.as_ref().is_ok_and(|keys| !keys.is_empty()));
        Capture { vmid, vm, id, watched, disks }
    }

    /// Returns the changes of each disk since its last backup to `storage`. This must follow the point-in-time view, and precede the
    /// first read of a disk.
    pub async fn collect(&self, capture: Capture, storage: &str) -> BTreeMap<String, Increment> {
        let disks = capture.disks.clone();
        self.try_collect(capture, storage).await.unwrap_or_else(|cause| {
            let unknown = |(key, volume): (String, VolumeId)| {
                let changes = Changes::Unknown(format!("its changes cannot be tracked: {cause}"));
                (key, Increment { volume: volume.to_string(), token: None, changes })
            };
            disks.into_iter().map(unknown).collect()
        })
    }

    async fn try_collect(
        &self,
        capture: Capture,
        storage: &str,
    ) -> Result<BTreeMap<String, Increment>, String> {
        let Capture { vmid, vm, id, watched, disks } = capture;
        let (watched, (mut old, _guard)) = (watched?, self.open(vmid).await);
        let recorded = match &vm {
            Some(vm) => bitmaps::read(vm).await.map_err(|error| chain(&error))?,
            None => Recorded::new(),
        };
        let (mut handover, vaults) = (self.handover(vmid, &old).await, self.vaults().await);
        let (mut new, mut increments) = (State::default(), BTreeMap::new());
        for (key, volume) in disks {
            let is_watched = watched.contains(&key);
            let witness = if is_watched { None } else { self.witness(&volume).await };
            let known = old.disks.remove(&key).ok_or_else(|| UNTRACKED.to_owned()).and_then(|mut disk| {
                if !disk.is_unchanged(&volume, witness.as_ref()) {
                    disk.fold(&key, &recorded, &mut handover)?;
                }
                Ok(disk.bases)
            });
            let (mut bases, reason) =
                known.map_or_else(|reason| (Vec::new(), reason), |bases| (bases, UNTRACKED.to_owned()));
            bases.retain(|base| base.is_stored && vaults.contains(&base.storage));
            let changes = match bases.iter().find(|base| base.storage == storage) {
                Some(base) => Changes::Ranges { since: base.token.clone(), ranges: base.changed.extents() },
                None => Changes::Unknown(reason),
            };
            let (token, volume) = (random_id(), volume.to_string());
            bases.push(Base {
                storage: storage.to_owned(),
                token: token.clone(),
                is_stored: false,
                changed: Default::default(),
            });
            let watch = match witness {
                _ if is_watched => Watch::Bitmap(id.clone()),
                Some(witness) => Watch::Idle(witness),
                None => Watch::Lost(NO_WITNESS.to_owned()),
            };
            new.disks.insert(key.clone(), Disk { volume: volume.clone(), watch, bases });
            increments.insert(key, Increment { volume, token: Some(token), changes });
        }
        self.save(vmid, &new).await;
        if let Some(vm) = &vm
            && let Err(error) = bitmaps::keep_only(vm, &id).await
        {
            warn(vmid, &error);
        }
        Ok(increments)
    }

    /// Makes the backup with these tokens the base of the next one to its storage.
    pub async fn confirm(&self, vmid: Vmid, tokens: &[&str]) {
        let (mut state, _guard) = self.open(vmid).await;
        for Disk { bases, .. } in state.disks.values_mut() {
            if let Some(index) = bases.iter().position(|base| tokens.contains(&base.token.as_str())) {
                let stored = Base { is_stored: true, ..bases.remove(index) };
                bases.retain(|base| base.storage != stored.storage);
                bases.push(stored);
            }
        }
        self.save(vmid, &state).await;
    }

    /// Drops all knowledge of a VM's changes.
    pub async fn forget(&self, vmid: Vmid) {
        let _guard = self.open(vmid).await.1;
        self.save(vmid, &State::default()).await;
    }

    /// Continues the tracking in a QEMU that has not run the guest yet. With `loads_memory`, it is about to load a saved state.
    pub async fn launched(&self, vm: &Vm, config: &VmConfig, loads_memory: bool) {
        let (mut state, _guard) = self.open(vm.vmid).await;
        if state.disks.is_empty() {
            return;
        }
        if vm.run_state().incoming.is_some() || self.vaults().await.is_empty() {
            return self.save(vm.vmid, &State::default()).await;
        }
        let (drives, mut unchanged) = (drives(config), Vec::new());
        for (key, disk) in state.disks.iter_mut().filter(|(_, disk)| matches!(disk.watch, Watch::Idle(_))) {
            match drives.get(key) {
                // Its witness shows whether the VM writes to it under another key.
                None => {}
                Some(_) if loads_memory => disk.lose(LOADED),
                Some(volume) if disk.is_unchanged(volume, self.witness(volume).await.as_ref()) => {
                    unchanged.push(key.clone())
                }
                Some(_) => disk.lose(CHANGED),
            }
        }
        let id = random_id();
        match Self::watch(vm, &id, unchanged.iter()).await {
            Ok(keys) => {
                for (_, disk) in state.disks.iter_mut().filter(|(key, _)| keys.contains(key)) {
                    disk.watch = Watch::Bitmap(id.clone());
                }
            }
            Err(error) => {
                warn(vm.vmid, &error);
                state.disks.clear();
            }
        }
        self.save(vm.vmid, &state).await;
    }

    /// Runs `resume`, which lets a migrated VM run on this node for the first time, and continues the tracking.
    pub async fn arrive<T>(
        &self,
        vm: &Vm,
        config: &VmConfig,
        migration: &str,
        resume: impl Future<Output = T>,
    ) -> T {
        // In a repeated request, the guest may have written already.
        if self.vaults().await.is_empty() || vm.query_status().await.is_err() || vm.status() != "paused" {
            return resume.await;
        }
        let mut drives = drives(config);
        let watched = Self::watch(vm, migration, drives.keys()).await;
        // The file is written afterwards, because the guest is down until then.
        let resumed = resume.await;
        match watched {
            Ok(keys) => {
                drives.retain(|key, _| keys.contains(key));
                let arrived = |(key, volume): (String, VolumeId)| {
                    let watch = Watch::Arrived(migration.to_owned());
                    (key, Disk { volume: volume.to_string(), watch, bases: Vec::new() })
                };
                let _guard = self.open(vm.vmid).await.1;
                self.save(vm.vmid, &State { disks: drives.into_iter().map(arrived).collect() }).await;
            }
            Err(error) => warn(vm.vmid, &error),
        }
        resumed
    }

    /// Keeps the changes of a VM whose QEMU has exited. The caller has not released its lease yet, so no other node writes.
    pub async fn exited(&self, vm: &Vm) {
        let Some(recorded) = bitmaps::take_last(vm).await else { return };
        let (vmid, (mut state, _guard)) = (vm.vmid, self.open(vm.vmid).await);
        let (mut handover, mut departed) = (self.handover(vmid, &state).await, BTreeMap::new());
        // Another QEMU may have the disks from the end of the transfer on.
        let has_left = matches!(vm.status().as_str(), "postmigrate" | "finish-migrate");
        let migration = timeout(STEP_TIMEOUT, self.committed_migration(vmid)).await.unwrap_or(Err(()));
        let stays = !has_left && migration == Ok(None);
        for (key, disk) in state.disks.iter_mut().filter(|(_, disk)| !matches!(disk.watch, Watch::Idle(_))) {
            match (disk.fold(key, &recorded, &mut handover), disk.volume.parse::<VolumeId>()) {
                (Err(reason), _) => disk.lose(reason),
                (Ok(()), Ok(volume)) if stays => match self.witness(&volume).await {
                    Some(witness) => disk.watch = Watch::Idle(witness),
                    None => disk.lose(NO_WITNESS),
                },
                (Ok(()), _) => drop(departed.insert(key.clone(), std::mem::take(&mut disk.bases))),
            }
        }
        if !stays {
            state.disks.clear();
        }
        self.save(vmid, &state).await;
        if let Ok(Some(migration)) = migration
            && !departed.is_empty()
            && let Ok(Err(error)) =
                timeout(STEP_TIMEOUT, Handover { migration, disks: departed }.publish(&self.registry, vmid))
                    .await
        {
            warn(vmid, &error);
        }
    }

    /// The ID of the migration that has moved a VM away from this node; an error if that is unknown.
    async fn committed_migration(&self, vmid: Vmid) -> Result<Option<String>, ()> {
        let file = self.registry.store.get(&migration::Record::path(vmid.get())).await.map_err(drop)?;
        let Some(file) = file else { return Ok(None) };
        let record = migration::Record::of_guest(vmid.get(), &file.content).map_err(drop)?;
        let is_committed = |record: &migration::Record| {
            record.source == self.registry.node && record.state == migration::State::Committed
        };
        Ok(record.filter(is_committed).map(|record| record.id))
    }
}
