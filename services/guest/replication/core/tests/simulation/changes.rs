//! The changes of a job around the core: a VM that runs without replication, a change of its disk, an offline operation that takes
//! time, and another node for the guest.

use std::rc::Rc;

use replication_core::{
    State,
    primary::{Action, Intent, Run},
};

use crate::{
    disk::BLOCKS,
    driver::Daemon,
    faults::Kind,
    mutations::Mutation,
    qemu::{DirtyBitmaps, Qemu},
    store::{Purpose, Transaction},
    world::{NAMES, SECOND, World},
};

/// How long an offline operation, or the move of a disk, takes.
pub(crate) const DURATION: u32 = SECOND + SECOND / 2;

/// The move of a running VM's disk to another volume. A restart of the daemon abandons it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskChange {
    /// The replica is suspended, until the VM can do without replication.
    Interrupting,
    /// It ends, or fails, at this tick.
    Moving(u32),
    /// A migration mirrors the disk to a third node until this tick, with the replica suspended.
    Leaving(u32),
}

impl World {
    /// Starts the VM without replication: before its job exists, or as a linked clone.
    pub(crate) fn launch_plain(&mut self, node: usize) -> bool {
        if self.store.read(node).is_none() {
            return false;
        }
        self.store.edit(node, |files| files.lease = Some(node));
        self.nodes[node].qemu = Some(Qemu { is_plain: true, ..Qemu::new(None, false) });
        self.resume(node);
        self.goal = Intent::Run;
        self.daemon(node).change = Some(DiskChange::Moving(self.tick + DURATION));
        true
    }

    /// Whether this node owns the guest, which runs or is stopped, and no operation holds the guest lock.
    pub(crate) fn is_free(&self, node: usize) -> bool {
        let (this, intent) = (&self.nodes[node], self.intent(node));
        let is_steady = match &this.qemu {
            Some(qemu) => intent == Intent::Run && qemu.has_booted && !qemu.is_frozen,
            None => intent == Intent::Stop,
        };
        let is_unused = |daemon: &Daemon| {
            daemon.change.is_none()
                && daemon.snapshot.is_none()
                && daemon.pending.as_ref().is_none_or(|pending| pending.intent == intent)
        };
        is_steady
            && this.daemon.as_ref().is_some_and(is_unused)
            && self.store.read(node).is_some_and(|files| files.owner() == node)
            && self.migration.is_none()
            && self.operation.is_none()
            && !self.is_hidden(node)
            && !self.has(Kind::StorageOffline, node)
    }

    pub(crate) fn step_changes(&mut self, node: usize) -> bool {
        self.finish_operation(node) || self.step_running(node) || node == 0 && self.delete_former()
    }

    /// The operation writes once more, and replaces the volume as a restore does.
    fn finish_operation(&mut self, node: usize) -> bool {
        let is_due = self.operation.is_some_and(|(own, tick)| own == node && tick <= self.tick);
        if is_due && !self.has(Kind::PowerLoss, node) && !self.is_hidden(node) {
            self.operation = None;
            self.write_directly(node);
            self.recreate_volume(node);
        }
        is_due
    }

    /// Something other than the VM writes a block, which the guest then expects.
    pub(crate) fn write_directly(&mut self, node: usize) {
        let (block, number) = (self.rng.below(BLOCKS), self.checker.next_number());
        let this = &mut self.nodes[node];
        (this.volume.contents[block], this.volume.durable[block], this.is_touched) = (number, number, true);
        (self.checker.acknowledged[block], self.checker.flushed[block]) = (number, number);
    }

    /// Another program writes to the volume of a stopped primary. The driver, not the core, withdraws a replica that is current or
    /// whose commit is under way, and nothing notices a write while the core acts on its last view.
    pub(crate) fn write_foreign(&mut self, node: usize) {
        let pending = self.nodes[node].daemon.as_ref().and_then(|daemon| daemon.pending.as_ref());
        let is_acting = pending.is_some_and(|it| matches!(it.action, Action::Commit(_) | Action::Launch(_)));
        let files = &self.store.latest;
        let is_stale = files.owner() == node && files.record.state != State::Current;
        if is_stale && !is_acting && self.nodes[node].qemu.is_none() && self.store.delayed.is_empty() {
            self.write_directly(node);
        }
    }

    pub(crate) fn begin_disk_change(&mut self, node: usize) {
        let may_begin = self.migration.is_none()
            && self.intent(node) == Intent::Run
            && self.snapshot_change(node).is_none();
        let has_vm = self.nodes[node].qemu.as_ref().is_some_and(|qemu| qemu.has_booted);
        if let Some(daemon) = self.nodes[node].daemon.as_mut().filter(|_| may_begin && has_vm) {
            daemon.change.get_or_insert(DiskChange::Interrupting);
        }
    }

