//! Of two nodes, one returns far behind over a slow ring. It catches up without its vote, while the other writes.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::time::Duration;

use config_store_core::{Message, RoundId, Signed, State};

use crate::{
    learners::write_files,
    reduced::{
        EITHER_NODE, majority, overridden, pair, qdevice, stays_read_only, tie_breaker, two_node, write,
    },
    slow_ring::{FILES, STALL_MAX, SlowRing},
    touches::touched,
    world::{Rng, Rule, World, node},
};

#[test]
fn a_far_behind_node_stalls_the_other_for_less_than_a_third_of_a_lease() {
    for rule in [qdevice as Rule, two_node, tie_breaker, overridden] {
        for is_wiped in [false, true] {
            let mut ring = SlowRing::new(rule, is_wiped);
            let stall = ring.longest_stall();
            assert!(stall < STALL_MAX, "{stall:?}");
            assert_eq!((ring.demotions(), ring.world.replica(node(1)).members().len()), (1, 2));
            ring.assert_nothing_lost();
        }
    }
}

#[test]
fn a_promoted_node_stores_each_write_and_can_continue_alone() {
    for rule in EITHER_NODE {
        let mut ring = SlowRing::new(rule, true);
        ring.longest_stall();
        let world = &mut ring.world;
        world.machines.get_mut(&node(2)).unwrap().disk_hangs = true;
        let handle = world.put(node(1), "both", b"x");
        world.drain();
        assert_eq!(world.checks.reply_of(handle), None);
        world.machines.get_mut(&node(2)).unwrap().disk_hangs = false;
        world.drain();

        world.power_off(node(1));
        write(world, 2, "survivor");
        world.checks.nothing_lost(world.replica(node(2)));
    }
}

#[test]
fn a_node_that_has_caught_up_does_not_continue_alone_before_its_promotion() {
    for rule in EITHER_NODE {
        let mut ring = SlowRing::new(rule, false);
        ring.until_promotion_is_requested();
        let handle = ring.world.put(node(1), "after-the-snapshot", b"x");
        ring.world.drain_alone(node(1));
        assert!(matches!(ring.world.checks.reply_of(handle), Some(Ok(_))));

        ring.world.power_off(node(1));
        assert_eq!(stays_read_only(&mut ring.world, 2).awaited_nodes, [node(1)]);
        ring.world.start_process(node(1));
        ring.world.partition(&[ring.world.ids()]);
        ring.assert_nothing_lost();
    }
}

#[test]
fn a_wiped_node_starts_no_empty_history_if_its_source_fails() {
    for rule in EITHER_NODE {
        let mut ring = SlowRing::new(rule, true);
        ring.until_learning();
        ring.world.power_off(node(1));
        assert_eq!(stays_read_only(&mut ring.world, 2).wiped_nodes, [node(2)]);
        ring.world.start_process(node(1));
        ring.world.partition(&[ring.world.ids()]);
        ring.assert_nothing_lost();
    }
}

#[test]
fn a_demoted_node_keeps_its_lease_by_touches() {
    for rule in EITHER_NODE {
        let mut ring = SlowRing::new(rule, true);
        ring.until_learning();
        assert_eq!(touched(&mut ring.world, 2, "status").unwrap(), "x");
        assert_eq!(ring.world.replica(node(1)).members(), [node(1)]);
        ring.assert_nothing_lost();
    }
}

#[test]
fn a_node_is_not_demoted_if_the_other_could_not_continue() {
    let mut world = pair(majority);
    write_files(&mut world, 10, 1);
    world.kill_process(node(2));
    world.machines.get_mut(&node(2)).unwrap().disk.clear();
    let mut ring = SlowRing::with_returning_nodes(world);
    ring.tick();
    ring.run_until("all in sync", World::all_synced);
    assert!(ring.ticks > 30 && ring.demotions() == 0, "{} ticks", ring.ticks);
}

#[test]
fn a_promoted_node_has_every_write_and_needs_no_transfer() {
    for rule in [qdevice as Rule, two_node, tie_breaker, overridden] {
        let mut ring = SlowRing::new(rule, false);
        ring.until_promotion_is_requested();
        assert_eq!(ring.world.content(node(2), "alone"), None);
        for index in 0..20 {
            ring.world.put(node(1), &format!("late{index}"), &[1; 100_000]);
            ring.world.drain_alone(node(1));
        }
        let received = |ring: &SlowRing| ring.world.replica(node(2)).stats().transfer_bytes_received;
        let before = received(&ring);

        assert!(ring.longest_stall() < Duration::from_millis(500));

        assert_eq!((ring.demotions(), received(&ring)), (1, before));
        ring.assert_nothing_lost();
    }
}

