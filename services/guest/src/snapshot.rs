//! Snapshots: the state of a guest's disks, and of its memory if that is wanted, inside of its qcow2 files.
//!
//! In the configuration a snapshot is a section with what was in effect; `vmstate` names the volume that has the memory as well.

use std::{sync::Arc, time::Duration};

use guest_core::{
    VmConfig, Vmid,
    drive::Slot,
    references::{self, Disk, Reference},
    volume::Format,
};
use quorate_proto::guest::v1::Snapshot;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::{
    error::Error,
    guests::{Guests, Read},
    launch::now,
    life_cycle::{Start, check_lock},
    machine::Machine,
    migration::machine_type,
    storage::{check_not_template, output},
};

/// The longest name. Source: qm.conf.
const NAME_MAX: usize = 40;
/// Pause between two looks at a job of QEMU's.
const LOOK: Duration = Duration::from_millis(50);
/// Keys that a snapshot has beside those of its guest.
const OF_SNAPSHOTS: [&str; 4] = ["snaptime", "vmstate", "runningmachine", "snapstate"];

fn check_name(name: &str) -> Result<(), Error> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let fits = name.len() <= NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.bytes().all(plain);
    if fits && !matches!(name.to_ascii_lowercase().as_str(), "pending" | "current") {
        return Ok(());
    }
    let reason = format!(
        "'{name}' is no name of a snapshot: a letter, then letters, digits, '-' and '_', {NAME_MAX} at most"
    );
    Err(Error::Field { field: "name", reason })
}

fn known(vmid: Vmid, config: &VmConfig, name: &str) -> Result<VmConfig, Error> {
    config.snapshot(name).ok_or_else(|| Error::SnapshotUnknown { vmid: vmid.get(), name: name.to_owned() })
}

