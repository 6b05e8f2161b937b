//! Scheduled replication on a model of ZFS: each run is interrupted after each of its changes.

mod world;

use replication_core::scheduled::{
    Obstacle,
    plan::Run,
    receiver::{self, Preparation},
};

use self::world::{World, job};

const ALL: usize = usize::MAX;

type Change = fn(&mut World);

fn add_snapshot(world: &mut World, name: &str) {
    world.snapshot(name);
    world.listed.insert(name.to_owned());
    world.write();
}

fn remove_snapshot(world: &mut World, name: &str) {
    let owner = world.record.source.clone();
    world.volumes.clone().iter().for_each(|id| world.delete_snapshot(&owner, id, name));
    world.listed.remove(name);
}

/// What may happen to the guest between two runs, and the full copies that it causes.
const CHANGES: [(&str, usize, Change); 8] = [
    ("writes", 0, World::write),
    ("a new snapshot", 0, |world| add_snapshot(world, "second")),
    ("a deleted snapshot", 0, |world| remove_snapshot(world, "first")),
    ("a snapshot with the name of a deleted one", 0, |world| {
        remove_snapshot(world, "first");
        add_snapshot(world, "first");
    }),
    ("a rollback", 0, |world| {
        for id in world.volumes.clone() {
            world.record.forget_volume(&id);
            world.prepare("a", &id, Preparation::Rewind("first".to_owned()));
        }
    }),
    ("a new disk", 1, |world| world.allocate("disk-2")),
    ("a removed disk", 0, |world| world.free("disk-1")),
    ("a restored disk", 1, |world| world.allocate("disk-1")),
];

/// A guest with a snapshot, whose jobs have run.
fn replicated(targets: &[&str]) -> World {
    let mut world = World::new(targets);
    add_snapshot(&mut world, "first");
    (0..).zip(targets).for_each(|(number, _)| finish(&mut world, number));
    world.full_copies = 0;
    world
}

/// Completes a run, after which the target has the guest's content and snapshots.
fn finish(world: &mut World, number: u32) {
    assert_eq!(world.run(number, ALL), Ok(true));
    let (owner, target) = (world.record.source.clone(), world.record.jobs[&number].target.clone());
    assert_eq!(world.content(&target), world.content(&owner));
    for id in &world.volumes {
        let [ours, theirs] = [&owner, &target].map(|node| {
            let snapshots = world.nodes[node].datasets[id].volume.snapshots.iter();
            snapshots.filter(|one| world.listed.contains(&one.name)).map(|one| one.guid).collect::<Vec<_>>()
        });
        assert_eq!(ours, theirs);
    }
    world.write();
}

/// The world after each prefix of a run.
fn interruptions(world: &World, number: u32) -> Vec<World> {
    let mut all = Vec::new();
    loop {
        let mut next = world.clone();
        let has_ended = next.run(number, all.len()).expect("nothing is in its way");
        next.check_replicas();
        next.write();
        all.push(next);
        if has_ended {
            return all;
        }
    }
}

fn assert_pruned(world: &World) {
    for dataset in world.nodes.values().flat_map(|node| node.datasets.values()) {
        let left = dataset.volume.snapshots.iter().filter(|one| one.is_temporary() && one.clones.is_empty());
        assert!(left.count() <= world.record.jobs.len(), "{dataset:?}");
    }
}

#[test]
fn a_first_copy_continues_after_any_two_interruptions() {
    let mut world = World::new(&["b"]);
    add_snapshot(&mut world, "first");
    for mut world in interruptions(&world, 0).iter().flat_map(|world| interruptions(world, 0)) {
        finish(&mut world, 0);
        assert_pruned(&world);
        assert_eq!((world.full_copies, world.nodes["b"].set_aside.len()), (2, 0));
    }
}

#[test]
fn after_any_change_and_two_interruptions_the_next_run_sends_the_difference() {
    for (name, full_copies, change) in CHANGES {
        let mut world = replicated(&["b"]);
        change(&mut world);
        for mut world in interruptions(&world, 0).iter().flat_map(|world| interruptions(world, 0)) {
            finish(&mut world, 0);
            assert_pruned(&world);
            assert_eq!((world.full_copies, world.nodes["b"].set_aside.len()), (full_copies, 0), "{name}");
            assert!(world.nodes["b"].datasets.keys().eq(&world.volumes), "{name}");
        }
    }
}

