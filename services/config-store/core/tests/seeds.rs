//! Whole groups under random faults, many seeds: safety at every step, then liveness once the faults stop.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use crate::world;

use std::time::Duration;

use bytes::Bytes;
use config_store_core::{Expect, ORDERED_REPORT_DELAY, Operation, Transaction};
use quorate_types::NodeId;
use world::{Hints, World};

const PATHS: [&str; 8] = ["a", "b", "d", "d/x", "d/y", "e", "e/x", "storage.cfg"];

fn operation(world: &mut World) -> Operation {
    if world.rng.below(6) > 0 {
        return single(world);
    }
    let count = 1 + world.rng.below(5);
    let mut operations: Vec<Operation> = (0..count).map(|_| single(world)).collect();
    if world.rng.below(2) == 0 {
        let path = world.rng.pick(&PATHS).parse().unwrap();
        operations.push(Operation::Check { path, expect: Expect::Present });
    }
    Operation::Transaction(Transaction::new(operations).unwrap())
}

fn single(world: &mut World) -> Operation {
    let path = world.rng.pick(&PATHS).parse().unwrap();
    match world.rng.below(10) {
        0 | 1 => Operation::Mkdir { path },
        2 => Operation::Delete { path, expect: Expect::Any },
        3 => {
            let to = world.rng.pick(&PATHS).parse().unwrap();
            Operation::Rename { from: path, to, expect: Expect::Any, no_replace: false }
        }
        4 => Operation::Create { path },
        5 => Operation::Write { path, offset: 3, truncate: false, content: Bytes::from_static(b"written") },
        size => {
            let length = if size == 9 && world.rng.below(20) == 0 { 600_000 } else { world.rng.below(50) };
            let byte = world.rng.next() as u8;
            Operation::Put { path, expect: Expect::Any, content: Bytes::from(vec![byte; length]) }
        }
    }
}

fn request(world: &mut World, used: &mut Vec<([u8; 16], Operation)>) {
    let ids = world.ids();
    let id = world.rng.pick(&ids);
    let timeout = Duration::from_millis(world.rng.below(8000) as u64);
    if world.rng.below(8) == 0 {
        world.barrier(id, timeout);
        return;
    }
    let repeated = !used.is_empty() && world.rng.below(6) == 0;
    let (request, operation) = if repeated {
        let index = world.rng.below(used.len());
        used[index].clone()
    } else {
        let new = (world.fresh_id(), operation(world));
        used.push(new.clone());
        new
    };
    world.request(id, request, operation, timeout);
}

fn partition(world: &mut World) {
    let parts = 1 + world.rng.below(3);
    let mut groups: Vec<Vec<NodeId>> = vec![Vec::new(); parts];
    for id in world.ids() {
        if world.rng.below(12) > 0 {
            let part = world.rng.below(parts);
            groups[part].push(id);
        } else {
            world.power_off(id);
        }
    }
    groups.retain(|group| !group.is_empty());
    world.partition(&groups);
}

fn fault(world: &mut World) {
    let ids = world.ids();
    let id = world.rng.pick(&ids);
    match world.rng.below(10) {
        0 | 1 => partition(world),
        2 => {
            let others = world.ids().into_iter().filter(|other| *other != id).collect::<Vec<_>>();
            let parts = [vec![id], others];
            world.partition(&parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>());
        }
        3 | 7 => {
            let all = world.ids();
            world.partition(&[all]);
        }
        4 | 5 if world.machines[&id].is_running() => world.kill_process(id),
        6 => {
            let machine = world.machines.get_mut(&id).unwrap();
            machine.stopped = machine.is_running() && !machine.stopped;
        }
        _ if !world.machines[&id].is_running() => world.start_process(id),
        _ => world.machines.get_mut(&id).unwrap().stopped = false,
    }
}

fn step(world: &mut World, used: &mut Vec<([u8; 16], Operation)>) {
    let ids = world.ids();
    let id = world.rng.pick(&ids);
    let most = 1 + world.rng.below(6);
    match world.rng.below(100) {
        0..=19 => drop(world.send(id)),
        20..=39 => drop(world.deliver(id, most)),
        40..=59 => drop(world.consume(id, most)),
        60..=74 => drop(!world.machines[&id].stopped && world.store(id)),
        75..=79 => drop(world.vote(id)),
        80..=90 => request(world, used),
        91..=95 => world.pass(Duration::from_millis(10)),
        96 => world.pass(Duration::from_millis(700)),
        97 => world.drain(),
        98 => {
            let seconds = 1 + world.rng.below(10) as u64;
            for _ in 0..seconds {
                world.drain();
                world.pass(Duration::from_secs(1));
            }
        }
        _ => fault(world),
    }
}

/// Runs a seed until the group has recovered. Returns (acknowledged, unknown, conflicts).
fn run(seed: u64, steps: usize) -> (usize, usize, usize) {
    let mut world = World::new(seed, 1 + (seed % 5) as u32);
    if !seed.is_multiple_of(3) {
        world.hints = Hints::Direct { lost: 20 };
    }
    let mut used = Vec::new();
    for _ in 0..steps {
        step(&mut world, &mut used);
    }
    for id in world.ids() {
        world.machines.get_mut(&id).unwrap().stopped = false;
        if !world.machines[&id].is_running() {
            world.start_process(id);
        }
    }
    let all = world.ids();
    world.partition(&[all]);
    world.run_until("all in sync and all replies given", 60, |world| {
        let replicas = world.machines.values().filter_map(|machine| machine.replica.as_ref());
        world.all_synced() && world.same_trees() && replicas.map(|r| r.pending_requests()).sum::<usize>() == 0
    });
    world.pass(ORDERED_REPORT_DELAY);
    world.drain();
    for (id, machine) in &world.machines {
        let replica = machine.replica.as_ref().unwrap();
        world.checks.nothing_lost(replica);
        world.checks.readers_see(*id, replica);
        assert_eq!(replica.committed(), replica.tree().version());
    }
    assert_eq!((world.checks.divergences, world.checks.resets), (0, 0));
    (world.checks.acknowledged_count(), world.checks.unknown_count(), world.checks.conflicts)
}

fn run_all(seeds: std::ops::Range<u64>, steps: usize) {
    let mut totals = (0, 0, 0);
    for seed in seeds.clone() {
        let result = std::panic::catch_unwind(|| run(seed, steps));
        let (acknowledged, unknown, conflicts) = result.unwrap_or_else(|panic| {
            eprintln!("seed {seed} failed");
            std::panic::resume_unwind(panic)
        });
        totals = (totals.0 + acknowledged, totals.1 + unknown, totals.2 + conflicts);
    }
    println!("{seeds:?}: {} acknowledged, {} unknown, {} conflict copies", totals.0, totals.1, totals.2);
    assert!(totals.0 > 0 && totals.1 > 0 && totals.2 > 0, "the faults must reach every outcome: {totals:?}");
}

#[test]
fn no_seed_loses_an_acknowledged_write() {
    let count = std::env::var("SEEDS").ok().and_then(|count| count.parse().ok()).unwrap_or(300);
    let first = std::env::var("FIRST_SEED").ok().and_then(|first| first.parse().ok()).unwrap_or(0);
    run_all(first..first + count, 1500);
}

#[test]
fn a_seed_replays_exactly() {
    assert_eq!(run(4, 1200), run(4, 1200));
}
