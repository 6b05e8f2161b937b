//! Snapshots: the state of a guest's disks, and of its memory if that is wanted, inside of its qcow2 files.
//!
//! In the configuration a snapshot is a section with what was in effect; `vmstate` names the volume that has the memory as well.
//! The state of a TPM is a raw file, so a snapshot keeps a copy of it in the volume `tpmsnapshot`.
//! On LVM-thin, ZFS and RBD, the storage takes the snapshots ([`native`]), and the [`memory`] gets a volume of its own.
//!
//! The operations run in [`crate::engine::run_locked`].

mod memory;
pub(crate) mod native;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use engine_core::Phase;
use guest_core::{archive::config::renew_generation, command_line::Running};
use guestd_qemu::{agent, vm::Vm};
use guestd_volumes::{has_native_snapshots, state_file};
use quorate_client::Priority;
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::guest::{
    VmConfig, VolumeId, cloud_init,
    config::ROLLBACK_LOCK,
    drive::Slot,
    keys::KeyError,
    references::{self, Disk, Reference},
    state_disk::{TPM, TPM_COPY},
    volume::Format,
};
use quorate_proto::guest::v1::Snapshot;
use quorate_storage::SnapshotAction;
use quorate_types::Vmid;
use serde_json::{Value, json};

use self::native::{check_native_rollback, delete_native_snapshots};
use crate::{
    engine::{self, Operation},
    error::{Error, VmError, VolumeError},
    ops::{
        backup::stop_mode::record_restart,
        disk::{check_not_template, templates},
        power::{
            life_cycle::{self, StartOptions},
            through_ha,
            vm::check_rollback,
        },
    },
    registry::{Guests, LoadedConfig, config::check_lock},
};

/// The longest name. Source: qm.conf.
const NAME_MAX: usize = 40;
/// Pause between two looks at a job of QEMU's.
const JOB_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Keys that a snapshot has beside those of its guest.
const SNAPSHOT_KEYS: [&str; 4] = ["snaptime", "vmstate", "snapstate", TPM_COPY];
/// How long QEMU may take to save or load memory. It responds to nothing meanwhile.
const JOB_TIMEOUT: Duration = Duration::from_secs(3600);

pub(crate) fn check_name(name: &str) -> Result<(), Error> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let fits = name.len() <= NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.bytes().all(plain);
    if fits && !matches!(name.to_ascii_lowercase().as_str(), "pending" | "current") {
        return Ok(());
    }
    let reason = format!(
        "invalid snapshot name '{name}': expected a letter, then letters, digits, '-' and '_', at most {NAME_MAX} characters"
    );
    Err(Error::InvalidField { field: "name", reason })
}

pub(crate) fn find_snapshot(vmid: Vmid, config: &VmConfig, name: &str) -> Result<VmConfig, Error> {
    // Sections such as `special:cloudinit` are not snapshots.
    config
        .snapshot(name)
        .filter(|_| !name.contains(':'))
        .ok_or_else(|| Error::SnapshotUnknown { vmid: vmid.get(), name: name.to_owned() })
}

/// Rejects disks that cannot keep a snapshot.
fn check_formats<'a>(vmid: Vmid, disks: impl IntoIterator<Item = &'a Disk>) -> Result<(), Error> {
    let unable = disks.into_iter().filter(|disk| disk.volume.format() != Format::Qcow2);
    let disks: Vec<String> = unable.map(|disk| disk.key.clone()).collect();
    if disks.is_empty() { Ok(()) } else { Err(Error::SnapshotImpossible { vmid: vmid.get(), disks }) }
}

/// Whether a snapshot keeps a copy of this disk, instead of a snapshot inside it.
fn is_copied(disk: &Disk) -> bool {
    disk.key == TPM && disk.volume.format() == Format::Raw
}

/// The volume with a snapshot's copy of the TPM's state.
fn tpm_copy(snapshot: &VmConfig) -> Option<VolumeId> {
    snapshot.get(TPM_COPY)?.parse().ok()
}

/// The keys of the disks that a VM has open for writing; none if it is stopped.
async fn written_disks(vm: Option<&Vm>) -> Result<BTreeSet<String>, Error> {
    match vm {
        Some(vm) => Ok(vm.written_disks().await?),
        None => Ok(BTreeSet::new()),
    }
}

