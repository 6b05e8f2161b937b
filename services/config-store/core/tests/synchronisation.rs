//! Synchronization when members join, leave, stall and diverge: which transfers happen, and which data is kept.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use crate::world;

use std::time::Duration;

use bytes::Bytes;
use config_store_core::{
    ChangingRule, Compacted, ConfigPath, ConflictItem, DeviceView, EPOCHS_MAX, Epoch, Expect, Extensions,
    Input, LOG_WINDOW, Message, OVERRIDING_CALLER, Operation, OperationRequest, QuorumView, RequestError,
    RequestId, Signed, Space, State,
};
use world::{World, modify_inbox, node};

pub(crate) fn synced(count: u32) -> World {
    let mut world = World::new(11, count);
    world.run_until("all in sync", 5, World::all_synced);
    world
}

pub(crate) fn partition_into(world: &mut World, parts: &[&[u32]]) {
    let parts: Vec<Vec<_>> = parts.iter().map(|part| part.iter().copied().map(node).collect()).collect();
    world.partition(&parts);
}

pub(crate) fn heal_partition(world: &mut World) {
    let all = world.ids();
    world.partition(&[all]);
    world.run_until("all in sync", 20, |world| world.all_synced() && world.same_trees());
}

fn write(world: &mut World, id: u32, count: usize, size: usize) {
    for index in 0..count {
        world.put(node(id), &format!("f{index}"), &vec![index as u8; size]);
    }
    world.drain();
}

#[test]
fn a_node_that_missed_a_few_writes_gets_only_those() {
    // given: a tree of 200 KiB that all have
    let mut world = synced(3);
    write(&mut world, 1, 200, 1000);

    // when: node 3 misses three writes
    partition_into(&mut world, &[&[1, 2], &[3]]);
    world.run_until("in sync", 5, |world| world.replica(node(1)).state() == State::Synced);
    write(&mut world, 1, 3, 500);
    heal_partition(&mut world);

    // then
    let stats = *world.replica(node(3)).stats();
    assert_eq!((stats.deltas_adopted, stats.indexes_adopted), (1, 0));
    assert!(stats.transfer_bytes_received < 3000, "{}", stats.transfer_bytes_received);
    assert_eq!(world.checks.conflicts, 0);
}

#[test]
fn an_empty_node_adopts_everything_in_pieces() {
    let mut world = synced(3);
    write(&mut world, 1, 30, 100_000);
    world.power_off(node(3));
    world.machines.get_mut(&node(3)).unwrap().disk.clear();
    world.start_process(node(3));
    heal_partition(&mut world);
    assert!(world.replica(node(3)).stats().transfer_bytes_received > 3_000_000);
    assert_eq!(world.replica(node(3)).tree().entry_count(), 30);
}

#[test]
fn a_node_that_is_further_behind_than_the_log_compares_by_index() {
    // given: 2000 files that all have
    let mut world = synced(3);
    write(&mut world, 1, 2000, 100);
    partition_into(&mut world, &[&[1, 2], &[3]]);
    world.run_until("in sync", 5, |world| world.replica(node(1)).state() == State::Synced);

    // when: more versions pass than the log keeps, all of one file
    for _ in 0..LOG_WINDOW / 1024 + 1 {
        for _ in 0..1024 {
            world.put(node(1), "f7", b"again");
        }
        world.drain();
    }
    heal_partition(&mut world);

    // then: one entry was sent, and the log
    let stats = *world.replica(node(3)).stats();
    assert_eq!((stats.deltas_adopted, stats.indexes_adopted, stats.conflicts_kept), (0, 1, 0));
    let whole_log = LOG_WINDOW * 120;
    assert!(stats.transfer_bytes_received < whole_log + 10_000, "{}", stats.transfer_bytes_received);
    assert_eq!(
        world.replica(node(3)).changes_since(5),
        Err(Compacted { oldest: world.replica(node(3)).log().first() })
    );
}

#[test]
fn a_minoritys_writes_are_kept_as_a_conflict_copy_and_other_entries_are_unchanged() {
    // given: node 1 applied and stored a write that no other node received
    let mut world = synced(3);
    write(&mut world, 2, 50, 1000);
    world.cut_off = true;
    let lost = world.put(node(1), "mine", b"work of an hour");
    world.drain_alone(node(1));
    partition_into(&mut world, &[&[1], &[2, 3]]);
    world.run_until("in sync", 5, |world| world.replica(node(2)).state() == State::Synced);
    world.put(node(2), "f7", b"theirs");
    world.drain();
    let before = world.replica(node(1)).tree().version();
    world.power_off(node(1));
    world.start_process(node(1));

    // when
    heal_partition(&mut world);

    // then
    assert_eq!(world.checks.reply_of(lost), None, "its process has died");
    assert_eq!(world.content(node(1), "mine"), None);
    assert_eq!(world.content(node(1), "f7").as_deref(), Some(&b"theirs"[..]));
    let stored = world.machines[&node(1)].disk.iter().filter(|((space, _), _)| *space == Space::Conflict);
    let items: Vec<_> = stored.map(|(_, value)| ConflictItem::decode(value.clone()).unwrap()).collect();
    let ConflictItem::Header(header) = &items[0] else { panic!("{items:?}") };
    assert_eq!((header.common, header.version), (before - 1, before));
    let ConflictItem::Entry { path, entry } = &items[1] else { panic!("{items:?}") };
    assert_eq!((path.as_str(), &entry.content()[..]), ("mine", &b"work of an hour"[..]));
    assert!(matches!(&items[2], ConflictItem::Record(record) if record.version() == before));
    assert_eq!(items.len(), 3);
    assert!(world.replica(node(1)).stats().transfer_bytes_received < 60_000);
}

