//! The effect of each of the primary's actions on the models.

use std::rc::Rc;

use replication_core::{
    Record, State,
    primary::{Action, Intent, Launch, Outcome, Run},
    replica::{ExportId, Offer, Request},
};

use crate::{
    changes,
    disk::{BLOCKS, Bits, Link},
    driver::Pending,
    faults::Kind,
    mutations::Mutation,
    qemu::{DirtyBitmaps, Io, Qemu},
    snapshots::Replay,
    store::{Purpose, Transaction},
    world::World,
};

/// The blocks that a job handles in one step.
const JOB_BATCH: usize = 8;

/// A comparison or a copy.
#[derive(Debug, Clone)]
pub(crate) struct Job {
    action: Action,
    remaining: Bits,
    /// Blocks that it has read but not written, so the guest can overtake it.
    buffer: Vec<(usize, u32)>,
    /// The snapshots that a comparison sends first.
    replay: Option<Replay>,
}

/// The cost of the resyncs, and the operations that have succeeded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Work {
    pub(crate) comparisons: u32,
    pub(crate) copied_blocks: usize,
    pub(crate) rollbacks: u32,
    pub(crate) relocations: u32,
    pub(crate) promotions: u32,
}

fn outcome(is_done: bool) -> Outcome {
    if is_done { Outcome::Done } else { Outcome::Failed }
}

impl World {
    /// Returns `None` while the action blocks on a replica that hangs.
    pub(crate) fn execute(&mut self, node: usize, pending: &Pending) -> Option<Outcome> {
        self.daemon(node).job.take_if(|job| job.action != pending.action);
        if !self.has(Kind::FailActions, node) {
            return self.attempt(node, pending);
        }
        // A failed action has had none, a part or all of its effect.
        match (self.rng.below(3), &pending.action) {
            (0, _) => {}
            (1, Action::Attach(_) | Action::Detach) if self.nodes[node].qemu.is_some() => {
                self.pause(node)?;
                self.qemu(node).is_parked = true;
            }
            _ => _ = self.attempt(node, pending)?,
        }
        self.daemon(node).job = None;
        Some(Outcome::Failed)
    }

    fn attempt(&mut self, node: usize, pending: &Pending) -> Option<Outcome> {
        let commit = |world: &mut Self, record: &Record, purpose| {
            let record = Rc::new(record.clone());
            world.transact(node, Transaction { expected: pending.sequence(), record, purpose })
        };
        let is_catching_up = self.daemon(node).primary.is_catching_up();
        let is_done = match &pending.action {
            Action::Commit(_) if pending.intent == Intent::Write && self.is(Mutation::WriteBeforeCommit) => {
                self.write_offline(node)
            }
            // The guest waits here for its volume, unless the other copy is valid.
            Action::HandOver(record)
                if record.state == State::Current
                    && self.nodes[node].qemu.is_none()
                    && !self.has_valid_peer(node, record.generation) =>
            {
                false
            }
            Action::Commit(record) | Action::HandOver(record) => commit(self, record, Purpose::Record),
            Action::CommitMigration(record) => {
                let Intent::Switchover { migration } = pending.intent else { panic!("no switchover") };
                commit(self, record, Purpose::Migration(migration))
            }
            Action::Reject(_) => {
                if let Some(migration) = self.migration.as_mut().filter(|own| !own.is_resolved[node]) {
                    migration.deadline = self.tick;
                }
                true
            }
            Action::AllowWrite => self.write_offline(node),
            Action::WriteStamp(stamp) => self.write_stamp(node, stamp.clone()),
            &Action::Call(Request::Open { generation }) if pending.intent != Intent::Receive => {
                return Some(self.open(node, pending, generation).unwrap_or(Outcome::Failed));
            }
            Action::Call(request) => return Some(self.call(node, *request).unwrap_or(Outcome::Failed)),
            Action::Launch(launch) => self.launch(node, *launch, pending),
            Action::Kill => {
                self.kill_qemu(node);
                true
            }
            Action::Settle => {
                let is_done = self.is(Mutation::SkipSettle) || self.flush_volume(node);
                self.nodes[node].is_touched &= !is_done;
                is_done
            }
            Action::FlushReplica(export) if is_catching_up => {
                self.link(node, *export) == Link::Up
                    && self.flush_state(node, pending, *export)
                    && self.execute_remote(1 - node, Io::Flush([0; _]))
            }
            _ if self.nodes[node].qemu.is_none() && !is_catching_up => false,
            Action::Compare(export) | Action::Copy(export) => {
                return Some(self.poll_job(node, pending, *export));
            }
            action @ Action::FlushReplica(export) => {
                self.command(node, action)? && self.flush_state(node, pending, *export)
            }
            action => self.command(node, action)?,
        };
        Some(outcome(is_done))
    }

