//! One scenario with every kind of batch (promise, epoch, write, adopted state, conflict copy), run once per
//! batch with a crash at that batch. Unlike the random seeds, this covers each of its crash points.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use crate::world;

use std::time::Duration;

use quorate_types::NodeId;
use world::{World, node};

#[derive(Debug, Clone, Copy)]
struct Crash {
    /// The batch at which to crash, counted from 1 across all nodes.
    batch: usize,
    /// Whether the batches in flight reach the disk.
    kept: bool,
    /// Whether all nodes crash, or only the one that stores the batch.
    all: bool,
}

struct Scenario {
    world: World,
    crash: Option<Crash>,
    batches: usize,
}

impl Scenario {
    /// Runs one step of a node. Returns false if it is idle.
    fn step(&mut self, id: NodeId) -> bool {
        let world = &mut self.world;
        let busy = world.vote(id) | world.send(id) | world.deliver(id, 1) | world.consume(id, 1);
        if world.machines[&id].storing.is_empty() {
            return busy;
        }
        self.batches += 1;
        let batch = self.batches;
        let Some(crash) = self.crash.take_if(|crash| crash.batch == batch) else { return world.store(id) };
        let victims = if crash.all { world.ids() } else { vec![id] };
        for victim in &victims {
            world.machines.get_mut(victim).unwrap().stop(crash.kept);
            world.kill_process(*victim);
        }
        for victim in victims {
            world.start_process(victim);
        }
        true
    }

    fn run_ten_seconds(&mut self) {
        for _ in 0..100 {
            while self.step(node(1)) | self.step(node(2)) | self.step(node(3)) {}
            self.world.pass(Duration::from_millis(100));
        }
    }

    fn run(crash: Option<Crash>) -> Self {
        let mut scenario = Self { world: World::new(1, 3), crash, batches: 0 };
        scenario.run_ten_seconds();
        scenario.world.put(node(2), "f", b"of all");
        scenario.run_ten_seconds();

        scenario.world.cut_off = true;
        scenario.world.put(node(1), "mine", b"of a minority");
        while scenario.step(node(1)) {}
        scenario.world.partition(&[vec![node(1)], vec![node(2), node(3)]]);
        scenario.run_ten_seconds();
        scenario.world.put(node(3), "f", b"of the majority");
        scenario.run_ten_seconds();

        scenario.world.partition(&[vec![node(1), node(2), node(3)]]);
        scenario.run_ten_seconds();
        scenario.world.put(node(1), "g", b"together again");
        scenario.run_ten_seconds();

        scenario.world.run_until("all in sync", 60, |world| world.all_synced() && world.same_trees());
        for id in scenario.world.ids() {
            scenario.world.checks.nothing_lost(scenario.world.replica(id));
        }
        assert_eq!((scenario.world.checks.divergences, scenario.world.checks.resets), (0, 0));
        scenario
    }
}

#[test]
fn a_crash_before_or_after_any_batch_loses_nothing() {
    let baseline = Scenario::run(None);
    assert!(baseline.world.checks.acknowledged_count() >= 3 && baseline.world.conflict_keys(node(1)) > 0);
    for batch in 1..=baseline.batches {
        for (kept, all) in [(false, false), (true, false), (false, true), (true, true)] {
            let crash = Crash { batch, kept, all };
            println!("{crash:?}");
            assert!(Scenario::run(Some(crash)).crash.is_none(), "the crash point was not reached");
        }
    }
}
