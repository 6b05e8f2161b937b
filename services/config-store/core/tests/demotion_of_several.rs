//! In a cluster of more than two nodes, far-behind nodes return over a slow ring to survivors that lack a majority.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::collections::BTreeMap;

use config_store_core::{ChangingRule, DeviceView, QuorumView, State};
use quorate_types::NodeId;

use crate::{
    learners::{synced, write_files},
    reduced::{stays_read_only, write},
    slow_ring::{FILES, STALL_MAX, SlowRing},
    world::{Rng, Rule, World, node},
};

fn configured(view: &QuorumView) -> BTreeMap<NodeId, u32> {
    view.votes.keys().chain(&view.absent).map(|node| (*node, 1)).collect()
}

/// The device has one vote, and gives it to the only ring.
fn qdevice(view: &mut QuorumView) {
    view.expected_votes += 1;
    view.quorum = view.expected_votes / 2 + 1;
    view.quorate = view.votes.len() as u32 + 1 >= view.quorum;
    view.device =
        Some(DeviceView { configured: configured(view), votes: 1, tenure: Some(1), is_exclusive: true });
}

/// Node 1 wins a tie.
fn tie_breaker(view: &mut QuorumView) {
    view.quorate |= view.votes.len() == view.absent.len() && view.votes.contains_key(&node(1));
    view.changing_rule =
        Some(ChangingRule { configured: configured(view), tie_breaker: Some(node(1)), is_forced: false });
}

/// `last_man_standing`, with expected votes that follow the ring at once.
fn last_man_standing(view: &mut QuorumView) {
    view.changing_rule =
        Some(ChangingRule { configured: configured(view), tie_breaker: None, is_forced: false });
    let votes = view.votes.len() as u32;
    (view.quorate, view.expected_votes, view.quorum) = (true, votes, votes / 2 + 1);
}

/// An override rises with each returning node, and ends with the last.
fn overridden(view: &mut QuorumView) {
    let votes = view.votes.len() as u32;
    (view.quorate, view.expected_votes, view.quorum) = (true, votes, votes / 2 + 1);
    view.is_overridden = !view.absent.is_empty();
}

/// A rule, with the number of nodes and of survivors.
const CLUSTERS: [(Rule, u32, u32); 7] = [
    (qdevice, 4, 2),
    (qdevice, 8, 4),
    (tie_breaker, 4, 2),
    (last_man_standing, 5, 2),
    (overridden, 3, 1),
    (overridden, 5, 1),
    (overridden, 5, 2),
];

/// The nodes after the `survivors` have failed one by one, and have missed 1 MB.
fn after_failures(rule: Rule, count: u32, survivors: u32) -> World {
    let mut world = synced(count);
    world.set_rule(rule);
    write(&mut world, 1, "shared");
    for id in (survivors + 1..=count).rev() {
        world.power_off(node(id));
        write(&mut world, 1, &format!("without-{id}"));
    }
    write_files(&mut world, 10, 1);
    world
}

/// The nodes up to `last` form a ring.
fn return_up_to(mut world: World, last: u32) -> SlowRing {
    world.partition(&[(1..=last).map(node).collect()]);
    world.drain();
    SlowRing::with_returning_nodes(world)
}

#[test]
fn several_far_behind_nodes_stall_the_survivors_for_less_than_a_third_of_a_lease() {
    for (index, (rule, count, survivors)) in CLUSTERS.into_iter().enumerate() {
        for is_wiped in [false, true] {
            let mut world = after_failures(rule, count, survivors);
            if is_wiped {
                world.machines.get_mut(&node(count)).unwrap().disk.clear();
            }
            let mut ring = return_up_to(world, count);
            let stall = ring.longest_stall();
            assert!(stall < STALL_MAX, "cluster {index}: {stall:?}");
            let demotions = |id| ring.world.replica(node(id)).stats().demotions;
            assert!((1..=count).all(|id| (demotions(id) > 0) == (id > survivors)), "cluster {index}");
            ring.assert_nothing_lost();
        }
    }
}