/// Whether a snapshot covers this volume: it does if the guest can change it.
fn is_covered(reference: &Reference) -> bool {
    !reference.is_read_only
}

/// Whether every snapshot has covered this disk. Those of earlier releases lack disks with `backup=0`, and UEFI and TPM state.
fn is_always_covered(disk: &Disk) -> bool {
    disk.is_backed_up && Slot::of(&disk.key).is_some()
}

/// The configuration that a rollback leads to. Volumes that the snapshot does not use stay, as `unusedN`.
pub(crate) fn rolled_back(now: &VmConfig, name: &str, snapshot: &VmConfig) -> VmConfig {
    let mut config = now.back_to(snapshot);
    SNAPSHOT_KEYS.iter().chain(&Running::KEYS).for_each(|key| drop(config.remove(key)));
    renew_generation(&mut config, rand::random());
    cloud_init::pending::record(now, &mut config);
    // The description of a snapshot is not that of its guest.
    config.set("description", now.get("description").unwrap_or_default());
    config.set("parent", name);
    config.remove("lock");
    // What was unused then may have been deleted since.
    for reference in references::active(snapshot).iter().filter(|one| one.is_unused()) {
        config.remove(&reference.key);
    }
    let former = references::active(now);
    former.iter().filter(|one| one.is_unused()).for_each(|one| config.set(&one.key, &one.text));
    references::drop_stale_unused(&mut config);
    references::keep_as_unused(&mut config, &former);
    config
}

/// Makes a snapshot.
pub(crate) async fn snapshot(
    guests: &Guests,
    operation: &Operation,
    name: &str,
    description: &str,
    memory: bool,
) -> Result<(), Error> {
    check_name(name)?;
    let vmid = operation.vmid();
    let mut loaded = guests.load_latest_vm_config(vmid).await?;
    check_lock(vmid, &loaded.config, false)?;
    if loaded.config.snapshot(name).is_some() {
        return Err(Error::SnapshotExists { vmid: vmid.get(), name: name.to_owned() });
    }
    check_not_template(vmid, &loaded.config)?;
    let disks = guests.storages.disks(&loaded.config, is_covered, "detach it to take a snapshot").await?;
    let storages = guests.storages.storage_config().await?;
    let is_native = |disk: &Disk| has_native_snapshots(&storages, &disk.volume);
    check_formats(vmid, disks.iter().filter(|disk| !is_copied(disk) && !is_native(disk)))?;
    for disk in &disks {
        templates::check_writable(guests, vmid, &disk.volume).await?;
        guests.volumes.check_volume(&disk.volume).await?;
    }
    let (native, disks): (Vec<Disk>, Vec<Disk>) = disks.into_iter().partition(is_native);
    let native: Vec<VolumeId> = native.into_iter().map(|disk| disk.volume).collect();
    let mut snapshot = loaded.config.without_sections();
    snapshot.set("description", description);
    snapshot.set("snaptime", &now().to_string());
    let vm = guests.vm(vmid);
    if let Some(key) = vm.as_ref().and_then(|vm| vm.transient_drives().pop()) {
        let reason = "a running VM with snapshot=1 cannot be snapshotted; stop it first";
        return Err(Error::setting(vmid)(KeyError::new(&key, reason)));
    }
    let written = written_disks(vm.as_deref()).await?;
    let (live, files): (Vec<Disk>, Vec<Disk>) =
        disks.into_iter().partition(|disk| written.contains(&disk.key));
    let mut unlisted = Vec::new();
    for disk in live.iter().chain(&files).filter(|disk| !is_copied(disk)) {
        if count_snapshots(guests, &disk.volume, name).await? > 0 {
            guests.volumes.volume_users().await?.check_snapshot(&disk.volume, vmid, name)?;
            unlisted.push(disk);
        }
    }
    // An older release may have left these keys of an earlier snapshot in the configuration.
    snapshot.remove(TPM_COPY);
    Running::default().write(&mut snapshot);
    if let Some(vm) = vm.as_ref().filter(|_| memory) {
        let state = match (live.first(), native.first()) {
            (Some(first), _) => first.volume.clone(),
            (None, Some(first)) => memory::name_volume(guests, vmid, first, name).await?,
            (None, None) => {
                return Err(Error::SnapshotImpossible { vmid: vmid.get(), disks: Vec::new() });
            }
        };
        snapshot.set("vmstate", &state.to_string());
        vm.running().await?.write(&mut snapshot);
    }
    native::prepare_snapshot(guests, operation, &mut loaded, (name, &snapshot), &native).await?;
    for disk in &unlisted {
        if delete_from_image(guests, vmid, &loaded.config, (&disk.volume, name), false).await? {
            let message = format!("guest {vmid}: deleted an unlisted snapshot '{name}' from {}", disk.volume);
            guests.cluster_log(Priority::Warning, message).await;
        }
    }
    for disk in &files {
        if is_copied(disk) {
            let (copy, _) = guests
                .volumes
                .allocate_in(operation, disk.volume.storage(), state_file::STATE_BYTES, Some(Format::Raw))
                .await?;
            snapshot.set(TPM_COPY, &copy.to_string());
            guests
                .volumes
                .copy_state(&disk.volume, &guests.volumes.volume_path(&copy).await?, state_file::STATE_BYTES)
                .await?;
        } else {
            native::snapshot_volume(guests, &disk.volume, SnapshotAction::Create, name).await?;
        }
    }
    match &vm {
        _ if !native.is_empty() => {
            native::snapshot_together(guests, vm.as_deref(), (name, &snapshot), &native, &live).await
        }
        Some(vm) if memory => run_job(vm, "snapshot-save", name, &block_nodes(&live)).await,
        Some(vm) => snapshot_live_disks(guests, vm, name, &live).await,
        None => Ok(()),
    }?;
    loaded.config.set_snapshot(name, &snapshot);
    loaded.config.set("parent", name);
    engine::commit(guests, operation, &loaded, &loaded.config, &[]).await
}