    /// The actions on a QEMU that exists.
    fn command(&mut self, node: usize, action: &Action) -> Option<bool> {
        match *action {
            Action::Pause => self.pause(node)?,
            Action::Resume if self.qemu(node).run == Run::Held => self.resume(node),
            Action::Resume => {}
            Action::Diagnose => {
                self.disconnect(node);
                self.resume(node);
                self.drain(node);
            }
            Action::Attach(export) => {
                if self.link(node, export) != Link::Up || self.is(Mutation::NeverAttach) {
                    return Some(false);
                }
                self.pause(node)?;
                if self.qemu(node).remote.is_none() {
                    self.switch(node, Some(export));
                    // The gate is a step of its own.
                    self.state_disk.is_none().then_some(())?;
                }
                self.qemu(node).gate = Some(export);
            }
            Action::Detach => {
                self.disconnect(node);
                self.pause(node)?;
                self.switch(node, None);
            }
            Action::FlushLocal => {
                self.drain(node).then_some(())?;
                return Some(self.flush_local(node));
            }
            Action::FlushReplica(_) if self.is(Mutation::SkipFlush) => {}
            Action::FlushReplica(export) => {
                return match self.link(node, export) {
                    Link::Hung if !self.daemon(node).has_yanked => None,
                    link => Some(link == Link::Up && self.execute_remote(1 - node, Io::Flush([0; _]))),
                };
            }
            Action::ResetBitmaps(generation) => {
                self.drain(node).then_some(())?;
                self.qemu(node).bitmaps = Some(DirtyBitmaps { generation, older: None, newer: 0 });
            }
            Action::AddBitmap => {
                self.drain(node).then_some(())?;
                let Some(bitmaps) = &mut self.qemu(node).bitmaps else { return Some(false) };
                assert_eq!(bitmaps.older.replace(std::mem::take(&mut bitmaps.newer)), None, "a third bitmap");
            }
            Action::DropBitmap => {
                let clears = self.is(Mutation::ClearBitmap);
                let Some(bitmaps) = &mut self.qemu(node).bitmaps else { return Some(false) };
                (bitmaps.older, bitmaps.newer) = (None, if clears { 0 } else { bitmaps.newer });
            }
            Action::SaveBitmap => {
                let bitmaps = self.qemu(node).bitmaps.filter(|_| !self.has(Kind::DiskFull, node));
                let Some(bitmaps) = bitmaps else { return Some(false) };
                self.nodes[node].saved_bitmap = Some((bitmaps.generation, bitmaps.union()));
            }
            _ => unreachable!("{action:?} needs no QEMU"),
        }
        Some(true)
    }

    fn pause(&mut self, node: usize) -> Option<()> {
        self.qemu(node).hold();
        self.drain(node).then_some(())
    }

    pub(crate) fn disconnect(&mut self, node: usize) {
        self.yank(node);
        self.daemon(node).has_yanked = true;
    }

    fn switch(&mut self, node: usize, export: Option<ExportId>) {
        let remote = export.map(|export| (export, self.nodes[1 - node].export.as_ref().unwrap().pid));
        let qemu = self.qemu(node);
        (qemu.remote, qemu.gate, qemu.is_yanked, qemu.is_parked) = (remote, None, false, false);
        self.daemon(node).has_yanked = false;
    }

    /// A resync and a stop send the state disk too. Its gate does that while the replica is current.
    fn flush_state(&mut self, node: usize, pending: &Pending, export: ExportId) -> bool {
        let Some(record) = &pending.record else { return self.state_disk.is_none() };
        let is_due = pending.intent == Intent::Stop || record.state == State::Syncing;
        self.state_disk.is_none() || !is_due || self.send_state(node, record.generation, export)
    }

    /// Has the replica prepare its volumes, and export them. One that lacks a snapshot counts as unstamped.
    fn open(&mut self, node: usize, pending: &Pending, generation: u64) -> Option<Outcome> {
        (self.is_connected() && self.is_authorized(1 - node, generation)).then_some(())?;
        self.prune(1 - node);
        if self.is_hidden(1 - node) {
            self.allocate_hidden(1 - node);
        }
        let is_resync = pending.record.as_ref()?.state != State::Current;
        let lacks_snapshot = is_resync && !self.survey(node, generation)?.is_empty();
        let Outcome::Opened(offer) = self.call(node, Request::Open { generation })? else { return None };
        Some(Outcome::Opened(Offer { is_stamped: offer.is_stamped && !lacks_snapshot, ..offer }))
    }