#[test]
fn an_inode_that_was_a_file_in_the_lost_history_may_be_a_directory_in_the_one_that_won() {
    // given: inode 2 is a file with content on node 1, and a directory everywhere else
    let mut world = synced(3);
    world.cut_off = true;
    world.put(node(1), "f", b"content");
    world.drain_alone(node(1));
    partition_into(&mut world, &[&[1], &[2, 3]]);
    world.run_until("in sync", 5, |world| world.replica(node(2)).state() == State::Synced);
    let id = world.fresh_id();
    world.request(node(2), id, Operation::Mkdir { path: "d".parse().unwrap() }, Duration::from_secs(5));
    world.drain();
    heal_partition(&mut world);

    // when
    world.power_off(node(1));
    world.start_process(node(1));

    // then: its disk can be loaded
    heal_partition(&mut world);
    assert!(world.replica(node(1)).tree().entry(2).unwrap().is_directory());
}

#[test]
fn a_request_lost_with_a_minority_is_applied_in_the_winning_history() {
    let mut world = synced(3);
    world.cut_off = true;
    let handle = world.put(node(1), "mine", b"work");
    world.drain_alone(node(1));
    partition_into(&mut world, &[&[1], &[2, 3]]);
    world.run_until("in sync", 5, |world| world.replica(node(2)).state() == State::Synced);
    world.put(node(2), "theirs", b"x");
    world.drain();
    heal_partition(&mut world);
    assert_eq!(world.checks.reply_of(handle).unwrap().as_ref().unwrap().version, 3);
    assert_eq!(world.content(node(2), "mine").as_deref(), Some(&b"work"[..]));
}

#[test]
fn a_process_that_restarts_in_a_healthy_ring_rejoins_automatically() {
    let mut world = synced(3);
    write(&mut world, 1, 10, 100);
    world.kill_process(node(2));
    write(&mut world, 1, 12, 100);
    world.start_process(node(2));
    world.run_until("all in sync", 5, |world| world.all_synced() && world.same_trees());
    assert!(world.replica(node(2)).epoch().round > 0, "the same ring, a later round");
}

#[test]
fn a_stopped_process_is_excluded_and_rejoins_when_it_resumes() {
    // given: node 2's process is stopped, and the group changes
    let mut world = synced(5);
    world.machines.get_mut(&node(2)).unwrap().stopped = true;
    world.kill_process(node(5));

    // when: the other three have the votes
    let others = |world: &World| [1, 3, 4].iter().all(|id| world.replica(node(*id)).state() == State::Synced);
    world.run_until("the others continue", 10, others);
    let handle = world.put(node(1), "f", b"x");
    world.drain();

    // then
    assert!(world.checks.reply_of(handle).unwrap().is_ok());
    world.start_process(node(5));
    world.machines.get_mut(&node(2)).unwrap().stopped = false;
    world.run_until("all in sync", 20, |world| world.all_synced() && world.same_trees());
    assert!(world.replica(node(2)).stats().times_left_out > 0);
}

#[test]
fn a_hung_disk_blocks_only_its_own_node() {
    // given: the disk of node 2 hangs, and the group changes
    let mut world = synced(5);
    world.machines.get_mut(&node(2)).unwrap().disk_hangs = true;
    write(&mut world, 1, 1, 10);
    let others = |world: &World| [1, 3, 4].iter().all(|id| world.replica(node(*id)).state() == State::Synced);
    for (change, seconds) in [(World::kill_process as fn(&mut World, _), 8), (World::start_process, 8)] {
        change(&mut world, node(5));

        // when: time passes, and the node would request round after round
        world.run_until("the others continue", seconds, others);
        for _ in 0..30 {
            world.pass(Duration::from_secs(1));
            world.drain();

            // then
            assert!(others(&world));
        }
        let handle = world.put(node(1), "f", b"x");
        world.drain();
        assert!(world.checks.reply_of(handle).unwrap().is_ok());
    }
    world.machines.get_mut(&node(2)).unwrap().disk_hangs = false;
    world.run_until("all in sync", 20, |world| world.all_synced() && world.same_trees());
}

#[test]
fn a_node_with_an_incompatible_version_is_excluded_and_the_others_continue() {
    // given: node 3 restarts with an incompatible message format
    let mut world = synced(3);
    world.kill_process(node(3));
    world.machines.get_mut(&node(3)).unwrap().upgraded = true;
    world.start_process(node(3));

    // when
    let others = |world: &World| [1, 2].iter().all(|id| world.replica(node(*id)).state() == State::Synced);
    world.run_until("the others continue", 20, others);
    let handle = world.put(node(1), "f", b"x");
    world.drain();

    // then: each side reports the cause
    assert!(world.checks.reply_of(handle).unwrap().is_ok());
    assert_ne!(world.replica(node(3)).state(), State::Synced);
    assert_eq!(world.content(node(3), "f"), None);
    assert!(world.replica(node(3)).incompatible().contains_key(&node(1)));
    assert!(world.replica(node(1)).incompatible().contains_key(&node(3)));

    // and it rejoins once it runs the others' version
    world.kill_process(node(3));
    world.machines.get_mut(&node(3)).unwrap().upgraded = false;
    world.start_process(node(3));
    world.run_until("all in sync", 20, |world| world.all_synced() && world.same_trees());
}