/// Snapshots the disks of a running VM at one instant, with its file systems frozen if it has a guest agent.
async fn snapshot_live_disks(guests: &Guests, vm: &Vm, name: &str, disks: &[Disk]) -> Result<(), Error> {
    let message = agent::freeze(vm).await;
    let taken = snapshot_qcow2_disks(vm, name, disks).await;
    agent::thaw(vm).await;
    if let Some(message) = message {
        guests.cluster_log(Priority::Info, format!("guest {}: snapshot '{name}': {message}", vm.vmid)).await;
    }
    taken
}

/// The snapshots of a guest from the oldest to the newest, and the one from which its present state comes.
pub(crate) async fn snapshots(guests: &Guests, vmid: Vmid) -> Result<(Vec<Snapshot>, String), Error> {
    let config = guests.load_config(vmid).await?.config;
    let mut found: Vec<Snapshot> = config
        .snapshots()
        .map(|(name, snapshot)| Snapshot {
            name: name.to_owned(),
            parent: snapshot.get("parent").unwrap_or_default().to_owned(),
            time: snapshot.number("snaptime", 0),
            description: snapshot.get("description").unwrap_or_default().to_owned(),
            with_memory: snapshot.get("vmstate").is_some(),
        })
        .collect();
    found.sort_by_key(|snapshot| snapshot.time);
    Ok((found, config.get("parent").unwrap_or_default().to_owned()))
}

/// Removes a snapshot.
pub(crate) async fn delete_snapshot(
    guests: &Guests,
    operation: &Operation,
    name: &str,
    force: bool,
) -> Result<(), Error> {
    let vmid = operation.vmid();
    let loaded = guests.load_latest_vm_config(vmid).await?;
    check_lock(vmid, &loaded.config, false)?;
    let snapshot = find_snapshot(vmid, &loaded.config, name)?;
    if !force {
        delete_from_images(guests, vmid, &loaded.config, (name, &snapshot), true).await?;
    }
    let copies = memory::volume_of(&snapshot).into_iter().chain(tpm_copy(&snapshot)).collect();
    native::commit_deletion(guests, operation, loaded, (name, snapshot), copies, force).await
}