#[test]
fn a_learner_that_fails_is_demoted_again() {
    let mut ring = SlowRing::new(two_node, true);
    ring.until_learning();
    // No response reaches it, by either route.
    while ring.world.replica(node(1)).members().len() == 1 {
        let world = &mut ring.world;
        world.pass(Duration::from_secs(10));
        world.machines.get_mut(&node(2)).unwrap().fetches.clear();
        world.drain_alone(node(2));
        while world.deliver(node(1), 100) | world.consume(node(1), 100) {}
        if world.replica(node(1)).members().len() == 1 {
            world.machines.get_mut(&node(1)).unwrap().outgoing.clear();
        }
        ring.ticks += 1;
        assert!(ring.ticks < 500, "it requests no promotion");
    }
    let stall = ring.longest_stall();
    assert!(stall < STALL_MAX, "{stall:?}");
    assert_eq!((ring.demotions(), ring.world.replica(node(2)).stats().snapshots_adopted), (2, 1));
    ring.assert_nothing_lost();
}

#[test]
fn a_restarted_survivor_continues_although_it_is_no_witness() {
    for rule in [qdevice as Rule, two_node, tie_breaker] {
        // During the transfer within the round, or while node 2 is a learner.
        for ticks in [5, 50] {
            let mut ring = SlowRing::new(rule, false);
            (0..ticks).for_each(|_| ring.tick());
            ring.world.kill_process(node(1));
            ring.world.start_process(node(1));
            let stall = ring.longest_stall();
            assert!(stall < STALL_MAX, "{stall:?}");
            ring.assert_nothing_lost();
        }
    }
}

#[test]
fn a_survivor_continues_if_its_tenure_ends_during_the_transfer() {
    let mut ring = SlowRing::new(qdevice, false);
    ring.run_until("a transfer", |world| world.replica(node(2)).stats().transfer_bytes_received > 0);
    ring.world.set_rule(|view| {
        qdevice(view);
        view.device.as_mut().unwrap().tenure = Some(2);
    });
    let stall = ring.longest_stall();
    assert!(stall < STALL_MAX, "{stall:?}");
    ring.assert_nothing_lost();
}

#[test]
fn a_node_without_quorumd_is_demoted() {
    for rule in EITHER_NODE {
        let mut ring = SlowRing::new(rule, false);
        ring.world.machines.get_mut(&node(2)).unwrap().view = None;
        ring.until_learning();
        assert!(
            ring.ticks < 33 && ring.world.replica(node(1)).state() == State::Synced,
            "{} ticks",
            ring.ticks
        );
        assert_eq!(ring.world.replica(node(2)).state(), State::NotQuorate);
        ring.world.set_rule(rule);
        ring.assert_nothing_lost();
    }
}

/// Both nodes are in the last electorate, so node 1 could not write without node 2 either.
#[test]
fn a_node_is_not_demoted_for_one_that_must_wait_for_it() {
    for rule in EITHER_NODE {
        let mut world = pair(rule);
        write_files(&mut world, 10, 1);
        world.partition(&[]);
        world.ids().into_iter().for_each(|id| world.power_off(id));
        world.machines.get_mut(&node(2)).unwrap().disk.clear();
        world.start_process(node(1));
        world.partition(&[world.ids()]);
        stays_read_only(&mut world, 1);

        let mut ring = SlowRing::with_returning_nodes(world);
        ring.run_until("all in sync", World::all_synced);
        assert!(ring.ticks > 30 && ring.demotions() == 0, "{} ticks", ring.ticks);
        ring.assert_nothing_lost();
    }
}

#[test]
fn a_demoted_node_returns_and_stays_if_the_others_begin_no_epoch() {
    let mut ring = SlowRing::new(qdevice, false);
    ring.world.machines.get_mut(&node(1)).unwrap().disk_hangs = true;
    ring.run_until("a demotion", |world| world.replica(node(2)).stats().demotions == 1);
    let demoted = ring.world.now;
    ring.run_until("a promotion", |world| world.replica(node(2)).members().len() == 2);
    assert!(ring.world.now - demoted < Duration::from_secs(6));
    ring.run_until("the transfer", |world| world.same_trees());
    assert_eq!((ring.demotions(), ring.world.replica(node(2)).stats().snapshots_adopted), (1, 0));
    ring.world.machines.get_mut(&node(1)).unwrap().disk_hangs = false;
    ring.assert_nothing_lost();
}

#[test]
fn a_promoted_node_whose_disk_hangs_leaves_the_group() {
    for rule in [qdevice as Rule, two_node, tie_breaker, overridden] {
        let mut ring = SlowRing::new(rule, true);
        ring.until_promotion_is_requested();
        ring.world.machines.get_mut(&node(2)).unwrap().disk_hangs = true;
        ring.run_until("a withdrawal", |world| !world.replica(node(2)).wants_group());
        ring.world.follow_wants_group();
        write(&mut ring.world, 1, "during-the-hang");
    }
}