#[test]
fn the_others_continue_without_the_lowest_node() {
    let mut world = synced(5);
    world.machines.get_mut(&node(1)).unwrap().stopped = true;
    world.kill_process(node(5));
    let others = |world: &World| [2, 3, 4].iter().all(|id| world.replica(node(*id)).state() == State::Synced);
    world.run_until("the others continue", 10, others);
}

#[test]
fn a_node_without_its_quorum_service_does_not_block_the_others() {
    // given: the lowest node never receives a quorum view
    let mut world = World::new(3, 3);
    world.machines.get_mut(&node(1)).unwrap().view = None;

    // when
    let others = |world: &World| [2, 3].iter().all(|id| world.replica(node(*id)).state() == State::Synced);
    world.run_until("the others are in sync", 5, others);
    let handle = world.put(node(2), "f", b"x");
    let rejected = world.put(node(1), "g", b"y");
    world.drain();

    // then: it follows, but rejects local writes
    assert!(world.checks.reply_of(handle).unwrap().is_ok());
    assert_eq!(world.content(node(1), "f").as_deref(), Some(&b"x"[..]));
    assert!(matches!(world.checks.reply_of(rejected), Some(Err(RequestError::NotQuorate(_)))));
}

#[test]
fn replicas_of_a_minority_remain_unchanged() {
    let mut world = synced(5);
    world.cut_off = true;
    world.put(node(1), "f", b"x");
    world.drain_alone(node(1));
    partition_into(&mut world, &[&[1], &[2], &[3, 4, 5]]);
    partition_into(&mut world, &[&[1, 2], &[3, 4, 5]]);
    world.run_until("majority in sync", 5, |world| world.replica(node(3)).state() == State::Synced);
    let versions = [1, 2].map(|id| world.replica(node(id)).tree().version());
    assert_eq!(versions, [2, 1]);
    assert_eq!(world.replica(node(2)).stats().rounds_started, 1);
}

#[test]
fn an_operation_that_one_replica_cannot_read_costs_it_one_round() {
    // given
    let mut world = synced(3);
    let epoch = world.replica(node(3)).epoch();
    let message =
        Message::Operation { epoch, head: Bytes::from_static(b"from the future"), content: Bytes::new() };
    let payload = Signed { incarnation: 1, serial: 1, message }.encode();

    // when: the others could decode it, but this replica cannot
    world.input(node(3), Input::Message { from: node(1), payload });
    assert_eq!(world.replica(node(3)).state(), State::Synchronising);

    // then
    world.run_until("all in sync", 10, |world| world.all_synced() && world.same_trees());
    let handle = world.put(node(3), "f", b"x");
    world.drain();
    assert!(world.checks.reply_of(handle).unwrap().is_ok());
}

#[test]
fn silent_divergence_is_detected_immediately_and_repaired() {
    // given: one byte of a write is corrupted in transit to node 3
    let mut world = synced(3);
    write(&mut world, 1, 20, 100);
    world.checks.skip_history_checks = true;
    world.put(node(1), "f3", b"correct");
    world.send(node(1));
    world.deliver(node(3), 99);
    modify_inbox(&mut world, node(3), |payload| {
        let at = payload.windows(7).position(|window| window == b"correct");
        if let Some(at) = at {
            payload[at] = b'C';
        }
    });

    // when
    world.run_until("all in sync", 20, |world| world.all_synced() && world.same_trees());

    // then
    assert!(world.checks.divergences > 0);
    for id in world.ids() {
        assert_eq!(world.content(id, "f3").as_deref(), Some(&b"correct"[..]));
    }
    assert_eq!(world.checks.conflicts, 1);
}

/// Merges a write under an override with idle nodes in a later ring.
fn merged_after_override() -> World {
    // given: node 1 is forced to be quorate alone and writes
    let mut world = synced(3);
    write(&mut world, 2, 3, 10);
    partition_into(&mut world, &[&[1], &[2, 3]]);
    world.run_until("in sync", 5, |world| world.replica(node(2)).state() == State::Synced);
    let ring = world.components[0].ring;
    let votes = [(node(1), 1)].into();
    let forced = QuorumView {
        ring,
        quorate: true,
        expected_votes: 1,
        quorum: 1,
        votes,
        absent: vec![node(2), node(3)],
        changing_rule: None,
        is_overridden: true,
        device: None,
        two_node: None,
    };
    world.machines.get_mut(&node(1)).unwrap().view = Some(forced);
    world.run_until("forced", 5, |world| world.replica(node(1)).state() == State::Synced);
    world.checks.skip_history_checks = true;
    let forced = world.put(node(1), "forced", b"x");
    world.drain();
    assert!(world.checks.reply_of(forced).unwrap().is_ok());

    // when: the others are in a later ring, and all meet
    partition_into(&mut world, &[&[1], &[2, 3]]);
    world.run_until("in sync", 5, |world| world.replica(node(2)).state() == State::Synced);
    heal_partition(&mut world);
    world
}

/// Gives the first ring of three nodes the two votes of an `lms` QDevice, under an override.
fn override_with_device(world: &mut World, expected_votes: u32, tenure: u64) {
    let (ring, members) = (world.components[0].ring, world.components[0].machines.clone());
    let configured = world.ids().into_iter().map(|id| (id, 1)).collect();
    let view = QuorumView {
        ring,
        quorate: true,
        expected_votes,
        quorum: expected_votes / 2 + 1,
        votes: members.iter().map(|id| (*id, 1)).collect(),
        absent: world.ids().into_iter().filter(|id| !members.contains(id)).collect(),
        changing_rule: None,
        is_overridden: true,
        device: Some(DeviceView { configured, votes: 2, tenure: Some(tenure), is_exclusive: true }),
        two_node: None,
    };
    for id in &members {
        world.machines.get_mut(id).unwrap().view = Some(view.clone());
    }
}