    pub(crate) fn call(&mut self, node: usize, request: Request) -> Option<Outcome> {
        if !self.is_connected() {
            return None;
        }
        self.serve(1 - node, request).filter(|outcome| match outcome {
            Outcome::Opened(offer) => self.link(node, offer.export) == Link::Up,
            _ => true,
        })
    }

    fn launch(&mut self, node: usize, launch: Launch, pending: &Pending) -> bool {
        assert!(self.nodes[node].qemu.is_none(), "a second QEMU on one node");
        let is_incoming = pending.intent == Intent::Receive;
        let is_reachable = launch.export.is_none_or(|export| self.link(node, export) == Link::Up);
        if !is_reachable || is_incoming != (self.intent(node) == Intent::Receive) {
            return false;
        }
        if !is_incoming {
            let files = self.store.read(node).filter(|files| files.record.sequence == pending.sequence());
            if files.is_none_or(|files| files.lease == Some(1 - node)) {
                return false;
            }
            self.store.edit(node, |files| files.lease = Some(node));
        }
        self.nodes[node].qemu = Some(Qemu::new(None, is_incoming));
        self.nodes[node].is_touched = false;
        self.switch(node, launch.export);
        self.qemu(node).gate = launch.export;
        let saved = self.nodes[node].saved_bitmap.map(|(_, bits)| bits);
        // The bitmap is added by a second command, which can fail.
        let bits =
            if launch.loads_bitmap { saved } else { Some(0) }.filter(|_| !self.has(Kind::FailActions, node));
        self.qemu(node).bitmaps =
            bits.map(|newer| DirtyBitmaps { generation: launch.generation, older: None, newer });
        true
    }

    fn write_offline(&mut self, node: usize) -> bool {
        if self.intent(node) != Intent::Write || self.is_hidden(node) {
            return !self.is_hidden(node);
        }
        if self.goal == Intent::Run {
            return self.launch_plain(node);
        }
        if let Some(name) = self.rollback.take() {
            self.roll_back(node, name);
            self.goal = Intent::Stop;
        } else {
            self.write_directly(node);
            (self.goal, self.operation) = (Intent::Stop, Some((node, self.tick + changes::DURATION)));
        }
        true
    }

    fn poll_job(&mut self, node: usize, pending: &Pending, export: ExportId) -> Outcome {
        let action = &pending.action;
        let is_copy = matches!(action, Action::Copy(_));
        let bitmaps = self.nodes[node].qemu.as_ref().and_then(|qemu| qemu.bitmaps);
        let remaining = match bitmaps {
            _ if !is_copy => Bits::MAX,
            Some(_) if self.is(Mutation::SkipCopy) => 0,
            Some(bitmaps) => bitmaps.union(),
            None => return Outcome::Failed,
        };
        let job = self.daemon(node).job.take();
        self.work.comparisons += u32::from(job.is_none() && !is_copy);
        let mut job = job.unwrap_or_else(|| Job {
            action: action.clone(),
            remaining,
            buffer: Vec::new(),
            replay: None,
        });
        if !is_copy && job.replay.is_none() {
            job.replay = self.plan_replay(node, pending.record.as_ref().unwrap().generation);
            if job.replay.is_none() {
                return Outcome::Failed;
            }
        }
        if let Some(replay) = job.replay.as_mut().filter(|replay| !replay.is_finished()) {
            if !self.step_replay(node, replay) {
                return Outcome::Failed;
            }
            self.daemon(node).job = Some(job);
            return Outcome::Running;
        }
        if self.link(node, export) != Link::Up {
            return Outcome::Failed;
        }
        // On the `quorum` node, QEMU serializes the job with the guest's writes.
        let is_serialized = is_copy && !self.is(Mutation::CopyBelowQuorum);
        let mut ready = std::mem::take(&mut job.buffer);
        let (wanted, this) = (job.remaining, &self.nodes[node]);
        let is_free = |block: usize| !(is_serialized && this.qemu.as_ref().unwrap().is_in_flight(block));
        for block in (0..BLOCKS).filter(|block| wanted & (1 << block) != 0 && is_free(*block)).take(JOB_BATCH)
        {
            job.remaining &= !(1 << block);
            if is_serialized { &mut ready } else { &mut job.buffer }
                .push((block, this.volume.contents[block]));
        }
        for (block, number) in ready {
            let is_equal = !is_copy && self.nodes[1 - node].volume.contents[block] == number;
            if !is_equal && !self.execute_remote(1 - node, Io::Write(block, number)) {
                return Outcome::Failed;
            }
            self.work.copied_blocks += usize::from(!is_equal);
            self.nodes[1 - node].volume.dropped[block] = self.nodes[node].volume.dropped[block];
        }
        if job.remaining == 0 && job.buffer.is_empty() {
            return Outcome::Done;
        }
        self.daemon(node).job = Some(job);
        Outcome::Running
    }
}
