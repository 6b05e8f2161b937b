//! Two nodes, and the scheduler that interleaves their processes.

use std::{fmt, rc::Rc, time::Duration};

use replication_core::{
    LocalCopy, Record, primary::Intent, promotion::QuorumRule, replica::ExportId, snapshots::Ledger,
};

use crate::{
    checker::Checker,
    cluster::Migration,
    disk::{Bits, ExportProcess, Link, Volume},
    driver::Daemon,
    executor::Work,
    faults::Kind,
    former::Former,
    gates::Device,
    mounts::Mount,
    mutations::Mutation,
    qemu::{Io, Qemu},
    store::Store,
};

pub(crate) const NAMES: [&str; 2] = ["a", "b"];

/// The ticks in a second.
pub(crate) const SECOND: u32 = 4;

/// The processes that get a step on each node in a tick. Each returns whether it has done something.
const SCHEDULE: [fn(&mut World, usize) -> bool; 18] = [
    World::step_guest,
    World::step_primary,
    World::step_guest,
    World::step_primary,
    World::step_watchdog,
    World::step_gate,
    World::step_snapshot,
    World::step_guest,
    World::step_primary,
    World::step_replica,
    World::step_guest,
    World::step_primary,
    World::step_gate,
    World::step_snapshot,
    World::step_late_effects,
    World::step_ha,
    World::step_migration,
    World::step_changes,
];

/// The steps in a tick.
pub(crate) const SLOTS: usize = 2 * SCHEDULE.len();

/// SplitMix64.
#[derive(Debug, Clone)]
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Node {
    pub(crate) volume: Volume,
    /// The volume's identity, and the stamp.
    pub(crate) copy: Rc<LocalCopy>,
    pub(crate) saved_bitmap: Option<(u64, Bits)>,
    pub(crate) qemu: Option<Qemu>,
    pub(crate) export: Option<ExportProcess>,
    pub(crate) daemon: Option<Daemon>,
    /// The tick of the last renewal of its HA lease.
    pub(crate) renewed: u32,
    pub(crate) is_paused_by_user: bool,
    /// Something has written to the volume since its witness was taken.
    pub(crate) is_touched: bool,
    pub(crate) ledger: Rc<Ledger>,
    pub(crate) mount: Option<Mount>,
}

#[derive(Debug, Clone)]
pub(crate) struct World {
    pub(crate) tick: u32,
    /// The position in the tick.
    pub(crate) slot: usize,
    pub(crate) rng: Rng,
    pub(crate) nodes: [Node; 2],
    pub(crate) store: Store,
    /// The operator's request to the guest's owner.
    pub(crate) goal: Intent,
    /// The snapshot to which [`Intent::Write`] rolls back.
    pub(crate) rollback: Option<usize>,
    /// Most runs have none, and skip their steps and checks.
    pub(crate) has_had_snapshots: bool,
    pub(crate) state_disk: Option<Device>,
    /// The disk is a linked clone's.
    pub(crate) is_linked: bool,
    pub(crate) restarts_at: Option<u32>,
    pub(crate) migration: Option<Migration>,
    /// The node on which an offline operation still writes, and the tick of its end.
    pub(crate) operation: Option<(usize, u32)>,
    /// The copy that a third node still has from its time as the replica.
    pub(crate) former: Option<Rc<Former>>,
    /// For each node and kind, the tick at which its fault ends.
    pub(crate) fault_ends: [[u32; Kind::ALL.len()]; 2],
    /// The last of those.
    pub(crate) healed_at: u32,
    pub(crate) mutation: Option<Mutation>,
    pub(crate) checker: Checker,
    pub(crate) work: Work,
    /// Print each event.
    pub(crate) is_traced: bool,
}

