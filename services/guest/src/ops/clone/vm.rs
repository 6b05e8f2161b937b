//! `qm clone`: a full clone from a point-in-time view of a VM's disks, or a linked clone of a template's base images.

use std::{collections::BTreeMap, sync::Arc};

use guest_core::archive::config::{self, ArchivedConfig};
use guestd_volumes::{block::writer::Target, has_linked_clones, has_native_snapshots};
use quorate_client::Priority;
use quorate_daemon::clock::now;
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        drive::Slot,
        keys,
        references::{self, Disk},
        state_disk::{TPM, TPM_COPY},
        volume::Format,
    },
    syntax::property,
};
use quorate_proto::guest::v1::{CloneGuestRequest, CloneMode};
use quorate_storage::{Image, Source as ImageSource};
use quorate_types::{GuestKind, Vmid};
use tokio::sync::OwnedMutexGuard;

use crate::{
    checks::{access::Access, firewall},
    engine::{self, Reservation},
    error::Error,
    ops::{
        backup::{
            vm::{Output, disk_bytes, log_omitted, read_disks},
            vma_writer::{CopyError, Source, Throttle, read_disk},
        },
        cloud_init::restore_cloud_init_drive,
        configure::vm::mac_prefix,
        disk::{
            self,
            copy::{format_of_copy, requested_format},
            needs_base_images,
            templates::make_template_holding_lock,
        },
        migrate::mobility,
        restore::{
            vm::{Volumes, storage_for, with_volumes},
            vma_reader::write_volume,
        },
        snapshot,
    },
    registry::{
        Guests,
        config::check_lock,
        vmid::{self, with_vmid},
    },
    task::{ProgressSink, Task},
};

/// The config lock of the source of a full clone.
const LOCK: &str = "clone";
/// The directory that takes what a running VM overwrites during its clone, if its disks are not files.
const SCRATCH: &str = "var/tmp";

/// A clone whose source cannot change.
struct Cloner<'a> {
    guests: &'a Arc<Guests>,
    request: &'a CloneGuestRequest,
    progress: &'a ProgressSink,
    /// The source's task; `None` for a linked clone.
    task: Option<&'a Task>,
    /// The configuration that is cloned.
    original: &'a VmConfig,
    access: Access,
}

/// Clones a VM, and returns the clone's VMID and whether it is full or linked. Calls `on_full` before a full clone's first event.
pub(crate) async fn clone_vm(
    guests: &Arc<Guests>,
    progress: &ProgressSink,
    request: &CloneGuestRequest,
    access: Access,
    on_full: impl FnOnce(),
) -> Result<(Vmid, CloneMode), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    requested_format(&request.format)?;
    for (key, value) in [("name", &request.name), ("description", &request.description)] {
        if !value.is_empty() {
            keys::check(key, value)?;
        }
    }
    let linked = match request.mode() {
        CloneMode::Linked | CloneMode::Auto => clone_linked(guests, progress, vmid, request, access).await?,
        CloneMode::Full | CloneMode::Unspecified => None,
    };
    let (new_vmid, mode) = match linked {
        Some(new_vmid) => (new_vmid, CloneMode::Linked),
        None => {
            on_full();
            (clone_full(guests, progress, vmid, request, access).await?, CloneMode::Full)
        }
    };
    guests.cluster_log(Priority::Info, format!("guest {new_vmid} was cloned from guest {vmid}")).await;
    mobility::hand_over_clone(guests, new_vmid, &request.target).await?;
    Ok((new_vmid, mode))
}

