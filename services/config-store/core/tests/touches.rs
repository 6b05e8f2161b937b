//! A learner touches a file, and other members confirm that.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::time::Duration;

use bytes::Bytes;
use config_store_core::{Handle, Input, PIECE_MAX, RequestId, State};

use crate::{
    learners::{finish, synced, wipe, with_learner, write_files},
    world::{Calls, Event, Hints, World, node},
};

const TIMEOUT: Duration = Duration::from_millis(500);

fn start_touch(world: &mut World, id: u32, path: &str) -> Handle {
    let handle = world.rng.next();
    let (request, deadline) =
        (RequestId((u128::MAX - u128::from(handle)).to_le_bytes()), world.now + TIMEOUT);
    world.input(
        node(id),
        Input::Touch { handle, id: request, path: path.parse().unwrap(), mtime: 7, deadline },
    );
    handle
}

fn touch(world: &mut World, id: u32, path: &str) -> Handle {
    let handle = start_touch(world, id, path);
    world.drain();
    handle
}

/// The result of a touch that is answered without any delay.
pub(crate) fn touched(world: &mut World, id: u32, path: &str) -> Option<Bytes> {
    let handle = touch(world, id, path);
    world.checks.touched[&handle].clone()
}

fn put(world: &mut World, path: &str, content: &[u8]) {
    world.put(node(1), path, content);
    world.drain();
}

fn version(world: &World, path: &str) -> u64 {
    world.replica(node(1)).tree().get(&path.parse().unwrap()).unwrap().head().version
}

#[test]
fn a_touch_changes_only_the_version_and_returns_the_content() {
    let mut world = with_learner(20);
    let out_of_place = world.replica(node(3)).stats().messages_out_of_place;
    for content in ["active", "fenced", ""] {
        put(&mut world, "status", content.as_bytes());
        let before = version(&world, "status");
        assert_eq!(touched(&mut world, 3, "status").unwrap(), content);
        assert_eq!(version(&world, "status"), before + 1);
        assert_eq!(world.content(node(1), "status").unwrap(), content);
    }
    assert_eq!(touched(&mut world, 3, "missing"), None);

    finish(&mut world);
    let stats = world.replica(node(3)).stats();
    assert_eq!(
        (stats.snapshots_adopted, stats.messages_malformed, stats.messages_out_of_place),
        (1, 0, out_of_place)
    );
    let before = version(&world, "status");
    assert_eq!(touched(&mut world, 3, "status"), None, "it is no longer a learner");
    assert_eq!(version(&world, "status"), before);
}

/// Content whose parts all differ.
fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index % 251) as u8).collect()
}

/// Node 3 touches `status`. The confirmers commit that through direct hints, but the ring takes none of their messages yet.
fn touch_on_a_slow_ring(world: &mut World) -> Handle {
    let handle = start_touch(world, 3, "status");
    while world.send(node(3)) {}
    while world.ids().into_iter().fold(false, |has_worked, id| {
        has_worked | world.deliver(id, 100) | world.consume(id, 100) | world.store(id)
    }) {}
    handle
}

/// The bytes that the group has ordered so far.
fn ring_bytes(world: &World) -> usize {
    let size = |event: &Event| if let Event::Message { payload, .. } = event { payload.len() } else { 0 };
    world.components.iter().flat_map(|component| &component.order).map(size).sum()
}

#[test]
fn a_file_of_any_size_is_returned_and_crosses_the_ring_once_per_confirmer() {
    let mut world = with_learner(20);
    put(&mut world, "limits.cfg", b"file: 4M\n");
    for length in [PIECE_MAX, PIECE_MAX + 1, 2 * PIECE_MAX, 4 << 20] {
        let content = pattern(length);
        put(&mut world, "status", &content);
        let before = ring_bytes(&world);
        for _ in 0..3 {
            assert!(touched(&mut world, 3, "status").is_some_and(|file| file == content), "{length} bytes");
        }
        assert_eq!((ring_bytes(&world) - before) / length, 2);
    }
    finish(&mut world);
}

#[test]
fn a_file_that_the_stale_tree_has_does_not_cross_the_ring() {
    let (mut world, content) = (synced(3), pattern(3 * PIECE_MAX));
    put(&mut world, "status", &content);
    world.kill_process(node(3));
    world.run_until("in sync", 5, |world| world.replica(node(1)).state() == State::Synced);
    write_files(&mut world, 20, 1);
    world.calls = Calls::Held;
    world.start_process(node(3));
    world.run_until("a learner", 5, |world| world.replica(node(3)).catch_up_progress().is_some());

    let before = ring_bytes(&world);
    assert!(touched(&mut world, 3, "status").is_some_and(|file| file == content));
    assert!(ring_bytes(&world) - before < 2000);
    put(&mut world, "status", b"fenced");
    assert_eq!(touched(&mut world, 3, "status").unwrap(), "fenced");
}

#[test]
fn a_late_copy_serves_the_next_touch_and_is_not_repeated() {
    let (mut world, content) = (with_learner(20), pattern(3 * PIECE_MAX));
    put(&mut world, "status", &content);
    let before = ring_bytes(&world);
    world.hints = Hints::Direct { lost: 0 };
    let late = touch_on_a_slow_ring(&mut world);
    world.pass(TIMEOUT);
    assert_eq!(world.checks.touched[&late], None);
    let next = touch_on_a_slow_ring(&mut world);
    let queued: usize = world.machines[&node(1)].outgoing.iter().map(Bytes::len).sum();
    assert_eq!(queued / content.len(), 1);

    world.drain();
    assert!(world.checks.touched[&next].as_ref().is_some_and(|file| *file == content));
    assert_eq!((ring_bytes(&world) - before) / content.len(), 2);
}

