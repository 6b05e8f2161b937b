//! Two nodes, one of which is in the ring without a working replica: the other continues if no write can be lost.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::{collections::BTreeMap, time::Duration};

use config_store_core::{
    ChangingRule, DeviceView, Input, QuorumView, RequestError, Shortfall, State, TwoNodeView,
};
use quorate_types::NodeId;

use crate::world::{Rule, World, node};

/// The rules under which either node may continue alone.
pub(crate) const EITHER_NODE: [Rule; 2] = [qdevice, two_node];

fn configured() -> BTreeMap<NodeId, u32> {
    [(node(1), 1), (node(2), 1)].into()
}

pub(crate) fn majority(_: &mut QuorumView) {}

/// The device votes for the only ring without a gap.
pub(crate) fn qdevice(view: &mut QuorumView) {
    (view.quorate, view.expected_votes, view.quorum) = (true, 3, 2);
    view.device =
        Some(DeviceView { configured: configured(), votes: 1, tenure: Some(1), is_exclusive: true });
}

pub(crate) fn two_node(view: &mut QuorumView) {
    (view.quorate, view.quorum) = (true, 1);
    view.two_node = Some(TwoNodeView { configured: configured(), has_met: true });
}

/// `two_node` with `wait_for_all: 0`, after a boot.
fn two_node_after_boot(view: &mut QuorumView) {
    two_node(view);
    view.two_node = Some(TwoNodeView { configured: configured(), has_met: view.absent.is_empty() });
}

/// Node 1 wins a tie.
pub(crate) fn tie_breaker(view: &mut QuorumView) {
    view.quorate = view.votes.contains_key(&node(1));
    view.changing_rule =
        Some(ChangingRule { configured: configured(), tie_breaker: Some(node(1)), is_forced: false });
}

/// `pvecm expected 1`, which ends when the other node returns to the ring.
pub(crate) fn overridden(view: &mut QuorumView) {
    if !view.absent.is_empty() {
        (view.quorate, view.expected_votes, view.quorum, view.is_overridden) = (true, 1, 1, true);
    }
}

pub(crate) fn pair(rule: Rule) -> World {
    let mut world = World::new(7, 2);
    world.set_rule(rule);
    world.run_until("all in sync", 5, World::all_synced);
    world
}

/// Advances the clock; replicas leave and join the group according to `wants_group`.
fn run(world: &mut World, millis: u32) {
    world.drain();
    for _ in 0..millis / 100 {
        world.pass(Duration::from_millis(100));
        world.follow_wants_group();
        world.drain();
    }
}

fn set_disk_hangs(world: &mut World, id: u32, hangs: bool) {
    world.machines.get_mut(&node(id)).unwrap().disk_hangs = hangs;
}

fn want_group(world: &World) -> [bool; 2] {
    [1, 2].map(|id| world.replica(node(id)).wants_group())
}

#[track_caller]
fn assert_acknowledged(world: &World, handle: u64) {
    let reply = world.checks.reply_of(handle);
    assert!(matches!(reply, Some(Ok(_))), "{reply:?}");
}

#[track_caller]
pub(crate) fn write(world: &mut World, id: u32, path: &str) {
    world.drain();
    let handle = world.put(node(id), path, b"x");
    world.run_until("a reply", 1, |world| world.checks.reply_of(handle).is_some());
    assert_acknowledged(world, handle);
}

/// Asserts that a replica begins no epoch for 10 s and then rejects a write. Returns the reason.
#[track_caller]
pub(crate) fn stays_read_only(world: &mut World, id: u32) -> Shortfall {
    let epochs = world.replica(node(id)).stats().epochs_begun;
    run(world, 10_000);
    assert_eq!(world.replica(node(id)).stats().epochs_begun, epochs, "node {id} began an epoch");
    let handle = world.put(node(id), "rejected", b"x");
    match world.checks.reply_of(handle) {
        Some(Err(RequestError::NotQuorate(shortfall))) => shortfall.clone(),
        reply => panic!("{reply:?}"),
    }
}