/// Rejects disks that cannot keep a snapshot.
fn check_formats<'a>(vmid: Vmid, disks: impl IntoIterator<Item = &'a Disk>) -> Result<(), Error> {
    let unable = disks.into_iter().filter(|disk| disk.volume.format() != Format::Qcow2);
    let disks: Vec<String> = unable.map(|disk| disk.key.clone()).collect();
    if disks.is_empty() { Ok(()) } else { Err(Error::SnapshotImpossible { vmid: vmid.get(), disks }) }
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
fn rolled_back(now: &VmConfig, name: &str, then: &VmConfig) -> VmConfig {
    let mut config = now.back_to(then);
    OF_SNAPSHOTS.iter().for_each(|key| drop(config.remove(key)));
    // The description of a snapshot is not that of its guest.
    config.set("description", now.get("description").unwrap_or_default());
    config.set("parent", name);
    // What was unused then may have been deleted since.
    for reference in references::active(then).iter().filter(|one| one.is_unused()) {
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
        let _turn = self.turn(vmid).await;
        let mut read = self.read_newest(vmid).await?;
        check_lock(vmid, &read.config, false)?;
        if read.config.snapshot(name).is_some() {
            return Err(Error::SnapshotExists { vmid: vmid.get(), name: name.to_owned() });
        }
        check_not_template(vmid, &read.config)?;
        let disks = self.disks(&read.config, is_covered, "detach it to take a snapshot").await?;
        check_formats(vmid, &disks)?;
        for disk in &disks {
            self.check_writable(vmid, &disk.volume).await?;
            self.checked(&disk.volume).await?;
        }
        let mut then = read.config.without_sections();
        then.set("description", description);
        then.set("snaptime", &now().to_string());
        let machine = self.machine(vmid);
        let (live, files): (Vec<Disk>, Vec<Disk>) =
            disks.into_iter().partition(|disk| machine.is_some() && disk.is_live);
        if let Some(machine) = machine.as_ref().filter(|_| memory) {
            let first =
                live.first().ok_or(Error::SnapshotImpossible { vmid: vmid.get(), disks: Vec::new() })?;
            then.set("vmstate", &first.volume.to_string());
            then.set("runningmachine", &machine_type(machine).await?);
        }
        let mut done = Vec::new();
        let taken = async {
            for disk in &files {
                self.with_image(disk, "-c", name).await?;
                done.push(disk);
            }
            match &machine {
                Some(machine) if memory => job(machine, "snapshot-save", name, &live).await,
                Some(machine) => {
                    let one = |disk: &Disk| json!({ "type": "blockdev-snapshot-internal-sync", "data": { "device": disk.block_node(), "name": name } });
                    let actions: Vec<Value> = live.iter().map(one).collect();
                    machine.execute("transaction", json!({ "actions": actions })).await.map(drop)
                }
                None => Ok(()),
            }
        };
        if let Err(error) = taken.await {
            // A later snapshot of this name would otherwise roll back to this attempt.
            for disk in done {
                if let Err(error) = self.with_image(disk, "-d", name).await {
                    tracing::warn!(%error, name, "a partial snapshot is left behind");
                }
            }
            return Err(error);
        }
        read.config.set_snapshot(name, &then);
        read.config.set("parent", name);
        let text = read.config.to_string();
        self.write(vmid, &read, text).await
    }

    /// The snapshots of a guest from the oldest to the newest, and the one from which its present state comes.
    pub(crate) async fn snapshots(&self, vmid: Vmid) -> Result<(Vec<Snapshot>, String), Error> {
        let config = self.read(vmid).await?.config;
        let mut found: Vec<Snapshot> = config
            .snapshots()
            .map(|(name, then)| Snapshot {
                name: name.to_owned(),
                parent: then.get("parent").unwrap_or_default().to_owned(),
                time: then.number("snaptime", 0),
                description: then.get("description").unwrap_or_default().to_owned(),
                with_memory: then.get("vmstate").is_some(),
            })
            .collect();
        found.sort_by_key(|snapshot| snapshot.time);
        Ok((found, config.get("parent").unwrap_or_default().to_owned()))
    }

    /// Removes a snapshot.
    pub(crate) async fn delete_snapshot(&self, vmid: Vmid, name: &str, force: bool) -> Result<(), Error> {
        let _turn = self.turn(vmid).await;
        let mut read = self.read_newest(vmid).await?;
        check_lock(vmid, &read.config, false)?;
        let then = known(vmid, &read.config, name)?;
        let deleted = self.delete_from_images(vmid, &read.config, name, &then).await;
        if !force {
            deleted?;
        }
        forget(&mut read, name, &then);
        // Proxmox VE keeps the memory in a volume of its own.
        for state in references::active(&then).iter().filter(|one| one.key == "vmstate") {
            let is_gone = match state.volume() {
                Some(volume) => matches!(self.volume(volume).await, Err(Error::VolumeUnknown(_))),
                None => false,
            };
            if !is_gone {
                references::keep_as_unused(&mut read.config, [state]);
            }
        }
        let text = read.config.to_string();
        self.write(vmid, &read, text).await
    }

    /// Deletes a snapshot from those of its images that are still attached.
    async fn delete_from_images(
        &self,
        vmid: Vmid,
        now: &VmConfig,
        name: &str,
        then: &VmConfig,
    ) -> Result<(), Error> {
        let covered: Vec<Reference> =
            references::active(then).into_iter().filter(Reference::is_attached).collect();
        let is_in_snapshot = |one: &Reference| {
            let volume = one.volume().filter(|volume| volume.format() == Format::Qcow2);
            volume.is_some() && is_covered(one) && covered.iter().any(|old| old.volume() == volume)
        };
        let disks = match references::disks(now, is_in_snapshot) {
            Ok(disks) => disks,
            Err(reference) => return Err(self.unsupported(&reference, "use --force").await),
        };
        for disk in &disks {
            if !self.has_snapshot(disk, name).await? {
                continue;
            }
            check_not_template(vmid, now)?;
            self.check_writable(vmid, &disk.volume).await?;
            match self.machine(vmid).filter(|_| disk.is_live) {
                Some(machine) => {
                    let arguments = json!({ "device": disk.block_node(), "name": name });
                    machine.execute("blockdev-snapshot-delete-internal-sync", arguments).await?;
                }
                None => self.with_image(disk, "-d", name).await?,
            }
        }
        Ok(())
    }

    /// The disks that a rollback reverts. Fails, before anything is changed, if one of them cannot be reverted.
    async fn disks_to_revert(&self, vmid: Vmid, name: &str, then: &VmConfig) -> Result<Vec<Disk>, Error> {
        let covered = self.disks(then, is_covered, "this snapshot cannot be rolled back here").await?;
        check_formats(vmid, covered.iter().filter(|disk| is_always_covered(disk)))?;
        let mut disks = Vec::new();
        for disk in covered {
            if disk.volume.format() == Format::Qcow2 && self.has_snapshot(&disk, name).await? {
                self.check_writable(vmid, &disk.volume).await?;
                disks.push(disk);
            } else if is_always_covered(&disk) {
                let reason = format!("it has no snapshot '{name}'; nothing was rolled back");
                return Err(Error::VolumeFailed { volume: disk.volume.to_string(), reason });
            } else {
                let message =
                    format!("guest {vmid}: snapshot '{name}' lacks {}, which is not rolled back", disk.key);
                self.tree.log(crate::tree::ERROR, message).await;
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
        let _turn = self.turn(vmid).await;
        let read = self.read_newest(vmid).await?;
        check_lock(vmid, &read.config, false)?;
        let then = known(vmid, &read.config, name)?;
        check_not_template(vmid, &read.config)?;
        let mut disks = self.disks_to_revert(vmid, name, &then).await?;
        let next = rolled_back(&read.config, name, &then);
        let has_memory = then.get("vmstate").is_some();
        if start || has_memory {
            crate::launch::check_rollback(self, vmid, &read.config, &next).await?;
        }
        if let Some(machine) = self.machine(vmid) {
            machine.end().await?;
        }
        for disk in &disks {
            self.with_image(disk, "-a", name).await?;
        }
        self.write(vmid, &read, next.to_string()).await?;
        if !start && !has_memory {
            return Ok(());
        }
        let machine = then.get("runningmachine").map(str::to_owned);
        self.start_in_turn(vmid, Start { paused: has_memory, machine, ..Start::default() }).await?;
        if !has_memory {
            return Ok(());
        }
        let machine = self.running(vmid)?;
        disks.retain(|disk| disk.is_live);
        let loaded = async {
            job(&machine, "snapshot-load", name, &disks).await?;
            machine.execute("cont", Value::Null).await?;
            machine.ask_status().await.map_err(Error::qmp(vmid))
        };
        if let Err(error) = loaded.await {
            // What stands still with half a memory is of no use to anybody.
            machine.end().await?;
            return Err(error);
        }
        Ok(())
    }

    /// Creates (`-c`), applies (`-a`) or deletes (`-d`) a snapshot in a qcow2 image that no QEMU has open.
    async fn with_image(&self, disk: &Disk, action: &str, name: &str) -> Result<(), Error> {
        let path = self.volume_path(&disk.volume).await?;
        // `qemu-img snapshot` has no `-f`, and would probe the format of a plain path.
        let image = format!(
            "driver=qcow2,file.driver=file,file.filename={}",
            path.to_string_lossy().replace(',', ",,")
        );
        let mut command = Command::new("qemu-img");
        output(&disk.volume, command.args(["snapshot", "--image-opts", action, name, &image])).await.map(drop)
    }

    /// Whether a qcow2 image holds a snapshot; QEMU may have it open.
    async fn has_snapshot(&self, disk: &Disk, name: &str) -> Result<bool, Error> {
        let mut command = Command::new("qemu-img");
        command
            .args(["info", "--output=json", "-U", "-f", "qcow2"])
            .arg(self.volume_path(&disk.volume).await?);
        let facts: Value =
            serde_json::from_slice(&output(&disk.volume, &mut command).await?).map_err(|error| {
                Error::VolumeFailed {
                    volume: disk.volume.to_string(),
                    reason: format!("qemu-img info: {error}"),
                }
            })?;
        Ok(facts["snapshots"]
            .as_array()
            .is_some_and(|all| all.iter().any(|snapshot| snapshot["name"] == name)))
    }
}

/// Removes the section; what came after it has its parent then.
fn forget(read: &mut Read, name: &str, then: &VmConfig) {
    let parent = then.get("parent").map(str::to_owned);
    let give = |config: &mut VmConfig| match &parent {
        _ if config.get("parent") != Some(name) => false,
        Some(parent) => {
            config.set("parent", parent);
            true
        }
        None => config.remove("parent").is_some(),
    };
    read.config.remove_snapshot(name);
    give(&mut read.config);
    let children: Vec<(String, VmConfig)> =
        read.config.snapshots().map(|(name, config)| (name.to_owned(), config)).collect();
    for (child, mut config) in children {
        if give(&mut config) {
            read.config.set_snapshot(&child, &config);
        }
    }
}

/// Has QEMU write or read a snapshot with the memory; the guest stands still meanwhile.
async fn job(machine: &Machine, what: &str, name: &str, disks: &[Disk]) -> Result<(), Error> {
    let nodes: Vec<String> = disks.iter().map(Disk::block_node).collect();
    let arguments = json!({ "job-id": what, "tag": name, "vmstate": nodes.first(), "devices": nodes });
    // A migration leaves it switched on, and QEMU has no snapshots with it.
    let off = json!({ "capabilities": [{ "capability": "multifd", "state": false }] });
    machine.execute("migrate-set-capabilities", off).await?;
    machine.execute(what, arguments).await?;
    let ended = loop {
        let jobs = machine.execute("query-jobs", Value::Null).await?;
        let ours = jobs.as_array().and_then(|jobs| jobs.iter().find(|job| job["id"] == what)).cloned();
        let ours = ours.unwrap_or_default();
        if ours["status"] == "concluded" || ours.is_null() {
            break ours;
        }
        tokio::time::sleep(LOOK).await;
    };
    machine.execute("job-dismiss", json!({ "id": what })).await?;
    match ended["error"].as_str() {
        Some(error) => Err(Error::Qemu { vmid: machine.vmid.get(), reason: error.to_owned() }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshots_children_get_its_parent_when_it_goes() {
        let text = "memory: 16\nparent: c\n\n[a]\nsnaptime: 1\n\n[b]\nparent: a\nsnaptime: 2\n\n[c]\nparent: b\nsnaptime: 3\n";
        let mut read = Read {
            kind: guest_core::Kind::Machine,
            config: VmConfig::parse(text.as_bytes()).unwrap(),
            text: text.into(),
            version: 1,
        };
        let parents = |read: &Read| -> Vec<String> {
            let of = |config: &VmConfig| config.get("parent").unwrap_or("-").to_owned();
            std::iter::once(of(&read.config))
                .chain(read.config.snapshots().map(|(_, then)| of(&then)))
                .collect()
        };
        let then = read.config.snapshot("b").unwrap();
        forget(&mut read, "b", &then);
        assert_eq!(parents(&read), ["c", "-", "a"]);
        let then = read.config.snapshot("c").unwrap();
        forget(&mut read, "c", &then);
        assert_eq!(parents(&read), ["a", "-"]);
    }

    #[test]
    fn names_are_short_and_plain() {
        for bad in ["", "1a", "a b", "current", "PENDING", "a]", &"a".repeat(41)] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
        assert!(check_name("before-upgrade_2").is_ok());
    }
}
