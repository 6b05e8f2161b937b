//! What guestd does around the core: it writes records and receipts, and executes the reconciler's steps.

use engine_core::{Action, Phase, Reconciler, Record, Step, View};
use quorate_formats::guest::VmConfig;

use crate::{
    Mutation,
    world::{Effect, Guest, Outcome, Transaction, World, disks},
};

pub(crate) struct Operation {
    pub(crate) id: u32,
    pub(crate) record: Record,
}

impl World {
    /// A transaction that replaces or deletes a guest's configuration.
    pub(crate) fn edit(&self, record: &Record, config: Option<VmConfig>) -> Transaction {
        let owner = if record.node == "a" { "a" } else { "b" };
        let old = self.store.guests.get(&record.vmid).cloned();
        Transaction {
            guest: Some((record.vmid, old, config.map(|config| Guest { owner, config }))),
            records: Vec::new(),
        }
    }

    pub(crate) fn write(
        &mut self,
        operation: &mut Operation,
        next: Record,
        mut with: Transaction,
    ) -> Outcome {
        let before = self.receipts.get(&operation.id).cloned().unwrap_or_default();
        self.keep_receipt(operation.id, next.receipt_before_write(&operation.record, before))?;
        with.records.push((operation.id, operation.record.clone(), next.clone()));
        self.transact(with)?;
        operation.record = next;
        self.trim_receipt(operation)
    }

    fn trim_receipt(&mut self, Operation { id, record }: &Operation) -> Outcome {
        self.keep_receipt(*id, record.receipt_after_write(self.receipts.get(id).cloned().unwrap_or_default()))
    }

    fn keep_receipt(&mut self, id: u32, receipt: Record) -> Outcome {
        if self.receipts.get(&id).map_or(!receipt.is_empty(), |old| *old != receipt) {
            self.effect(Effect::Local)?;
            self.receipts.insert(id, receipt);
        }
        Some(())
    }

    /// One round for each record whose operation has ended.
    pub(crate) fn reconcile_all(&mut self) {
        for (id, record) in self.store.records.clone() {
            if self.guest_lock != Some((record.node.clone(), record.vmid))
                && let Some(reconciler) = self.background.remove(&id)
            {
                self.reconcile(Operation { id, record }, reconciler);
            }
        }
    }

    pub(crate) fn reconcile(&mut self, mut operation: Operation, mut reconciler: Reconciler) {
        reconciler.begin_round();
        loop {
            let mut view = self.observe(&mut operation);
            let mut record = operation.record.clone();
            match (self.mutation, &mut view) {
                (Some(Mutation::NoClosing), _) => record.phase = Phase::Closed,
                (Some(Mutation::NoRollback), _) => record.rollback = None,
                (Some(Mutation::NoRestart), _) => record.restart = None,
                (Some(Mutation::NoSnapshotDeletion), _) => record.snapshot = None,
                (Some(Mutation::NoReceipt), Some(view)) => view.receipt = record.clone(),
                _ => {}
            }
            let Some(step) = reconciler.next(&record, view.as_ref()) else { break };
            reconciler.attempt(&step.action);
            let only_saves = matches!(step.action, Action::Save | Action::GiveUp(_));
            if self.execute(&mut operation, step).is_none() && only_saves {
                break;
            }
        }
        self.background.insert(operation.id, reconciler);
    }

    fn observe(&mut self, operation: &mut Operation) -> Outcome<View> {
        self.effect(Effect::Store)?;
        operation.record =
            self.store.records.get(&operation.id).cloned().unwrap_or_else(|| operation.record.remnant());
        if !self.store.records.contains_key(&operation.id) || operation.record.phase != Phase::Running {
            self.trim_receipt(operation)?;
        }
        let Record { node, vmid, .. } = operation.record.clone();
        Some(View {
            owner: self.store.guests.get(&vmid).map(|guest| guest.owner.to_owned()),
            config: self.config(vmid).unwrap_or_default(),
            receipt: self.receipts.get(&operation.id).cloned().unwrap_or_default(),
            pid: self.vms.get(&vmid).map(|vm| vm.pid),
            should_run: self.should_run.contains(&vmid),
            now: self.time.into(),
            node,
            ..View::default()
        })
    }

    fn execute(&mut self, operation: &mut Operation, Step { action, then }: Step) -> Outcome {
        let (vmid, mut with) = (then.vmid, Transaction::default());
        let mut config = self.config(vmid).unwrap_or_default();
        match action {
            Action::Save => {}
            Action::DeleteTemporarySnapshots(_) => unreachable!("the model has no containers"),
            Action::GiveUp(warning) => self.warnings.push(warning),
            Action::DeleteFile(file) => {
                self.effect(Effect::Delete)?;
                self.files.remove(&file.path);
            }
            Action::CancelMirror => return self.end_mirror(&then, false),
            Action::SettleMirror => self.end_mirror(&then, true)?,
            Action::RollBack { name, start } => return self.roll_back(operation, &name, start),
            Action::Start => self.start(vmid)?,
            Action::Unlock => {
                config.remove("lock");
                with = self.edit(&then, Some(config));
            }
            Action::DeleteGuest => with = self.edit(&then, None),
            Action::DeleteSnapshot(snapshot) => {
                for volume in disks(&config.snapshot(&snapshot.name)?) {
                    self.effect(Effect::Delete)?;
                    self.volumes.get_mut(&volume)?.snapshots.retain(|(name, _)| *name != snapshot.name);
                }
                config.remove_snapshot(&snapshot.name);
                with = self.edit(&then, Some(config));
            }
            Action::MakeBases(volumes) => self.rename_to_bases(&then, &volumes)?,
            Action::DeleteVolumes(volumes) => {
                for volume in volumes {
                    self.effect(Effect::Delete)?;
                    self.require(!self.is_open(&volume), "loss: an open volume was deleted");
                    self.volumes.remove(&volume);
                }
            }
        }
        self.write(operation, then, with)
    }

    pub(crate) fn end_mirror(&mut self, record: &Record, may_switch: bool) -> Outcome {
        self.effect(Effect::Local)?;
        let guest = self.store.guests.get(&record.vmid).filter(|guest| guest.owner == record.node);
        if let Some((guest, vm)) = guest.zip(self.vms.get_mut(&record.vmid)) {
            vm.mirror = None;
            if vm.is_held && may_switch {
                (vm.open, vm.is_held) = (disks(&guest.config).remove(0), false);
            }
        }
        Some(())
    }
}
