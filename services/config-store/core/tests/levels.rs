//! Replicas of different releases negotiate the lowest protocol level.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::time::Duration;

use config_store_core::{Input, Level, QuorumView, State};

use crate::world::{World, node};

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
    for _ in 0..10 {
        world.drain();
        world.pass(Duration::from_secs(1));
    }
}

#[test]
fn the_level_rises_with_the_last_upgrade_and_falls_with_a_downgrade() {
    let mut world = cluster(1, &[3, 3, 3]);
    for (id, release, expected, old) in
        [(1, 4, 3, &[2, 3][..]), (2, 4, 3, &[3]), (3, 4, 4, &[]), (2, 3, 3, &[2]), (2, 4, 4, &[])]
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
fn a_member_below_the_floor_is_rejected_until_it_is_upgraded() {
    for (old, release) in [(1, 1), (1, 2), (3, 2)] {
        let mut world = cluster(2, &[4; 3]);
        let others: Vec<u32> = (1..=3).filter(|id| *id != old).collect();
        install(&mut world, old, release);
        world.drain();
        // The first round may have counted it with its previous announcement.
        level(&mut world, &others);
        world.pass(Duration::from_secs(1));
        world.drain();
        assert_eq!(level(&mut world, &others), 3);
        let epoch = world.replica(node(others[0])).epoch();
        for _ in 0..30 {
            world.pass(Duration::from_secs(1));
            world.drain();
        }
        let handle = world.put(node(others[0]), "file", b"x");
        world.drain();

        assert!(world.checks.reply_of(handle).unwrap().is_ok());
        assert_eq!(world.replica(node(others[0])).epoch(), epoch, "it has disturbed the others");
        assert_eq!(Vec::from_iter(world.replica(node(others[0])).outdated().clone()), [node(old)]);
        assert_ne!(world.replica(node(old)).state(), State::Synced);
        assert_eq!(world.content(node(old), "file"), None);

        install(&mut world, old, 3);
        assert_eq!(level(&mut world, &[1, 2, 3]), 3);
        assert!(world.same_trees() && world.replica(node(others[0])).outdated().is_empty());
    }
}

#[test]
fn an_offline_node_keeps_the_level_through_restarts_and_a_wiped_store() {
    let mut world = cluster(3, &[4; 5]);
    world.power_off(node(5));
    let online = [1, 2, 3, 4];
    assert_eq!(level(&mut world, &online), 4);

    // No new process has received an announcement from node 5.
    for id in online {
        install(&mut world, id, 4);
    }
    assert_eq!((level(&mut world, &online), holdouts(&world, 1)), (4, vec![]));

    world.kill_process(node(2));
    world.machines.get_mut(&node(2)).unwrap().disk.clear();
    world.start_process(node(2));
    assert_eq!(level(&mut world, &online), 4);
}

#[test]
fn an_offline_old_node_holds_the_level_back_through_restarts() {
    let mut world = cluster(3, &[4, 4, 3]);
    world.power_off(node(3));
    for id in [1, 2] {
        install(&mut world, id, 4);
    }
    assert_eq!((level(&mut world, &[1, 2]), holdouts(&world, 1)), (3, vec![3]));
}

#[test]
fn stopping_an_old_node_does_not_raise_the_level() {
    let mut world = cluster(4, &[4, 4, 3]);
    world.kill_process(node(3));
    assert_eq!((level(&mut world, &[1, 2]), holdouts(&world, 2)), (3, vec![3]));
}

#[test]
fn an_offline_node_that_is_added_does_not_lower_the_level() {
    let mut world = cluster(5, &[4, 4, 4]);
    let before = world.replica(node(1)).stats().epochs_begun;
    configure_offline(&mut world, &[4]);
    assert_eq!((level(&mut world, &[1, 2, 3]), world.replica(node(1)).stats().epochs_begun), (4, before));
}

#[test]
fn removing_an_offline_old_node_raises_the_level_in_one_round() {
    let mut world = cluster(5, &[4, 4, 4, 3]);
    world.power_off(node(4));
    assert_eq!((level(&mut world, &[1, 2, 3]), holdouts(&world, 3)), (3, vec![4]));
    let before = world.replica(node(1)).stats().epochs_begun;
    configure_offline(&mut world, &[]);
    assert_eq!((level(&mut world, &[1, 2, 3]), holdouts(&world, 3)), (4, vec![]));
    assert_eq!(world.replica(node(1)).stats().epochs_begun, before + 1);
}

#[test]
fn a_standalone_node_is_at_its_own_level_and_a_member_in_local_mode_at_its_last() {
    let mut world = cluster(6, &[4, 3, 4]);
    world.partition(&[vec![node(1), node(2)], vec![node(3)]]);
    world.drain();
    world.input(node(3), Input::LocalMode(true));
    assert_eq!(world.replica(node(3)).cluster_level().get(), 4);
    world.put(node(3), "corosync.conf", b"totem {}");
    assert_eq!(world.replica(node(3)).cluster_level(), Level::FLOOR);
}

#[test]
fn random_upgrades_and_downgrades_end_at_the_lowest_level() {
    for seed in 0..40 {
        let mut levels = [4; 4];
        let mut world = cluster(seed, &levels);
        for _ in 0..10 {
            let index = world.rng.below(levels.len());
            levels[index] = world.rng.pick(&[3, 4, 5, 5]);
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
fn a_full_store_exempts_essential_writes_at_every_level() {
    let mut world = cluster(3, &[4, 4, 3]);
    world.put(node(1), "limits.cfg", b"total: 1");
    world.drain();
    world.put(node(1), "corosync.conf", b"#");
    world.drain();
    for id in world.ids() {
        assert_eq!(world.content(id, "corosync.conf").unwrap(), "#");
    }
}