/// Both nodes have written during a split under `two_node`. Node 2 has lost, and is a learner.
fn after_a_split() -> SlowRing {
    let mut world = pair(two_node);
    write(&mut world, 1, "shared");
    world.checks.skip_invariants = true;
    world.partition(&[vec![node(1)], vec![node(2)]]);
    world.drain();
    world.put(node(2), "undone", b"x");
    write_files(&mut world, FILES, 1);
    world.partition(&[world.ids()]);
    let mut ring = SlowRing::with_returning_nodes(world);
    ring.until_learning();
    ring
}

#[test]
fn the_loser_of_a_split_is_demoted_and_keeps_a_conflict_copy() {
    let mut ring = after_a_split();
    assert!(ring.ticks < 33 && ring.world.replica(node(1)).state() == State::Synced, "{} ticks", ring.ticks);
    let loser = ring.world.replica(node(2));
    assert_eq!(loser.discards_after(), Some(loser.tree().version() - 1));
    ring.run_until("all in sync", World::all_synced);
    assert_eq!((ring.demotions(), ring.world.checks.conflicts), (1, 1));
    assert_eq!(ring.world.content(node(2), "undone"), None);
    assert!(ring.world.conflict_keys(node(2)) > 0);
}

/// Node 2 has begun an epoch in the common ring. If node 1 reused its number, it would identify two histories.
#[test]
fn the_survivor_skips_the_epochs_of_a_demoted_node() {
    let mut world = pair(two_node);
    write(&mut world, 1, "shared");
    world.checks.skip_invariants = true;
    world.partition(&[vec![node(1)], vec![node(2)]]);
    world.drain();
    write_files(&mut world, FILES, 1);
    world.kill_process(node(1));
    world.partition(&[world.ids()]);
    world.put(node(2), "undone", b"x");
    world.drain();
    assert_eq!(world.replica(node(2)).state(), State::Synced);
    let epoch = world.replica(node(2)).epoch();

    let mut ring = SlowRing::with_returning_nodes(world);
    ring.until_learning();

    assert!(ring.ticks < 33 && ring.world.replica(node(1)).epoch() > epoch, "{} ticks", ring.ticks);
}

#[test]
fn the_demoted_loser_of_a_split_does_not_continue_its_own_history() {
    for restarts in [false, true] {
        let world = &mut after_a_split().world;
        world.checks.skip_invariants = false;
        world.checks.skip_history_checks = true;
        world.power_off(node(1));
        if restarts {
            world.kill_process(node(2));
            world.start_process(node(2));
        }
        assert_eq!(stays_read_only(world, 2).awaited_nodes, [node(1)]);
    }
}

#[test]
fn a_learner_is_promoted_if_a_later_round_needs_it() {
    let mut ring = SlowRing::new(overridden, false);
    ring.until_learning();
    ring.world.set_rule(tie_breaker);
    let changed = ring.world.now;
    ring.run_until("a promotion", |world| world.replica(node(1)).members().len() == 2);
    assert!(ring.world.now - changed < Duration::from_secs(6));
    ring.assert_nothing_lost();
}

#[test]
fn a_request_for_an_earlier_round_demotes_nobody() {
    let mut world = pair(two_node);
    let round = RoundId { starter: node(1), incarnation: 0, count: 1 };
    let request = Signed {
        incarnation: 0,
        serial: 0,
        message: Message::Demote { round, epoch: world.replica(node(1)).epoch() },
    };
    world.machines.get_mut(&node(2)).unwrap().outgoing.push_back(request.encode());
    write(&mut world, 1, "both");
    assert!(world.all_synced() && world.replica(node(1)).members().len() == 2);
}

/// Node 1 fails or either process restarts at a random point. Both nodes write throughout, and no acknowledged write is lost.
#[test]
fn no_failure_during_a_demotion_loses_an_acknowledged_write() {
    let mut outcomes = [0; 2];
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let mut ring = SlowRing::new(rng.pick(&[qdevice as Rule, two_node, tie_breaker]), rng.below(2) == 0);
        // Around the demotion, or around the promotion.
        if seed % 2 == 1 {
            ring.until_promotion_is_requested();
        }
        ring.write_for(rng.below(if seed % 2 == 1 { 3 } else { 20 }));
        let failed = node(1 + u32::from(rng.below(4) == 0));
        if rng.below(2) == 0 {
            ring.world.kill_process(failed)
        } else {
            ring.world.power_off(failed)
        }
        ring.write_for(40);
        if failed == node(1) {
            outcomes[usize::from(ring.world.replica(node(2)).state() == State::Synced)] += 1;
        }

        ring.world.start_process(failed);
        ring.world.partition(&[ring.world.ids()]);
        ring.tick();
        ring.run_until("all in sync", |world| world.all_synced() && world.same_trees());
        let world = &ring.world;
        world.ids().into_iter().for_each(|id| world.checks.nothing_lost(world.replica(id)));
    }
    assert!(outcomes.iter().all(|count| *count > 0), "node 2 waited and continued: {outcomes:?}");
}
