//! A learner touches a file, and other members confirm that.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::time::Duration;

use bytes::Bytes;
use config_store_core::{Handle, Input, Level, PIECE_MAX, RequestId, State};

use crate::{
    learners::{finish, synced, wipe, with_learner, write_files},
    world::{Calls, World, node},
};

const TIMEOUT: Duration = Duration::from_millis(500);

fn touch(world: &mut World, id: u32, path: &str) -> Handle {
    let handle = world.checks.touched.len() as u64;
    let (request, deadline) =
        (RequestId((u128::MAX - u128::from(handle)).to_le_bytes()), world.now + TIMEOUT);
    world.input(
        node(id),
        Input::Touch { handle, id: request, path: path.parse().unwrap(), mtime: 7, deadline },
    );
    world.drain();
    handle
}

/// The result of a touch that is answered without any delay.
fn touched(world: &mut World, id: u32, path: &str) -> Option<Bytes> {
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
    put(&mut world, "large", &vec![0; PIECE_MAX + 1]);
    assert_eq!(["missing", "large"].map(|path| touched(&mut world, 3, path)), [None, None]);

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
fn a_touch_needs_one_participant_above_level_2_and_the_others_apply_it() {
    for (old, is_confirmed) in [(&[1][..], true), (&[1, 2], false)] {
        let mut world = synced(3);
        for id in old {
            world.kill_process(node(*id));
            world.machines.get_mut(&node(*id)).unwrap().level = Level::new(2);
            world.start_process(node(*id));
            world.run_until("all in sync", 5, World::all_synced);
        }
        write_files(&mut world, 2, 1);
        world.calls = Calls::Held;
        wipe(&mut world, 3);
        let before = version(&world, "f1");
        assert_eq!(touched(&mut world, 3, "f1").is_some(), is_confirmed);
        assert_eq!(version(&world, "f1") > before, is_confirmed);
        finish(&mut world);
    }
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
    world.kill_process(node(1));
    world.machines.get_mut(&node(1)).unwrap().level = Level::new(2);
    world.start_process(node(1));
    world.run_until("all in sync", 5, World::all_synced);
    write_files(&mut world, 2, 1);
    world.calls = Calls::Held;
    wipe(&mut world, 3);
    let epoch = world.replica(node(2)).epoch();
    // All direct calls hang, and the ring is too slow to carry the pieces of level 2.
    let started = world.now;
    while world.replica(node(2)).epoch() == epoch {
        assert!(world.now - started < Duration::from_secs(200), "it requests no round");
        assert!(touched(&mut world, 3, "f1").is_some(), "after {:?}", world.now - started);
        world.pass(Duration::from_secs(1));
        if !world.machines[&node(3)].outgoing.is_empty() {
            world.drain_alone(node(3));
            world.pass(Duration::from_millis(100));
        }
        world.drain();
    }
    finish(&mut world);
}