/// Asserts that both replicas synchronize, with every acknowledged write and no conflict.
#[track_caller]
pub(crate) fn assert_nothing_lost(world: &mut World) {
    run(world, 6000);
    assert!(world.all_synced() && world.same_trees());
    assert!(world.checks.acknowledged_count() > 0);
    for id in world.ids() {
        world.checks.nothing_lost(world.replica(id));
    }
    assert_eq!(world.checks.conflicts, 0);
}

#[test]
fn either_replica_continues_while_the_other_is_down() {
    for rule in EITHER_NODE {
        let mut world = pair(rule);
        for (writer, other) in [(1, 2), (2, 1)] {
            world.kill_process(node(other));
            write(&mut world, writer, &format!("by-{writer}"));
            world.start_process(node(other));
            assert_nothing_lost(&mut world);
        }
    }
}

#[test]
fn a_survivor_continues_while_the_other_node_boots() {
    for rule in [qdevice as Rule, two_node, tie_breaker, overridden] {
        let mut world = pair(rule);
        world.power_off(node(2));
        write(&mut world, 1, "alone");

        world.partition(&[world.ids()]);
        write(&mut world, 1, "during-the-boot");

        world.start_process(node(2));
        assert_nothing_lost(&mut world);
    }
}

/// Restarts the replica of node 2 without its quorumd, so that node 1's view lacks it.
fn restart_without_quorumd(world: &mut World, rule: Rule, is_blank: bool) {
    world.kill_process(node(2));
    if is_blank {
        world.machines.get_mut(&node(2)).unwrap().disk = Default::default();
    }
    world.start_process(node(2));
    world.set_rule(rule);
    world.machines.get_mut(&node(2)).unwrap().view = None;
    let view = world.machines.get_mut(&node(1)).unwrap().view.as_mut().unwrap();
    view.votes.remove(&node(2));
    view.absent.push(node(2));
    run(world, 1000);
}

/// Submits a write at node 1 while node 2 has no quorumd, and the disk of node `hung` hangs.
fn write_beside_an_unlisted_replica(world: &mut World, rule: Rule, hung: u32) -> u64 {
    restart_without_quorumd(world, rule, false);
    set_disk_hangs(world, hung, true);
    world.put(node(1), "f", b"x")
}

#[test]
fn the_only_replica_with_quorumd_stays_in_the_group_if_its_disk_hangs() {
    let mut world = pair(qdevice);
    write_beside_an_unlisted_replica(&mut world, qdevice, 1);

    run(&mut world, 6000);

    assert_eq!(want_group(&world), [true, true]);
}

#[test]
fn a_blank_replica_stays_out_of_the_group_until_its_quorumd_runs() {
    for rule in EITHER_NODE {
        let mut world = pair(rule);
        restart_without_quorumd(&mut world, rule, true);

        run(&mut world, 3000);
        write(&mut world, 1, "f");

        world.set_rule(rule);
        assert_nothing_lost(&mut world);
    }
}

#[test]
fn a_round_without_quorumd_does_not_let_a_stale_replica_start_alone() {
    let mut world = pair(two_node);
    restart_without_quorumd(&mut world, two_node, false);
    world.kill_process(node(2));
    write(&mut world, 1, "f");
    world.power_off(node(1));

    world.start_process(node(2));

    assert_eq!(stays_read_only(&mut world, 2).awaited_nodes, [node(1)]);
}

#[test]
fn a_write_waits_for_a_replica_that_quorumd_does_not_list() {
    for rule in EITHER_NODE {
        let mut world = pair(rule);
        let handle = write_beside_an_unlisted_replica(&mut world, rule, 2);

        run(&mut world, 2000);
        assert!(world.checks.reply_of(handle).is_none());

        set_disk_hangs(&mut world, 2, false);
        run(&mut world, 100);
        assert_acknowledged(&world, handle);
    }
}