/// `None` if the clone has to be a full one and the request permits that.
///
/// It takes a moment, so it holds the template's guest lock instead of a config lock: concurrent clones queue.
async fn clone_linked(
    guests: &Arc<Guests>,
    progress: &ProgressSink,
    vmid: Vmid,
    request: &CloneGuestRequest,
    access: Access,
) -> Result<Option<Vmid>, Error> {
    let _guest_lock = guests.lock_guest(vmid).await;
    let mut original = guests.load_latest_vm_config(vmid).await?.config;
    let is_unprepared = needs_base_images(vmid, &original);
    let storages = guests.storages.storage_config().await?;
    let unlinkable = references::active(&original).into_iter().find(|one| {
        let is_disk = one.is_attached() && !one.is_cdrom && Slot::of(&one.key).is_some();
        is_disk && one.volume().is_some_and(|volume| !has_linked_clones(&storages, volume))
    });
    let obstacle = if !original.flag("template") {
        Some(format!("VM {vmid} is not a template; run 'qm template {vmid}'"))
    } else if [&request.storage, &request.format, &request.snapshot].iter().any(|field| !field.is_empty()) {
        Some("a storage, a format or a snapshot is given; omit it".to_owned())
    } else if is_unprepared && original.snapshots().next().is_some() {
        Some("the template has snapshots".to_owned())
    } else {
        unlinkable.map(|disk| format!("{disk} is on thick LVM; move it to another storage"))
    };
    match obstacle {
        Some(reason) if request.mode() == CloneMode::Linked => {
            let reason = format!("cannot create a linked clone: {reason}, or create a full clone");
            return Err(Error::InvalidField { field: "mode", reason });
        }
        Some(_) => return Ok(None),
        None => {}
    }
    access.check_clone(vmid, &original)?;
    // A backup or a full clone only reads the base images.
    check_lock(vmid, &original, !is_unprepared && matches!(original.lock(), Some(LOCK | "backup")))?;
    if is_unprepared {
        // A restore, a migration or `qm set` has given the template ordinary volumes.
        original = make_template_holding_lock(guests, vmid).await?;
    }
    Cloner { guests, request, progress, task: None, original: &original, access }.run().await.map(Some)
}

async fn clone_full(
    guests: &Arc<Guests>,
    progress: &ProgressSink,
    vmid: Vmid,
    request: &CloneGuestRequest,
    access: Access,
) -> Result<Vmid, Error> {
    let _turn = wait_for_turn(guests, vmid, request.new_vmid).await?;
    let task = Task::begin(guests, vmid, progress.clone())?;
    let cloned = async {
        let current = engine::lock_to_read(guests, &task.operation, GuestKind::Vm, LOCK, None).await?;
        let original = state_to_clone(vmid, &current, &request.snapshot)?;
        access.check_clone(vmid, &original)?;
        Cloner { guests, request, progress, task: Some(&task), original: &original, access }.run().await
    };
    task.run(cloned).await
}

/// Queues a clone that locks its source behind the others of the same template. `None` for any other source, whose second
/// clone fails at once. Hold the result until the source's task has ended.
pub(crate) async fn wait_for_turn(
    guests: &Guests,
    vmid: Vmid,
    new_vmid: u32,
) -> Result<Option<OwnedMutexGuard<()>>, Error> {
    if !guests.load_config(vmid).await?.config.flag("template") {
        return Ok(None);
    }
    let queue = guests.clone_queue(vmid);
    if let Ok(turn) = queue.clone().try_lock_owned() {
        return Ok(Some(turn));
    }
    if let Ok(new_vmid) = Vmid::try_from(new_vmid)
        && let Some(placement) = guests.placement(new_vmid).await?
    {
        return Err(Error::GuestExists { vmid: new_vmid.get(), node: placement.node });
    }
    quorate_task::accept();
    let turn = quorate_task::cancellation().run_until_cancelled(queue.lock_owned()).await;
    turn.map(Some).ok_or(Error::Cancelled(vmid.get()))
}

/// The current configuration, or that of a snapshot.
fn state_to_clone(vmid: Vmid, current: &VmConfig, name: &str) -> Result<VmConfig, Error> {
    if name.is_empty() {
        return Ok(current.clone());
    }
    let unknown = || Error::SnapshotUnknown { vmid: vmid.get(), name: name.to_owned() };
    let mut snapshot = current.snapshot(name).ok_or_else(unknown)?;
    snapshot::vm::native::check_complete(name, &snapshot)?;
    snapshot.set("description", current.get("description").unwrap_or_default());
    snapshot.remove("vmstate");
    if let (Some(copy), Some(line)) = (snapshot.remove(TPM_COPY), snapshot.get(TPM)) {
        let is_volume = |key: Option<&str>| matches!(key, None | Some("file" | "volume"));
        let line = property::replace_values(line, |part| is_volume(part.key).then(|| copy.clone()));
        snapshot.set(TPM, &line);
    }
    Ok(snapshot)
}

/// `Copy-of-NAME`, or `Copy-of-VM-VMID` if that is not a valid name.
fn default_name(vmid: Vmid, original: &VmConfig) -> String {
    let name = original.get("name").map(|name| format!("Copy-of-{name}"));
    name.filter(|name| keys::check("name", name).is_ok()).unwrap_or_else(|| format!("Copy-of-VM-{vmid}"))
}

