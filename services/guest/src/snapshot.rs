//! Snapshots: the state of a guest's disks, and of its memory if that is wanted, inside of its qcow2 files.
//!
//! In the configuration a snapshot is a section with what was in effect; `vmstate` names the volume that has the memory as well.

use std::{process::Stdio, sync::Arc, time::Duration};

use guest_core::{Drive, VmConfig, Vmid, archive::config::disks, volume::Format};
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
    storage::output,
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

/// The disks of a snapshot; all must be able to keep one.
fn able(vmid: Vmid, config: &VmConfig) -> Result<Vec<Drive>, Error> {
    let disks = disks(config)?;
    let is_unable = |disk: &&Drive| disk.volume().is_some_and(|volume| volume.format() != Format::Qcow2);
    let unable: Vec<String> = disks.iter().filter(is_unable).map(|disk| disk.slot.to_string()).collect();
    if unable.is_empty() {
        Ok(disks)
    } else {
        Err(Error::SnapshotImpossible { vmid: vmid.get(), disks: unable })
    }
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
        let disks = able(vmid, &read.config)?;
        let mut then = read.config.without_sections();
        then.set("description", description);
        then.set("snaptime", &now().to_string());
        match self.machine(vmid) {
            Some(machine) if memory => {
                let first = disks.first().and_then(Drive::volume);
                let first = first.ok_or(Error::SnapshotImpossible { vmid: vmid.get(), disks: Vec::new() })?;
                then.set("vmstate", &first.to_string());
                then.set("runningmachine", &machine_type(&machine).await?);
                job(&machine, "snapshot-save", name, &disks).await?;
            }
            Some(machine) => {
                let one = |disk: &Drive| json!({ "type": "blockdev-snapshot-internal-sync", "data": { "device": disk.block_node(), "name": name } });
                let actions: Vec<Value> = disks.iter().map(one).collect();
                machine.execute("transaction", json!({ "actions": actions })).await?;
            }
            None => self.with_images(&disks, "-c", name).await?,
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
        // Disks that the guest has no longer have their snapshots no longer.
        let present = disks(&read.config)?;
        let disks: Vec<Drive> = disks(&then)?
            .into_iter()
            .filter(|disk| present.iter().any(|one| one.volume() == disk.volume()))
            .collect();
        let deleted = match self.machine(vmid) {
            Some(machine) => delete_running(&machine, &disks, name).await,
            None => self.with_images(&disks, "-d", name).await,
        };
        if !force {
            deleted?;
        }
        forget(&mut read, name, &then);
        let text = read.config.to_string();
        self.write(vmid, &read, text).await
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
        let disks = able(vmid, &then)?;
        if let Some(machine) = self.machine(vmid) {
            machine.end().await?;
        }
        self.with_images(&disks, "-a", name).await?;
        let mut config = read.config.back_to(&then);
        OF_SNAPSHOTS.iter().for_each(|key| drop(config.remove(key)));
        // The description of a snapshot is not that of its guest.
        config.set("description", read.config.get("description").unwrap_or_default());
        config.set("parent", name);
        self.write(vmid, &read, config.to_string()).await?;
        let has_memory = then.get("vmstate").is_some();
        if !start && !has_memory {
            return Ok(());
        }
        let machine = then.get("runningmachine").map(str::to_owned);
        self.start_in_turn(vmid, Start { paused: has_memory, machine, ..Start::default() }).await?;
        if !has_memory {
            return Ok(());
        }
        let machine = self.running(vmid)?;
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

    /// Works on the snapshots in the files of a guest that is off.
    async fn with_images(&self, disks: &[Drive], what: &str, name: &str) -> Result<(), Error> {
        for disk in disks {
            let Some(volume) = disk.volume() else { continue };
            let mut command = Command::new("qemu-img");
            command.args(["snapshot", what, name]).arg(self.volume_path(volume).await?).stdin(Stdio::null());
            output(volume, &mut command).await?;
        }
        Ok(())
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

async fn delete_running(machine: &Machine, disks: &[Drive], name: &str) -> Result<(), Error> {
    for disk in disks {
        let arguments = json!({ "device": disk.block_node(), "name": name });
        machine.execute("blockdev-snapshot-delete-internal-sync", arguments).await?;
    }
    Ok(())
}

/// Has QEMU write or read a snapshot with the memory; the guest stands still meanwhile.
async fn job(machine: &Machine, what: &str, name: &str, disks: &[Drive]) -> Result<(), Error> {
    let nodes: Vec<String> = disks.iter().map(Drive::block_node).collect();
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