#[test]
fn with_a_qdevice_an_override_does_not_give_up_a_node_that_leaves_later() {
    // given: nodes 1 and 2 continue without node 3
    let is_synced = |world: &World| world.replica(node(2)).state() == State::Synced;
    let mut world = synced(3);
    partition_into(&mut world, &[&[1, 2], &[3]]);
    override_with_device(&mut world, 4, 1);
    world.run_until("the override is active", 5, is_synced);

    // when: node 2 is alone and gets the vote after a gap, in which node 1 may have written
    partition_into(&mut world, &[&[2], &[1], &[3]]);
    override_with_device(&mut world, 4, 2);

    // then: it waits until the operator gives up node 1 too
    world.run_until("node 2 waits", 5, |world| world.replica(node(2)).shortfall().awaited_nodes == [node(1)]);
    assert_eq!(world.replica(node(2)).state(), State::NotQuorate);
    override_with_device(&mut world, 3, 2);
    world.run_until("the second override is active", 5, is_synced);
}

#[test]
fn a_write_under_an_override_survives_idle_nodes_in_a_later_ring() {
    let world = merged_after_override();
    assert_eq!(world.content(node(2), "forced").unwrap(), "x");
    assert_eq!((world.checks.conflicts, world.checks.resets), (0, 0));
}

/// Digests of two local corosync.conf files.
const FIRST_EDIT: u64 = 100;
const SECOND_EDIT: u64 = 200;

/// This node requests the write that stores its overriding corosync.conf.
fn store_local_conf(world: &mut World, id: u32) {
    let mut extensions = Extensions::default();
    extensions.push_caller(OVERRIDING_CALLER).unwrap();
    let (path, content) = ("corosync.conf".parse().unwrap(), Bytes::from_static(b"local"));
    let operation = Operation::Put { path, expect: Expect::Any, content };
    let request = OperationRequest {
        sync_deadline: None,
        id: RequestId([0xcc; 16]),
        mtime: 1,
        trace: None,
        extensions,
        operation,
    };
    let deadline = world.now + Duration::from_secs(20);
    world.checks.submitted(1000, Some(request.id));
    world.input(node(id), Input::Request { handle: 1000, request, deadline });
}

/// How the replicas learn that a local corosync.conf has given them quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// Node 1 stores the file.
    Stored,
    /// Node 2 reports it in the first round.
    BeforeRound,
    /// Node 1 learns of it only within the epoch.
    AfterRound,
}

/// Nodes 1 and 2 of five get quorum from a local corosync.conf. Each of `writers` commits one write, and all
/// nodes restart and meet. The second of `rings` has the higher epoch.
fn merged_after_local_conf(rings: [&[u32]; 2], writers: &[u32], evidence: Evidence) -> World {
    let mut world = synced(5);
    write(&mut world, 3, 3, 10);
    world.checks.skip_invariants = true;
    partition_into(&mut world, &rings);
    let ring = world.machines[&node(1)].view.as_ref().unwrap().ring;
    if evidence == Evidence::BeforeRound {
        world.input(node(2), Input::LocalOverride(Some((ring, FIRST_EDIT))));
    }
    for id in [1, 2] {
        let view = world.machines.get_mut(&node(id)).unwrap().view.as_mut().unwrap();
        (view.quorate, view.expected_votes, view.quorum) = (true, 2, 2);
        view.absent.clear();
    }
    world.run_until("both sides in sync", 5, World::all_synced);
    assert!(world.replica(node(rings[0][0])).epoch() < world.replica(node(rings[1][0])).epoch());

    match evidence {
        Evidence::Stored => store_local_conf(&mut world, 1),
        Evidence::BeforeRound => {}
        Evidence::AfterRound => world.input(node(1), Input::LocalOverride(Some((ring, FIRST_EDIT)))),
    }
    for id in writers {
        world.put(node(*id), &format!("by{id}"), b"x");
    }
    world.run_until("all writes are committed", 5, |world| {
        let mut replicas = world.ids().into_iter().map(|id| world.replica(id));
        replicas.all(|it| it.pending_requests() == 0 && it.committed() == it.tree().version())
    });

    for id in world.ids() {
        world.power_off(id);
    }
    for id in world.ids() {
        world.start_process(id);
    }
    heal_partition(&mut world);
    world
}

#[test]
fn a_local_corosync_conf_ranks_as_an_override_after_a_restart_in_either_order_of_epochs() {
    let (minority, majority): (&[u32], &[u32]) = (&[1, 2], &[3, 4, 5]);
    let cases: [(&[u32], [bool; 3]); 4] = [
        (&[], [true, false, false]),
        (&[1], [true, true, false]),
        (&[3], [false, false, true]),
        (&[1, 3], [true, true, false]),
    ];
    for rings in [[minority, majority], [majority, minority]] {
        for (writers, expected) in cases {
            let world = merged_after_local_conf(rings, writers, Evidence::Stored);
            let kept = ["corosync.conf", "by1", "by3"].map(|path| world.content(node(5), path).is_some());
            assert_eq!(kept, expected, "rings {rings:?}, writers {writers:?}");
        }
    }
}

