//! A world with limited bandwidth, for the tests of demotions.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::time::Duration;

use bytes::Bytes;
use config_store_core::{Message, Signed, State};

use crate::{
    learners::write_files,
    reduced::{assert_nothing_lost, pair, write},
    world::{Calls, Rule, World, node},
};

const TICK: Duration = Duration::from_millis(100);
/// The bandwidth of 2 Mbit/s, in bytes per tick.
const TICK_BYTES: usize = 25_000;
/// 5 MB, which take 20 s.
pub(crate) const FILES: usize = 50;
/// A third of the shortest HA lease.
pub(crate) const STALL_MAX: Duration = Duration::from_millis(3300);

/// A world whose ring and point-to-point calls are slow.
pub(crate) struct SlowRing {
    pub(crate) world: World,
    /// The bytes that each node may still send.
    credit: Vec<usize>,
    pub(crate) ticks: u32,
    /// The tick at which each learner's next call returns.
    next_fetch: Vec<u32>,
}

impl SlowRing {
    /// Node 1 has written [`FILES`] alone, and node 2 has just returned.
    pub(crate) fn new(rule: Rule, is_wiped: bool) -> Self {
        let mut world = pair(rule);
        write(&mut world, 1, "status");
        world.power_off(node(2));
        write(&mut world, 1, "alone");
        write_files(&mut world, FILES, 1);
        if is_wiped {
            world.machines.get_mut(&node(2)).unwrap().disk.clear();
        }
        world.partition(&[world.ids()]);
        world.drain();
        Self::with_returning_nodes(world)
    }

    /// Starts the replicas that do not run.
    pub(crate) fn with_returning_nodes(mut world: World) -> Self {
        for id in world.ids() {
            if !world.machines[&id].is_running()
                && world.components.iter().any(|it| it.machines.contains(&id))
            {
                world.start_process(id);
            }
        }
        Self::of(world)
    }

    pub(crate) fn of(mut world: World) -> Self {
        world.calls = Calls::Held;
        let count = world.machines.len();
        Self { world, credit: vec![0; count], ticks: 0, next_fetch: vec![0; count] }
    }

    pub(crate) fn tick(&mut self) {
        self.advance();
        self.exchange();
    }

    /// Advances the clock, and returns the calls that are due.
    fn advance(&mut self) {
        let world = &mut self.world;
        world.pass(TICK);
        self.ticks += 1;
        for (id, next_fetch) in world.ids().into_iter().zip(&mut self.next_fetch) {
            let received = |world: &World| {
                world.machines[&id].replica.as_ref().map_or(0, |it| it.stats().transfer_bytes_received)
            };
            if self.ticks >= *next_fetch {
                let before = received(world);
                world.fetch(id);
                *next_fetch = self.ticks + ((received(world) - before) / TICK_BYTES as u64) as u32;
            }
        }
    }

    /// Sends and delivers the messages that fit into one tick.
    fn exchange(&mut self) {
        let world = &mut self.world;
        self.credit.iter_mut().for_each(|credit| *credit += TICK_BYTES);
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            for (id, credit) in world.ids().into_iter().zip(&mut self.credit) {
                is_busy |= world.vote(id);
                if let Some(length) = world.machines[&id].outgoing.front().map(|message| message.len())
                    && length <= *credit
                {
                    *credit -= length;
                    is_busy |= world.send(id);
                }
                is_busy |= world.deliver(id, 100) | world.consume(id, 100);
                is_busy |= !world.machines[&id].disk_hangs && world.store(id);
            }
        }
        for (id, credit) in world.ids().into_iter().zip(&mut self.credit) {
            if world.machines[&id].outgoing.is_empty() {
                *credit = 0;
            }
        }
    }

    pub(crate) fn run_until(&mut self, what: &str, done: impl Fn(&World) -> bool) {
        let end = self.ticks + 900;
        while !done(&self.world) {
            let replicas = self.world.machines.values().filter_map(|machine| machine.replica.as_ref());
            let states = || replicas.map(|it| (it.state(), it.shortfall(), it.stats())).collect::<Vec<_>>();
            assert!(self.ticks < end, "not reached: {what}; {:?}", states());
            self.tick();
        }
    }

    pub(crate) fn until_learning(&mut self) {
        self.run_until("a learner", |world| world.replica(node(2)).catch_up_progress().is_some());
    }

    /// Stops when node 2 has its snapshot, before its request is sent.
    pub(crate) fn until_promotion_is_requested(&mut self) {
        self.until_learning();
        let is_request =
            |bytes: &Bytes| matches!(Signed::decode(bytes.clone()).unwrap().message, Message::Promote { .. });
        let end = self.ticks + 900;
        loop {
            self.advance();
            while self.world.store(node(2)) {}
            if self.world.machines[&node(2)].outgoing.iter().any(is_request) {
                return;
            }
            self.exchange();
            assert!(self.ticks < end, "node 2 requests no promotion");
        }
    }

    /// Writes through every running replica in each tick.
    pub(crate) fn write_for(&mut self, ticks: usize) {
        for _ in 0..ticks {
            for id in self.world.ids() {
                if self.world.machines[&id].is_running() {
                    self.world.put(id, &format!("{id}-{}", self.ticks), b"x");
                }
            }
            self.tick();
        }
    }

    /// Writes through node 1 until all running replicas are in sync. Returns the longest time without an acknowledgement.
    pub(crate) fn longest_stall(&mut self) -> Duration {
        let (end, mut last, mut longest) = (self.ticks + 900, self.world.now, Duration::ZERO);
        loop {
            let handle = self.world.put(node(1), "renewal", b"x");
            self.tick();
            self.run_until("a reply", |world| world.checks.reply_of(handle).is_some());
            if self.world.checks.reply_of(handle).unwrap().is_ok() {
                longest = longest.max(self.world.now - std::mem::replace(&mut last, self.world.now));
                if self.world.machines.values().all(|it| it.state().is_none_or(|it| it == State::Synced)) {
                    return longest;
                }
            }
            assert!(self.ticks < end, "the others do not catch up");
        }
    }

    pub(crate) fn demotions(&self) -> u64 {
        self.world.replica(node(2)).stats().demotions
    }

    pub(crate) fn assert_nothing_lost(mut self) {
        self.tick();
        self.run_until("all in sync", World::all_synced);
        self.world.calls = Calls::Served;
        assert_nothing_lost(&mut self.world);
    }
}