#[test]
fn a_takeover_after_any_interruption_finds_one_instant_and_the_former_owner_keeps_its_writes() {
    let mut takeovers = 0;
    for (name, _, change) in CHANGES {
        let mut world = replicated(&["b"]);
        change(&mut world);
        for mut world in interruptions(&world, 0) {
            let lost = world.content("a");
            if !world.take_over(0) {
                continue;
            }
            takeovers += 1;
            world.write();
            world.full_copies = 0;
            // Only a full copy can give back a snapshot that the former owner has replaced.
            let first = |node: &str, id: &String| {
                Some(
                    world.nodes[node].datasets[id]
                        .volume
                        .named("first")
                        .filter(|_| world.listed.contains("first"))?
                        .guid,
                )
            };
            let is_replaced = |id: &&String| first("b", id).is_some_and(|guid| first("a", id) != Some(guid));
            let full_copies = world.volumes.iter().filter(is_replaced).count();
            for mut world in interruptions(&world, 0) {
                finish(&mut world, 0);
                assert_eq!(world.nodes["a"].set_aside, Vec::from_iter(lost.values().cloned()), "{name}");
                assert_eq!((world.full_copies, world.nodes["b"].set_aside.len()), (full_copies, 0), "{name}");
                finish(&mut world, 0);
                assert_pruned(&world);
            }
        }
    }
    assert!(takeovers > 40, "only {takeovers}");
}

#[test]
fn the_other_job_needs_no_full_copy_after_a_takeover_or_a_migration() {
    let world = replicated(&["b", "c"]);
    for (first, second) in [(0, 1), (1, 0)] {
        for world in interruptions(&world, first).iter().flat_map(|world| interruptions(world, second)) {
            for (to, other) in [(0, 1), (1, 0)] {
                let (mut recovered, mut migrated) = (world.clone(), world.clone());
                assert!(recovered.take_over(to));
                finish(&mut migrated, to);
                let state = migrated.record.jobs[&to].clone();
                migrated.record = migrated.record.migrated(&state.target, state.replica);
                for mut world in [recovered, migrated] {
                    for number in [to, to, to, other, to, other, to] {
                        finish(&mut world, number);
                    }
                    assert_eq!(world.full_copies, 0);
                    assert_pruned(&world);
                }
            }
        }
    }
}

#[test]
fn an_imported_job_continues_and_keeps_what_only_the_target_has() {
    let mut world = replicated(&["b"]);
    world.record = World::new(&["b"]).record;
    let newer = world.node("b").datasets.get_mut("disk-1").unwrap();
    newer.content.insert(0);
    newer.volume.written_bytes = 1;
    let newer = newer.content.clone();
    finish(&mut world, 0);
    assert_eq!((world.full_copies, &world.nodes["b"].set_aside[..]), (0, &[newer][..]));
}

#[test]
fn the_replica_of_a_former_guest_is_neither_overwritten_nor_deleted() {
    let mut world = replicated(&["b"]);
    world.record = World::new(&["b"]).record;
    world.free("disk-1");
    world.allocate("disk-0");
    assert_eq!(world.run(0, ALL), Err(Obstacle::Foreign("disk-0".to_owned())));
    let [source, target] = ["a", "b"]
        .map(|node| Vec::from_iter(world.nodes[node].datasets.values().map(|it| it.volume.clone())));
    let run = Run {
        job: Some(job(0)),
        record: &world.record,
        listed: &world.listed,
        source: &source,
        target: &target,
    };
    assert_eq!(run.copies(job(0)), [""; 0]);
    assert_eq!(Run { target: &source, ..run }.check(), Err(Obstacle::SameDataset("disk-0".to_owned())));

    world.node("b").datasets.remove("disk-0");
    finish(&mut world, 0);
    finish(&mut world, 0);
    assert!(world.nodes["b"].datasets.contains_key("disk-1"));
}

#[test]
fn the_receiver_gives_up_nothing_that_ha_may_use() {
    let world = replicated(&["b"]);
    let (role, copy) = ((job(0), &world.record.jobs[&0]), &world.nodes["b"].datasets["disk-0"].volume);
    for base in [None, Some(copy.snapshots[0].guid)] {
        assert_eq!(
            receiver::prepare(Some(role), &copy.id, Some(copy), base),
            Err(Obstacle::Recorded(copy.id.clone()))
        );
    }
    assert!(receiver::check_prune(Some(role), copy, &copy.snapshots[1]).is_err());
    assert!(receiver::check_delete(role, copy).is_err());
}

#[test]
fn a_volume_that_was_recreated_by_hand_does_not_replace_its_replica() {
    let mut world = replicated(&["b"]);
    world.create("a", "disk-1");
    assert_eq!(world.run(0, ALL), Err(Obstacle::Foreign("disk-1".to_owned())));
}

#[test]
fn deleting_a_job_that_has_not_run_leaves_a_target_with_newer_data() {
    let mut world = replicated(&["b"]);
    world.record.source = "b".to_owned();
    world.write();
    world.snapshot("newer");
    world.write();
    let record = World::new(&["b"]).record;
    let [source, target] = ["a", "b"]
        .map(|node| Vec::from_iter(world.nodes[node].datasets.values().map(|it| it.volume.clone())));
    let run =
        Run { job: Some(job(0)), record: &record, listed: &world.listed, source: &source, target: &target };
    assert_eq!(run.copies(job(0)), [""; 0]);
    assert!(receiver::check_delete((job(0), &record.jobs[&0]), &target[0]).is_err());
}