#[test]
fn a_local_corosync_conf_ranks_as_an_override_before_it_is_stored() {
    let (minority, majority): (&[u32], &[u32]) = (&[1, 2], &[3, 4, 5]);
    let cases: [(Evidence, &[u32], [bool; 2]); 5] = [
        (Evidence::BeforeRound, &[1], [true, false]),
        (Evidence::BeforeRound, &[3], [false, true]),
        (Evidence::BeforeRound, &[1, 3], [true, false]),
        (Evidence::AfterRound, &[1], [true, false]),
        (Evidence::AfterRound, &[1, 3], [true, false]),
    ];
    for rings in [[minority, majority], [majority, minority]] {
        for (evidence, writers, expected) in cases {
            let world = merged_after_local_conf(rings, writers, evidence);
            let kept = ["by1", "by3"].map(|path| world.content(node(5), path).is_some());
            assert_eq!(kept, expected, "rings {rings:?}, writers {writers:?}, {evidence:?}");
        }
    }
}

/// These nodes detect that their new ring owes its quorum to a local corosync.conf.
pub(crate) fn detect_edit(world: &mut World, ids: &[u32], digest: u64) {
    for id in ids.iter().copied().map(node) {
        let ring = world.machines[&id].view.as_ref().unwrap().ring;
        world.input(id, Input::LocalOverride(Some((ring, digest))));
    }
}

/// The three nodes that a local corosync.conf lists, in an epoch that has recorded its override.
pub(crate) fn under_local_conf() -> World {
    let mut world = synced(3);
    let mkdir = Operation::Mkdir { path: "ha".parse().unwrap() };
    world.request(node(1), world.fresh_id(), mkdir, Duration::from_secs(20));
    write(&mut world, 1, 3, 10);
    partition_into(&mut world, &[&[1, 2, 3]]);
    detect_edit(&mut world, &[1, 2, 3], FIRST_EDIT);
    world.run_until("all in sync", 5, World::all_synced);
    world
}

#[test]
fn an_uncommitted_first_write_under_a_local_corosync_conf_undoes_no_ha_write() {
    for stored_by in [None, Some(1), Some(3)] {
        // given: only node 3 has a user's write, the first since the override
        let mut world = under_local_conf();
        world.cut_off = true;
        world.put(node(3), "uncommitted", b"x");
        if stored_by == Some(3) {
            store_local_conf(&mut world, 3);
        }
        world.drain_alone(node(3));
        assert!(world.content(node(3), "uncommitted").is_some());

        // when: the others acknowledge an HA write without it
        let is_synced = |world: &World| world.replica(node(1)).state() == State::Synced;
        partition_into(&mut world, &[&[1, 2], &[3]]);
        detect_edit(&mut world, &[1, 2], FIRST_EDIT);
        world.run_until("two in sync", 5, is_synced);
        assert_eq!(world.content(node(1), "uncommitted"), None);
        if stored_by == Some(1) {
            store_local_conf(&mut world, 1);
            world.drain();
            partition_into(&mut world, &[&[1, 2], &[3]]);
            world.run_until("an epoch under the stored file", 5, is_synced);
        }
        let status = world.put(node(1), "ha/manager_status", b"x");
        world.drain();
        assert!(world.checks.reply_of(status).unwrap().is_ok());
        heal_partition(&mut world);

        // then
        assert!(world.content(node(3), "ha/manager_status").is_some(), "stored by {stored_by:?}");
    }
}

#[test]
fn a_second_edit_of_the_local_corosync_conf_outranks_the_first() {
    let (minority, majority): (&[u32], &[u32]) = (&[1], &[2, 3]);
    for rings in [[minority, majority], [majority, minority]] {
        // given: node 1 is cut off, and gives itself three of five votes
        let mut world = under_local_conf();
        write(&mut world, 1, 1, 20);
        world.checks.skip_invariants = true;
        partition_into(&mut world, &rings);
        let view = world.machines.get_mut(&node(1)).unwrap().view.as_mut().unwrap();
        (view.quorate, view.expected_votes, view.quorum) = (true, 5, 3);
        view.votes.insert(node(1), 3);
        detect_edit(&mut world, minority, SECOND_EDIT);
        detect_edit(&mut world, majority, FIRST_EDIT);
        world.run_until("both sides in sync", 5, World::all_synced);

        // when: the nodes that it gave up make more users' changes
        for (id, path) in [(1, "by1"), (2, "by2"), (3, "by3")] {
            world.put(node(id), path, b"x");
        }
        world.run_until("all writes are committed", 5, |world| {
            world.ids().into_iter().all(|id| world.replica(id).pending_requests() == 0)
        });
        heal_partition(&mut world);

        // then
        let kept = ["by1", "by2", "by3"].map(|path| world.content(node(3), path).is_some());
        assert_eq!(kept, [true, false, false], "rings {rings:?}");
    }
}

#[test]
fn one_write_survives_a_restart_if_the_same_local_corosync_conf_makes_both_halves_quorate() {
    for writer in [1, 3] {
        let mut world = two_quorate_halves();

        assert_eq!(batches_of_a_write(&mut world, writer), 2);
        restart_all(&mut world);

        assert!(world.content(node(4), "counted").is_some(), "writer {writer}");
    }
}

#[test]
fn one_write_survives_a_restart_if_no_member_has_reported_why_its_half_is_quorate() {
    let mut world = synced(4);
    write(&mut world, 1, 3, 10);
    world.checks.skip_invariants = true;
    partition_into(&mut world, &[&[1, 2], &[3, 4]]);
    for machine in world.machines.values_mut() {
        let view = machine.view.as_mut().unwrap();
        (view.quorate, view.expected_votes, view.quorum) = (true, 2, 2);
    }
    world.run_until("both halves in sync", 5, World::all_synced);

    assert_eq!(batches_of_a_write(&mut world, 1), 2);
    restart_all(&mut world);

    assert!(world.content(node(4), "counted").is_some());
}

