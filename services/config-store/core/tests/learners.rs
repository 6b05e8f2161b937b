//! Slow and far-behind members: they join the running epoch while the others continue to write.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use config_store_core::{Epoch, Input, LOG_WINDOW, Space, State};

use crate::world::{Calls, Event, World, node};

const FILE_BYTES: usize = 100_000;

pub(crate) fn synced(count: u32) -> World {
    let mut world = World::new(23, count);
    world.run_until("all in sync", 5, World::all_synced);
    world
}

pub(crate) fn write_files(world: &mut World, count: usize, fill: u8) {
    for index in 0..count {
        world.put(node(1), &format!("f{index}"), &vec![fill; FILE_BYTES]);
        world.drain();
    }
}

/// Node 3 has lost its disk, and has the index of a snapshot of this many files.
pub(crate) fn with_learner(files: usize) -> World {
    let mut world = synced(3);
    write_files(&mut world, files, 1);
    world.calls = Calls::Held;
    wipe(&mut world, 3);
    while world.replica(node(3)).catch_up_progress().unwrap().entries_total.is_none() {
        fetch_pieces(&mut world, 1);
    }
    assert_eq!(world.replica(node(3)).catch_up_progress().unwrap().entries_total, Some(files));
    world
}

pub(crate) fn wipe(world: &mut World, id: u32) {
    world.kill_process(node(id));
    world.drain();
    world.machines.get_mut(&node(id)).unwrap().disk.clear();
    world.start_process(node(id));
    world.drain();
}

fn fetch_pieces(world: &mut World, count: usize) {
    for _ in 0..count {
        assert!(world.fetch(node(3)));
        world.drain();
    }
}

pub(crate) fn finish(world: &mut World) {
    world.calls = Calls::Served;
    world.run_until("all in sync", 1, |world| world.all_synced() && world.same_trees());
}

/// How long a write through this node takes, in steps of 10 ms.
fn write_time(world: &mut World, id: u32) -> Duration {
    world.drain();
    let (started, handle) = (world.now, world.put(node(id), "probe", b"x"));
    world.drain();
    while world.checks.reply_of(handle).is_none() {
        world.pass(Duration::from_millis(10));
        world.drain();
    }
    assert!(world.checks.reply_of(handle).unwrap().is_ok());
    world.now - started
}

fn content_keys(world: &World, id: u32) -> usize {
    world.machines[&node(id)].disk.keys().filter(|(space, _)| *space == Space::Content).count()
}

/// Restarts a node, which must find the same tree on its disk.
fn assert_stored(world: &mut World, id: u32) {
    let checksum = world.replica(node(id)).tree().checksum();
    world.kill_process(node(id));
    world.start_process(node(id));
    assert_eq!(world.replica(node(id)).tree().checksum(), checksum);
}

fn assert_same_log(world: &World) {
    let log = |id| world.replica(node(id)).log().after(0);
    assert!(log(3).eq(log(1)));
}

fn ring_bytes(world: &World) -> usize {
    let size = |event: &Event| if let Event::Message { payload, .. } = event { payload.len() } else { 0 };
    world.components[0].order.iter().map(size).sum()
}

#[test]
fn a_wiped_node_delays_no_write_and_enters_the_running_epoch() {
    let mut world = with_learner(40);
    let (epoch, sent) = (world.replica(node(1)).epoch(), ring_bytes(&world));

    for _ in 0..10 {
        assert_eq!(write_time(&mut world, 2), Duration::ZERO);
        fetch_pieces(&mut world, 1);
    }
    let progress = world.replica(node(3)).catch_up_progress().unwrap();
    assert_eq!((progress.entries, progress.entries_total, progress.is_direct), (23, Some(40), true));
    assert_eq!(progress.bytes, 23 * FILE_BYTES);
    finish(&mut world);

    assert_eq!(world.ids().into_iter().map(|id| world.replica(id).epoch()).collect::<Vec<_>>(), [epoch; 3]);
    assert!(ring_bytes(&world) - sent < 10_000, "the snapshot went through the ring");
    assert_eq!((world.replica(node(3)).stats().snapshots_adopted, world.checks.conflicts), (1, 0));
    // Its vote counts: the write is committed without node 2's disk.
    world.machines.get_mut(&node(2)).unwrap().disk_hangs = true;
    assert_eq!(write_time(&mut world, 1), Duration::ZERO);
    assert_stored(&mut world, 3);
}