#[test]
fn a_replica_without_quorumd_leaves_the_group_if_its_disk_hangs() {
    for rule in EITHER_NODE {
        let mut world = pair(rule);
        write_beside_an_unlisted_replica(&mut world, rule, 2);

        run(&mut world, 6000);

        assert_eq!(want_group(&world), [true, false]);
        write(&mut world, 1, "g");
    }
}

#[test]
fn with_a_tie_breaker_only_its_replica_continues() {
    let mut world = pair(tie_breaker);
    world.kill_process(node(2));
    write(&mut world, 1, "f");
    world.start_process(node(2));
    assert_nothing_lost(&mut world);

    world.kill_process(node(1));

    assert_eq!(stays_read_only(&mut world, 2).without_replica, [node(1)]);
}

#[test]
fn an_override_no_longer_counts_once_the_other_replica_has_joined_an_epoch() {
    let mut world = pair(overridden);
    world.power_off(node(2));
    write(&mut world, 1, "f");
    world.partition(&[world.ids()]);
    world.start_process(node(2));
    assert_nothing_lost(&mut world);

    world.kill_process(node(2));

    assert_eq!(stays_read_only(&mut world, 1).without_replica, [node(2)]);
}

#[test]
fn a_replica_that_an_override_gave_up_does_not_continue_in_place_of_the_writer() {
    let mut world = pair(overridden);
    world.power_off(node(2));
    write(&mut world, 1, "f");
    world.partition(&[world.ids()]);
    world.kill_process(node(1));

    world.start_process(node(2));

    assert_eq!(stays_read_only(&mut world, 2).without_replica, [node(1)]);
    world.start_process(node(1));
    assert_nothing_lost(&mut world);
}

#[test]
fn a_stale_replica_waits_for_the_writer_whether_or_not_its_node_is_in_the_ring() {
    for rule in EITHER_NODE {
        let mut world = pair(rule);
        world.kill_process(node(2));
        write(&mut world, 1, "f");
        world.power_off(node(1));

        world.start_process(node(2));
        assert_eq!(stays_read_only(&mut world, 2).awaited_nodes, [node(1)]);

        world.partition(&[world.ids()]);
        assert_eq!(stays_read_only(&mut world, 2).without_replica, [node(1)]);

        world.start_process(node(1));
        assert_nothing_lost(&mut world);
    }
}

#[test]
fn a_blank_replica_alone_in_a_ring_of_two_does_not_write() {
    for rule in [qdevice as Rule, two_node, tie_breaker] {
        let mut world = pair(rule);
        write(&mut world, 2, "f");
        world.kill_process(node(1));
        world.kill_process(node(2));
        world.machines.get_mut(&node(1)).unwrap().disk.clear();

        world.start_process(node(1));

        assert_eq!(stays_read_only(&mut world, 1).without_replica, [node(2)]);
        world.start_process(node(2));
        assert_nothing_lost(&mut world);
    }
}

#[test]
fn a_wiped_node_that_is_quorate_alone_starts_no_history_that_would_replace_the_others() {
    for rule in [qdevice as Rule, two_node, two_node_after_boot, tie_breaker] {
        let mut world = pair(rule);
        write(&mut world, 2, "f");
        world.power_off(node(2));
        world.kill_process(node(1));
        world.machines.get_mut(&node(1)).unwrap().disk.clear();

        world.start_process(node(1));

        stays_read_only(&mut world, 1);
        world.start_process(node(2));
        world.partition(&[world.ids()]);
        assert_nothing_lost(&mut world);
    }
}

#[test]
fn a_wiped_node_of_two_starts_a_new_history_after_an_override() {
    let mut world = pair(two_node);
    world.power_off(node(2));
    world.kill_process(node(1));
    world.machines.get_mut(&node(1)).unwrap().disk.clear();
    world.start_process(node(1));
    assert_eq!(stays_read_only(&mut world, 1).wiped_nodes, [node(1)]);

    world.set_rule(|view| {
        two_node(view);
        overridden(view);
    });
    run(&mut world, 3000);
    write(&mut world, 1, "new");
}