/// Nodes 1 and 2, and in a higher epoch 3 and 4, under the same local corosync.conf.
fn two_quorate_halves() -> World {
    let mut world = synced(4);
    write(&mut world, 1, 3, 10);
    world.checks.skip_invariants = true;
    partition_into(&mut world, &[&[1, 2], &[3, 4]]);
    for machine in world.machines.values_mut() {
        let view = machine.view.as_mut().unwrap();
        (view.quorate, view.expected_votes, view.quorum) = (true, 2, 2);
    }
    detect_edit(&mut world, &[1, 2, 3, 4], FIRST_EDIT);
    world.run_until("both halves in sync", 5, World::all_synced);
    world
}

/// All nodes lose power, and then meet in one ring.
pub(crate) fn restart_all(world: &mut World) {
    for id in world.ids() {
        world.power_off(id);
    }
    for id in world.ids() {
        world.start_process(id);
    }
    heal_partition(world);
}

#[test]
fn a_write_survives_if_its_whole_side_loses_power_at_the_response() {
    for writer in [1, 2, 3, 4].map(node) {
        let mut world = two_quorate_halves();
        let before = world.replica(writer).tree().version();
        let has_responded = |world: &World| world.replica(writer).pending_requests() == 0;

        // The peer's disk stops at the commit, and the writer's at the response.
        world.put(writer, "acknowledged", b"x");
        world.drain_but(|world, id| {
            has_responded(world) || (id != writer && world.replica(id).committed() > before)
        });
        assert!(has_responded(&world));
        restart_all(&mut world);

        assert!(world.content(node(4), "acknowledged").is_some(), "writer {writer}");
    }
}

/// Node 1 is cut off. The others write `first`, and then only HA status in more epochs than the table holds.
fn after_a_long_absence(first: &str) -> World {
    let mut world = synced(3);
    let mkdir = Operation::Mkdir { path: "ha".parse().unwrap() };
    world.request(node(1), world.fresh_id(), mkdir, Duration::from_secs(20));
    write(&mut world, 1, 3, 10);
    world.checks.skip_invariants = true;
    for index in 0..=EPOCHS_MAX {
        partition_into(&mut world, &[&[1], &[2, 3]]);
        world.run_until("two in sync", 5, |world| world.replica(node(2)).state() == State::Synced);
        world.put(node(2), if index == 0 { first } else { "ha/manager_status" }, b"x");
        world.run_until("a response", 5, |world| world.replica(node(2)).pending_requests() == 0);
    }
    world
}

#[test]
fn a_fork_that_is_older_than_the_epoch_table_is_decided_in_either_order_of_epochs() {
    let (minority, majority): (&[u32], &[u32]) = (&[1], &[2, 3]);
    for rings in [[minority, majority], [majority, minority]] {
        for (by_minority, by_majority, expected) in
            [("by1", "by2", [true, false]), ("ha/manager_status", "by2", [false, true])]
        {
            let mut world = after_a_long_absence(by_majority);
            partition_into(&mut world, &rings);
            let view = world.machines.get_mut(&node(1)).unwrap().view.as_mut().unwrap();
            (view.quorate, view.expected_votes, view.quorum, view.is_overridden) = (true, 1, 1, true);
            world.run_until("both sides in sync", 5, World::all_synced);
            world.put(node(1), by_minority, b"y");
            world.run_until("a response", 5, |world| world.replica(node(1)).pending_requests() == 0);

            restart_all(&mut world);

            let kept = ["by1", "by2"].map(|path| world.content(node(3), path).is_some());
            assert_eq!(kept, expected, "rings {rings:?}, node 1 wrote {by_minority}");
        }
    }
}

#[test]
fn an_override_wins_after_a_long_absence_although_its_node_has_no_anchor_at_the_fork() {
    let commit = |world: &mut World, id: u32, path: &str| {
        world.put(node(id), path, b"x");
        world.run_until("a response", 5, |world| world.replica(node(id)).pending_requests() == 0);
    };
    let flap = |world: &mut World, count: usize| {
        for _ in 0..count {
            partition_into(world, &[&[1], &[2, 3, 4, 5]]);
            world.run_until("four in sync", 5, |world| world.replica(node(3)).state() == State::Synced);
            commit(world, 3, "ha/manager_status");
        }
    };
    let force = |world: &mut World, minority: &[u32], majority: &[u32]| {
        partition_into(world, &[minority, majority]);
        let votes = minority.len() as u32;
        for id in minority {
            let view = world.machines.get_mut(&node(*id)).unwrap().view.as_mut().unwrap();
            (view.quorate, view.expected_votes, view.quorum, view.is_overridden) = (true, votes, votes, true);
        }
        world.run_until("both sides in sync", 5, World::all_synced);
    };

    // given: node 1 gets its history from node 2, which then returns to the others
    let mut world = synced(5);
    let mkdir = Operation::Mkdir { path: "ha".parse().unwrap() };
    world.request(node(1), world.fresh_id(), mkdir, Duration::from_secs(20));
    write(&mut world, 1, 3, 10);
    world.checks.skip_invariants = true;
    flap(&mut world, 20);
    force(&mut world, &[1, 2], &[3, 4, 5]);
    commit(&mut world, 3, "by3");
    flap(&mut world, EPOCHS_MAX + 1);

    // when: it writes under an override, in the lower epoch
    force(&mut world, &[1], &[2, 3, 4, 5]);
    commit(&mut world, 1, "by1");
    restart_all(&mut world);

    // then
    assert_eq!(["by1", "by3"].map(|path| world.content(node(3), path).is_some()), [true, false]);
}

