//! Two nodes with a config store and a shared storage, in which every effect can fail.

use std::collections::{BTreeMap, BTreeSet};

use engine_core::{Reconciler, Record};
use quorate_formats::guest::{VmConfig, VolumeId, references};

use crate::Mutation;

pub(crate) const DISKS: [&str; 2] = ["scsi0", "scsi1"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Crash,
    Cancel,
    FullDisk,
    LostStorage,
    LostQuorum,
    /// A write times out, and arrives after this many further effects.
    LateWrite(usize),
    /// The operation completes, but the config store then returns to this moment.
    Merge,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    Store,
    Fill,
    Delete,
    Local,
}

/// The result of something that can be rejected or interrupted.
pub(crate) type Outcome<T = ()> = Option<T>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Guest {
    pub(crate) owner: &'static str,
    pub(crate) config: VmConfig,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Store {
    pub(crate) guests: BTreeMap<u32, Guest>,
    pub(crate) records: BTreeMap<u32, Record>,
}

/// Keys with their expected and their new values.
#[derive(Clone, Default)]
pub(crate) struct Transaction {
    pub(crate) guest: Option<(u32, Option<Guest>, Option<Guest>)>,
    pub(crate) records: Vec<(u32, Record, Record)>,
}

/// Like qcow2, it allows several snapshots of one name, and applies the oldest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Image {
    pub(crate) data: u32,
    pub(crate) snapshots: Vec<(String, u32)>,
}

#[derive(Debug, Clone)]
pub(crate) struct Vm {
    pub(crate) pid: u32,
    /// The volume to which it writes.
    pub(crate) open: VolumeId,
    pub(crate) mirror: Option<VolumeId>,
    pub(crate) is_held: bool,
}

#[derive(Clone, Default)]
pub(crate) struct World {
    pub(crate) store: Store,
    pub(crate) volumes: BTreeMap<VolumeId, Image>,
    pub(crate) files: BTreeSet<std::path::PathBuf>,
    pub(crate) vms: BTreeMap<u32, Vm>,
    pub(crate) receipts: BTreeMap<u32, Record>,
    pub(crate) should_run: BTreeSet<u32>,
    /// The operations that have ended.
    pub(crate) background: BTreeMap<u32, Reconciler>,
    /// The node and the guest whose guest lock is held.
    pub(crate) guest_lock: Option<(String, u32)>,
    pub(crate) warnings: Vec<String>,
    pub(crate) violations: Vec<String>,
    pub(crate) mutation: Option<Mutation>,
    /// The number of effects so far. It also serves as the clock, and for IDs.
    pub(crate) time: u32,
    pub(crate) planned: Option<(u32, Fault)>,
    pub(crate) fault: Option<Fault>,
    /// When the background reconciles in the midst of another operation.
    pub(crate) wake_at: Option<u32>,
    pub(crate) in_flight: Option<(usize, Transaction)>,
    pub(crate) forked: Option<Store>,
}

pub(crate) fn disks(config: &VmConfig) -> Vec<VolumeId> {
    DISKS.iter().filter_map(|key| config.get(key)?.parse().ok()).collect()
}

/// The volumes of a configuration and of its snapshots.
pub(crate) fn all_disks(config: &VmConfig) -> Vec<VolumeId> {
    references::all(config).iter().filter_map(|one| one.volume().cloned()).collect()
}

impl World {
    /// Precedes every effect, and decides whether it happens.
    pub(crate) fn effect(&mut self, effect: Effect) -> Outcome {
        self.time += 1;
        if self.wake_at.take_if(|time| *time <= self.time).is_some() {
            self.reconcile_all();
        }
        match &mut self.in_flight {
            Some((0, _)) => self.deliver(),
            Some((delay, _)) => *delay -= 1,
            None => {}
        }
        match self.planned.take_if(|(time, _)| *time <= self.time) {
            Some((_, Fault::Cancel)) => return None,
            Some((_, Fault::Merge)) => self.forked = Some(self.store.clone()),
            Some((_, fault)) => self.fault = Some(fault),
            None => {}
        }
        match (self.fault, effect) {
            (Some(Fault::Crash), _)
            | (Some(Fault::FullDisk), Effect::Fill)
            | (Some(Fault::LostStorage), Effect::Fill | Effect::Delete)
            | (Some(Fault::LostQuorum), Effect::Store) => None,
            _ => Some(()),
        }
    }

    pub(crate) fn transact(&mut self, transaction: Transaction) -> Outcome {
        self.effect(Effect::Store)?;
        if let Some(Fault::LateWrite(delay)) = self.fault {
            (self.fault, self.in_flight) = (None, Some((delay, transaction)));
            return None;
        }
        self.store.apply(transaction)
    }

    pub(crate) fn deliver(&mut self) {
        if let Some((_, transaction)) = self.in_flight.take() {
            self.store.apply(transaction);
        }
    }

    pub(crate) fn config(&self, vmid: u32) -> Outcome<VmConfig> {
        Some(self.store.guests.get(&vmid)?.config.clone())
    }

    pub(crate) fn start(&mut self, vmid: u32) -> Outcome {
        self.effect(Effect::Store)?;
        let open = disks(&self.config(vmid)?).first()?.clone();
        self.vms.entry(vmid).or_insert(Vm { pid: self.time, open, mirror: None, is_held: false });
        Some(())
    }

    pub(crate) fn is_open(&self, volume: &VolumeId) -> bool {
        self.vms.values().any(|vm| vm.open == *volume || vm.mirror.as_ref() == Some(volume))
    }

    /// The name of a disk on the storage. An incomplete conversion may have renamed that of a template.
    pub(crate) fn locate(&self, config: &VmConfig, volume: VolumeId) -> VolumeId {
        let is_renamed = config.flag("template") && !self.volumes.contains_key(&volume);
        if is_renamed { volume.to_base().unwrap_or(volume) } else { volume }
    }

    pub(crate) fn unreferenced(&self) -> Vec<VolumeId> {
        let mut named = Vec::new();
        for Guest { config, .. } in self.store.guests.values() {
            named.extend(all_disks(config).into_iter().map(|volume| self.locate(config, volume)));
        }
        self.volumes.keys().filter(|volume| !named.contains(volume)).cloned().collect()
    }

    pub(crate) fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    pub(crate) fn require(&mut self, holds: bool, violation: &str) {
        if !holds {
            self.violations.push(violation.to_owned());
        }
    }
}

impl Store {
    fn apply(&mut self, Transaction { guest, records }: Transaction) -> Outcome {
        let is_current = guest.iter().all(|(vmid, old, _)| self.guests.get(vmid) == old.as_ref())
            && records
                .iter()
                .all(|(id, old, _)| self.records.get(id).map_or(old.is_empty(), |now| now == old));
        is_current.then_some(())?;
        if let Some((vmid, _, new)) = guest {
            self.guests.remove(&vmid);
            self.guests.extend(new.map(|new| (vmid, new)));
        }
        self.records.extend(records.into_iter().map(|(id, _, new)| (id, new)));
        self.records.retain(|_, record| !record.is_empty());
        Some(())
    }
}