#[test]
fn a_confirmation_of_other_content_than_the_learner_has_completes_no_touch() {
    let mut world = with_learner(20);
    put(&mut world, "status", b"active");
    assert_eq!(touched(&mut world, 3, "status").unwrap(), "active");
    put(&mut world, "status", &pattern(2 * PIECE_MAX));
    world.hints = Hints::Direct { lost: 0 };
    let handle = touch_on_a_slow_ring(&mut world);
    for id in [1, 2] {
        let outgoing = &mut world.machines.get_mut(&node(id)).unwrap().outgoing;
        let part = outgoing.iter().position(|message| message.len() > PIECE_MAX).unwrap();
        outgoing.remove(part);
    }
    world.drain();
    world.pass(TIMEOUT);
    assert_eq!(world.checks.touched[&handle], None);
    assert!(touched(&mut world, 3, "status").is_some_and(|file| file == pattern(2 * PIECE_MAX)));
}

#[test]
fn a_fence_is_returned_although_an_older_copy_is_in_flight() {
    let mut world = with_learner(20);
    put(&mut world, "status", &pattern(2 * PIECE_MAX));
    world.hints = Hints::Direct { lost: 0 };
    let before = touch_on_a_slow_ring(&mut world);
    // The fence overtakes the copies.
    let copies = std::mem::take(&mut world.machines.get_mut(&node(1)).unwrap().outgoing);
    world.put(node(1), "status", b"fenced");
    while world.send(node(1)) {}
    world.machines.get_mut(&node(1)).unwrap().outgoing = copies;
    let after = touch_on_a_slow_ring(&mut world);

    world.drain();
    assert!(world.checks.touched[&before].as_ref().is_some_and(|file| *file == pattern(2 * PIECE_MAX)));
    assert_eq!(world.checks.touched[&after].as_ref().unwrap(), "fenced");
}

#[test]
fn a_touch_is_not_confirmed_before_it_is_committed() {
    let mut world = with_learner(20);
    world.machines.get_mut(&node(2)).unwrap().disk_hangs = true;
    let late = touch(&mut world, 3, "f1");
    assert_eq!(world.checks.touched.get(&late), None);
    world.pass(TIMEOUT);
    assert_eq!(world.checks.touched[&late], None);

    let second = touch(&mut world, 3, "f1");
    world.machines.get_mut(&node(2)).unwrap().disk_hangs = false;
    world.drain();
    assert_eq!(world.checks.touched[&second], world.content(node(1), "f1"));
}

#[test]
fn a_touch_ends_with_its_epoch() {
    let mut world = with_learner(20);
    world.machines.get_mut(&node(2)).unwrap().disk_hangs = true;
    let handle = touch(&mut world, 3, "f1");
    world.power_off(node(2));
    world.drain();
    assert_eq!(world.checks.touched[&handle], None);
}

#[test]
fn members_that_hang_do_not_keep_a_touch_from_being_confirmed() {
    let mut world = synced(9);
    write_files(&mut world, 2, 1);
    world.calls = Calls::Held;
    wipe(&mut world, 9);
    for id in 1..=3 {
        world.machines.get_mut(&node(id)).unwrap().stopped = true;
    }
    world.put(node(4), "renewal", b"x");
    world.drain();
    assert_eq!(touched(&mut world, 9, "renewal").unwrap(), "x");
}

#[test]
fn a_stale_learner_may_touch_unless_its_committed_writes_are_discarded() {
    for has_forked in [false, true] {
        let mut world = synced(3);
        world.checks.skip_invariants = has_forked;
        put(&mut world, "status", b"active");
        world.partition(&[vec![node(1), node(2)], vec![node(3)]]);
        world.run_until("in sync", 5, |world| world.replica(node(1)).state() == State::Synced);
        if has_forked {
            world.input(node(3), Input::LocalMode(true));
            world.put(node(3), "mine", b"work");
            world.drain();
            world.input(node(3), Input::LocalMode(false));
        }
        write_files(&mut world, 20, 1);
        world.calls = Calls::Held;
        world.partition(&[world.ids()]);
        world.run_until("a learner", 5, |world| world.replica(node(3)).catch_up_progress().is_some());
        assert_eq!(touched(&mut world, 3, "status").is_none(), has_forked);
    }
}

#[test]
fn a_learner_that_cannot_catch_up_touches_until_it_requests_a_round() {
    let mut world = synced(3);
    write_files(&mut world, 2, 1);
    world.calls = Calls::Held;
    wipe(&mut world, 3);
    let epoch = world.replica(node(2)).epoch();
    let started = world.now;
    while world.replica(node(2)).epoch() == epoch {
        assert!(world.now - started < Duration::from_secs(200), "it requests no round");
        assert!(touched(&mut world, 3, "f1").is_some(), "after {:?}", world.now - started);
        world.pass(Duration::from_secs(1));
        // Each direct call reaches the member that does not have its snapshot.
        for (peer, ..) in &mut world.machines.get_mut(&node(3)).unwrap().fetches {
            *peer = node(3 - peer.get());
        }
        world.fetch(node(3));
        world.drain();
    }
    assert!(world.now - started > Duration::from_secs(8), "it has not tried the sources first");
    finish(&mut world);
}
