//! One story with every kind of batch (promise, epoch, write, another's state, conflict copy), told once for each of its
//! batches with a crash right there. What seeds meet by chance, this meets by counting.

#![allow(clippy::unwrap_used, reason = "a test program: what is not there fails it")]

use crate::world;

use std::time::Duration;

use quorate_types::NodeId;
use world::{World, node};

#[derive(Debug, Clone, Copy)]
struct Crash {
    /// At which batch of the story, whoever stores it.
    batch: usize,
    /// Whether what is under way reaches the disk.
    kept: bool,
    /// All nodes, or the one that stores.
    all: bool,
}

struct Story {
    world: World,
    crash: Option<Crash>,
    batches: usize,
}

impl Story {
    /// A node does what it can; false if that is nothing.
    fn turn(&mut self, id: NodeId) -> bool {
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

    fn ten_seconds(&mut self) {
        for _ in 0..100 {
            while self.turn(node(1)) | self.turn(node(2)) | self.turn(node(3)) {}
            self.world.pass(Duration::from_millis(100));
        }
    }

    fn told(crash: Option<Crash>) -> Self {
        let mut story = Self { world: World::new(1, 3), crash, batches: 0 };
        story.ten_seconds();
        story.world.put(node(2), "f", b"of all");
        story.ten_seconds();

        story.world.cut_off = true;
        story.world.put(node(1), "mine", b"of a minority");
        while story.turn(node(1)) {}
        story.world.partition(&[vec![node(1)], vec![node(2), node(3)]]);
        story.ten_seconds();
        story.world.put(node(3), "f", b"of the majority");
        story.ten_seconds();

        story.world.partition(&[vec![node(1), node(2), node(3)]]);
        story.ten_seconds();
        story.world.put(node(1), "g", b"together again");
        story.ten_seconds();

        story.world.run_until("all in sync", 60, |world| world.all_synced() && world.same_trees());
        for id in story.world.ids() {
            story.world.checks.nothing_lost(story.world.replica(id));
        }
        assert_eq!((story.world.checks.divergences, story.world.checks.resets), (0, 0));
        story
    }
}

#[test]
fn a_crash_before_or_after_any_batch_loses_nothing() {
    let calm = Story::told(None);
    assert!(calm.world.checks.acknowledged_count() >= 3 && calm.world.conflict_keys(node(1)) > 0);
    for batch in 1..=calm.batches {
        for (kept, all) in [(false, false), (true, false), (false, true), (true, true)] {
            let crash = Crash { batch, kept, all };
            println!("{crash:?}");
            assert!(Story::told(Some(crash)).crash.is_none(), "it did not happen");
        }
    }
}
