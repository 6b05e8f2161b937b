//! Rule 7: a replica with a wiped disk does not help to lose a write that only an absent node still holds.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::time::Duration;

use config_store_core::{Input, Message, Signed, State};

use crate::world::{World, node};

/// Nodes 1 and 2 have acknowledged a write that node 3 lacks. Then node 1 lost its disk; it runs again, in no ring yet.
fn only_node_2_has_the_write() -> World {
    let mut world = World::new(11, 3);
    world.run_until("all in sync", 5, World::all_synced);
    world.partition(&[vec![node(1), node(2)], vec![node(3)]]);
    world.drain();
    let write = world.put(node(1), "precious", b"acknowledged");
    world.run_until("an acknowledgement", 5, |world| matches!(world.checks.reply_of(write), Some(Ok(_))));
    world.power_off(node(1));
    world.drain();
    world.machines.get_mut(&node(1)).unwrap().disk.clear();
    world.start_process(node(1));
    world
}

/// Nodes 1 and 3 are the ring; node 1 has not received its quorum view.
fn without_node_2_and_without_a_view() -> World {
    let mut world = only_node_2_has_the_write();
    world.power_off(node(2));
    world.partition(&[vec![node(1), node(3)]]);
    world.machines.get_mut(&node(1)).unwrap().view = None;
    world
}

fn stays_read_only(world: &mut World, seconds: u32) {
    for _ in 0..seconds * 10 {
        world.pass(Duration::from_millis(100));
        world.drain();
        assert_ne!(world.replica(node(3)).state(), State::Synced, "an epoch began without the write");
    }
}

fn node_2_returns_with_the_write(mut world: World) {
    world.start_process(node(2));
    world.partition(&[world.ids()]);
    world.run_until("all in sync", 60, |world| world.all_synced() && world.same_trees());
    assert_eq!(world.content(node(1), "precious").unwrap(), "acknowledged");
}

#[test]
fn a_blank_replica_without_a_quorum_view_does_not_skip_the_rule() {
    let mut world = without_node_2_and_without_a_view();

    stays_read_only(&mut world, 10);

    node_2_returns_with_the_write(world);
}

#[test]
fn a_blank_replica_that_loses_its_quorum_view_during_the_exchange_does_not_skip_the_rule() {
    let mut world = only_node_2_has_the_write();
    world.power_off(node(2));
    world.partition(&[vec![node(1), node(3)]]);
    // It starts a round and sends its state, before node 3 sends its own.
    world.vote(node(1));
    world.drain_alone(node(1));
    assert_eq!(world.replica(node(1)).stats().rounds_started, 1);

    world.input(node(1), Input::QuorumLost);
    stays_read_only(&mut world, 10);

    node_2_returns_with_the_write(world);
}

#[test]
fn a_blank_replica_responds_to_the_round_as_soon_as_its_quorum_view_arrives() {
    let mut world = World::new(11, 3);
    let late = world.machines.get_mut(&node(3)).unwrap().view.take();
    world.drain();
    assert_eq!(world.replica(node(3)).stats().rounds_started, 1);

    world.machines.get_mut(&node(3)).unwrap().view = late;
    world.drain();

    assert!(world.all_synced());
}

#[test]
fn a_replica_stays_blank_until_it_has_the_state_of_the_winner() {
    let mut world = only_node_2_has_the_write();
    // With all three present a round may proceed. Node 2 wins it, and fails before it has sent any of its tree.
    world.partition(&[world.ids()]);
    let is_about_to_transfer = |world: &World| {
        let next = world.machines[&node(2)].outgoing.front().cloned();
        next.is_some_and(|next| matches!(Signed::decode(next).unwrap().message, Message::Piece { .. }))
    };
    for _ in 0..20 {
        for id in world.ids() {
            world.vote(id);
            if id != node(2) || !is_about_to_transfer(&world) {
                world.send(id);
            }
            world.deliver(id, 100);
            world.consume(id, 100);
            world.store(id);
        }
    }
    assert!(is_about_to_transfer(&world));

    world.power_off(node(2));
    stays_read_only(&mut world, 10);

    node_2_returns_with_the_write(world);
}