#[test]
fn a_replica_that_has_left_the_group_is_no_witness() {
    for rule in EITHER_NODE {
        let mut world = pair(rule);
        world.drop_from_group(node(2));
        write(&mut world, 1, "f");
        world.kill_process(node(1));

        // It has kept its process and its quorum.
        world.join_group(node(2));

        assert_eq!(stays_read_only(&mut world, 2).without_replica, [node(1)]);
        world.power_off(node(1));
        assert_eq!(stays_read_only(&mut world, 2).awaited_nodes, [node(1)]);
        world.start_process(node(1));
        world.partition(&[world.ids()]);
        assert_nothing_lost(&mut world);
    }
}

#[test]
fn with_two_node_a_node_that_boots_alone_without_wait_for_all_writes() {
    let mut world = pair(two_node);
    world.power_off(node(1));
    world.power_off(node(2));
    world.set_rule(two_node_after_boot);

    world.start_process(node(2));
    world.partition(&[vec![node(2)]]);

    write(&mut world, 2, "f");
}

#[test]
fn with_two_node_a_replica_whose_view_follows_its_epoch_writes_after_a_split() {
    // given: node 2 has lost its quorum view, and enters an epoch before the next one arrives
    let mut world = pair(two_node);
    let epochs = world.replica(node(2)).stats().epochs_begun;
    world.input(node(2), Input::QuorumLost);
    world.partition(&[world.ids()]);
    let late = world.machines.get_mut(&node(2)).unwrap().view.take();
    world.drain();
    assert!(world.replica(node(2)).stats().epochs_begun > epochs);

    // when: the ring splits before the round that the view would start
    world.input(node(2), Input::Quorum(late.unwrap()));
    world.partition(&[vec![node(1)], vec![node(2)]]);

    // then
    write(&mut world, 2, "f");
}

#[test]
fn a_replica_whose_disk_blocks_a_write_for_4_s_leaves_until_its_batch_is_stored() {
    for rule in [qdevice as Rule, two_node, tie_breaker] {
        let mut world = pair(rule);
        set_disk_hangs(&mut world, 2, true);
        let blocked = world.put(node(1), "f", b"x");
        run(&mut world, 3900);
        assert_eq!((want_group(&world), world.checks.reply_of(blocked)), ([true, true], None));

        run(&mut world, 200);
        assert_eq!(want_group(&world), [true, false]);
        assert_acknowledged(&world, blocked);

        run(&mut world, 30_000);
        assert_eq!((want_group(&world), world.replica(node(2)).state()), ([true, false], State::Alone));
        write(&mut world, 1, "g");

        set_disk_hangs(&mut world, 2, false);
        assert_nothing_lost(&mut world);
    }
}

#[test]
fn a_replica_with_a_hung_disk_stays_if_the_other_could_not_continue() {
    for rule in [majority as Rule, tie_breaker] {
        let mut world = pair(rule);
        set_disk_hangs(&mut world, 1, true);
        let blocked = world.put(node(2), "f", b"x");

        run(&mut world, 10_000);

        assert_eq!((want_group(&world), world.checks.reply_of(blocked)), ([true, true], None));
        set_disk_hangs(&mut world, 1, false);
        assert_nothing_lost(&mut world);
        assert_acknowledged(&world, blocked);
    }
}

