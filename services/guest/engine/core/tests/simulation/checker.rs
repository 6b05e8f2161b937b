//! Compares the contents of all disks and snapshots with what the commands so far allow. It knows nothing of records.

use std::collections::{BTreeMap, BTreeSet};

use engine_core::SNAPSHOT_STATE;

use crate::{
    operations::{ARCHIVED, CLONE, Command, GUEST, IMPORTED},
    world::{World, disks},
};

/// The data of each disk, by VMID and snapshot. The empty name stands for the current state.
type Contents = BTreeMap<(u32, String), Vec<u32>>;

/// The contents that are possible: a failed command has had all of its effect, or none.
#[derive(Clone)]
pub(crate) struct Checker(BTreeSet<Contents>);

impl Checker {
    pub(crate) fn new() -> Self {
        Self([Contents::new()].into())
    }

    pub(crate) fn note(&mut self, command: Command, has_succeeded: bool) {
        let after: Vec<_> = self.0.iter().filter_map(|before| apply(before.clone(), command)).collect();
        self.0.retain(|_| !has_succeeded);
        self.0.extend(after);
    }

    /// Checks the contents unless a lock keeps the guest from starting, and then has it write.
    pub(crate) fn check(&mut self, world: &mut World) {
        if world.store.guests.values().any(|guest| guest.config.lock() == Some("rollback")) {
            return;
        }
        let Some(mut found) = read(world).filter(|found| self.0.contains(found)) else {
            return world.violations.push(format!("loss: found {:?} instead of {:?}", read(world), self.0));
        };
        let target = match world.vms.get(&GUEST) {
            Some(vm) => (!vm.is_held).then(|| vm.open.clone()),
            None => world
                .config(GUEST)
                .filter(|config| !config.flag("template"))
                .and_then(|config| disks(&config).first().cloned()),
        };
        if let Some(target) = target {
            world.volumes.entry(target).and_modify(|image| image.data = world.time);
            found.entry((GUEST, String::new())).and_modify(|data| data[0] = world.time);
        }
        self.0 = [found].into();
    }
}

/// Once all is reconciled, nothing may be left that no warning has named.
pub(crate) fn check_leftovers(world: &mut World) {
    let is_reported = |what: &str| world.warnings.iter().any(|warning| warning.contains(what));
    let mut left: Vec<String> = world.unreferenced().iter().map(ToString::to_string).collect();
    let mut listed = Vec::new();
    for guest in world.store.guests.values() {
        left.extend(guest.config.lock().map(str::to_owned));
        if disks(&guest.config).into_iter().any(|disk| world.locate(&guest.config, disk.clone()) != disk) {
            left.push("conversion to base images".to_owned());
        }
        for (name, section) in guest.config.snapshots() {
            left.extend(section.get(SNAPSHOT_STATE).map(|_| format!("snapshot '{name}'")));
            listed.extend(disks(&section).into_iter().map(|volume| (volume, name)));
        }
    }
    for (volume, image) in &world.volumes {
        let hidden = image.snapshots.iter().filter(|(name, _)| !listed.contains(&(volume.clone(), name)));
        left.extend(hidden.map(|_| volume.to_string()));
    }
    left.retain(|what| !is_reported(what));
    left.extend(world.files.iter().map(|file| format!("{file:?}")));
    left.extend(world.store.records.values().map(|record| format!("{record:?}")));
    left.extend(
        world.vms.values().filter(|vm| vm.is_held || vm.mirror.is_some()).map(|vm| format!("{vm:?}")),
    );
    world.violations.extend(left.iter().map(|what| format!("leak: {what}")));
}

/// `None` if a volume or a snapshot is missing.
fn read(world: &World) -> Option<Contents> {
    let mut found = Contents::new();
    for (vmid, guest) in &world.store.guests {
        for volume in disks(&guest.config) {
            let volume = world.locate(&guest.config, volume);
            found.entry((*vmid, String::new())).or_default().push(world.volumes.get(&volume)?.data);
        }
        for (name, section) in guest.config.snapshots().filter(|(_, one)| one.get(SNAPSHOT_STATE).is_none()) {
            for volume in disks(&section) {
                let (_, data) =
                    world.volumes.get(&volume)?.snapshots.iter().find(|(other, _)| other == name)?;
                found.entry((*vmid, name.to_owned())).or_default().push(*data);
            }
        }
    }
    Some(found)
}

fn apply(mut contents: Contents, command: Command) -> Option<Contents> {
    let key = |name: &str| (GUEST, name.to_owned());
    match command {
        Command::Restore(vmid) => {
            contents.retain(|(other, _), _| *other != vmid);
            contents.insert((vmid, String::new()), vec![ARCHIVED; 2]);
        }
        Command::Destroy(vmid) => contents.retain(|(other, _), _| *other != vmid),
        Command::Clone => drop(contents.insert((CLONE, String::new()), contents.get(&key(""))?.clone())),
        Command::SetDisk => drop(contents.get_mut(&key(""))?.splice(1.., [IMPORTED])),
        Command::Unlink => contents.get_mut(&key(""))?.truncate(1),
        Command::Snapshot(name) => drop(contents.insert(key(name), contents.get(&key(""))?.clone())),
        Command::DeleteSnapshot(name) => drop(contents.remove(&key(name))),
        Command::RollBack(name) | Command::RollBackByCopy(name) => {
            drop(contents.insert(key(""), contents.get(&key(name))?.clone()))
        }
        Command::Move | Command::Backup | Command::StopModeBackup | Command::Template => {}
    }
    Some(contents)
}