impl Cloner<'_> {
    async fn run(&self) -> Result<Vmid, Error> {
        mobility::check_clone_target(self.guests, self.original, &self.request.storage, &self.request.target)
            .await?;
        let (vmid, ()) =
            with_vmid(self.guests, self.request.new_vmid, |new_vmid| self.create(new_vmid)).await?;
        for warning in vmid::inherited(self.guests, vmid).await {
            self.progress.log(warning);
        }
        Ok(vmid)
    }

    async fn create(&self, new_vmid: Vmid) -> Result<(), Error> {
        let guests = self.guests;
        // Before the reservation takes that guest's lock, which this or another linked clone may hold.
        if let Some(placement) = guests.placement(new_vmid).await? {
            return Err(Error::GuestExists { vmid: new_vmid.get(), node: placement.node });
        }
        self.access.check_vmid(guests, new_vmid).await?;
        let clone_task = Task::begin(guests, new_vmid, ProgressSink::new(|_| ()))?;
        let committed = async {
            let reservation =
                Reservation::new(guests, &clone_task.operation, GuestKind::Vm, false, &self.request.pool)
                    .await?;
            let config = self.configure(&clone_task, new_vmid).await?;
            let rules = firewall::rules(guests, Vmid::try_from(self.request.vmid)?).await?;
            reservation.with_rules(rules).commit(&config, &[]).await
        };
        clone_task.run(committed).await
    }

    /// Creates the volumes, and returns the clone's configuration.
    async fn configure(&self, clone_task: &Task, new_vmid: Vmid) -> Result<VmConfig, Error> {
        let Self { guests, request, progress, .. } = *self;
        let vmid = Vmid::try_from(request.vmid)?;
        let original = self.original;
        let disks =
            guests.storages.disks(original, |one| !one.is_cloudinit(), "detach it before cloning").await?;
        log_omitted(progress, original, &disks, "the clone");
        let archived = ArchivedConfig::parse_own(&config::to_archive(original, &disks))
            .map_err(|source| Error::ConfigSyntax { vmid: vmid.get(), source })?;
        archived.remarks.iter().for_each(|remark| progress.log(remark));
        let mut volumes = Volumes::new();
        for disk in &disks {
            let created = self.create_volume(clone_task, disk).await;
            volumes.insert(disk.key.clone(), created.map_err(Error::about_key(&disk.key))?);
        }
        match self.task {
            Some(task) if request.snapshot.is_empty() && guests.vm(vmid).is_some() => {
                self.copy_together(task, &disks, &volumes).await?
            }
            task => self.copy_each(task.unwrap_or(clone_task), &disks, &volumes).await?,
        }
        let mut config = with_volumes(vmid, &archived, &volumes)?;
        restore_cloud_init_drive(guests, new_vmid, &mut config, &request.storage).await?;
        config.remove("template");
        renew_creation_time(&mut config, now());
        config::make_unique(&mut config, mac_prefix(guests).await?.as_deref(), rand::random)?;
        let name = if request.name.is_empty() { default_name(vmid, original) } else { request.name.clone() };
        config.set("name", &name);
        if !request.description.is_empty() {
            config.set("description", &request.description);
        }
        Ok(config)
    }

    /// The clone's volume for a disk, with its size: an overlay, or an empty volume for the copy.
    async fn create_volume(&self, clone_task: &Task, disk: &Disk) -> Result<(VolumeId, u64), Error> {
        let Self { guests, request, progress, .. } = *self;
        let is_linked = self.task.is_none();
        // The volume may have been resized since the snapshot.
        let bytes = match request.snapshot.is_empty() || disk.key == TPM {
            true => disk_bytes(guests, disk).await?,
            false => self.open_source(disk).await?.virtual_bytes,
        };
        if self.links(disk) {
            let volume = guests.volumes.link(&clone_task.operation, &disk.volume).await?;
            progress.log(format!("{}: linked as {volume}", disk.key));
            return Ok((volume, bytes));
        }
        // All files of a linked clone are qcow2, so that it can have snapshots.
        let wanted = if is_linked { Some(Format::Qcow2) } else { requested_format(&request.format)? };
        let format = format_of_copy(self.original, disk, bytes, wanted);
        let storage = storage_for(guests, &request.storage, disk.volume.storage()).await?;
        let format = if request.format.is_empty() {
            guests.storages.format_on(&storage, format).await?
        } else {
            format
        };
        let (volume, _) =
            guests.volumes.allocate_in(&clone_task.operation, &storage, bytes, Some(format)).await?;
        progress.log(format!("{}: {bytes} bytes to {volume}", disk.key));
        Ok((volume, bytes))
    }

    /// Whether a disk is linked and not copied. The UEFI and TPM state is small, and always copied.
    fn links(&self, disk: &Disk) -> bool {
        self.task.is_none() && disk.volume.is_base() && Slot::of(&disk.key).is_some()
    }

    /// Copies the disks of a running VM as of one point in time.
    async fn copy_together(&self, task: &Task, disks: &[Disk], volumes: &Volumes) -> Result<(), Error> {
        let vmid = Vmid::try_from(self.request.vmid)?;
        let mut targets = BTreeMap::new();
        for (key, (volume, bytes)) in volumes {
            targets.insert(key.clone(), (*bytes, self.guests.volumes.write_target(volume).await?));
        }
        let throttle =
            Throttle::new(task.cancelled.clone(), task.counters.clone(), self.request.bytes_per_second);
        let work = move |sources| copy_disks(targets, sources, throttle);
        let scratch = self.guests.root.as_path().join(SCRATCH);
        std::fs::create_dir_all(&scratch).map_err(Error::file(&scratch))?;
        let storages = volumes.values().map(|(volume, _)| volume.storage().to_owned()).collect();
        let output = Output { directory: &scratch, storages };
        read_disks(self.guests, task, vmid, self.guests.vm(vmid), disks, output, work).await
    }

    /// Opens a disk as of the requested snapshot, or else as it is.
    async fn open_source(&self, disk: &Disk) -> Result<Image, Error> {
        let name = self.request.snapshot.as_str();
        let (all, storages) =
            (references::active(self.original), self.guests.storages.storage_config().await?);
        // A snapshot leaves read-only disks out, and keeps a raw TPM state as a volume of its own.
        let is_read_only = all.iter().any(|one| one.key == disk.key && one.is_read_only);
        let is_raw_tpm = disk.key == TPM && disk.volume.format() == Format::Raw;
        let is_plain = is_read_only || is_raw_tpm && !has_native_snapshots(&storages, &disk.volume);
        match name.is_empty() || is_plain {
            true => Ok(self.guests.volumes.check_volume(&disk.volume).await?),
            false => Ok(self.guests.volumes.open_snapshot(&disk.volume, name).await?),
        }
    }

    /// Copies disks that cannot change: those of a stopped VM or a snapshot, and those of a template that are not linked.
    async fn copy_each(&self, task: &Task, disks: &[Disk], volumes: &Volumes) -> Result<(), Error> {
        for disk in disks {
            let Some((volume, _)) = volumes.get(&disk.key).filter(|_| !self.links(disk)) else { continue };
            let source = ImageSource::of_volume(self.open_source(disk).await?);
            let copy = disk::copy::fill(self.guests, task, source, volume, self.request.bytes_per_second);
            let copied = self
                .guests
                .storages
                .watch_storages([disk.volume.storage().to_owned()].into(), copy)
                .await
                .map_err(Error::from)
                .flatten();
            copied.map_err(Error::about_key(&disk.key))?;
        }
        Ok(())
    }
}