/// Deletes an incomplete snapshot of a VM or a container from its volumes, and its section from `loaded`.
pub(crate) async fn erase_snapshot(
    guests: &Guests,
    vmid: Vmid,
    loaded: &mut LoadedConfig,
    name: &str,
    force: bool,
) -> Result<(), Error> {
    let snapshot = find_snapshot(vmid, &loaded.config, name)?;
    let unless_forced = |error| if force { Ok(()) } else { Err(error) };
    delete_from_images(guests, vmid, &loaded.config, (name, &snapshot), false)
        .await
        .or_else(unless_forced)?;
    delete_native_snapshots(guests, vmid, name, &snapshot, false).await.or_else(unless_forced)?;
    if let Some(vm) = guests.vm(vmid).filter(|_| memory::volume_of(&snapshot).is_some()) {
        memory::detach(&vm).await?;
    }
    remove_section(loaded, name, &snapshot);
    // Proxmox VE keeps the memory in a volume of its own.
    for state in references::active(&snapshot).iter().filter(|one| one.key == "vmstate") {
        let is_gone = match state.volume() {
            Some(_) if memory::volume_of(&snapshot).is_some() => true,
            Some(volume) => {
                matches!(guests.volumes.volume(volume).await, Err(VolumeError::VolumeUnknown(_)))
            }
            None => false,
        };
        if !is_gone {
            references::keep_as_unused(&mut loaded.config, [state]);
        }
    }
    Ok(())
}

/// Deletes a snapshot from its qcow2 images. It stays, with a warning, in a detached one that cannot be changed. A dry
/// run only checks.
async fn delete_from_images(
    guests: &Guests,
    vmid: Vmid,
    now: &VmConfig,
    (name, snapshot): (&str, &VmConfig),
    is_dry_run: bool,
) -> Result<(), Error> {
    let writable = |config| -> Vec<VolumeId> {
        let all = references::active(config);
        let covered = all.iter().filter(|one| one.is_attached() && is_covered(one));
        covered.filter_map(Reference::volume).map(VolumeId::without_base).collect()
    };
    let attached = writable(now);
    for volume in writable(snapshot).iter().filter(|volume| volume.format() == Format::Qcow2) {
        match delete_from_image(guests, vmid, now, (volume, name), is_dry_run).await {
            Err(error)
                if attached.contains(volume)
                    && !matches!(error, Error::Volume(VolumeError::VolumeReferenced { .. })) =>
            {
                return Err(error);
            }
            Ok(_) | Err(Error::Volume(VolumeError::VolumeUnknown(_))) => {}
            Err(_) if is_dry_run => {}
            Err(error) => {
                let message = format!("guest {vmid}: snapshot '{name}' stays in {volume}: {}", chain(&error));
                guests.cluster_log(Priority::Warning, message).await;
            }
        }
    }
    Ok(())
}

/// Deletes all snapshots of this name from a qcow2 image, oldest first, and returns whether there was one.
async fn delete_from_image(
    guests: &Guests,
    vmid: Vmid,
    now: &VmConfig,
    (volume, name): (&VolumeId, &str),
    is_dry_run: bool,
) -> Result<bool, Error> {
    let count = count_snapshots(guests, volume, name).await?;
    if count == 0 {
        return Ok(false);
    }
    check_not_template(vmid, now)?;
    templates::check_writable(guests, vmid, volume).await?;
    guests.volumes.volume_users().await?.check_snapshot(volume, vmid, name)?;
    let vm = guests.vm(vmid);
    let written = written_disks(vm.as_deref()).await?;
    let is_open = |one: &Reference| {
        written.contains(&one.key) && one.volume().map(VolumeId::without_base) == Some(volume.without_base())
    };
    let open = references::disks(now, is_open).unwrap_or_default();
    for _ in (0..count).filter(|_| !is_dry_run) {
        match vm.as_ref().zip(open.first()) {
            Some((vm, disk)) => {
                let arguments = json!({ "device": disk.block_node(), "name": name });
                vm.execute("blockdev-snapshot-delete-internal-sync", arguments).await?;
            }
            None => native::snapshot_volume(guests, volume, SnapshotAction::Delete, name).await?,
        }
    }
    Ok(true)
}

