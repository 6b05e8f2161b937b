//! `qm clone`: a full clone from a point-in-time view of a VM's disks, or a linked clone of a template's base images.

use std::{collections::BTreeMap, sync::Arc};

use guest_core::archive::config::{self, ArchivedConfig};
use guestd_backup::{
    Throttle,
    archive::{
        vma_reader::write_volume,
        vma_writer::{Source, read_disk},
    },
};
use guestd_registry::task::ProgressSink;
use guestd_volumes::{block::writer::Target, has_linked_clones, has_native_snapshots};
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
use quorate_proto::guest::v1::CloneGuestRequest;
use quorate_storage::Image;
use quorate_types::{GuestKind, Vmid};

use super::sequence::{Cloner, check_before_conversion, may_link};
use crate::{
    admit::{Caller, Intent, admit},
    checks::access::Access,
    error::{CopyError, Error},
    guests::{Guests, Task},
    ops::{
        backup::vm::{Input, Output, disk_bytes, log_omitted, read_disks},
        cloud_init::restore_cloud_init_drive,
        configure::vm::mac_prefix,
        disk::{
            copy::{copy_volume, format_of_copy, requested_format},
            needs_base_images, templates,
        },
        restore::vm::{Volumes, renew_creation_time, storage_for},
    },
};

/// The directory that takes what a running VM overwrites during its clone, if its disks are not files.
const SCRATCH: &str = "var/tmp";

/// `None` if the clone has to be a full one and the request permits that.
///
/// It takes a moment, so it holds the template's guest lock instead of a config lock: concurrent clones queue.
pub(super) async fn clone_linked(
    guests: &Arc<Guests>,
    progress: &ProgressSink,
    vmid: Vmid,
    request: &CloneGuestRequest,
    access: Access,
) -> Result<Option<Vmid>, Error> {
    // Whether the config lock is an obstacle depends on the kind of clone, which is not known yet.
    let mut guest = admit(guests, (vmid, GuestKind::Vm), Intent::Configure, Caller::user(true)).await?;
    let original = &guest.config;
    let is_unprepared = needs_base_images(vmid, original);
    let storages = guests.storages.storage_config().await?;
    let unlinkable = references::active(original).into_iter().find(|one| {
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
    if !may_link(request, obstacle)? {
        return Ok(None);
    }
    access.check_clone(GuestKind::Vm, vmid, original)?;
    guest.widen(if is_unprepared { Intent::Convert } else { Intent::LinkDisks }, Caller::USER).await?;
    if is_unprepared {
        check_before_conversion(guests, request, access).await?;
        // A restore, a migration or `qm set` has given the template ordinary volumes.
        templates::convert(&mut guest).await?;
    }
    let (kind, original) = (GuestKind::Vm, &guest.config);
    Cloner { guests, kind, request, progress, task: None, is_linked: true, original, access }
        .run()
        .await
        .map(Some)
}

/// Turns the section of a snapshot into the configuration that is cloned.
pub(super) fn state_of_snapshot(current: &VmConfig, mut snapshot: VmConfig) -> VmConfig {
    snapshot.set("description", current.get("description").unwrap_or_default());
    snapshot.remove("vmstate");
    if let (Some(copy), Some(line)) = (snapshot.remove(TPM_COPY), snapshot.get(TPM)) {
        let is_volume = |key: Option<&str>| matches!(key, None | Some("file" | "volume"));
        let line = property::replace_values(line, |part| is_volume(part.key).then(|| copy.clone()));
        snapshot.set(TPM, &line);
    }
    snapshot
}

/// `Copy-of-NAME`, or `Copy-of-VM-VMID` if that is not a valid name.
fn default_name(vmid: Vmid, original: &VmConfig) -> String {
    let name = original.get("name").map(|name| format!("Copy-of-{name}"));
    name.filter(|name| keys::check("name", name).is_ok()).unwrap_or_else(|| format!("Copy-of-VM-{vmid}"))
}

impl Cloner<'_> {
    /// Creates the volumes, and returns the clone's configuration.
    pub(super) async fn copy_vm(&self, clone_task: &Task, new_vmid: Vmid) -> Result<VmConfig, Error> {
        let Self { guests, request, progress, .. } = *self;
        let vmid = Vmid::try_from(request.vmid)?;
        let original = self.original;
        let disks =
            guests.storages.disks(original, |one| !one.is_cloudinit(), "detach it before cloning").await?;
        log_omitted(progress, original, |one| disks.iter().any(|disk| disk.key == one.key), "the clone");
        let archived =
            ArchivedConfig::parse_own(&config::to_archive(original, &disks)).map_err(Error::syntax(vmid))?;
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
        let mut config = archived.with_volumes(&volumes).map_err(Error::setting(vmid))?;
        restore_cloud_init_drive(guests, new_vmid, &mut config, &request.storage).await?;
        renew_creation_time(&mut config, now());
        config::make_unique(&mut config, mac_prefix(guests).await?.as_deref(), rand::random)?;
        config.set("name", &default_name(vmid, original));
        Ok(config)
    }

    /// The clone's volume for a disk, with its size: an overlay, or an empty volume for the copy.
    async fn create_volume(&self, clone_task: &Task, disk: &Disk) -> Result<(VolumeId, u64), Error> {
        let Self { guests, request, progress, is_linked, .. } = *self;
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
        let format = format_of_copy(disk, wanted);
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
        self.is_linked && disk.volume.is_base() && Slot::of(&disk.key).is_some()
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
        let work = move |sources, ()| copy_disks(targets, sources, throttle);
        let scratch = self.guests.root.as_path().join(SCRATCH);
        std::fs::create_dir_all(&scratch).map_err(Error::file(&scratch))?;
        let storages = volumes.values().map(|(volume, _)| volume.storage().to_owned()).collect();
        let output = Output { directory: &scratch, storages };
        let input = Input { vmid, vm: self.guests.vm(vmid), disks, host_disks: &[] };
        read_disks(self.guests, task, input, output, async {}, work).await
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
            let source = (&disk.volume, self.open_source(disk).await?);
            let copied = copy_volume(self.guests, task, source, volume, self.request.bytes_per_second).await;
            copied.map_err(Error::about_key(&disk.key))?;
        }
        Ok(())
    }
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