/// Node 3 has its copy long before the wiped ones. With its promise, nodes 1 to 3 could not continue, and lack a majority.
#[test]
fn a_node_that_has_its_copy_is_demoted_with_the_others() {
    for rule in [last_man_standing as Rule, overridden] {
        let mut world = synced(7);
        world.set_rule(rule);
        write_files(&mut world, 10, 1);
        for id in (3..=7).rev() {
            world.power_off(node(id));
            write(&mut world, 1, &format!("without-{id}"));
        }
        (4..=7).for_each(|id| world.machines.get_mut(&node(id)).unwrap().disk.clear());
        let mut ring = return_up_to(world, 7);
        let stall = ring.longest_stall();
        assert!(stall < STALL_MAX, "{stall:?}");
        assert!(ring.world.replica(node(3)).stats().demotions > 0);
        ring.assert_nothing_lost();
    }
}

#[test]
fn a_replica_that_joins_an_overriding_group_stores_each_of_its_writes() {
    for rule in [last_man_standing as Rule, overridden] {
        let mut world = after_failures(rule, 7, 2);
        world.partition(&[world.ids()]);
        world.start_process(node(3));
        write(&mut world, 3, "by-three");

        world.machines.get_mut(&node(3)).unwrap().disk_hangs = true;
        let handle = world.put(node(1), "waits", b"x");
        world.drain();
        assert_eq!(world.checks.reply_of(handle), None);

        world.kill_process(node(3));
        assert!(stays_read_only(&mut world, 1).without_replica.contains(&node(3)));
    }
}

#[test]
fn a_survivor_that_lacks_its_last_batch_keeps_its_vote() {
    let mut world = after_failures(qdevice, 4, 2);
    world.machines.get_mut(&node(2)).unwrap().disk_hangs = true;
    world.put(node(1), "last", b"x");
    world.drain();
    world.power_off(node(2));
    world.machines.get_mut(&node(2)).unwrap().disk_hangs = false;
    let mut ring = return_up_to(world, 4);
    assert_eq!(ring.world.content(node(2), "last"), None);
    let stall = ring.longest_stall();
    assert!(stall < STALL_MAX, "{stall:?}");
    assert_eq!(ring.demotions(), 0);
    ring.assert_nothing_lost();
}

/// If node 2 had a part of the override's history, nodes 2 and 3 could continue that, and undo the later writes of node 1.
#[test]
fn a_demoted_node_carries_nothing_of_an_override_into_a_majority() {
    let mut ring = return_up_to(after_failures(overridden, 3, 1), 2);
    ring.until_promotion_is_requested();
    let world = &mut ring.world;
    let handle = world.put(node(1), "last", b"x");
    world.drain_alone(node(1));
    assert!(matches!(world.checks.reply_of(handle), Some(Ok(_))));

    world.checks.skip_invariants = true;
    world.power_off(node(1));
    world.set_rule(|_| {});
    world.partition(&[vec![node(2), node(3)]]);
    world.start_process(node(3));
    for index in 0..3 {
        world.put(node(2), &format!("undone{index}"), b"x");
        world.drain();
    }
    assert!(world.content(node(3), "undone2").is_some() && world.content(node(2), "f0").is_none());

    world.partition(&[world.ids()]);
    world.start_process(node(1));
    ring.run_until("all in sync", |world| world.all_synced() && world.same_trees());
    assert_eq!(ring.world.content(node(2), "last").unwrap(), "x");
}

/// The batch of the promotion may reach its disk at any time.
#[test]
fn an_overriding_minority_does_not_write_without_a_node_that_may_have_its_history() {
    for is_promoted in [false, true] {
        let mut world = after_failures(overridden, 3, 1);
        world.partition(&[vec![node(1), node(2)]]);
        world.drain();
        let mut ring = SlowRing::with_returning_nodes(world);
        if is_promoted {
            ring.until_promotion_is_requested();
            ring.world.drain_alone(node(2));
        } else {
            ring.world.machines.get_mut(&node(2)).unwrap().disk_hangs = true;
            ring.world.drain();
        }
        ring.world.set_rule(|view| view.quorate = true);
        assert!(ring.world.content(node(2), "f0").is_some());

        ring.world.kill_process(node(2));

        assert_eq!(stays_read_only(&mut ring.world, 1).without_replica, [node(2)]);
    }
}