/// The disks that a rollback reverts. Fails, before anything is changed, if one of them cannot be reverted.
async fn disks_to_revert(
    guests: &Guests,
    vmid: Vmid,
    name: &str,
    snapshot: &VmConfig,
) -> Result<Vec<Disk>, Error> {
    native::check_complete(name, snapshot)?;
    let covered =
        guests.storages.disks(snapshot, is_covered, "this snapshot cannot be rolled back here").await?;
    let storages = guests.storages.storage_config().await?;
    let is_native = |disk: &Disk| has_native_snapshots(&storages, &disk.volume);
    check_formats(vmid, covered.iter().filter(|disk| is_always_covered(disk) && !is_native(disk)))?;
    if let Some(volume) = memory::volume_of(snapshot) {
        memory::check(guests, &volume).await?;
    }
    let mut disks = Vec::new();
    for disk in covered {
        let is_kept = match tpm_copy(snapshot).filter(|_| is_copied(&disk)) {
            Some(copy) => guests.volumes.check_volume(&copy).await.map(|_| true)?,
            None if is_native(&disk) => check_native_rollback(guests, &disk.volume, name).await?,
            None => {
                disk.volume.format() == Format::Qcow2
                    && count_snapshots(guests, &disk.volume, name).await? > 0
            }
        };
        if is_kept {
            templates::check_writable(guests, vmid, &disk.volume).await?;
            disks.push(disk);
        } else if is_always_covered(&disk) {
            let reason = format!("it has no snapshot '{name}'; nothing was rolled back");
            return Err(VolumeError::VolumeFailed { volume: disk.volume.to_string(), reason }.into());
        } else {
            let message =
                format!("guest {vmid}: snapshot '{name}' lacks {}, which is not rolled back", disk.key);
            guests.cluster_log(Priority::Error, message).await;
        }
    }
    let volumes: Vec<_> = disks.iter().map(|disk| disk.volume.clone()).collect();
    guests.volumes.check_no_overlays(&volumes).await?;
    Ok(disks)
}

/// Takes a guest back to a snapshot.
pub(crate) async fn roll_back(
    guests: &Arc<Guests>,
    operation: &Operation,
    name: &str,
    start: bool,
) -> Result<(), Error> {
    let vmid = operation.vmid();
    let mut loaded = guests.load_latest_vm_config(vmid).await?;
    native::check_rollback_lock(vmid, &loaded.config)?;
    let snapshot = find_snapshot(vmid, &loaded.config, name)?;
    check_not_template(vmid, &loaded.config)?;
    let disks = disks_to_revert(guests, vmid, name, &snapshot).await?;
    let mut next = rolled_back(&loaded.config, name, &snapshot);
    let has_memory = snapshot.get("vmstate").is_some() && !memory::is_foreign(&snapshot);
    let resumed = Running::read(&snapshot).filter(|_| has_memory);
    if start || has_memory {
        check_rollback(guests, vmid, &loaded.config, &next, resumed.clone()).await?;
    }
    let for_ha = (start || has_memory) && through_ha::check_start_after_rollback(guests, vmid).await?;
    let is_restart = guests.is_running(vmid);
    native::lock_for_rollback(guests, operation, &mut loaded, name, start).await?;
    if let Some(vm) = guests.vm(vmid) {
        vm.terminate().await?;
    }
    for disk in &disks {
        match tpm_copy(&snapshot).filter(|_| is_copied(disk)) {
            Some(copy) => {
                guests
                    .volumes
                    .copy_state(
                        &copy,
                        &guests.volumes.volume_path(&disk.volume).await?,
                        state_file::STATE_BYTES,
                    )
                    .await?;
            }
            None => native::snapshot_volume(guests, &disk.volume, SnapshotAction::RollBack, name).await?,
        }
    }
    // HA starts its guests itself if the operation does not.
    if has_memory {
        next.set("lock", ROLLBACK_LOCK);
        engine::commit(guests, operation, &loaded, &next, &[]).await?;
    } else {
        engine::commit_before_start(guests, operation, &loaded, &next, &[], start && !for_ha).await?;
    }
    if memory::is_foreign(&snapshot) {
        let lost = "only its disks were rolled back, as Proxmox VE has saved its memory";
        guests.cluster_log(Priority::Warning, format!("guest {vmid}: snapshot '{name}': {lost}")).await;
    }
    if !start && !has_memory {
        return Ok(());
    }
    let options = StartOptions { for_ha, is_restart, resumed, ..StartOptions::default() };
    if !has_memory {
        return record_restart(guests, vmid, life_cycle::start_holding_lock(guests, vmid, options).await);
    }
    // Until the memory is loaded, a restarted guestd kills QEMU and repeats the rollback.
    let options = StartOptions { paused: true, stays_starting: true, skip_lock: true, ..options };
    let resume = async {
        let restored = match life_cycle::start_holding_lock(guests, vmid, options).await {
            Ok(()) => load_memory(guests, vmid, (name, &snapshot), disks).await,
            Err(error) => Err(error),
        };
        // The disks are reverted, so the VM may boot from them if its memory cannot be loaded.
        let vm = unlock_after_rollback(guests, operation, !for_ha).await.and(restored)?;
        vm.mark_started(true)?;
        vm.execute("cont", Value::Null).await?;
        vm.set_paused_by_daemon(false)?;
        vm.query_status().await.map_err(Error::qmp(vmid))
    };
    let result = resume.await;
    guests.tasks.forget_restart(vmid);
    if let Some(vm) = guests.vm(vmid).filter(|_| result.is_err()) {
        vm.terminate().await?;
    }
    result
}