    /// The steps of the driver that interrupt and begin the replication of a running VM, between the core's actions.
    fn step_running(&mut self, node: usize) -> bool {
        let (intent, this) = (self.intent(node), &mut self.nodes[node]);
        let Some(daemon) =
            this.daemon.as_mut().filter(|daemon| daemon.pending.is_none() && daemon.snapshot.is_none())
        else {
            return false;
        };
        let Some(qemu) = this.qemu.as_ref().filter(|_| intent == Intent::Run) else {
            daemon.change = None;
            let is_stopping = intent != Intent::Run && this.qemu.as_ref().is_some_and(|qemu| qemu.is_plain);
            if is_stopping && self.migration.is_none() {
                self.kill_qemu(node);
            }
            return false;
        };
        let (change, is_plain) = (daemon.change, qemu.is_plain);
        let is_detached = qemu.remote.is_none() && !qemu.is_parked;
        if qemu.is_frozen || change.is_none() && !is_plain {
            return false;
        }
        let Some(record) = self.store.read(node).map(|files| files.record.clone()) else { return false };
        let is_stale = record.primary == NAMES[node] && record.state == State::Stale;
        match change {
            Some(DiskChange::Interrupting) if is_stale && is_detached || self.is(Mutation::RetireAtOnce) => {
                *self.daemon(node) = Daemon::new();
                self.daemon(node).change = Some(DiskChange::Moving(self.tick + DURATION));
                let qemu = self.qemu(node);
                (qemu.is_plain, qemu.bitmaps, qemu.remote, qemu.gate) = (true, None, None, None);
                if qemu.run == Run::Held {
                    self.resume(node);
                }
            }
            Some(DiskChange::Moving(tick)) if tick <= self.tick => {
                self.daemon(node).change = None;
                let next = Rc::new(record.with_volumes(record.volumes.clone(), self.now().as_secs()));
                let transaction =
                    Transaction { expected: record.sequence, record: next, purpose: Purpose::Record };
                if self.rng.below(2) == 0 && self.transact(node, transaction) {
                    self.recreate_volume(node);
                    self.is_linked = false;
                }
            }
            Some(DiskChange::Leaving(tick)) if tick <= self.tick && is_stale && is_detached => {
                self.daemon(node).change = None;
                self.relocate(node);
            }
            None if self.is_linked => {
                self.daemon(node).change = Some(DiskChange::Moving(self.tick + DURATION))
            }
            None if is_stale => {
                let empty = DirtyBitmaps { generation: record.generation, older: None, newer: 0 };
                let bitmaps = self.is(Mutation::BeginWithBitmap).then_some(empty);
                *self.daemon(node) = Daemon::new();
                let qemu = self.qemu(node);
                (qemu.is_plain, qemu.bitmaps) = (false, bitmaps);
            }
            _ => return false,
        }
        self.log(format_args!("{}: after {change:?}", NAMES[node]));
        true
    }

    /// Migrates the guest with its disk to a third node.
    pub(crate) fn begin_relocation(&mut self, node: usize) {
        match self.nodes[node].qemu {
            _ if !self.is_free(node) || self.is_linked => {}
            Some(_) => self.daemon(node).change = Some(DiskChange::Leaving(self.tick + DURATION)),
            None => self.relocate(node),
        }
    }

    /// The commit of that migration. The third node takes the primary's place in the model, under its name.
    fn relocate(&mut self, node: usize) {
        let is_copied = match &self.nodes[node].qemu {
            Some(qemu) => qemu.run == Run::Running && self.drain(node) && self.flush_local(node),
            None => (!self.has_mismatch(node) || self.is(Mutation::MoveUnchecked)) && self.flush_volume(node),
        };
        let has_failed = self.nodes[node].qemu.as_ref().is_some_and(|qemu| qemu.fault.is_some());
        if !is_copied || has_failed || self.has(Kind::DelayCommits, node) {
            return;
        }
        let next = Rc::new(self.store.replicas[node].record.moved_to(NAMES[node], self.now().as_secs()));
        self.store.edit(node, |files| files.record = next);
        self.forget_job(node);
        if let Some(qemu) = &mut self.nodes[node].qemu {
            qemu.bitmaps = None;
        }
        self.work.relocations += 1;
    }

    /// Turns a node into one that has had no part in the job.
    pub(crate) fn forget_job(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        (this.ledger, this.is_touched) = (Rc::default(), true);
        (this.export, this.saved_bitmap, Rc::make_mut(&mut this.copy).stamp) = (None, None, None);
        this.daemon = this.daemon.take().map(|_| Daemon::new());
        self.recreate_volume(node);
    }
}