/// Node 2 has a user's change that wins against the override, but lacks a later one of the majority.
#[test]
fn a_minority_does_not_continue_another_history_than_its_overrides() {
    let mut world = synced(5);
    world.checks.skip_invariants = true;
    world.set_rule(|view| {
        if view.votes.len() == 1 {
            overridden(view);
        }
    });
    world.partition(&[vec![node(1)], (2..=5).map(node).collect()]);
    for (writer, path) in [(2, "first"), (3, "second")] {
        world.run_until("an epoch", 20, |world| world.replica(node(writer)).state() == State::Synced);
        world.put(node(writer), path, b"x");
        world.drain();
        world.kill_process(node(writer));
    }
    world.kill_process(node(4));
    world.kill_process(node(5));
    world.start_process(node(2));
    world.partition(&[world.ids()]);

    world.checks.skip_invariants = false;
    world.checks.skip_history_checks = true;
    assert_eq!(stays_read_only(&mut world, 1).without_replica, [3, 4, 5].map(node));

    world.checks.skip_invariants = true;
    world.start_process(node(3));
    world.run_until("the later change", 20, |world| world.content(node(1), "second").is_some());
}

/// Its configd fails, and the others begin epochs in the same ring.
#[test]
fn a_majority_does_not_reuse_an_epoch_of_an_overriding_node() {
    let mut ring = return_up_to(after_failures(overridden, 3, 1), 3);
    ring.until_learning();
    let world = &mut ring.world;
    let epoch = world.replica(node(1)).epoch();
    world.checks.skip_invariants = true;
    world.kill_process(node(1));
    for _ in 0..5 {
        world.run_until("an epoch", 5, |world| world.replica(node(2)).state() == State::Synced);
        assert!(world.replica(node(2)).epoch() < epoch);
        world.kill_process(node(3));
        world.start_process(node(3));
        world.drain();
    }
}

#[test]
fn a_wiped_node_does_not_stop_the_survivors_while_another_is_away() {
    for (rule, count, survivors) in [(qdevice as Rule, 4, 2), (tie_breaker, 4, 2), (overridden, 5, 1)] {
        let mut world = after_failures(rule, count, survivors);
        world.machines.get_mut(&node(survivors + 1)).unwrap().disk.clear();
        // Under the override, all nodes return to the ring, but only the wiped one runs a replica.
        world.partition(&[(1..=if survivors == 1 { count } else { 3 }).map(node).collect()]);
        world.drain();
        world.start_process(node(survivors + 1));
        let mut ring = SlowRing::of(world);
        let stall = ring.longest_stall();
        assert!(stall < STALL_MAX, "{stall:?}");
        ring.world.checks.nothing_lost(ring.world.replica(node(survivors + 1)));
    }
}

#[test]
fn a_round_does_not_leave_out_a_late_node_for_a_far_behind_one() {
    for late_ticks in [7, 25] {
        let mut ring = return_up_to(after_failures(qdevice, 4, 2), 4);
        ring.world.machines.get_mut(&node(4)).unwrap().stopped = true;
        (0..late_ticks).for_each(|_| ring.tick());
        assert_eq!(
            ring.world.replica(node(2)).stats().transfer_bytes_sent
                + ring.world.replica(node(1)).stats().transfer_bytes_sent,
            0
        );
        ring.world.machines.get_mut(&node(4)).unwrap().stopped = false;
        let stall = ring.longest_stall();
        assert!(stall < STALL_MAX, "{stall:?}");
        ring.assert_nothing_lost();
    }
}

