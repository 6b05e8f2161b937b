//! Hints are reports sent outside the total order. They reduce ring traffic, and their loss is harmless.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use crate::world;

use config_store_core::{Input, ORDERED_REPORT_DELAY, ORDERED_REPORT_DELAY_MAX};
use world::{Event, Hints, World, node};

fn synced(hints: Hints) -> World {
    let mut world = World::new(7, 3);
    world.run_until("all in sync", 5, World::all_synced);
    world.hints = hints;
    world
}

fn is_acknowledged(world: &World, handle: u64) -> bool {
    world.checks.reply_of(handle).is_some_and(Result::is_ok)
}

fn ordered(world: &World) -> usize {
    world.components[0].order.len()
}

#[test]
fn ten_writes_are_ten_messages_and_later_one_report_of_each_member() {
    let mut world = synced(Hints::Direct { lost: 0 });
    let before = ordered(&world);
    for _ in 0..10 {
        let handle = world.put(node(1), "f", b"x");
        world.drain();
        assert!(is_acknowledged(&world, handle));
    }
    assert_eq!(ordered(&world) - before, 10);
    assert_eq!([1, 2, 3].map(|id| world.replica(node(id)).committed()), [11; 3]);

    for _ in 0..3 {
        world.pass(ORDERED_REPORT_DELAY);
        world.drain();
    }
    assert_eq!(ordered(&world) - before, 10);
    for _ in 0..3 {
        world.pass(ORDERED_REPORT_DELAY_MAX);
        world.drain();
    }
    assert_eq!(ordered(&world) - before, 13);
}

/// Nodes 1 and 2 commit a write, and node 3 loses their hints.
fn with_hints_lost_at_3() -> World {
    let mut world = synced(Hints::Direct { lost: 0 });
    let handle = world.put(node(1), "f", b"x");
    for id in [1, 2, 1] {
        world.drain_alone(node(id));
    }
    assert!(is_acknowledged(&world, handle));
    world.machines.get_mut(&node(3)).unwrap().inbox.clear();
    world
}

#[test]
fn a_member_that_alone_lost_the_hints_obtains_ordered_reports() {
    let mut world = with_hints_lost_at_3();
    world.drain();
    assert_eq!(world.replica(node(3)).committed(), 1);
    world.pass(ORDERED_REPORT_DELAY);
    world.drain();
    assert_eq!(world.replica(node(3)).committed(), 2);
}

#[test]
fn a_member_with_a_hung_disk_commits_despite_lost_hints() {
    let mut world = with_hints_lost_at_3();
    let receive = |world: &mut World| world.deliver(node(3), 100) && world.consume(node(3), 100);
    assert!(receive(&mut world));
    world.pass(ORDERED_REPORT_DELAY_MAX);
    assert_eq!(world.replica(node(3)).committed(), 1);
    world.drain_alone(node(1));
    world.drain_alone(node(2));
    assert!(receive(&mut world));
    assert_eq!(world.replica(node(3)).committed(), 2);
}

#[test]
fn ordered_reports_end_after_a_loss_although_writes_continue() {
    let mut world = with_hints_lost_at_3();
    world.drain();
    let counts = [(); 6].map(|()| {
        let before = ordered(&world);
        world.pass(ORDERED_REPORT_DELAY);
        world.put(node(1), "f", b"x");
        world.drain();
        ordered(&world) - before
    });
    assert!(counts[0] > 1 && counts[3..] == [1; 3], "{counts:?}");
}

#[test]
fn a_write_whose_hints_are_all_lost_is_acknowledged_a_moment_later() {
    let mut world = synced(Hints::Direct { lost: 100 });
    let handle = world.put(node(1), "f", b"x");
    world.drain();
    assert!(!is_acknowledged(&world, handle));

    world.pass(ORDERED_REPORT_DELAY);
    world.drain();

    assert!(is_acknowledged(&world, handle));
}

#[test]
fn a_configuration_change_commits_everywhere_without_any_hint() {
    let mut world = synced(Hints::Direct { lost: 100 });
    world.put(node(1), "corosync.conf", b"without node 3");
    world.drain();
    assert_eq!([1, 2, 3].map(|id| world.replica(node(id)).committed()), [2; 3]);
}

#[test]
fn a_hint_sent_as_an_ordered_message_is_not_repeated() {
    let mut world = synced(Hints::Ordered);
    world.put(node(1), "f", b"x");
    world.drain();
    let before = ordered(&world);

    world.pass(ORDERED_REPORT_DELAY);
    world.drain();

    assert_eq!(ordered(&world), before);
}

#[test]
fn a_hint_that_overtakes_its_operation_counts_once_the_operation_arrives() {
    let mut world = synced(Hints::Direct { lost: 0 });
    world.put(node(1), "f", b"x");
    world.drain_alone(node(1));
    assert!(world.consume(node(2), 1), "the hint alone");

    world.drain_alone(node(2));

    assert_eq!(world.replica(node(2)).committed(), 2);
    assert_eq!(world.replica(node(2)).stats().divergences, 0);
}

#[test]
fn a_hint_of_an_earlier_epoch_or_of_a_non_member_acknowledges_nothing() {
    let mut world = synced(Hints::Direct { lost: 0 });
    let hint_of_2 = |world: &mut World| {
        let handle = world.put(node(1), "f", b"x");
        world.send(node(1));
        world.drain_alone(node(2));
        let hint = world.machines.get_mut(&node(1)).unwrap().inbox.pop_back();
        let Some(Event::Hint { payload, .. }) = hint else { panic!("{hint:?}") };
        world.drain_alone(node(1));
        (handle, payload)
    };
    let (_, old) = hint_of_2(&mut world);
    world.partition(&[world.ids()]);
    world.run_until("all in sync", 5, |world| world.all_synced() && world.same_trees());
    world.pass(ORDERED_REPORT_DELAY);
    world.drain();
    let (handle, new) = hint_of_2(&mut world);

    world.input(node(1), Input::Hint { from: node(2), payload: old });
    world.input(node(1), Input::Hint { from: node(9), payload: new.clone() });
    assert!(!is_acknowledged(&world, handle));
    assert_eq!(world.replica(node(1)).stats().divergences, 0);

    world.input(node(1), Input::Hint { from: node(2), payload: new });
    assert!(is_acknowledged(&world, handle));
}
