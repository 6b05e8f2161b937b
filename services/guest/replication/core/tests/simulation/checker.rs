//! The invariants of `services/guest/replication/core/README.md`, checked against the models and never against the core's beliefs.

use replication_core::{
    Record, State,
    primary::{Intent, Run},
    snapshots::Listing,
};

use crate::{
    disk::{BLOCKS, Blocks, Link},
    faults::Kind,
    qemu::Io,
    world::{Node, SECOND, World},
};

const PAUSE_MAX: u32 = 5 * SECOND;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Violation {
    /// 1: a current copy lacks a write, or differs from the other.
    CopiesDiffer,
    /// 2: a write was acknowledged on one copy without a committed `stale`.
    AloneWhileCurrent,
    /// 3: a replica that was not current became the primary.
    StalePromoted,
    /// 3: the guest booted beside an export of its volume.
    ExportAlive,
    /// 4: `current` was committed for an incomplete copy.
    CurrentTooEarly,
    /// 5: a request was acknowledged by another export process than the one that was attached.
    ExportReused,
    /// 6: a replaced volume was booted or declared current.
    ReplacedCopyUsed,
    /// 7: a node can read and commit although it lacks the latest record.
    OutdatedRecord,
    /// 8: a current copy lacks a complete snapshot, or has it with other content or in another order.
    SnapshotDiffers,
    /// 8: a rollback was rejected, or gave other content.
    WrongRollback,
    /// 9: a current copy lacks an acknowledged change of the state disk.
    StateDiffers,
    /// 9: the guest boots or continues without such a change.
    LostState,
    /// The copy that the guest runs on lacks a write, or a preserved one was overwritten.
    LostWrite,
    RunsTwice,
    /// The copy on a former target was deleted before the new one was complete.
    FormerCopyDeleted,
    /// The VM was blocked for 5 s although its own node was healthy and had quorum.
    LongPause,
    /// The faults have ended, but the guest does not run protected, or the replica keeps a deleted snapshot.
    NoRecovery,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Checker {
    /// The last acknowledged write to each block.
    pub(crate) acknowledged: Blocks,
    /// The last one that an acknowledged flush covers.
    pub(crate) flushed: Blocks,
    /// The last acknowledged write to each block while the replica was current.
    pub(crate) protected: Blocks,
    /// The former primary's blocks after a forced promotion, until the operator gives them up.
    pub(crate) preserved: Option<Blocks>,
    /// The last acknowledged change of the state disk.
    pub(crate) state: u32,
    /// For each name, the primary's blocks when it took the complete snapshot.
    pub(crate) snapshots: [Blocks; 2],
    /// The tick of the last acknowledgement.
    pub(crate) progressed_at: u32,
    /// Ignore all other violations, so that a mutation proves this one.
    pub(crate) only: Option<Violation>,
    pub(crate) violation: Option<Violation>,
    writes: u32,
    blocked_for: u32,
    /// The change that waits at a gate, and for how long it has.
    gated: (Option<u32>, u32),
}

impl Checker {
    pub(crate) fn next_number(&mut self) -> u32 {
        self.writes += 1;
        self.writes
    }

    pub(crate) fn require(&mut self, holds: bool, violation: Violation) {
        if !holds && self.only.is_none_or(|only| only == violation) {
            self.violation.get_or_insert(violation);
        }
    }
}

impl World {
    /// The guest sees a request complete.
    pub(crate) fn acknowledge(&mut self, node: usize, io: Io) {
        let pid = self.nodes[1 - node].export.as_ref().map(|process| process.pid);
        let (files, checker) = (&self.store.latest, &mut self.checker);
        if let Some((_, attached)) = self.nodes[node].qemu.as_ref().unwrap().remote {
            // A new export may have replaced the one that completed the request.
            let is_reused = pid != Some(attached) && self.qemu_link(node) == Link::Up;
            self.checker.require(!is_reused, Violation::ExportReused);
        } else {
            let is_permitted = files.record.state != State::Current && files.owner() == node;
            checker.require(is_permitted, Violation::AloneWhileCurrent);
        }
        let checker = &mut self.checker;
        checker.progressed_at = self.tick;
        match io {
            Io::Write(block, number) => checker.acknowledged[block] = number,
            Io::Flush(covered) => {
                checker.flushed = std::array::from_fn(|block| covered[block].max(checker.flushed[block]));
            }
        }
    }

    /// A fault can end and another begin between two checks. Each of them has its own bound.
    pub(crate) fn note_response(&mut self, node: usize) {
        if self.qemu(node).run == Run::Running {
            self.checker.blocked_for = 0;
        }
    }

    /// The record is about to be replaced.
    pub(crate) fn check_commit(&mut self, next: &Record) {
        let latest = self.store.latest.clone();
        if latest.record.state == State::Current {
            self.checker.protected = self.checker.acknowledged;
        }
        if next.primary != latest.record.primary {
            self.checker.require(latest.record.state == State::Current, Violation::StalePromoted);
        } else if next.state == State::Current && latest.record.state != State::Current {
            let replica = 1 - latest.owner();
            // A volume that is replaced while the commit is under way is caught by its stamp.
            let is_in_use = self.qemu_link(latest.owner()) == Link::Up;
            let is_replaced = self.nodes[replica].volume.is_replaced;
            self.checker.require(!(is_replaced && is_in_use), Violation::ReplacedCopyUsed);
            self.checker.require(is_replaced || self.has_all_writes(replica), Violation::CurrentTooEarly);
        }
    }

    /// The guest boots. Like after any crash, it accepts the loss of writes that it had not flushed.
    pub(crate) fn check_boot(&mut self, node: usize) {
        self.checker.require(self.nodes[node].export.is_none(), Violation::ExportAlive);
        self.checker.require(!self.nodes[node].volume.is_replaced, Violation::ReplacedCopyUsed);
        self.checker.require(self.has_all_writes(node), Violation::LostWrite);
        self.checker.require(self.nodes[node].volume.state >= self.checker.state, Violation::LostState);
        for (acknowledged, found) in
            self.checker.acknowledged.iter_mut().zip(self.nodes[node].volume.contents)
        {
            *acknowledged = found.min(*acknowledged);
        }
    }

    /// The guest continues with its memory, so it accepts no loss at all.
    pub(crate) fn check_migrated(&mut self, node: usize) {
        let contents = self.nodes[node].volume.contents;
        let is_complete = (0..BLOCKS).all(|block| contents[block] >= self.checker.acknowledged[block]);
        self.checker.require(is_complete, Violation::LostWrite);
        self.checker.require(self.nodes[node].volume.state >= self.checker.state, Violation::LostState);
    }

    /// The checks of every tick.
    pub(crate) fn check_state(&mut self) {
        let is_running = [0, 1].map(|node| {
            self.nodes[node].qemu.as_ref().is_some_and(|qemu| qemu.run == Run::Running && !qemu.is_frozen)
        });
        self.checker.require(is_running != [true; 2], Violation::RunsTwice);
        self.check_former();
        let is_current = self.store.latest.record.state == State::Current;
        for (node, is_running) in is_running.into_iter().enumerate() {
            let is_trusted = is_current && !self.nodes[node].volume.is_replaced;
            if (is_running || is_trusted) && !self.has_all_writes(node) {
                self.checker.require(!is_running, Violation::LostWrite);
                self.checker.require(!is_trusted, Violation::CopiesDiffer);
            }
        }
        self.checker.require(!is_current || self.are_copies_equal(), Violation::CopiesDiffer);
        self.checker.blocked_for =
            if self.is_blocked_by_replica() { self.checker.blocked_for + 1 } else { 0 };
        self.checker.require(self.checker.blocked_for < PAUSE_MAX, Violation::LongPause);
        if is_current && self.has_had_snapshots {
            self.checker.require(self.has_snapshots(0) && self.has_snapshots(1), Violation::SnapshotDiffers);
        }
        if self.state_disk.is_some() {
            self.checker.require(self.has_state_where_needed(), Violation::StateDiffers);
            self.check_gate();
        }
    }

    fn check_gate(&mut self) {
        let node = self.store.latest.owner();
        let qemu = self.nodes[node].qemu.as_ref().filter(|qemu| !qemu.is_frozen);
        let change = qemu.and_then(|qemu| qemu.state_change).filter(|_| self.is_healthy(node));
        let (earlier, ticks) = self.checker.gated;
        self.checker.gated = (change, if change.is_some() && change == earlier { ticks + 1 } else { 0 });
        self.checker.require(self.checker.gated.1 < PAUSE_MAX, Violation::LongPause);
    }

    /// Whether each copy that the guest may boot from after a failover has its last change of the state disk.
    pub(crate) fn has_state_where_needed(&self) -> bool {
        self.store.latest.record.state != State::Current
            || self
                .nodes
                .iter()
                .all(|node| node.volume.is_replaced || node.volume.state >= self.checker.state)
    }

    /// Whether a copy that a rollback may use has the complete snapshots. One without a stamp is never used.
    fn has_snapshots(&self, node: usize) -> bool {
        let (Node { volume, copy, .. }, files) = (&self.nodes[node], &self.store.latest);
        let position = |name: usize| volume.snapshots.iter().position(|(other, _)| *other == name);
        volume.is_replaced
            || copy.stamp.is_none()
            || files.complete().all(|(name, section)| {
                volume.snapshot(name) == Some(self.checker.snapshots[name])
                    && volume.memory[name].filter(|_| section.has_memory)
                        == section.has_memory.then_some(section.time)
                    && files
                        .complete()
                        .all(|(other, it)| it.time <= section.time || position(other) > position(name))
            })
    }

    /// Whether all snapshots are complete, and the replica has no others. A storage that was away may keep one that the job has
    /// forgotten.
    pub(crate) fn is_tidy(&self) -> bool {
        let (files, replica) = (&self.store.latest, 1 - self.store.latest.owner());
        let (volume, was_away) =
            (&self.nodes[replica].volume, self.fault_ends[replica][Kind::LateMount as usize] > 0);
        files.snapshots.iter().enumerate().all(|(name, section)| match section {
            Some(section) => section.listing == Listing::Complete,
            None => was_away || volume.snapshot(name).is_none() && volume.memory[name].is_none(),
        })
    }

    /// Whether a copy has each flushed write durably, and each other acknowledged one unless its own cache has lost it.
    pub(crate) fn has_all_writes(&self, node: usize) -> bool {
        let (volume, checker) = (&self.nodes[node].volume, &self.checker);
        (0..BLOCKS).all(|block| {
            let acknowledged = checker.acknowledged[block];
            volume.durable[block] >= checker.flushed[block]
                && (volume.contents[block] >= acknowledged || volume.dropped[block] >= acknowledged)
        })
    }

    /// Unacknowledged writes must not differ either: the guest could read one, and find it undone after a failover.
    fn are_copies_equal(&self) -> bool {
        let owner = self.store.latest.owner();
        let (this, peer) = (&self.nodes[owner], &self.nodes[1 - owner]);
        if this.volume.is_replaced || peer.volume.is_replaced {
            return true;
        }
        if self.store.latest.record.is_clean {
            return this.volume.contents == peer.volume.durable
                && this.volume.durable == peer.volume.contents;
        }
        let (Some(qemu), Some(export)) = (&this.qemu, &peer.export) else { return true };
        let is_equal = |block: usize| this.volume.contents[block] == peer.volume.contents[block];
        this.volume.contents == peer.volume.contents
            || qemu.run != Run::Running
            || qemu.has_lost_writes
            || export.has_lost_writes
            || self.qemu_link(owner) != Link::Up
            || (0..BLOCKS).all(|block| is_equal(block) || qemu.is_writing(block))
    }

    fn is_blocked_by_replica(&self) -> bool {
        let node = self.store.latest.owner();
        let Some(qemu) = &self.nodes[node].qemu else { return false };
        (qemu.run == Run::Held || (qemu.run == Run::Running && self.qemu_link(node) == Link::Hung))
            && self.is_healthy(node)
            && self.intent(node) == Intent::Run
            && !qemu.has_lost_writes
            && !qemu.is_plain
            // That wait has its own bound.
            && !self.is_qmp_blocked(node)
    }

    fn is_healthy(&self, node: usize) -> bool {
        let own_faults =
            [Kind::KillDaemon, Kind::DiskFull, Kind::DiskFails, Kind::DelayCommits, Kind::FailActions];
        self.store.is_writable[node] && !own_faults.iter().any(|kind| self.has(*kind, node))
    }
}