#[test]
fn an_operation_in_parts_may_straddle_the_snapshot_and_the_end_of_the_transfer() {
    let mut world = synced(3);
    write_files(&mut world, 10, 1);
    world.calls = Calls::Held;
    wipe(&mut world, 3);
    let send_first_part = |world: &mut World, path| {
        world.put(node(2), path, &vec![7; 600_000]);
        world.send(node(2));
        std::mem::take(&mut world.machines.get_mut(&node(2)).unwrap().outgoing)
    };

    // A failed call makes the learner request a new snapshot, between two parts.
    let rest = send_first_part(&mut world, "first");
    world.calls = Calls::Failing;
    world.fetch(node(3));
    world.calls = Calls::Held;
    world.drain_alone(node(3));
    world.machines.get_mut(&node(2)).unwrap().outgoing = rest;
    world.drain();
    fetch_pieces(&mut world, 3);
    let rest = send_first_part(&mut world, "second");
    world.drain_alone(node(3));
    while world.fetch(node(3)) {}
    assert_eq!(world.replica(node(3)).stats().snapshots_adopted, 1);
    world.machines.get_mut(&node(2)).unwrap().outgoing = rest;

    finish(&mut world);
    assert_eq!(world.content(node(3), "first").unwrap().len(), 600_000);
    assert_eq!(world.content(node(3), "second").unwrap().len(), 600_000);
    assert_eq!((world.replica(node(3)).stats().messages_malformed, world.checks.divergences), (0, 0));
}

#[test]
fn without_a_reachable_gateway_the_snapshot_comes_through_the_ring() {
    let mut world = with_learner(20);
    let (epoch, sent) = (world.replica(node(1)).epoch(), ring_bytes(&world));
    world.calls = Calls::Failing;
    world.drain();
    assert!(world.all_synced() && world.same_trees());
    assert_eq!(world.replica(node(3)).epoch(), epoch);
    assert!(ring_bytes(&world) - sent > 20 * FILE_BYTES);
}

/// Runs until this node is in sync, and returns how long that took. `step` runs every 100 ms.
fn time_to_sync(world: &mut World, id: u32, mut step: impl FnMut(&mut World)) -> Duration {
    let started = world.now;
    loop {
        step(world);
        world.drain();
        if world.replica(node(id)).state() == State::Synced {
            return world.now - started;
        }
        assert!(world.now - started < Duration::from_secs(100), "the learner does not catch up");
        world.pass(Duration::from_millis(100));
    }
}

fn source_of(world: &World, id: u32) -> Option<u32> {
    world.replica(node(id)).catch_up_progress().map(|progress| progress.source.get())
}

/// The last of this many nodes has lost its disk, and its first direct call is held.
fn with_last_wiped(count: u32) -> World {
    let mut world = synced(count);
    write_files(&mut world, 2, 1);
    world.calls = Calls::Held;
    wipe(&mut world, count);
    world
}

/// Serves a learner's direct calls, except those to a stopped node, which hang.
fn serve_calls(world: &mut World, id: u32) {
    loop {
        let mut calls = std::mem::take(&mut world.machines.get_mut(&node(id)).unwrap().fetches);
        calls.retain(|(peer, ..)| !world.machines[peer].stopped);
        world.machines.get_mut(&node(id)).unwrap().fetches = calls;
        if !world.fetch(node(id)) {
            return;
        }
        world.drain();
    }
}

#[test]
fn three_sources_that_hang_in_turn_cost_a_learner_less_than_half_of_an_ha_lease() {
    for (after_opening, millis) in [(false, 3500), (true, 4500)] {
        let mut world = with_last_wiped(9);
        let mut hung = BTreeSet::new();
        let time = time_to_sync(&mut world, 9, |world| {
            if after_opening {
                world.drain_alone(node(9));
                world.drain_alone(node(source_of(world, 9).unwrap()));
            }
            hung.extend(source_of(world, 9).filter(|_| hung.len() < 3));
            set_stopped(world, &Vec::from_iter(hung.clone()), true);
            world.drain();
            serve_calls(world, 9);
        });
        assert_eq!((hung.len(), time), (3, Duration::from_millis(millis)));
    }
}

