//! The forward steps of guestd's operations, in its order. None has any cleanup.

use std::collections::BTreeSet;

use engine_core::{PartialFile, Reconciler, Record, Restart, SNAPSHOT_STATE, Snapshot};
use quorate_formats::guest::{VmConfig, VolumeId, references};

use crate::{
    Mutation,
    driver::Operation,
    world::{DISKS, Effect, Image, Outcome, Transaction, World, all_disks, disks},
};

/// The guest that commands work on.
pub(crate) const GUEST: u32 = 100;
/// The VMID of its clone.
pub(crate) const CLONE: u32 = 101;
/// The content of imported images.
pub(crate) const IMPORTED: u32 = 8;
/// The content of archives.
pub(crate) const ARCHIVED: u32 = 7;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Command {
    /// A create, or a restore that may overwrite.
    Restore(u32),
    Clone,
    Destroy(u32),
    /// Replaces the second disk, as `qm set` or an import do.
    SetDisk,
    /// Deletes the second disk.
    Unlink,
    Move,
    Backup,
    StopModeBackup,
    Snapshot(&'static str),
    DeleteSnapshot(&'static str),
    RollBack(&'static str),
    /// Takes no lock, and switches to new volumes, as a container's rollback on a directory does.
    RollBackByCopy(&'static str),
    /// Turns the guest into a template, and its disks into base images.
    Template,
}

impl World {
    /// Runs a command on `node`, which has all guests.
    pub(crate) fn run(&mut self, node: &str, command: Command) -> Outcome {
        let vmid = if let Command::Restore(vmid) | Command::Destroy(vmid) = command { vmid } else { GUEST };
        let lock = self.store.guests.get(&vmid).and_then(|guest| guest.config.lock());
        lock.is_none_or(|lock| lock == "rollback" && matches!(command, Command::RollBack(_))).then_some(())?;
        self.operate(node, vmid, |world, operation| match command {
            Command::Restore(_) => world.restore(operation, &[ARCHIVED; 2]),
            Command::Clone => world.clone_guest(operation),
            Command::Destroy(_) => world.destroy(operation),
            Command::SetDisk | Command::Unlink => world.set_disk(operation, command == Command::SetDisk),
            Command::Move => world.move_disk(operation),
            Command::Backup | Command::StopModeBackup => world.back_up(operation, command != Command::Backup),
            Command::Snapshot(name) => world.snapshot(operation, name),
            Command::DeleteSnapshot(name) => world.delete_snapshot(operation, name),
            Command::RollBack(name) => world.roll_back(operation, name, world.vms.contains_key(&vmid)),
            Command::RollBackByCopy(name) => world.roll_back_by_copy(operation, name),
            Command::Template => world.make_template(operation),
        })
    }

    fn operate(
        &mut self,
        node: &str,
        vmid: u32,
        work: impl FnOnce(&mut Self, &mut Operation) -> Outcome,
    ) -> Outcome {
        self.time += 1;
        let mut operation = Operation { id: self.time, record: Record { vmid, ..Record::new(node, None) } };
        let guest_lock = Some((node.to_owned(), vmid));
        self.guest_lock.clone_from(&guest_lock);
        let outcome = work(self, &mut operation);
        self.guest_lock = guest_lock;
        self.reconcile(operation, Reconciler::default());
        self.guest_lock = None;
        outcome
    }

    /// A long copy, during which the guest lock is free.
    fn copy(&mut self, operation: &Operation) -> Outcome {
        let guest_lock = self.guest_lock.take();
        if self.wake_at.take().is_some() {
            self.reconcile_all();
        }
        self.guest_lock = guest_lock;
        let Record { vmid, lock, volumes, .. } = &operation.record;
        let is_locked = self.config(*vmid).is_some_and(|config| config.lock() == lock.as_deref());
        self.require(is_locked, "theft: a running operation lost its lock");
        self.require(
            volumes.iter().all(|one| self.volumes.contains_key(one)),
            "theft: a running operation lost its volume",
        );
        self.effect(Effect::Fill)
    }

    /// Writes a configuration and the record, and applies `revoke` to the guest's other records.
    fn acquire(
        &mut self,
        operation: &mut Operation,
        config: VmConfig,
        next: Record,
        revoke: impl Fn(Record) -> Record,
    ) -> Outcome {
        let mut with = self.edit(&next, Some(config));
        for (id, other) in
            self.store.records.iter().filter(|(id, other)| **id != operation.id && other.vmid == next.vmid)
        {
            (!other.mirror || other.node != next.node).then_some(())?;
            if revoke(other.clone()) != *other && !self.has(Mutation::NoRevocation) {
                with.records.push((*id, other.clone(), revoke(other.clone())));
            }
        }
        self.write(operation, next, with)
    }

    fn lock(&mut self, operation: &mut Operation, lock: &str, also: impl FnOnce(&mut Record)) -> Outcome {
        let old = self.config(operation.record.vmid);
        let mut next =
            Record { lock: Some(lock.to_owned()), is_new: old.is_none(), ..operation.record.clone() };
        also(&mut next);
        let mut config = old.unwrap_or_default();
        config.set("lock", lock);
        self.acquire(operation, config, next, Record::without_lock)
    }

    fn allocate(&mut self, operation: &mut Operation, data: u32) -> Outcome<VolumeId> {
        let vmid = operation.record.vmid;
        let is_reserved = |name: &VolumeId| {
            !self.has(Mutation::NoReservation)
                && self.store.records.values().any(|one| one.volumes.contains(name))
        };
        let mut names = (0..).filter_map(|number| format!("s:vm-{vmid}-disk-{number}").parse().ok());
        let exists = |name: &VolumeId| {
            self.volumes.contains_key(name)
                || name.to_base().is_some_and(|base| self.volumes.contains_key(&base))
        };
        let volume = names.find(|name| !exists(name) && !is_reserved(name))?;
        if self.has(Mutation::EffectBeforeRecord) {
            self.volumes.insert(volume.clone(), Image::default());
        }
        let mut next = operation.record.clone();
        next.reserve(std::slice::from_ref(&volume));
        self.write(operation, next, Transaction::default())?;
        self.effect(Effect::Fill)?;
        self.volumes.insert(volume.clone(), Image::default());
        self.copy(operation)?;
        self.volumes.get_mut(&volume)?.data = data;
        Some(volume)
    }

    /// Gives up the volumes that `config` no longer names. One that a snapshot needs stays as an unused disk.
    fn commit(&mut self, operation: &mut Operation, config: Option<VmConfig>) -> Outcome {
        self.commit_before_start(operation, config, false)
    }

    fn commit_before_start(
        &mut self,
        operation: &mut Operation,
        config: Option<VmConfig>,
        starts: bool,
    ) -> Outcome {
        let (old, mut new) = (self.config(operation.record.vmid)?, config.clone().unwrap_or_default());
        let (mut released, kept, mut former) = (all_disks(&old), all_disks(&new), references::active(&old));
        released.retain(|volume| !kept.contains(volume));
        former.retain(|one| one.volume().is_some_and(|volume| kept.contains(volume)));
        references::keep_as_unused(&mut new, &former);
        let next = operation.record.clone().committed_before_start(&new, &released, starts);
        let with = self.edit(&next, config.and(Some(new)));
        self.write(operation, next, with)?;
        if starts {
            self.start(GUEST)?;
            self.should_run.remove(&GUEST);
        }
        Some(())
    }

    fn restore(&mut self, operation: &mut Operation, contents: &[u32]) -> Outcome {
        (!self.vms.contains_key(&operation.record.vmid)).then_some(())?;
        self.lock(operation, "create", |_| ())?;
        let mut config = VmConfig::default();
        for (key, data) in DISKS.iter().zip(contents) {
            config.set(key, &self.allocate(operation, *data)?.to_string());
        }
        self.commit(operation, Some(config))
    }

    fn clone_guest(&mut self, source: &mut Operation) -> Outcome {
        let config = self.config(GUEST).filter(|_| !self.store.guests.contains_key(&CLONE))?;
        let contents: Vec<u32> =
            disks(&config).iter().filter_map(|disk| Some(self.volumes.get(disk)?.data)).collect();
        self.lock(source, "clone", |_| ())?;
        self.operate(&source.record.node, CLONE, |world, clone| world.restore(clone, &contents))
    }

    fn destroy(&mut self, operation: &mut Operation) -> Outcome {
        (!self.vms.contains_key(&operation.record.vmid)).then_some(())?;
        self.commit(operation, None)
    }

    fn set_disk(&mut self, operation: &mut Operation, is_replaced: bool) -> Outcome {
        self.config(GUEST)?;
        let new = if is_replaced { Some(self.allocate(operation, IMPORTED)?) } else { None };
        let mut config = self.config(GUEST)?;
        config.remove(DISKS[1]);
        new.iter().for_each(|volume| config.set(DISKS[1], &volume.to_string()));
        self.commit(operation, Some(config))
    }

    fn move_disk(&mut self, operation: &mut Operation) -> Outcome {
        let data = self.volumes.get(disks(&self.config(GUEST)?).first()?)?.data;
        self.lock(operation, "create", |record| record.mirror = true)?;
        let target = self.allocate(operation, data)?;
        self.vms.entry(GUEST).and_modify(|vm| vm.mirror = Some(target.clone()));
        self.copy(operation)?;
        self.vms.entry(GUEST).and_modify(|vm| (vm.mirror, vm.is_held) = (None, true));
        let mut config = self.config(GUEST)?;
        config.set(DISKS[0], &target.to_string());
        self.commit(operation, Some(config))?;
        self.end_mirror(&operation.record, true)
    }

    fn back_up(&mut self, operation: &mut Operation, stops: bool) -> Outcome {
        self.config(GUEST)?;
        let file = PartialFile { storage: String::new(), path: operation.id.to_string().into() };
        self.lock(operation, "backup", |record| record.file = Some(file.clone()))?;
        self.effect(Effect::Fill)?;
        self.files.insert(file.path.clone());
        if let Some(pid) = self.vms.get(&GUEST).map(|vm| vm.pid).filter(|_| stops) {
            let restart = Some(Restart { pid, deadline: u64::from(self.time) + 8 });
            self.write(operation, Record { restart, ..operation.record.clone() }, Transaction::default())?;
            self.should_run.insert(GUEST);
            self.effect(Effect::Local)?;
            self.vms.remove(&GUEST);
            self.start(GUEST)?;
            self.should_run.remove(&GUEST);
        }
        self.copy(operation)?;
        self.files.remove(&file.path);
        Some(())
    }

    fn make_template(&mut self, operation: &mut Operation) -> Outcome {
        let mut config = self.config(GUEST)?;
        (!self.vms.contains_key(&GUEST) && config.snapshots().next().is_none()).then_some(())?;
        let bases: BTreeSet<VolumeId> = disks(&config).into_iter().filter(|disk| !disk.is_base()).collect();
        config.set("template", "1");
        self.transact(self.edit(&operation.record, Some(config)))?;
        let next = Record { bases: bases.clone(), ..operation.record.clone() };
        self.write(operation, next, Transaction::default())?;
        self.rename_to_bases(&operation.record, &bases)?;
        let next = Record { bases: BTreeSet::new(), ..operation.record.clone() };
        self.write(operation, next, Transaction::default())
    }

    /// Finds each volume under either name, and writes the new names even if some renames fail.
    pub(crate) fn rename_to_bases(&mut self, record: &Record, volumes: &BTreeSet<VolumeId>) -> Outcome {
        let (mut config, mut renamed) = (self.config(record.vmid)?, Some(()));
        for volume in volumes {
            if self.effect(Effect::Fill).is_none() {
                renamed = None;
                continue;
            }
            let base = volume.to_base()?;
            if let Some(image) = self.volumes.remove(volume) {
                let replaced = self.volumes.insert(base.clone(), image);
                self.require(replaced.is_none(), "loss: a base image was overwritten");
            }
            references::rename(&mut config, |old| (old == volume).then(|| base.clone()));
        }
        self.transact(self.edit(record, Some(config)))?;
        renamed
    }

    /// Lists a snapshot as incomplete.
    fn mark(
        &mut self,
        operation: &mut Operation,
        name: &str,
        mut section: VmConfig,
        mut next: Record,
    ) -> Outcome {
        let mut config = self.config(GUEST)?;
        section.set(SNAPSHOT_STATE, "incomplete");
        config.set_snapshot(name, &section);
        next.snapshot = Some(Snapshot { name: name.to_owned(), force: false });
        self.acquire(operation, config, next, |other| other.without_snapshot(name))
    }

    fn snapshot(&mut self, operation: &mut Operation, name: &str) -> Outcome {
        let mut config = self
            .config(GUEST)
            .filter(|config| config.snapshot(name).is_none() && !config.flag("template"))?;
        let section = config.without_sections();
        self.mark(operation, name, section.clone(), operation.record.clone())?;
        for volume in disks(&section) {
            self.effect(Effect::Fill)?;
            let image = self.volumes.get_mut(&volume)?;
            image.snapshots.push((name.to_owned(), image.data));
        }
        config.set_snapshot(name, &section);
        self.commit(operation, Some(config))
    }

    fn delete_snapshot(&mut self, operation: &mut Operation, name: &str) -> Outcome {
        let config = self.config(GUEST)?;
        let section = config.snapshot(name)?;
        let next = operation.record.clone().committed(&config, &disks(&section));
        self.mark(operation, name, section, next)
    }

    pub(crate) fn roll_back(&mut self, operation: &mut Operation, name: &str, start: bool) -> Outcome {
        let config = self.config(GUEST)?;
        let section = config.snapshot(name).filter(|section| section.get(SNAPSHOT_STATE).is_none())?;
        self.should_run.remove(&GUEST);
        self.should_run.extend(start.then_some(GUEST));
        self.lock(operation, "rollback", |record| record.rollback = Some(name.to_owned()))?;
        self.vms.remove(&GUEST);
        for volume in disks(&section) {
            self.effect(Effect::Fill)?;
            let image = self.volumes.get_mut(&volume)?;
            image.data = image.snapshots.iter().find(|(other, _)| other == name)?.1;
        }
        let mut next = config.back_to(&section);
        next.remove("lock");
        self.commit_before_start(operation, Some(next), start)
    }

    fn roll_back_by_copy(&mut self, operation: &mut Operation, name: &str) -> Outcome {
        let config = self.config(GUEST)?;
        let section = config.snapshot(name).filter(|section| section.get(SNAPSHOT_STATE).is_none())?;
        let mut next = config.back_to(&section);
        for (key, volume) in DISKS.iter().zip(disks(&section)) {
            let data = self.volumes.get(&volume)?.snapshots.iter().find(|(other, _)| other == name)?.1;
            next.set(key, &self.allocate(operation, data)?.to_string());
        }
        let pid = self.vms.get(&GUEST).map(|vm| vm.pid);
        if let Some(pid) = pid {
            let restart = Some(Restart { pid, deadline: u64::from(self.time) + 8 });
            self.should_run.insert(GUEST);
            self.write(operation, Record { restart, ..operation.record.clone() }, Transaction::default())?;
            self.effect(Effect::Local)?;
            self.vms.remove(&GUEST);
        }
        self.commit_before_start(operation, Some(next), pid.is_some())
    }
}
