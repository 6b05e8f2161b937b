//! Slow and far-behind members: they join the running epoch while the others continue to write.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::time::Duration;

use config_store_core::{Epoch, Level, Message, Signed, Space, State};

use crate::world::{Calls, Event, World, node};

const FILE_BYTES: usize = 100_000;

fn synced(count: u32) -> World {
    let mut world = World::new(23, count);
    world.run_until("all in sync", 5, World::all_synced);
    world
}

fn write_files(world: &mut World, count: usize, fill: u8) {
    for index in 0..count {
        world.put(node(1), &format!("f{index}"), &vec![fill; FILE_BYTES]);
        world.drain();
    }
}

/// Node 3 has lost its disk, and has the index of a snapshot of this many files.
fn with_learner(files: usize) -> World {
    let mut world = synced(3);
    write_files(&mut world, files, 1);
    world.calls = Calls::Held;
    wipe(&mut world, 3);
    fetch_pieces(&mut world, 1);
    assert_eq!(world.replica(node(3)).catch_up_progress().unwrap().entries_total, Some(files));
    world
}

fn wipe(world: &mut World, id: u32) {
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

fn finish(world: &mut World) {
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
    assert_eq!((progress.entries, progress.entries_total, progress.is_direct), (26, Some(40), true));
    assert_eq!(progress.bytes, 26 * FILE_BYTES);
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

/// Node 7 of seven has lost its disk, and its next two sources hang: before or after they open their snapshots.
fn time_with_two_hung_sources(after_opening: bool) -> Duration {
    let mut world = synced(7);
    write_files(&mut world, 2, 1);
    world.calls = Calls::Held;
    wipe(&mut world, 7);
    let source = |world: &World| world.replica(node(7)).catch_up_progress().unwrap().source;
    let (first, started) = (source(&world), world.now);
    let next = [1, 2].map(|step| node((first.get() + step - 1) % 6 + 1));
    if !after_opening {
        next.iter().for_each(|id| world.machines.get_mut(id).unwrap().stopped = true);
    }
    world.calls = Calls::Failing;
    world.fetch(node(7));
    world.calls = Calls::Held;
    world.drain();
    assert_eq!(source(&world), next[0]);
    while next.contains(&source(&world)) && world.now - started < Duration::from_secs(60) {
        world.pass(Duration::from_millis(100));
        world.drain();
    }
    world.calls = Calls::Served;
    world.drain();
    assert_eq!(world.replica(node(7)).state(), State::Synced);
    world.now - started
}

#[test]
fn two_hung_sources_cost_a_learner_at_most_half_of_an_ha_lease() {
    let times = [false, true].map(time_with_two_hung_sources);
    assert_eq!(times, [2, 5].map(Duration::from_secs));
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

/// The state after 5 s of a node that has missed some writes, if all its direct calls hang and its messages take this long to reach the others.
fn with_hanging_calls(transit: Duration) -> State {
    let mut world = synced(3);
    write_files(&mut world, 2, 1);
    world.kill_process(node(3));
    world.drain();
    write_files(&mut world, 2, 2);
    world.calls = Calls::Held;
    world.start_process(node(3));
    world.drain();
    for _ in 0..2 {
        assert!(world.replica(node(3)).catch_up_progress().unwrap().is_direct);
        world.pass(Duration::from_millis(2500));
        world.drain_alone(node(3));
        world.pass(transit);
        world.drain();
    }
    world.replica(node(3)).state()
}

#[test]
fn a_returning_node_whose_direct_calls_all_hang_uses_the_ring_unless_that_is_slow() {
    assert_eq!(with_hanging_calls(Duration::ZERO), State::Synced);
    assert_eq!(with_hanging_calls(Duration::from_millis(200)), State::Synchronising);
}

#[test]
fn a_learner_behind_a_slow_link_waits_longer_and_stays_off_the_ring() {
    let mut world = with_learner(3);
    let sent = ring_bytes(&world);
    // Each call takes 12 s.
    for _ in 0..10 {
        let is_pending = |world: &World| !world.machines[&node(3)].fetches.is_empty();
        if is_pending(&world) {
            for _ in 0..12 {
                world.pass(Duration::from_secs(1));
                world.drain();
            }
            world.fetch(node(3));
            world.drain();
        }
    }
    assert!(world.all_synced() && world.same_trees());
    assert!(ring_bytes(&world) - sent < 30_000, "{}", ring_bytes(&world) - sent);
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
    assert_eq!(content_keys(&world, 3), 26);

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
    let whole = world.replica(node(3)).whole();
    let machine = world.machines.get_mut(&node(3)).unwrap();
    machine.disk.clear();
    machine.write(&whole);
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

#[test]
fn with_an_older_release_in_the_group_no_node_becomes_a_learner() {
    for old in [1, 3] {
        let mut world = synced(3);
        world.kill_process(node(old));
        world.machines.get_mut(&node(old)).unwrap().level = Some(Level::BASE);
        world.start_process(node(old));
        world.run_until("all in sync", 5, World::all_synced);
        write_files(&mut world, 20, 1);

        wipe(&mut world, 3);

        assert!(world.all_synced() && world.same_trees());
        let is_fetch = |event: &Event| {
            let Event::Message { payload, .. } = event else { return false };
            let decoded = Signed::decode(payload.clone()).map(|signed| signed.message);
            matches!(decoded, Ok(Message::Fetch { .. } | Message::Fetched { .. }))
        };
        assert!(!world.components[0].order.iter().any(is_fetch));
    }
}