impl World {
    /// A stopped VM on the first node, with a new job.
    pub(crate) fn new(rule: QuorumRule, seed: u64) -> Self {
        let mut world = Self {
            tick: 0,
            slot: 0,
            rng: Rng(seed),
            nodes: Default::default(),
            store: Store::new(rule, Record::new(NAMES[0], NAMES[1], 10, 0)),
            goal: Intent::Stop,
            rollback: None,
            has_had_snapshots: false,
            state_disk: None,
            is_linked: false,
            restarts_at: None,
            migration: None,
            operation: None,
            former: None,
            fault_ends: Default::default(),
            healed_at: 0,
            mutation: None,
            checker: Checker::default(),
            work: Work::default(),
            is_traced: false,
        };
        let image = std::array::from_fn(|_| world.checker.next_number());
        world.nodes[0].volume = Volume { contents: image, durable: image, ..Volume::default() };
        (world.checker.acknowledged, world.checker.flushed) = (image, image);
        (0..2).for_each(|node| world.recreate_volume(node));
        world.refresh();
        world
    }

    /// Gives the next process a step, and returns whether it has done something.
    pub(crate) fn step(&mut self) -> bool {
        let is_eventful = SCHEDULE[self.slot / 2](self, self.slot % 2);
        self.slot += 1;
        if self.slot == SLOTS {
            self.check_state();
            (self.tick, self.slot) = (self.tick + 1, 0);
            self.refresh();
        }
        is_eventful
    }

    /// Applies the beginning and the end of faults.
    pub(crate) fn refresh(&mut self) {
        if self.tick <= self.healed_at {
            self.update_quorum();
        }
        for node in 0..2 {
            self.guard(node);
            self.heal(node);
            self.mount(node);
        }
    }

    /// A transaction, a call or a write arrives after its sender has given up.
    fn step_late_effects(&mut self, node: usize) -> bool {
        let has_backlog = self.nodes[node].export.as_ref().is_some_and(|process| !process.backlog.is_empty());
        if has_backlog && !self.has(Kind::HangExport, node) && self.rng.below(4) == 0 {
            let (block, number) = self.nodes[node].export.as_mut().unwrap().backlog.remove(0);
            return self.execute_remote(node, Io::Write(block, number));
        }
        self.deliver_late_call(node) || !self.store.delayed.is_empty() && self.deliver_delayed()
    }

    pub(crate) fn now(&self) -> Duration {
        Duration::from_millis(u64::from(self.tick * (1000 / SECOND)))
    }

    pub(crate) fn is(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    pub(crate) fn qemu(&mut self, node: usize) -> &mut Qemu {
        self.nodes[node].qemu.as_mut().unwrap()
    }

    pub(crate) fn daemon(&mut self, node: usize) -> &mut Daemon {
        self.nodes[node].daemon.as_mut().unwrap()
    }

    /// Whether packets pass between the nodes on the migration network.
    pub(crate) fn is_connected(&self) -> bool {
        let is_cut = |node| {
            self.has(Kind::PowerLoss, node) || self.has(Kind::Isolate, node) || self.has(Kind::CutData, node)
        };
        !is_cut(0) && !is_cut(1)
    }

    /// The state of a connection from `node` with this export's key. A client reconnects by itself.
    pub(crate) fn link(&self, node: usize, export: ExportId) -> Link {
        match &self.nodes[1 - node].export {
            _ if !self.is_connected() => Link::Hung,
            Some(process) if process.export.id != export => Link::Down,
            Some(_) if self.has(Kind::HangExport, 1 - node) => Link::Hung,
            Some(_) => Link::Up,
            None => Link::Down,
        }
    }

    pub(crate) fn flush_volume(&mut self, node: usize) -> bool {
        let is_done = !self.has(Kind::DiskFails, node);
        self.nodes[node].volume.drop_cache(if is_done { Bits::MAX } else { 0 });
        is_done
    }

    pub(crate) fn log(&self, event: fmt::Arguments<'_>) {
        if self.is_traced {
            println!("{:4} {event}", self.tick);
        }
    }
}