/// The warning for a guest that the engine starts, if that start completes a rollback whose memory was lost in a crash.
pub(crate) fn cold_start_warning(phase: Phase, config: &VmConfig) -> Option<String> {
    // The other operations that restart a guest do so without a commit.
    let name = config.get("parent").filter(|_| phase == Phase::Committed)?;
    config.snapshot(name)?.get("vmstate").is_some().then(|| {
        format!("it has booted without the memory of snapshot '{name}', as the rollback was interrupted; repeat it to load the memory")
    })
}

/// Loads a snapshot's memory into the paused VM.
async fn load_memory(
    guests: &Guests,
    vmid: Vmid,
    (name, snapshot): (&str, &VmConfig),
    mut disks: Vec<Disk>,
) -> Result<Arc<Vm>, Error> {
    let vm = guests.running_vm(vmid)?;
    let written = vm.written_disks().await?;
    disks.retain(|disk| written.contains(&disk.key) && disk.volume.format() == Format::Qcow2);
    let mut nodes = block_nodes(&disks);
    if let Some(volume) = memory::volume_of(snapshot) {
        nodes.insert(0, memory::attach(guests, &vm, &volume).await?);
    }
    run_job(&vm, "snapshot-load", name, &nodes).await?;
    memory::detach(&vm).await?;
    Ok(vm)
}

async fn unlock_after_rollback(guests: &Guests, operation: &Operation, starts: bool) -> Result<(), Error> {
    let mut loaded = guests.load_latest_vm_config(operation.vmid()).await?;
    loaded.config.remove("lock");
    engine::commit_before_start(guests, operation, &loaded, &loaded.config, &[], starts).await
}

/// The number of a volume's snapshots with this name, which qcow2 does not keep unique. QEMU may have it open.
async fn count_snapshots(guests: &Guests, volume: &VolumeId, name: &str) -> Result<usize, Error> {
    let names = guests.storages.with_plugin(volume, |plugin, volume| plugin.snapshots(volume)).await?;
    Ok(names.iter().filter(|one| *one == name).count())
}

/// Removes the section; what came after it has its parent then.
fn remove_section(loaded: &mut LoadedConfig, name: &str, snapshot: &VmConfig) {
    let parent = snapshot.get("parent").map(str::to_owned);
    let reparent = |config: &mut VmConfig| match &parent {
        _ if config.get("parent") != Some(name) => false,
        Some(parent) => {
            config.set("parent", parent);
            true
        }
        None => config.remove("parent").is_some(),
    };
    loaded.config.remove_snapshot(name);
    reparent(&mut loaded.config);
    let children: Vec<(String, VmConfig)> =
        loaded.config.snapshots().map(|(name, config)| (name.to_owned(), config)).collect();
    for (child, mut config) in children {
        if reparent(&mut config) {
            loaded.config.set_snapshot(&child, &config);
        }
    }
}

fn block_nodes(disks: &[Disk]) -> Vec<String> {
    disks.iter().map(Disk::block_node).collect()
}

