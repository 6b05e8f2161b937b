//! Snapshots: the state of a guest's disks, and of its memory if that is wanted, inside of its qcow2 files.
//!
//! In the configuration a snapshot is a section with what was in effect; `vmstate` names the volume that has the memory as well.
//! The state of a TPM is a raw file, so a snapshot keeps a copy of it in the volume `tpmsnapshot`.
//! On LVM-thin, ZFS and RBD, the storage takes the snapshots ([`native`]), and the [`memory`] gets a volume of its own.

mod memory;
pub(crate) mod native;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use guest_core::{archive::config::renew_generation, command_line::Running};
use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{
    VmConfig, VolumeId, cloud_init,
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

use crate::{
    clock::now,
    error::Error,
    guests::{Guests, LoadedConfig},
    life_cycle::{StartOptions, check_lock},
    qemu::{agent, plan, tpm, vm::Vm},
    storage::{check_not_template, has_native_snapshots},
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
        Some(vm) => vm.written_disks().await,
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

impl Guests {
    /// Makes a snapshot.
    pub(crate) async fn snapshot(
        &self,
        vmid: Vmid,
        name: &str,
        description: &str,
        memory: bool,
    ) -> Result<(), Error> {
        check_name(name)?;
        let _guest_lock = self.lock_guest(vmid).await;
        let mut loaded = self.load_latest_vm_config(vmid).await?;
        check_lock(vmid, &loaded.config, false)?;
        if loaded.config.snapshot(name).is_some() {
            return Err(Error::SnapshotExists { vmid: vmid.get(), name: name.to_owned() });
        }
        check_not_template(vmid, &loaded.config)?;
        let disks = self.disks(&loaded.config, is_covered, "detach it to take a snapshot").await?;
        let storages = self.storage_config().await?;
        let is_native = |disk: &Disk| has_native_snapshots(&storages, &disk.volume);
        check_formats(vmid, disks.iter().filter(|disk| !is_copied(disk) && !is_native(disk)))?;
        for disk in &disks {
            self.check_writable(vmid, &disk.volume).await?;
            self.check_volume(&disk.volume).await?;
        }
        let (native, disks): (Vec<Disk>, Vec<Disk>) = disks.into_iter().partition(is_native);
        let native: Vec<VolumeId> = native.into_iter().map(|disk| disk.volume).collect();
        let mut snapshot = loaded.config.without_sections();
        snapshot.set("description", description);
        snapshot.set("snaptime", &now().to_string());
        let vm = self.vm(vmid);
        if let Some(key) = vm.as_ref().and_then(|vm| vm.transient_drives().pop()) {
            let reason = "a running VM with snapshot=1 cannot be snapshotted; stop it first";
            return Err(Error::setting(vmid)(KeyError::new(&key, reason)));
        }
        let written = written_disks(vm.as_deref()).await?;
        let (live, files): (Vec<Disk>, Vec<Disk>) =
            disks.into_iter().partition(|disk| written.contains(&disk.key));
        // An older release may have left these keys of an earlier snapshot in the configuration.
        snapshot.remove(TPM_COPY);
        Running::default().write(&mut snapshot);
        if let Some(vm) = vm.as_ref().filter(|_| memory) {
            let state = match (live.first(), native.first()) {
                (Some(first), _) => first.volume.clone(),
                (None, Some(first)) => memory::name_volume(self, vmid, first, name).await?,
                (None, None) => {
                    return Err(Error::SnapshotImpossible { vmid: vmid.get(), disks: Vec::new() });
                }
            };
            snapshot.set("vmstate", &state.to_string());
            vm.running().await?.write(&mut snapshot);
        }
        self.prepare_snapshot(vmid, &mut loaded, (name, &snapshot), &native).await?;
        let (mut done, mut copies) = (Vec::new(), Vec::new());
        let taken = async {
            for disk in &files {
                if is_copied(disk) {
                    let copy =
                        self.allocate(disk.volume.storage(), vmid, tpm::STATE_BYTES, Some(Format::Raw), "");
                    let copy: VolumeId = copy.await?.volume_id.parse()?;
                    copies.push(copy.clone());
                    snapshot.set(TPM_COPY, &copy.to_string());
                    self.copy_state(&disk.volume, &self.volume_path(&copy).await?, tpm::STATE_BYTES).await?;
                } else {
                    self.snapshot_volume(&disk.volume, SnapshotAction::Create, name).await?;
                    done.push(disk);
                }
            }
            match &vm {
                _ if !native.is_empty() => {
                    self.snapshot_together(vm.as_deref(), (name, &snapshot), &native, &live).await
                }
                Some(vm) if memory => run_job(vm, "snapshot-save", name, &block_nodes(&live)).await,
                Some(vm) => self.snapshot_live_disks(vm, name, &live).await,
                None => Ok(()),
            }
        };
        if let Err(error) = taken.await {
            // A later snapshot of this name would otherwise roll back to this attempt.
            for disk in done {
                if let Err(error) = self.snapshot_volume(&disk.volume, SnapshotAction::Delete, name).await {
                    tracing::warn!(%error, name, "cannot remove a partial snapshot");
                }
            }
            self.abort_snapshot(vmid, name).await;
            self.discard_new(&copies).await;
            return Err(error);
        }
        loaded.config.set_snapshot(name, &snapshot);
        loaded.config.set("parent", name);
        let text = loaded.config.to_string();
        let saved = self.save_config(vmid, &loaded, text).await;
        if saved.is_err() {
            self.discard_new(&copies).await;
        }
        saved
    }

    /// Snapshots the disks of a running VM at one instant, with its file systems frozen if it has a guest agent.
    async fn snapshot_live_disks(&self, vm: &Vm, name: &str, disks: &[Disk]) -> Result<(), Error> {
        let message = agent::freeze(vm).await;
        let taken = snapshot_qcow2_disks(vm, name, disks).await;
        agent::thaw(vm).await;
        if let Some(message) = message {
            self.cluster_log(Priority::Info, format!("guest {}: snapshot '{name}': {message}", vm.vmid))
                .await;
        }
        taken
    }

    /// The snapshots of a guest from the oldest to the newest, and the one from which its present state comes.
    pub(crate) async fn snapshots(&self, vmid: Vmid) -> Result<(Vec<Snapshot>, String), Error> {
        let config = self.load_config(vmid).await?.config;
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
    pub(crate) async fn delete_snapshot(&self, vmid: Vmid, name: &str, force: bool) -> Result<(), Error> {
        let _guest_lock = self.lock_guest(vmid).await;
        let mut loaded = self.load_latest_vm_config(vmid).await?;
        check_lock(vmid, &loaded.config, false)?;
        let snapshot = find_snapshot(vmid, &loaded.config, name)?;
        let deleted = self.delete_from_images(vmid, &loaded.config, name, &snapshot).await;
        if !force {
            deleted?;
        }
        let deleted = self.delete_native_snapshots(name, &snapshot).await;
        if !force {
            deleted?;
        }
        remove_section(&mut loaded, name, &snapshot);
        // Proxmox VE keeps the memory in a volume of its own.
        for state in references::active(&snapshot).iter().filter(|one| one.key == "vmstate") {
            let is_gone = match state.volume() {
                Some(_) if memory::volume_of(&snapshot).is_some() => true,
                Some(volume) => matches!(self.volume(volume).await, Err(Error::VolumeUnknown(_))),
                None => false,
            };
            if !is_gone {
                references::keep_as_unused(&mut loaded.config, [state]);
            }
        }
        let text = loaded.config.to_string();
        self.save_config(vmid, &loaded, text).await?;
        memory::free(self, vmid, &snapshot).await;
        let copy = tpm_copy(&snapshot).filter(|copy| copy.owner() == Some(vmid));
        // No process opens the copy, so it can go while the VM runs.
        let freed = async {
            let outcomes = self.free_volumes(copy.as_slice(), true).await?;
            outcomes.into_iter().try_for_each(|(_, outcome)| outcome.map(drop))
        };
        if let Err(error) = freed.await {
            let message = format!("guest {vmid}: a snapshot's TPM state was not deleted: {}", chain(&error));
            self.cluster_log(Priority::Warning, message).await;
        }
        Ok(())
    }

    /// Deletes a snapshot from those of its images that are still attached.
    async fn delete_from_images(
        &self,
        vmid: Vmid,
        now: &VmConfig,
        name: &str,
        snapshot: &VmConfig,
    ) -> Result<(), Error> {
        let covered: Vec<Reference> =
            references::active(snapshot).into_iter().filter(Reference::is_attached).collect();
        let is_in_snapshot = |one: &Reference| {
            let volume = one.volume().filter(|volume| volume.format() == Format::Qcow2);
            volume.is_some() && is_covered(one) && covered.iter().any(|old| old.volume() == volume)
        };
        let disks = match references::disks(now, is_in_snapshot) {
            Ok(disks) => disks,
            Err(reference) => return Err(self.unsupported(&reference, "use --force").await),
        };
        let written = written_disks(self.vm(vmid).as_deref()).await?;
        for disk in &disks {
            if !self.has_snapshot(disk, name).await? {
                continue;
            }
            check_not_template(vmid, now)?;
            self.check_writable(vmid, &disk.volume).await?;
            match self.vm(vmid).filter(|_| written.contains(&disk.key)) {
                Some(vm) => {
                    let arguments = json!({ "device": disk.block_node(), "name": name });
                    vm.execute("blockdev-snapshot-delete-internal-sync", arguments).await?;
                }
                None => self.snapshot_volume(&disk.volume, SnapshotAction::Delete, name).await?,
            }
        }
        Ok(())
    }

    /// The disks that a rollback reverts. Fails, before anything is changed, if one of them cannot be reverted.
    async fn disks_to_revert(&self, vmid: Vmid, name: &str, snapshot: &VmConfig) -> Result<Vec<Disk>, Error> {
        native::check_complete(name, snapshot)?;
        let covered = self.disks(snapshot, is_covered, "this snapshot cannot be rolled back here").await?;
        let storages = self.storage_config().await?;
        let is_native = |disk: &Disk| has_native_snapshots(&storages, &disk.volume);
        check_formats(vmid, covered.iter().filter(|disk| is_always_covered(disk) && !is_native(disk)))?;
        if let Some(volume) = memory::volume_of(snapshot) {
            memory::check(self, &volume).await?;
        }
        let mut disks = Vec::new();
        for disk in covered {
            let is_kept = match tpm_copy(snapshot).filter(|_| is_copied(&disk)) {
                Some(copy) => self.check_volume(&copy).await.map(|_| true)?,
                None if is_native(&disk) => self.check_native_rollback(&disk.volume, name).await?,
                None => disk.volume.format() == Format::Qcow2 && self.has_snapshot(&disk, name).await?,
            };
            if is_kept {
                self.check_writable(vmid, &disk.volume).await?;
                disks.push(disk);
            } else if is_always_covered(&disk) {
                let reason = format!("it has no snapshot '{name}'; nothing was rolled back");
                return Err(Error::VolumeFailed { volume: disk.volume.to_string(), reason });
            } else {
                let message =
                    format!("guest {vmid}: snapshot '{name}' lacks {}, which is not rolled back", disk.key);
                self.cluster_log(Priority::Error, message).await;
            }
        }
        let volumes: Vec<_> = disks.iter().map(|disk| disk.volume.clone()).collect();
        self.check_no_overlays(&volumes).await?;
        Ok(disks)
    }

    /// Takes a guest back to a snapshot.
    pub(crate) async fn roll_back(
        self: &Arc<Self>,
        vmid: Vmid,
        name: &str,
        start: bool,
    ) -> Result<(), Error> {
        let _guest_lock = self.lock_guest(vmid).await;
        let mut loaded = self.load_latest_vm_config(vmid).await?;
        native::check_rollback_lock(vmid, &loaded.config)?;
        let snapshot = find_snapshot(vmid, &loaded.config, name)?;
        check_not_template(vmid, &loaded.config)?;
        let mut disks = self.disks_to_revert(vmid, name, &snapshot).await?;
        let next = rolled_back(&loaded.config, name, &snapshot);
        let has_memory = snapshot.get("vmstate").is_some() && !memory::is_foreign(&snapshot);
        let resumed = Running::read(&snapshot).filter(|_| has_memory);
        if start || has_memory {
            plan::check_rollback(self, vmid, &loaded.config, &next, resumed.clone()).await?;
        }
        let is_restart = self.is_running(vmid);
        if let Some(vm) = self.vm(vmid) {
            vm.terminate().await?;
        }
        let storages = self.storage_config().await?;
        if disks.iter().any(|disk| has_native_snapshots(&storages, &disk.volume)) {
            self.lock_for_rollback(vmid, &mut loaded).await?;
        }
        for disk in &disks {
            match tpm_copy(&snapshot).filter(|_| is_copied(disk)) {
                Some(copy) => {
                    self.copy_state(&copy, &self.volume_path(&disk.volume).await?, tpm::STATE_BYTES).await?;
                }
                None => self.snapshot_volume(&disk.volume, SnapshotAction::RollBack, name).await?,
            }
        }
        self.save_config(vmid, &loaded, next.to_string()).await?;
        if memory::is_foreign(&snapshot) {
            let lost = "only its disks were rolled back, as Proxmox VE has saved its memory";
            self.cluster_log(Priority::Warning, format!("guest {vmid}: snapshot '{name}': {lost}")).await;
        }
        if !start && !has_memory {
            return Ok(());
        }
        self.start_holding_lock(
            vmid,
            StartOptions { paused: has_memory, is_restart, resumed, ..StartOptions::default() },
        )
        .await?;
        if !has_memory {
            return Ok(());
        }
        let vm = self.running_vm(vmid)?;
        let loaded = async {
            let written = vm.written_disks().await?;
            disks.retain(|disk| written.contains(&disk.key) && disk.volume.format() == Format::Qcow2);
            let mut nodes = block_nodes(&disks);
            if let Some(volume) = memory::volume_of(&snapshot) {
                nodes.insert(0, memory::attach(self, &vm, &volume).await?);
            }
            run_job(&vm, "snapshot-load", name, &nodes).await?;
            memory::detach(&vm).await?;
            vm.execute("cont", Value::Null).await?;
            vm.query_status().await.map_err(Error::qmp(vmid))
        };
        if let Err(error) = loaded.await {
            // What stands still with half a memory is of no use to anybody.
            vm.terminate().await?;
            return Err(error);
        }
        Ok(())
    }

    /// Whether a volume has a snapshot; QEMU may have it open.
    async fn has_snapshot(&self, disk: &Disk, name: &str) -> Result<bool, Error> {
        let names = self.with_plugin(&disk.volume, |plugin, volume| plugin.snapshots(volume)).await?;
        Ok(names.iter().any(|one| one == name))
    }
}

/// Removes the section; what came after it has its parent then.
pub(crate) fn remove_section(loaded: &mut LoadedConfig, name: &str, snapshot: &VmConfig) {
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
    vm.execute("transaction", json!({ "actions": actions })).await.map(drop)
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
        Some(error) => Err(Error::Qemu { vmid: vm.vmid.get(), reason: error.to_owned() }),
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
}