#[test]
fn a_replica_that_missed_more_epochs_than_the_table_holds_is_only_stale() {
    let mut world = after_a_long_absence("ha/manager_status");
    heal_partition(&mut world);
    assert!(world.content(node(1), "ha/manager_status").is_some());
    assert_eq!(world.checks.conflicts, 0);
}

#[test]
fn only_a_users_write_waits_for_the_lineage() {
    for (path, pending) in [("ha/manager_status", 0), ("by1", 1)] {
        let mut world = under_local_conf();
        partition_into(&mut world, &[&[1, 2], &[3]]);
        detect_edit(&mut world, &[1, 2], FIRST_EDIT);
        world.run_until("two in sync", 5, |world| world.replica(node(1)).state() == State::Synced);
        let before = world.replica(node(1)).tree().version();

        let handle = world.put(node(1), path, b"x");
        world.drain_but(|world, id| world.replica(id).committed() > before);
        assert_eq!(world.replica(node(1)).pending_requests(), pending, "{path}");

        world.drain();
        assert!(world.checks.reply_of(handle).unwrap().is_ok(), "{path}");
    }
}

/// Commits one write, and returns the number of batches that this node has stored for it.
fn batches_of_a_write(world: &mut World, id: u32) -> u64 {
    let before = world.replica(node(id)).stats().batches;
    world.put(node(id), "counted", b"x");
    world.run_until("the write is committed", 5, |world| world.replica(node(id)).pending_requests() == 0);
    world.replica(node(id)).stats().batches - before
}

#[test]
fn only_the_first_write_of_an_epoch_that_may_have_forked_needs_a_second_batch() {
    for (is_edited, expected) in [(false, [1, 1]), (true, [2, 1])] {
        let mut world = synced(3);
        partition_into(&mut world, &[&[1, 2], &[3]]);
        if is_edited {
            detect_edit(&mut world, &[1, 2], FIRST_EDIT);
        }
        world.run_until("two in sync", 5, |world| world.replica(node(1)).state() == State::Synced);
        assert_eq!([1, 2].map(|id| batches_of_a_write(&mut world, id)), expected, "edited: {is_edited}");
    }
}

/// Gives this ring's members a `last_man_standing` quorum view with `expected_votes`.
fn last_men_expect(world: &mut World, members: &[u32], expected_votes: u32) {
    let configured = world.ids().into_iter().map(|id| (id, 1)).collect();
    let rule = ChangingRule { configured, tie_breaker: None, is_forced: false };
    for id in members {
        let view = world.machines.get_mut(&node(*id)).unwrap().view.as_mut().unwrap();
        (view.quorate, view.expected_votes, view.quorum) = (true, expected_votes, expected_votes / 2 + 1);
        view.changing_rule = Some(rule.clone());
    }
}

#[test]
fn a_starter_that_missed_last_man_standing_does_not_lead_the_others_past_the_last_men() {
    // given: the option is set while nodes 1 and 2 are offline; then 4 and 5 remain, and write
    let mut world = synced(5);
    let shrinking: [(&[&[u32]], &[u32]); 2] =
        [(&[&[1, 2], &[3, 4, 5]], &[3, 4, 5]), (&[&[1, 2], &[3], &[4, 5]], &[4, 5])];
    for (rings, last_men) in shrinking {
        partition_into(&mut world, rings);
        last_men_expect(&mut world, last_men, 3);
        world.run_until("the last men in sync", 5, |world| world.replica(node(4)).state() == State::Synced);
    }
    let last = world.put(node(4), "last", b"x");
    world.drain();
    assert!(world.checks.reply_of(last).unwrap().is_ok());

    // when: three of five meet, of whom only node 3 knows of the option, and node 1 starts the round
    partition_into(&mut world, &[&[1, 2, 3], &[4], &[5]]);
    last_men_expect(&mut world, &[3], 5);
    let stale = world.put(node(1), "stale", b"x");
    world.run_until("a response", 30, |world| world.checks.reply_of(stale).is_some());

    // then
    assert!(world.checks.reply_of(stale).unwrap().is_err());
    heal_partition(&mut world);
    assert_eq!(world.content(node(1), "last").as_deref(), Some(&b"x"[..]));
}

#[test]
fn standalone_writes_of_a_cluster_node_never_win_over_the_cluster() {
    // given
    let mut world = synced(3);
    write(&mut world, 2, 3, 10);
    world.power_off(node(1));
    world.start_process(node(1));
    world.input(node(1), Input::LocalMode(true));
    assert_eq!(world.replica(node(1)).state(), State::Local);

    // when: many local writes, each acknowledged once stored
    for _ in 0..20 {
        let handle = world.put(node(1), "local", b"x");
        assert_eq!(world.checks.reply_of(handle), None);
        world.store(node(1));
        assert!(world.checks.reply_of(handle).unwrap().is_ok());
    }
    world.checks.skip_history_checks = true;
    world.input(node(1), Input::LocalMode(false));
    heal_partition(&mut world);

    // then
    assert_eq!(world.content(node(1), "local"), None);
    assert!(world.conflict_keys(node(1)) > 20);
}