/// Snapshots the qcow2 disks of a running VM in one transaction.
async fn snapshot_qcow2_disks(vm: &Vm, name: &str, disks: &[Disk]) -> Result<(), Error> {
    let one = |disk: &Disk| json!({ "type": "blockdev-snapshot-internal-sync", "data": { "device": disk.block_node(), "name": name } });
    let actions: Vec<Value> = disks.iter().map(one).collect();
    vm.execute("transaction", json!({ "actions": actions })).await?;
    Ok(())
}

/// Has QEMU write or read a snapshot of these block nodes, with the memory in the first. The VM is paused meanwhile.
async fn run_job(vm: &Vm, command: &str, name: &str, nodes: &[String]) -> Result<(), Error> {
    let arguments = json!({ "tag": name, "vmstate": nodes.first(), "devices": nodes });
    // A migration leaves it switched on, and QEMU has no snapshots with it.
    let off = json!({ "capabilities": [{ "capability": "multifd", "state": false }] });
    vm.execute("migrate-set-capabilities", off).await?;
    await_job(vm, command, arguments).await
}

/// Runs a command that starts a job, and waits for the job's end.
async fn await_job(vm: &Vm, command: &str, mut arguments: Value) -> Result<(), Error> {
    // A crash of guestd may have left the previous one.
    let _ = vm.execute("job-dismiss", json!({ "id": command })).await;
    arguments["job-id"] = command.into();
    let execute = |name, arguments| vm.qmp.execute(name, arguments, false, JOB_TIMEOUT);
    execute(command, arguments).await.map_err(Error::qmp(vm.vmid))?;
    let ended = loop {
        let jobs = execute("query-jobs", Value::Null).await.map_err(Error::qmp(vm.vmid))?;
        let ours = jobs.as_array().and_then(|jobs| jobs.iter().find(|job| job["id"] == command)).cloned();
        let ours = ours.unwrap_or_default();
        if ours["status"] == "concluded" || ours.is_null() {
            break ours;
        }
        tokio::time::sleep(JOB_POLL_INTERVAL).await;
    };
    vm.execute("job-dismiss", json!({ "id": command })).await?;
    match ended["error"].as_str() {
        Some(error) => Err(VmError::Qemu { vmid: vm.vmid.get(), reason: error.to_owned() }.into()),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshots_children_get_its_parent_when_it_goes() {
        let text = "memory: 16\nparent: c\n\n[a]\nsnaptime: 1\n\n[b]\nparent: a\nsnaptime: 2\n\n[c]\nparent: b\nsnaptime: 3\n";
        let mut loaded = LoadedConfig {
            kind: quorate_types::GuestKind::Vm,
            config: VmConfig::parse(text.as_bytes()).unwrap(),
            text: text.into(),
            version: 1,
        };
        let parents = |loaded: &LoadedConfig| -> Vec<String> {
            let of = |config: &VmConfig| config.get("parent").unwrap_or("-").to_owned();
            std::iter::once(of(&loaded.config))
                .chain(loaded.config.snapshots().map(|(_, snapshot)| of(&snapshot)))
                .collect()
        };
        let snapshot = loaded.config.snapshot("b").unwrap();
        remove_section(&mut loaded, "b", &snapshot);
        assert_eq!(parents(&loaded), ["c", "-", "a"]);
        let snapshot = loaded.config.snapshot("c").unwrap();
        remove_section(&mut loaded, "c", &snapshot);
        assert_eq!(parents(&loaded), ["a", "-"]);
    }

    #[test]
    fn names_are_short_and_plain() {
        for bad in ["", "1a", "a b", "current", "PENDING", "a]", &"a".repeat(41)] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
        assert!(check_name("before-upgrade_2").is_ok());
    }

    #[test]
    fn only_the_start_after_a_committed_rollback_with_memory_warns() {
        let warning = |phase, parent: &str| {
            let text = format!(
                "parent: {parent}\n\n[cold]\nsnaptime: 1\n\n[warm]\nvmstate: local:100/vm-100-disk-0.qcow2\n"
            );
            cold_start_warning(phase, &VmConfig::parse(text.as_bytes()).unwrap())
        };
        assert!(warning(Phase::Committed, "warm").unwrap().contains("without the memory of snapshot 'warm'"));
        assert_eq!([warning(Phase::Committed, "cold"), warning(Phase::Closed, "warm")], [None, None]);
    }
}