#[test]
fn many_sources_that_hang_at_once_cost_one_timeout_while_another_node_writes() {
    let mut world = with_last_wiped(15);
    assert_eq!(source_of(&world, 15), Some(2));
    set_stopped(&mut world, &[2, 3, 4, 5, 6, 7], true);
    let time = time_to_sync(&mut world, 15, |world| {
        world.put(node(9), "lease", b"x");
        world.drain();
        serve_calls(world, 15);
    });
    assert_eq!(time, Duration::from_millis(1500));
}

#[test]
fn a_late_response_makes_a_learner_wait_longer_for_the_next_source() {
    let mut world = with_last_wiped(3);
    set_stopped(&mut world, &[1, 2], true);
    world.calls = Calls::Failing;
    world.fetch(node(3));
    world.calls = Calls::Served;
    let first = source_of(&world, 3).unwrap();
    // Each source takes 1.4 s to open its snapshot. The second is asked after 1 s.
    let mut millis = 0;
    let time = time_to_sync(&mut world, 3, |world| {
        set_stopped(world, &[first], millis < 1400);
        set_stopped(world, &[3 - first], millis < 2400);
        millis += 100;
    });
    assert_eq!(time, Duration::from_millis(2400));
    assert_eq!(world.replica(node(first)).stats().snapshots_served, 1);
}

#[test]
fn a_learner_waits_longer_when_all_sources_are_slow() {
    let mut world = with_last_wiped(3);
    // Both process their messages once in 5 s.
    let mut steps = 0;
    let time = time_to_sync(&mut world, 3, |world| {
        steps += 1;
        set_stopped(world, &[1, 2], steps % 50 != 0);
        world.drain();
        serve_calls(world, 3);
    });
    assert_eq!(time, Duration::from_millis(4900));
}

#[test]
fn on_a_slow_ring_a_source_has_three_times_the_delivery_time_of_the_request() {
    let mut world = with_learner(3);
    let source = |world: &World| world.replica(node(3)).catch_up_progress().unwrap().source;
    world.calls = Calls::Failing;
    world.fetch(node(3));
    world.calls = Calls::Held;
    let queried = source(&world);
    world.machines.get_mut(&queried).unwrap().stopped = true;
    world.pass(Duration::from_secs(2));
    world.drain();
    world.pass(Duration::from_millis(5900));
    assert_eq!(source(&world), queried);
    world.pass(Duration::from_millis(100));
    assert_ne!(source(&world), queried);
}

#[test]
fn a_learner_whose_direct_calls_all_hang_uses_the_ring_after_three_seconds() {
    let mut wiped = with_last_wiped(3);
    let mut returning = synced(3);
    returning.kill_process(node(3));
    returning.drain();
    write_files(&mut returning, 2, 2);
    returning.calls = Calls::Held;
    returning.start_process(node(3));
    returning.drain();
    for world in [&mut wiped, &mut returning] {
        assert_eq!(time_to_sync(world, 3, |_| {}), Duration::from_secs(3));
        assert!(world.same_trees());
    }
}

/// Takes the learner's oldest direct call, and returns the source's response to it.
fn next_response(world: &mut World) -> Option<(u64, Bytes)> {
    let (peer, transfer, request) = world.machines.get_mut(&node(3)).unwrap().fetches.pop_front()?;
    let source = world.machines.get_mut(&peer).unwrap().replica.as_mut().unwrap();
    Some((transfer, source.serve(request).unwrap()))
}

#[test]
fn a_learner_uses_the_ring_if_only_small_direct_responses_arrive() {
    let time = time_to_sync(&mut with_last_wiped(3), 3, |world| {
        world.drain();
        while let Some((transfer, response)) = next_response(world).filter(|(_, bytes)| bytes.len() < 9000) {
            world.input(node(3), Input::Fetched { transfer, response: Some(response) });
        }
    });
    assert_eq!(time, Duration::from_secs(3));
}

#[test]
fn a_long_transfer_leaves_the_ring_when_direct_calls_work_again() {
    let mut world = with_learner(100);
    world.calls = Calls::Failing;
    let is_direct = |world: &World| world.replica(node(3)).catch_up_progress().unwrap().is_direct;
    let step = |world: &mut World| {
        [3, 1, 2].into_iter().for_each(|id| world.drain_alone(node(id)));
        world.pass(Duration::from_millis(500));
    };
    while is_direct(&world) || world.replica(node(3)).catch_up_progress().unwrap().entries_total.is_none() {
        step(&mut world);
    }
    world.calls = Calls::Held;
    let started = world.now;
    while !is_direct(&world) {
        step(&mut world);
    }
    assert_eq!(world.now - started, Duration::from_secs(10));
    let sent = ring_bytes(&world);
    finish(&mut world);
    assert!(ring_bytes(&world) - sent < 1000, "{}", ring_bytes(&world) - sent);
}