#[test]
fn a_separated_node_keeps_its_tree_and_forgets_the_epochs_of_its_cluster() {
    // given: a replica whose epoch is above those of a younger cluster
    let mut world = synced(3);
    write(&mut world, 2, 3, 10);
    assert!(world.replica(node(1)).epoch() > Epoch::LOCAL);
    world.power_off(node(1));
    world.start_process(node(1));
    world.input(node(1), Input::LocalMode(true));
    let path = |name: &str| name.parse::<ConfigPath>().unwrap();
    let delete = Operation::Delete { path: path("f2"), expect: Expect::Any };
    world.request(node(1), world.fresh_id(), delete, Duration::from_secs(20));
    while world.store(node(1)) {}

    // when
    world.input(node(1), Input::Separated);
    while world.store(node(1)) {}
    world.power_off(node(1));
    world.start_process(node(1));

    // then: as if it had been written stand-alone, also after a restart
    assert_eq!(world.replica(node(1)).epoch(), Epoch::LOCAL);
    assert_eq!(world.content(node(1), "f0").as_deref(), Some(&[0; 10][..]));
    let history = world.replica(node(1)).file_history();
    assert_eq!(
        history.versions(&path("f2"), u64::MAX).count(),
        0,
        "the history of removed files is discarded"
    );

    // and in a cluster its unrelated history loses: all its files go into a conflict copy. The checker supports one history
    // only.
    world.checks.skip_invariants = true;
    world.run_until("the others are in sync", 20, |world| world.replica(node(2)).state() == State::Synced);
    write(&mut world, 2, 1, 20);
    heal_partition(&mut world);
    assert_eq!(world.content(node(1), "f0").map(|content| content.len()), Some(20));
    assert!(world.conflict_keys(node(1)) > 3);
}

#[test]
fn only_a_stand_alone_replica_can_be_separated() {
    let mut world = synced(3);
    write(&mut world, 2, 3, 10);
    let before = world.replica(node(1)).epoch();
    world.input(node(1), Input::Separated);
    assert_eq!(world.replica(node(1)).epoch(), before);
    assert!(world.all_synced());
}

#[test]
fn a_stand_alone_tree_becomes_the_clusters_first_tree() {
    // given: node 1 was stand-alone, the others are new
    let mut world = World::new(5, 3);
    partition_into(&mut world, &[]);
    world.input(node(1), Input::LocalMode(true));
    for name in ["a", "b"] {
        world.put(node(1), name, b"x");
    }
    while world.store(node(1)) {}
    assert_eq!(world.replica(node(1)).tree().get(&"a".parse().unwrap()).unwrap().head().writer, 0);

    // when
    world.input(node(1), Input::LocalMode(false));
    heal_partition(&mut world);

    // then
    assert_eq!(world.content(node(3), "b").as_deref(), Some(&b"x"[..]));
    assert_eq!(world.checks.conflicts, 0);
}

#[test]
fn a_watch_resumes_at_its_version_on_another_node() {
    let mut world = synced(3);
    write(&mut world, 1, 5, 10);
    let changes = world.replica(node(3)).changes_since(3).unwrap();
    assert_eq!(changes.iter().map(|change| change.version).collect::<Vec<_>>(), [4, 5, 6]);
    assert_eq!(world.replica(node(2)).changes_since(6).unwrap(), []);
    assert_eq!(world.replica(node(2)).changes_since(600).unwrap(), []);
}

#[test]
fn watchers_see_only_committed_changes() {
    let mut world = synced(3);
    world.put(node(1), "f", b"x");
    world.drain_but(|_, _| true);
    assert_eq!(world.replica(node(2)).tree().version(), 2);
    assert_eq!(
        (world.replica(node(2)).committed(), world.replica(node(2)).changes_since(1)),
        (1, Ok(vec![]))
    );
    world.drain();
    assert_eq!(world.replica(node(2)).changes_since(1).unwrap().len(), 1);
}

#[test]
fn corrupt_messages_never_crash_a_replica() {
    for seed in 0..200 {
        let mut world = World::new(seed, 3);
        world.checks.skip_invariants = true;
        for round in 0..6 {
            world.put(node(1 + round % 3), "f", &vec![round as u8; 300]);
            for _ in 0..8 {
                let id = node(1 + world.rng.below(3) as u32);
                while world.send(id) {}
                world.vote(id);
                world.deliver(id, 9);
                let (at, bit) = (world.rng.below(64), world.rng.below(8));
                let damage = world.rng.below(3) == 0;
                modify_inbox(&mut world, id, |payload| {
                    if damage && at < payload.len() {
                        payload[at] ^= 1 << bit;
                    }
                });
                world.consume(id, 9);
                world.store(id);
            }
            world.pass(Duration::from_millis(500));
        }
        world.run_until("all in sync", 90, World::all_synced);
        world.barrier(node(1), Duration::from_secs(9));
        world.run_until("all the same", 90, |world| world.all_synced() && world.same_trees());
    }
}

#[test]
fn replicas_with_disks_slower_than_the_round_timeout_enter_an_epoch() {
    for slow in [vec![node(1), node(2), node(3)], vec![node(3)]] {
        // given: a new ring
        let mut world = synced(3);
        partition_into(&mut world, &[&[1, 2, 3]]);

        // when: for two minutes each batch takes these disks seven seconds
        let mut tenths = [0_u32; 3];
        for _ in 0..1200 {
            world.drain_but(|_, id| slow.contains(&id));
            world.pass(Duration::from_millis(100));
            for (id, busy) in slow.iter().zip(&mut tenths) {
                *busy += u32::from(!world.machines[id].storing.is_empty());
                if *busy == 70 {
                    *busy = 0;
                    world.store(*id);
                }
            }
        }

        // then
        assert!(world.all_synced(), "{slow:?}");
    }
}