/// Backups prune no archive from before the `ctime` in `meta`. The QEMU version there stays, as it selects the hardware.
fn renew_creation_time(config: &mut VmConfig, seconds: u64) {
    let Some(meta) = config.get("meta") else { return };
    let meta =
        property::replace_values(meta, |part| (part.key == Some("ctime")).then(|| seconds.to_string()));
    config.set("meta", &meta);
}

fn copy_disks(
    mut targets: BTreeMap<String, (u64, Target)>,
    sources: Vec<(String, Source)>,
    mut throttle: Throttle,
) -> Result<(), CopyError> {
    throttle.set_total(targets.values().map(|(bytes, _)| bytes).sum());
    for (key, source) in sources {
        let Some((bytes, target)) = targets.remove(&key) else { continue };
        write_volume(&key, target, |disk| {
            read_disk(source, &key, bytes, |offset, length, data| {
                if !data.is_empty() {
                    disk.write(offset, data).map_err(|error| CopyError::Disk(key.clone(), error))?;
                }
                throttle.advance(length, data.len() as u64)
            })
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_has_its_own_creation_time_and_the_qemu_version_of_its_source() {
        let mut config = VmConfig::parse(b"meta: creation-qemu=8.1.5,ctime=1\n").unwrap();
        renew_creation_time(&mut config, 2);
        assert_eq!(config.get("meta"), Some("creation-qemu=8.1.5,ctime=2"));
    }
}