/// The time of a message on a link that takes 12 s for 256 KiB.
fn slow_link_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes * 12_000 / (256 * 1024))
}

fn bytes_served(world: &World) -> u64 {
    [1, 2].iter().map(|id| world.replica(node(*id)).stats().transfer_bytes_sent).sum()
}

#[test]
fn a_learner_behind_a_slow_link_takes_small_pieces_and_stays_off_the_ring() {
    let mut world = with_learner(3);
    let (sent, started) = (ring_bytes(&world), world.now);
    while let Some((transfer, response)) = next_response(&mut world) {
        world.pass(slow_link_time(response.len() as u64));
        world.input(node(3), Input::Fetched { transfer, response: Some(response) });
        world.drain();
    }
    assert!(world.all_synced() && world.same_trees());
    assert!(ring_bytes(&world) - sent < 1000, "{}", ring_bytes(&world) - sent);
    assert!(world.now - started < slow_link_time(301_000), "{:?}", world.now - started);
}

#[test]
fn a_piece_on_a_slow_ring_delays_other_messages_for_less_than_half_a_second() {
    let mut world = with_last_wiped(3);
    world.calls = Calls::Failing;
    let mut longest = Duration::ZERO;
    for _ in 0..200 {
        let served = bytes_served(&world);
        world.drain_alone(node(3));
        [1, 2].into_iter().for_each(|id| world.drain_alone(node(id)));
        let time = slow_link_time(bytes_served(&world) - served);
        longest = longest.max(time);
        world.pass(time);
    }
    assert!(world.all_synced() && world.same_trees());
    assert_eq!(longest, slow_link_time(8 * 1024));
}

#[test]
fn a_returning_node_fetches_only_the_log_records_that_it_lacks() {
    let mut world = synced(3);
    for index in 0..500 {
        world.put(node(1), "old", index.to_string().as_bytes());
        world.drain();
    }
    world.kill_process(node(3));
    world.drain();
    write_files(&mut world, 1, 1);
    world.start_process(node(3));
    finish(&mut world);

    let stats = world.replica(node(3)).stats();
    assert_eq!((stats.snapshots_adopted, stats.divergences), (1, 0));
    assert!(stats.transfer_bytes_received < FILE_BYTES as u64 + 1000, "{}", stats.transfer_bytes_received);
    assert_stored(&mut world, 3);
    assert_same_log(&world);
}

#[test]
fn a_learners_log_covers_the_same_window_however_much_it_has_missed() {
    let write = |world: &mut World, count: u64| {
        for index in 0..count {
            world.put(node(1), "counter", index.to_string().as_bytes());
            if index % 100 == 0 {
                world.drain();
            }
        }
        world.drain();
    };
    let mut world = synced(3);
    write(&mut world, 100);
    for missed in [LOG_WINDOW - 50, LOG_WINDOW] {
        world.kill_process(node(3));
        world.drain();
        write(&mut world, missed - 1);
        write_files(&mut world, 1, missed as u8);
        world.start_process(node(3));
        finish(&mut world);
        assert_eq!(world.replica(node(3)).stats().snapshots_adopted, 1);
        assert_stored(&mut world, 3);
        assert_same_log(&world);
        finish(&mut world);
    }
}

#[test]
fn a_learner_keeps_fetched_contents_when_the_ring_changes() {
    let mut world = with_learner(40);
    fetch_pieces(&mut world, 10);
    world.put(node(1), "f0", b"changed");
    world.drain();
    world.partition(&[world.ids()]);
    world.drain();
    finish(&mut world);
    let received = world.replica(node(3)).stats().transfer_bytes_received as usize;
    assert!(received < 42 * FILE_BYTES, "{received}");
    assert_eq!(content_keys(&world, 3), 40, "the first content of f0 is still stored");
    assert_stored(&mut world, 3);
}

