//! Replicas of different releases negotiate the lowest protocol level.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::time::Duration;

use config_store_core::{Feature, Input, Level, META_KEY, QuorumView, Space, State};

use crate::world::{Event, World, node};

/// A cluster whose node `n` supports `levels[n - 1]`.
fn cluster(seed: u64, levels: &[u8]) -> World {
    let mut world = World::new(seed, levels.len() as u32);
    for (id, level) in (1..).zip(levels) {
        install(&mut world, id, *level);
    }
    world.run_until("all in sync", 20, World::all_synced);
    world
}

/// Restarts a node's replica with the release of this level.
fn install(world: &mut World, id: u32, level: u8) {
    world.kill_process(node(id));
    world.machines.get_mut(&node(id)).unwrap().level = Level::new(level);
    world.start_process(node(id));
}

/// The cluster level on which these nodes agree once they are in sync.
fn level(world: &mut World, ids: &[u32]) -> u8 {
    let is_synced = |world: &World| ids.iter().all(|id| world.replica(node(*id)).state() == State::Synced);
    world.run_until("in sync", 20, is_synced);
    let level = world.replica(node(ids[0])).cluster_level();
    for id in ids {
        let replica = world.replica(node(*id));
        assert_eq!(replica.cluster_level().min(replica.local_level()), replica.cluster_level());
        assert_eq!(replica.cluster_level(), level, "node {id}");
        assert_eq!(replica.allows(Feature::ExtensibleRecords), level.get() >= 2, "node {id}");
    }
    level.get()
}

fn holdouts(world: &World, id: u32) -> Vec<u32> {
    world.replica(node(id)).level_holdouts().iter().map(|node| node.get()).collect()
}

/// Reports to nodes 1 to 3, which form the ring, that these other nodes are configured.
fn configure_offline(world: &mut World, absent: &[u32]) {
    let view = QuorumView {
        ring: world.components[0].ring,
        quorate: true,
        expected_votes: 3,
        quorum: 2,
        votes: (1..=3).map(|id| (node(id), 1)).collect(),
        absent: absent.iter().copied().map(node).collect(),
        changing_rule: None,
        is_overridden: false,
        device: None,
        two_node: None,
    };
    for id in 1..=3 {
        world.input(node(id), Input::Quorum(view.clone()));
    }
}

#[test]
fn the_level_rises_with_the_last_upgrade_and_falls_with_a_downgrade() {
    let mut world = cluster(1, &[1, 1, 1]);
    for (id, release, expected, old) in
        [(1, 2, 1, &[2, 3][..]), (2, 2, 1, &[3]), (3, 2, 2, &[]), (2, 1, 1, &[2]), (2, 2, 2, &[])]
    {
        install(&mut world, id, release);
        assert_eq!((level(&mut world, &[1, 2, 3]), holdouts(&world, 1)), (expected, old.to_vec()));
        world.put(node(id), "file", &[release, expected]);
        world.drain();
        for other in world.ids() {
            assert_eq!(world.content(other, "file").unwrap()[..], [release, expected]);
            assert_eq!(world.replica(other).stats().messages_malformed, 0);
        }
    }
}

#[test]
fn level_2_changes_neither_the_messages_nor_the_store() {
    let run = |release: u8| {
        let mut world = cluster(2, &[release; 3]);
        world.put(node(1), "file", b"content");
        assert_eq!(level(&mut world, &[1, 2, 3]), release);
        let messages = world.components[0].order.iter().filter_map(|event| match event {
            // Without the top two bytes of the serial.
            Event::Message { payload, .. } => Some([&payload[..16], &payload[18..]].concat()),
            _ => None,
        });
        (messages.collect::<Vec<_>>(), world.machines[&node(1)].disk.clone())
    };
    let (old, new) = (run(1), run(2));
    assert!(old.0.len() > 6 && old.1.contains_key(&(Space::Meta, META_KEY.into())));
    assert_eq!(old, new);
}