#[test]
fn a_member_that_never_sends_its_state_is_left_out_in_the_end() {
    let mut ring = return_up_to(after_failures(qdevice, 4, 2), 4);
    ring.world.machines.get_mut(&node(4)).unwrap().stopped = true;
    ring.run_until("node 3 in sync", |world| world.replica(node(3)).state() == State::Synced);
}

#[test]
fn a_learner_whose_disk_hangs_is_not_promoted() {
    let mut ring = return_up_to(after_failures(overridden, 3, 1), 3);
    [2, 3].into_iter().for_each(|id| ring.world.machines.get_mut(&node(id)).unwrap().disk_hangs = true);
    (0..150).for_each(|_| ring.tick());
    write(&mut ring.world, 1, "during-the-hang");
    [2, 3].into_iter().for_each(|id| ring.world.machines.get_mut(&node(id)).unwrap().disk_hangs = false);
    ring.assert_nothing_lost();
}

#[test]
fn nodes_that_return_one_after_another_do_not_add_up_their_pauses() {
    let mut world = after_failures(overridden, 8, 1);
    write_files(&mut world, FILES, 2);
    world.partition(&[world.ids()]);
    world.drain();
    let (mut ring, mut read_only) = (SlowRing::of(world), 0);
    for id in 2..=8 {
        ring.world.start_process(node(id));
        for _ in 0..9 {
            ring.tick();
            read_only = if ring.world.replica(node(1)).state() == State::Synced { 0 } else { read_only + 1 };
            assert!(read_only < 33, "node {id}");
        }
    }
}

/// Node 3 is almost current, so the round narrows to it.
#[test]
fn a_hung_disk_and_a_far_behind_node_do_not_stall_the_others_forever() {
    for (rule, count) in [(qdevice as Rule, 4), (|_| {}, 3)] {
        let mut world = synced(count);
        world.set_rule(rule);
        world.power_off(node(count));
        write_files(&mut world, 10, 1);
        world.machines.get_mut(&node(count - 1)).unwrap().disk_hangs = true;
        let mut ring = return_up_to(world, count);
        let limit = if count == 4 { 80 } else { 200 };
        ring.tick();
        while ring.world.replica(node(1)).state() != State::Synced {
            ring.tick();
            ring.world.follow_wants_group();
            assert!(ring.ticks < limit, "{count} nodes");
        }
    }
}

/// Processes are killed and nodes lose power around the demotions and promotions, while all nodes write.
#[test]
fn no_failure_during_several_demotions_loses_an_acknowledged_write() {
    let (mut demotions, mut survivals) = (0, 0);
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        // An override allows two histories.
        let (rule, count, survivors) = CLUSTERS[rng.pick(&[0, 2, 3])];
        let mut ring = return_up_to(after_failures(rule, count, survivors), count);
        for _ in 0..3 {
            ring.write_for(rng.below(60));
            demotions += ring
                .world
                .machines
                .values()
                .flat_map(|it| &it.replica)
                .map(|it| it.stats().demotions)
                .sum::<u64>();
            for _ in 0..=rng.below(2) {
                let failed = rng.pick(&ring.world.ids());
                match (ring.world.machines[&failed].is_running(), rng.below(2)) {
                    (false, _) => {}
                    (true, 0) => ring.world.kill_process(failed),
                    (true, _) => ring.world.power_off(failed),
                }
            }
            ring.write_for(rng.below(30));
            survivals += u32::from(ring.world.machines.values().any(|it| it.state() == Some(State::Synced)));
            ring.world.partition(&[ring.world.ids()]);
            ring = SlowRing::with_returning_nodes(ring.world);
        }
        ring.tick();
        ring.run_until("all in sync", |world| world.all_synced() && world.same_trees());
        let world = &ring.world;
        world.ids().into_iter().for_each(|id| world.checks.nothing_lost(world.replica(id)));
    }
    assert!(demotions > 0 && survivals > 0, "{demotions} demotions, {survivals} survivals");
}