#[test]
fn a_learner_that_crashes_is_still_blank_and_its_staged_contents_are_removed() {
    let mut world = with_learner(40);
    fetch_pieces(&mut world, 10);
    assert_eq!(content_keys(&world, 3), 23);

    // Node 2 leaves. It and the lost disk may have held the only copies of a write.
    world.power_off(node(3));
    world.start_process(node(3));
    world.partition(&[vec![node(1), node(3)], vec![node(2)]]);
    world.drain();

    assert_eq!(
        (world.replica(node(3)).epoch(), world.replica(node(3)).tree().entry_count()),
        (Epoch::LOCAL, 0)
    );
    assert_eq!(world.replica(node(1)).shortfall().wiped_nodes, [node(3)]);
    assert_eq!(content_keys(&world, 3), 0);
}

#[test]
fn a_learner_stores_small_batches_and_waits_for_its_disk() {
    let mut world = with_learner(400);
    world.machines.get_mut(&node(3)).unwrap().disk_hangs = true;
    world.calls = Calls::Served;
    world.drain();
    let fetched = world.replica(node(3)).catch_up_progress().unwrap().bytes;
    assert!((16 << 20..17 << 20).contains(&fetched), "{fetched}");

    world.machines.get_mut(&node(3)).unwrap().disk_hangs = false;
    finish(&mut world);
    let stored = world.replica(node(3)).stats().batch_bytes as usize;
    assert!(stored < 404 * FILE_BYTES, "contents were stored twice: {stored}");
    assert_stored(&mut world, 3);
}

#[test]
fn a_rewrite_of_a_learners_store_has_the_staged_contents() {
    let mut world = with_learner(40);
    fetch_pieces(&mut world, 10);
    let full_batch = world.replica(node(3)).full_batch();
    let machine = world.machines.get_mut(&node(3)).unwrap();
    machine.disk.clear();
    machine.write(&full_batch);
    finish(&mut world);
    assert_stored(&mut world, 3);
}

#[test]
fn a_learner_whose_backlog_overflows_fetches_a_newer_snapshot() {
    let mut world = with_learner(10);
    for fill in 0..70 {
        world.put(node(1), "busy", &vec![fill; 1_000_000]);
        world.drain();
    }
    finish(&mut world);
    let served: u64 = [1, 2].iter().map(|id| world.replica(node(*id)).stats().snapshots_served).sum();
    let stats = world.replica(node(3)).stats();
    assert_eq!((served, stats.snapshots_adopted), (2, 1));
    assert!(stats.transfer_bytes_received < 2_100_000, "{}", stats.transfer_bytes_received);
}

#[test]
fn a_learner_keeps_its_own_writes_as_a_conflict_copy() {
    let mut world = synced(3);
    world.cut_off = true;
    world.put(node(3), "mine", b"work");
    world.drain_alone(node(3));
    world.power_off(node(3));
    world.run_until("in sync", 5, |world| world.replica(node(1)).state() == State::Synced);
    write_files(&mut world, 20, 1);

    world.start_process(node(3));
    world.partition(&[world.ids()]);
    finish(&mut world);

    assert_eq!(world.replica(node(3)).stats().snapshots_adopted, 1);
    assert_eq!((world.content(node(3), "mine"), world.conflict_keys(node(3))), (None, 3));
    assert_same_log(&world);
    assert_stored(&mut world, 3);
}

#[test]
fn a_hung_disk_delays_an_epoch_briefly_and_its_node_follows_it() {
    for (hung, has_batch_in_flight) in [(1, false), (1, true), (3, false), (3, true)] {
        let mut world = synced(3);
        world.machines.get_mut(&node(hung)).unwrap().disk_hangs = true;
        if has_batch_in_flight {
            write_time(&mut world, 2);
        }
        world.partition(&[world.ids()]);

        assert_eq!(write_time(&mut world, 2), Duration::from_millis(150));
        assert_eq!(world.replica(node(hung)).stats().epochs_followed, 1);
        assert!(write_time(&mut world, hung) <= Duration::from_secs(1));
        assert!(world.all_synced() && world.same_trees());
    }
}

#[test]
fn stopped_processes_delay_an_epoch_briefly_and_need_no_round_when_they_resume() {
    let mut world = synced(5);
    for id in [1, 2] {
        world.machines.get_mut(&node(id)).unwrap().stopped = true;
    }
    world.partition(&[world.ids()]);
    // Node 3 starts the round after two steps of 50 ms.
    assert_eq!(write_time(&mut world, 4), Duration::from_millis(250));

    for id in [1, 2] {
        world.machines.get_mut(&node(id)).unwrap().stopped = false;
    }
    assert_eq!(write_time(&mut world, 4), Duration::ZERO);
    assert!(world.all_synced() && world.same_trees());
}