#[test]
fn of_two_slow_disks_only_one_that_has_stored_less_leaves() {
    for rule in EITHER_NODE {
        for is_first_ahead in [false, true] {
            let mut world = pair(rule);
            set_disk_hangs(&mut world, 1, !is_first_ahead);
            set_disk_hangs(&mut world, 2, true);
            let first = world.put(node(1), "f", b"x");
            world.drain();
            set_disk_hangs(&mut world, 1, true);
            let second = world.put(node(1), "g", b"y");

            run(&mut world, 10_000);

            assert_eq!(want_group(&world), [true, !is_first_ahead]);
            assert_eq!([first, second].map(|handle| world.checks.reply_of(handle)), [None, None]);
            set_disk_hangs(&mut world, 1, false);
            set_disk_hangs(&mut world, 2, false);
            assert_nothing_lost(&mut world);
            assert_acknowledged(&world, first);
            assert_acknowledged(&world, second);
        }
    }
}

#[test]
fn a_replica_with_a_failed_store_stays_out_of_the_group() {
    for rule in EITHER_NODE {
        let mut world = pair(rule);
        set_disk_hangs(&mut world, 2, true);
        let blocked = world.put(node(1), "f", b"x");
        world.drain();
        let batch = world.machines.get_mut(&node(2)).unwrap().storing.pop_front().unwrap().id;

        world.input(node(2), Input::StoreFailed { batch });

        run(&mut world, 100);
        assert_acknowledged(&world, blocked);
        run(&mut world, 30_000);
        assert_eq!((want_group(&world), world.replica(node(2)).state()), ([true, false], State::Failed));
        world.kill_process(node(2));
        world.start_process(node(2));
        assert_nothing_lost(&mut world);
    }
}

#[test]
fn a_replica_returns_at_once_after_one_disk_stall_and_later_after_a_second() {
    for rule in EITHER_NODE {
        let mut world = pair(rule);
        for returns_at_once in [true, false] {
            set_disk_hangs(&mut world, 2, true);
            world.put(node(1), "f", b"x");
            run(&mut world, 4100);
            assert_eq!(want_group(&world), [true, false]);

            set_disk_hangs(&mut world, 2, false);
            run(&mut world, 200);

            assert_eq!(want_group(&world), [true, returns_at_once]);
            assert_nothing_lost(&mut world);
        }
    }
}

#[test]
fn a_round_start_that_crosses_the_other_replicas_join_delays_no_write() {
    for rule in EITHER_NODE {
        let mut world = pair(rule);
        world.drain();
        world.kill_process(node(1));
        world.deliver(node(2), usize::MAX / 2);
        world.consume(node(2), usize::MAX);

        // Node 1's start is ordered before the one that node 2 sent while it was alone.
        world.start_process(node(1));
        world.vote(node(1));
        world.deliver(node(1), usize::MAX / 2);
        world.consume(node(1), usize::MAX);

        write(&mut world, 2, "f");
    }
}

#[test]
fn an_override_no_longer_counts_once_a_round_has_left_its_replica_out() {
    let mut world = World::new(7, 3);
    world.set_rule(overridden);
    world.run_until("all in sync", 5, World::all_synced);
    world.power_off(node(2));
    world.power_off(node(3));
    write(&mut world, 1, "f");
    world.partition(&[world.ids()]);
    write(&mut world, 1, "g");
    world.machines.get_mut(&node(1)).unwrap().stopped = true;
    world.start_process(node(2));
    world.start_process(node(3));
    run(&mut world, 5000);
    assert_eq!(world.replica(node(2)).state(), State::Synced);

    world.kill_process(node(2));
    world.kill_process(node(3));
    world.machines.get_mut(&node(1)).unwrap().stopped = false;

    assert_eq!(stays_read_only(&mut world, 1).without_replica, [node(2), node(3)]);
}

#[test]
fn a_node_that_returns_with_a_hung_disk_does_not_block_the_writer_of_an_override() {
    let mut world = pair(overridden);
    world.power_off(node(2));
    write(&mut world, 1, "f");
    world.partition(&[world.ids()]);
    set_disk_hangs(&mut world, 2, true);
    world.start_process(node(2));

    run(&mut world, 6000);

    assert_eq!(want_group(&world), [true, false]);
    write(&mut world, 1, "g");
    set_disk_hangs(&mut world, 2, false);
    assert_nothing_lost(&mut world);
}