#[test]
fn an_offline_node_counts_with_its_last_announcement_or_as_level_1() {
    let mut world = cluster(3, &[2, 2, 2]);
    world.power_off(node(3));
    assert_eq!(level(&mut world, &[1, 2]), 2);

    // The new process on node 2 has received no announcement from node 3.
    install(&mut world, 2, 2);
    assert_eq!((level(&mut world, &[1, 2]), holdouts(&world, 1)), (1, vec![3]));

    world.start_process(node(3));
    world.partition(&[world.ids()]);
    assert_eq!(level(&mut world, &[1, 2, 3]), 2);
}

#[test]
fn stopping_an_old_node_does_not_raise_the_level() {
    let mut world = cluster(4, &[2, 2, 1]);
    world.kill_process(node(3));
    assert_eq!((level(&mut world, &[1, 2]), holdouts(&world, 2)), (1, vec![3]));
}

#[test]
fn adding_and_removing_an_offline_node_changes_the_level_in_one_round() {
    let mut world = cluster(5, &[2, 2, 2]);
    for (absent, expected) in [(&[4][..], 1), (&[], 2)] {
        let before = world.replica(node(1)).stats().epochs_begun;
        configure_offline(&mut world, absent);
        for _ in 0..10 {
            world.drain();
            world.pass(Duration::from_secs(1));
        }
        assert_eq!((level(&mut world, &[1, 2, 3]), holdouts(&world, 3)), (expected, absent.to_vec()));
        assert_eq!(world.replica(node(1)).stats().epochs_begun, before + 1);
    }
}

#[test]
fn the_gate_is_closed_without_an_epoch_and_open_on_a_standalone_node() {
    let mut world = cluster(6, &[2, 2, 2]);
    world.partition(&[vec![node(1), node(2)], vec![node(3)]]);
    world.drain();
    assert!(!world.replica(node(3)).allows(Feature::ExtensibleRecords));

    world.input(node(3), Input::LocalMode(true));
    assert!(world.replica(node(3)).allows(Feature::ExtensibleRecords));
    world.put(node(3), "corosync.conf", b"totem {}");
    assert!(!world.replica(node(3)).allows(Feature::ExtensibleRecords), "a member in local mode");
}

#[test]
fn random_upgrades_and_downgrades_end_at_the_lowest_level() {
    for seed in 0..40 {
        let mut levels = [2; 4];
        let mut world = cluster(seed, &levels);
        for _ in 0..10 {
            let index = world.rng.below(levels.len());
            levels[index] = world.rng.pick(&[1, 2, 3, 3]);
            install(&mut world, index as u32 + 1, levels[index]);
            // The next restart may interrupt this round at any point.
            for _ in 0..world.rng.below(60) {
                let id = node(world.rng.pick(&[1, 2, 3, 4]));
                let _ = world.vote(id) | world.send(id) | world.deliver(id, 2) | world.consume(id, 2);
                world.store(id);
            }
            if world.rng.below(2) == 0 {
                world.drain();
                assert_eq!(level(&mut world, &[1, 2, 3, 4]), *levels.iter().min().unwrap(), "seed {seed}");
            }
        }
    }
}

#[test]
fn a_full_store_exempts_essential_writes_only_while_no_older_replica_applies_them() {
    let mut world = cluster(3, &[3, 3, 2]);
    world.put(node(1), "limits.cfg", b"total: 1");
    world.drain();
    for (size, (third, is_accepted)) in
        (1..).zip([(Some(2), false), (None, true), (Some(2), false), (Some(3), true), (Some(2), false)])
    {
        match third {
            Some(release) => install(&mut world, 3, release),
            None => world.kill_process(node(3)),
        }
        let online: &[u32] = if third.is_some() { &[1, 2, 3] } else { &[1, 2] };
        world.drain();
        level(&mut world, online);
        let content = vec![b'#'; size];
        world.put(node(1), "corosync.conf", &content);
        world.drain();
        for id in online.iter().copied().map(node) {
            assert_eq!(
                world.content(id, "corosync.conf").is_some_and(|found| found == content),
                is_accepted,
                "step {size}"
            );
            assert_eq!(world.replica(id).tree().checksum(), world.replica(node(1)).tree().checksum());
        }
    }
}