#[test]
fn a_round_that_was_narrowed_to_a_slow_disk_is_restarted_with_all_members() {
    let mut world = synced(3);
    world.machines.get_mut(&node(2)).unwrap().disk_hangs = true;
    world.machines.get_mut(&node(3)).unwrap().stopped = true;
    world.partition(&[world.ids()]);
    world.drain();
    world.pass(Duration::from_millis(150));
    world.drain();
    world.machines.get_mut(&node(3)).unwrap().stopped = false;

    assert_eq!(write_time(&mut world, 1), Duration::from_millis(450));
}

fn set_stopped(world: &mut World, ids: &[u32], stopped: bool) {
    for id in ids {
        world.machines.get_mut(&node(*id)).unwrap().stopped = stopped;
    }
}

#[test]
fn a_member_that_the_second_of_two_concurrent_starts_leaves_out_follows_that_round() {
    let mut world = synced(7);
    set_stopped(&mut world, &[6, 7], true);
    world.partition(&[world.ids()]);
    world.drain();
    // Node 2 has five states when its timer fires. Node 1 has that of node 6 too, and its start is delivered first.
    world.pass(Duration::from_millis(140));
    set_stopped(&mut world, &[6], false);
    world.vote(node(6));
    world.drain_alone(node(6));
    world.drain_alone(node(1));
    world.pass(Duration::from_millis(60));
    assert!(world.send(node(1)) && world.send(node(2)));
    world.drain();

    assert_eq!(world.replica(node(6)).stats().times_left_out, 1);
    assert_eq!(write_time(&mut world, 6), Duration::ZERO);
}

#[test]
fn the_last_of_32_members_requests_a_round_soon_after_one_that_it_cannot_follow() {
    for is_restarted in [false, true] {
        let mut world = synced(32);
        set_stopped(&mut world, &[31, 32], true);
        world.partition(&[world.ids()]);
        world.drain();
        // The start of node 2 leaves both out. It is delivered after a change of the group, and after the start for that group.
        world.pass(Duration::from_millis(200));
        world.kill_process(node(31));
        if is_restarted {
            world.kill_process(node(32));
            world.start_process(node(32));
        }
        world.drain_alone(node(1));
        set_stopped(&mut world, &[32], false);

        // One step, and 50 ms for each lower member.
        assert_eq!(write_time(&mut world, 32), Duration::from_millis(500 + 30 * 50), "{is_restarted}");
    }
}

#[test]
fn members_that_are_slow_in_turn_do_not_restart_a_round_repeatedly() {
    let mut world = synced(9);
    world.partition(&[world.ids()]);
    // Each one pauses just before a restart would be due after 150 ms.
    for millis in (0..700).step_by(10) {
        for (id, from) in [(9, 0), (8, 140), (7, 290), (6, 440)] {
            set_stopped(&mut world, &[id], (from..from + 210).contains(&millis));
        }
        world.drain();
        world.pass(Duration::from_millis(10));
    }
    world.drain();

    assert_eq!(world.replica(node(1)).stats().rounds_narrowed, 2);
    assert!(world.all_synced() && world.same_trees());
}

#[test]
fn a_node_whose_vote_is_needed_catches_up_in_the_round() {
    let mut world = synced(3);
    world.power_off(node(3));
    world.run_until("in sync", 5, |world| world.replica(node(1)).state() == State::Synced);
    write_files(&mut world, 20, 1);
    world.power_off(node(2));
    world.start_process(node(3));
    world.partition(&[vec![node(1), node(3)]]);

    assert_eq!(write_time(&mut world, 3), Duration::ZERO);
    let stats = world.replica(node(3)).stats();
    assert_eq!((stats.deltas_adopted, stats.snapshots_adopted), (1, 0));
}

#[test]
fn after_a_start_of_all_nodes_a_slow_one_gets_the_full_timeout() {
    let mut world = synced(3);
    for id in world.ids() {
        world.power_off(id);
        world.start_process(id);
    }
    world.machines.get_mut(&node(3)).unwrap().stopped = true;
    world.partition(&[world.ids()]);
    assert_eq!(write_time(&mut world, 1), Duration::from_secs(2));
}
