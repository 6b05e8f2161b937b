//! When a write is acknowledged, rejected, or of unknown outcome, and that acknowledged writes survive.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use crate::world;

use std::time::Duration;

use config_store_core::{
    Expect, Operation, OperationError, QuorumView, RequestError, RequestId, Shortfall, State,
};
use world::{World, node};

fn synced(count: u32) -> World {
    let mut world = World::new(7, count);
    world.run_until("all in sync", 5, World::all_synced);
    world
}

fn partition_into(world: &mut World, parts: &[&[u32]]) {
    let parts: Vec<Vec<_>> = parts.iter().map(|part| part.iter().copied().map(node).collect()).collect();
    world.partition(&parts);
}

#[test]
fn a_write_is_acknowledged_only_when_a_majority_has_stored_it() {
    // given
    let mut world = synced(3);

    // when: ordered and applied everywhere, stored by its originator alone
    let handle = world.put(node(1), "f", b"x");
    world.drain_but(|_, id| id != node(1));

    // then
    assert_eq!(world.content(node(3), "f").as_deref(), Some(&b"x"[..]));
    assert_eq!(world.checks.reply_of(handle), None);

    // when: a second node stores it
    world.store(node(3));
    world.drain_but(|_, id| id != node(1));

    // then
    assert_eq!(world.checks.reply_of(handle).unwrap().as_ref().unwrap().version, 2);
}

#[test]
fn an_acknowledged_write_survives_the_crash_of_any_minority_and_a_restart_of_all() {
    for lost in 1..=5 {
        let mut world = synced(5);
        let handle = world.put(node((lost + 1) % 5 + 1), "f", b"x");
        world.drain_but(|_, id| id.get() == lost || id.get() == lost % 5 + 1);
        assert!(world.checks.reply_of(handle).unwrap().is_ok());
        for id in world.ids() {
            world.power_off(id);
            world.start_process(id);
        }
        partition_into(&mut world, &[&[1, 2, 3, 4, 5]]);
        world.run_until("all in sync", 10, |world| world.all_synced() && world.same_trees());
        world.checks.nothing_lost(world.replica(node(1)));
    }
}

#[test]
fn writes_behind_an_uncommitted_batch_form_one_batch_and_need_no_slow_minority() {
    let mut world = synced(3);
    let batches = |world: &World| world.replica(node(1)).stats().batches;
    let before = batches(&world);
    let handles = ["a", "b", "c", "d"].map(|path| {
        let handle = world.put(node(1), path, b"x");
        world.drain_but(|_, id| id != node(1));
        handle
    });

    world.drain_but(|_, id| id == node(3));

    assert_eq!(batches(&world) - before, 2);
    assert!(handles.iter().all(|handle| world.checks.reply_of(*handle).is_some_and(Result::is_ok)));
}

#[test]
fn a_node_publishes_and_replies_only_after_its_own_disk_has_the_write_unless_the_disk_hangs() {
    for hangs in [false, true] {
        let mut world = synced(3);
        let shown = |world: &World| [1, 2].map(|id| world.replica(node(id)).committed());
        let handle = world.put(node(1), "f", b"x");
        world.drain_but(|_, id| id == node(1));
        assert_eq!((shown(&world), world.checks.reply_of(handle)), ([1, 2], None));

        if hangs {
            world.pass(Duration::from_secs(1));
        } else {
            world.store(node(1));
        }

        assert_eq!(shown(&world), [2, 2]);
        assert!(world.checks.reply_of(handle).unwrap().is_ok());
    }
}

#[test]
fn a_write_that_is_committed_when_the_ring_ends_does_not_wait_for_the_local_disk() {
    let mut world = synced(3);
    world.put(node(2), "f", b"x");
    world.drain_but(|_, id| id == node(1));
    world.input(node(1), config_store_core::Input::Transitional);
    assert_eq!(world.replica(node(1)).committed(), 2);
}

#[test]
fn a_rejection_also_waits_until_it_is_committed() {
    let mut world = synced(3);
    let created = world.put(node(1), "f", b"x");
    let create = Operation::Create { path: "f".parse().unwrap() };
    let id = world.fresh_id();
    let rejected = world.request(node(2), id, create, Duration::from_secs(5));
    world.drain_but(|_, _| true);
    assert_eq!((world.checks.reply_of(created), world.checks.reply_of(rejected)), (None, None));
    world.drain();
    let exists = OperationError::AlreadyExists { path: "f".parse().unwrap() };
    assert_eq!(world.checks.reply_of(rejected), Some(&Err(RequestError::Rejected(exists))));
}

#[test]
fn a_minority_rejects_writes_immediately_and_reports_the_shortfall() {
    let mut world = synced(5);
    world.put(node(1), "f", b"x");
    world.drain();
    partition_into(&mut world, &[&[1, 2], &[3, 4, 5]]);
    world.run_until("majority in sync", 5, |world| world.replica(node(3)).state() == State::Synced);

    let handle = world.put(node(1), "g", b"y");

    let shortfall = Shortfall {
        votes_present: 2,
        votes_needed: 3,
        expected_votes: 5,
        absent: vec![node(3), node(4), node(5)],
        without_replica: vec![],
        wiped_nodes: vec![],
        awaited_nodes: vec![],
    };
    assert_eq!(world.checks.reply_of(handle), Some(&Err(RequestError::NotQuorate(shortfall))));
    assert_eq!(world.content(node(1), "f").as_deref(), Some(&b"x"[..]), "reads still succeed");
    assert_eq!(world.replica(node(1)).state(), State::NotQuorate);
}

#[test]
fn a_quorate_ring_with_too_few_replicas_is_read_only() {
    let mut world = synced(3);
    world.kill_process(node(2));
    world.kill_process(node(3));
    world.drain();
    let handle = world.put(node(1), "f", b"x");
    let reply = world.checks.reply_of(handle);
    let Some(Err(RequestError::NotQuorate(shortfall))) = reply else { panic!("{reply:?}") };
    assert_eq!(shortfall.without_replica, [node(2), node(3)]);
}

#[test]
fn a_loss_of_the_membership_service_is_a_loss_of_quorum_at_once() {
    let mut world = synced(3);
    let sent = world.put(node(1), "f", b"x");
    world.input(node(1), config_store_core::Input::GroupLost);
    assert_eq!(world.replica(node(1)).state(), State::Alone);
    let rejected = world.put(node(1), "g", b"y");
    assert!(matches!(world.checks.reply_of(rejected), Some(Err(RequestError::NotQuorate(_)))));
    world.pass(Duration::from_secs(30));
    assert_eq!(world.checks.reply_of(sent), Some(&Err(RequestError::OutcomeUnknown)));
}

#[test]
fn a_request_during_synchronisation_waits_and_is_then_applied() {
    let mut world = synced(3);
    partition_into(&mut world, &[&[1, 2]]);
    let handle = world.put(node(1), "f", b"x");
    while world.consume(node(1), 1) | world.deliver(node(1), 9) {}
    let waiting = world.put(node(1), "g", b"y");
    assert_eq!(world.checks.reply_of(waiting), None);
    world.run_until("both done", 5, |world| {
        [handle, waiting].iter().all(|handle| matches!(world.checks.reply_of(*handle), Some(Ok(_))))
    });
}

#[test]
fn an_unsent_request_times_out_without_effect() {
    let mut world = synced(3);
    partition_into(&mut world, &[&[1, 2]]);
    while world.consume(node(1), 9) | world.deliver(node(1), 9) {}
    let handle = world.put(node(1), "f", b"x");
    world.machines.get_mut(&node(2)).unwrap().stopped = true;
    world.pass(Duration::from_secs(60));
    assert_eq!(world.checks.reply_of(handle), Some(&Err(RequestError::DeadlineExceeded)));
}

#[test]
fn a_write_in_flight_when_the_ring_breaks_is_resolved_in_the_next_epoch() {
    for cut_off in [true, false] {
        // given: ordered by the ring, and delivered to some members or none
        let mut world = synced(3);
        world.cut_off = cut_off;
        let handle = world.put(node(1), "f", b"x");
        world.send(node(1));

        // when
        partition_into(&mut world, &[&[1, 2]]);
        world.run_until("in sync", 5, |world| world.replica(node(1)).state() == State::Synced);
        world.drain();

        // then: it was applied once
        assert!(world.checks.reply_of(handle).unwrap().is_ok());
        assert_eq!(world.replica(node(2)).log().tip(), 2);
    }
}

/// Found by seed 93330 of the simulator.
#[test]
fn a_write_that_an_offline_node_still_holds_is_not_reported_as_rejected() {
    // given: performed by a minority alone, while the majority gives the name to another file
    let mut world = synced(5);
    world.cut_off = true;
    let (id, create) = (world.fresh_id(), Operation::Create { path: "f".parse().unwrap() });
    let handle = world.request(node(5), id, create, Duration::from_secs(60));
    world.send(node(5));
    for id in [4, 5] {
        while world.consume(node(id), 9) | world.deliver(node(id), 9) {}
    }
    partition_into(&mut world, &[&[1, 2, 3], &[4, 5]]);
    world.run_until("majority in sync", 5, |world| world.replica(node(1)).state() == State::Synced);
    world.put(node(1), "f", b"theirs");
    world.drain();

    // when
    partition_into(&mut world, &[&[1, 2, 3, 5], &[4]]);
    world.run_until("a response", 10, |world| world.checks.reply_of(handle).is_some());

    // then
    assert_eq!(world.content(node(5), "f").as_deref(), Some(&b"theirs"[..]));
    assert_eq!(world.content(node(4), "f").as_deref(), Some(&b""[..]));
    assert_eq!(world.checks.reply_of(handle), Some(&Err(RequestError::OutcomeUnknown)));
}

#[test]
fn a_write_in_flight_when_a_node_joins_is_rejected_like_any_other() {
    let mut world = synced(3);
    partition_into(&mut world, &[&[1, 2], &[3]]);
    world.run_until("in sync", 5, |world| world.replica(node(1)).members().len() == 2);
    world.put(node(1), "f", b"x");
    world.drain();
    world.cut_off = true;
    let (id, create) = (world.fresh_id(), Operation::Create { path: "f".parse().unwrap() });
    let handle = world.request(node(1), id, create, Duration::from_secs(60));
    assert!(world.send(node(1)));

    partition_into(&mut world, &[&[1, 2, 3]]);
    world.run_until("a response", 10, |world| world.checks.reply_of(handle).is_some());

    let exists = OperationError::AlreadyExists { path: "f".parse().unwrap() };
    assert_eq!(world.checks.reply_of(handle), Some(&Err(RequestError::Rejected(exists))));
}

#[test]
fn a_repeated_request_is_applied_once_whichever_node_it_is_sent_to() {
    let mut world = synced(3);
    let operation = Operation::Create { path: "f".parse().unwrap() };
    let wait = Duration::from_secs(5);
    let handles = [1, 2, 3, 1].map(|id| world.request(node(id), [9; 16], operation.clone(), wait));
    world.drain();
    let versions = handles.map(|handle| world.checks.reply_of(handle).unwrap().as_ref().unwrap().version);
    assert_eq!(versions, [2; 4]);
    assert_eq!(world.replica(node(3)).stats().operations_repeated, 3);
    assert_eq!(world.replica(node(3)).log().find(&RequestId([9; 16])).unwrap().version(), 2);
}

#[test]
fn a_file_of_exactly_one_mebibyte_is_sent_in_parts() {
    let mut world = synced(3);
    let content: Vec<u8> = (0..1024 * 1024).map(|index| (index / 999) as u8).collect();
    let handle = world.put(node(2), "f", &content);
    let too_large = world.put(node(2), "g", &[&content[..], b"x"].concat());
    world.drain();
    assert!(world.checks.reply_of(handle).unwrap().is_ok());
    assert_eq!(world.content(node(3), "f").as_deref(), Some(&content[..]));
    let rejected = world.checks.reply_of(too_large);
    assert!(matches!(rejected, Some(Err(RequestError::Rejected(OperationError::FileTooLarge { .. })))));
}

#[test]
fn two_nodes_write_together_and_the_survivor_alone() {
    // given: two_node, so one vote is quorum
    let mut world = synced(2);
    let view = |world: &World, present: &[u32]| QuorumView {
        changing_rule: None,
        is_overridden: false,
        device: None,
        two_node: None,
        ring: world.components[0].ring,
        quorate: true,
        expected_votes: 2,
        quorum: 1,
        votes: present.iter().map(|id| (node(*id), 1)).collect(),
        absent: vec![],
    };
    let both = world.put(node(1), "f", b"x");
    world.drain_but(|_, id| id == node(2));
    assert_eq!(world.checks.reply_of(both), None, "both nodes are online, so both must store it");
    world.drain();
    assert!(world.checks.reply_of(both).unwrap().is_ok());

    // when
    world.power_off(node(2));
    let alone = view(&world, &[1]);
    world.machines.get_mut(&node(1)).unwrap().view = Some(alone);
    world.run_until("in sync", 5, |world| world.replica(node(1)).state() == State::Synced);
    let survivor = world.put(node(1), "g", b"y");
    world.drain();

    // then
    assert!(world.checks.reply_of(survivor).unwrap().is_ok());
}

#[test]
fn writes_of_an_older_epoch_commit_only_once_the_new_epoch_is_stored() {
    // given: X reached node 1's disk only, in the first epoch
    let mut world = synced(3);
    world.cut_off = true;
    let x = world.put(node(1), "f", b"X");
    world.drain_alone(node(1));
    assert_eq!(world.replica(node(1)).tree().version(), 2);

    // and: in the second epoch, Y reached node 3's disk only; node 2 had promised, and not begun
    partition_into(&mut world, &[&[1], &[2, 3]]);
    let held = |world: &World, id| id == node(2) && world.replica(id).state() == State::Synced;
    world.drain_but(held);
    assert_eq!(world.replica(node(3)).state(), State::Synced);
    world.put(node(3), "f", b"Y");
    world.drain_alone(node(3));
    assert_eq!(world.replica(node(3)).tree().version(), 2);
    world.power_off(node(2));
    world.start_process(node(2));

    // when: nodes 1 and 2 begin a third epoch with X, and lose power before it is stored
    partition_into(&mut world, &[&[1, 2], &[3]]);
    let begun = |world: &World, id| id != node(3) && world.replica(id).state() == State::Synced;
    world.drain_but(begun);
    assert_eq!(world.content(node(2), "f").as_deref(), Some(&b"X"[..]));

    // then: X is not acknowledged, because node 3's history wins
    assert_eq!(world.checks.reply_of(x), None);
    for id in [1, 2] {
        world.power_off(node(id));
        world.start_process(node(id));
    }
    partition_into(&mut world, &[&[1, 2, 3]]);
    world.run_until("all in sync", 9, |world| world.all_synced() && world.same_trees());
    assert_eq!(world.content(node(1), "f").as_deref(), Some(&b"Y"[..]));
    assert!(world.conflict_keys(node(1)) > 0 && world.conflict_keys(node(2)) > 0);
}

#[test]
fn an_epoch_begins_only_when_every_participant_has_stored_its_promise() {
    let mut world = World::new(7, 3);
    world.drain_but(|_, id| id == node(2));
    assert_eq!(world.replica(node(1)).state(), State::Synchronising);
    world.store(node(2));
    world.drain_but(|_, id| id == node(2));
    assert_eq!(world.replica(node(1)).state(), State::Synced);
}

#[test]
fn a_paused_node_does_not_complete_a_barrier_from_stale_state() {
    // given: node 1 has the token's last visit in its inbox, and the others have continued without it
    let mut world = synced(3);
    world.cut_off = true;
    world.machines.get_mut(&node(1)).unwrap().stopped = true;
    partition_into(&mut world, &[&[1], &[2, 3]]);
    let inbox = std::mem::take(&mut world.machines.get_mut(&node(1)).unwrap().inbox);
    world.run_until("others in sync", 5, |world| world.replica(node(2)).state() == State::Synced);
    world.put(node(2), "f", b"new");
    world.drain();

    // when: it resumes and requests a barrier
    world.machines.get_mut(&node(1)).unwrap().stopped = false;
    let handle = world.barrier(node(1), Duration::from_secs(3));
    world.drain();

    // then: no reply at first, and eventually an error
    assert_eq!(world.checks.reply_of(handle), None);
    world.machines.get_mut(&node(1)).unwrap().inbox = inbox;
    world.drain();
    world.pass(Duration::from_secs(3));
    assert!(world.checks.reply_of(handle).unwrap().is_err());
}

#[test]
fn a_barrier_covers_all_previously_acknowledged_writes() {
    let mut world = synced(3);
    world.put(node(1), "f", b"x");
    world.drain();
    let handle = world.barrier(node(3), Duration::from_secs(3));
    world.drain();
    assert_eq!(world.checks.reply_of(handle).unwrap().as_ref().unwrap().version, 2);
}

#[test]
fn a_store_failure_fails_pending_requests_and_rejects_new_ones() {
    let mut world = synced(3);
    let sent = world.put(node(1), "f", b"x");
    world.drain_but(|_, id| id == node(1));
    let batch = world.machines[&node(1)].storing[0].id;
    let open = world.put(node(1), "g", b"y");
    world.input(node(1), config_store_core::Input::StoreFailed { batch });
    let rejected = world.put(node(1), "h", b"z");
    assert_eq!(world.checks.reply_of(sent), Some(&Err(RequestError::OutcomeUnknown)), "two others have it");
    assert_eq!(world.checks.reply_of(open), Some(&Err(RequestError::OutcomeUnknown)));
    assert_eq!(world.checks.reply_of(rejected), Some(&Err(RequestError::StoreFailed)));
    assert_eq!(world.replica(node(1)).state(), State::Failed);
}

#[test]
fn a_precondition_decides_between_two_writers() {
    let mut world = synced(3);
    let put = |content: &'static [u8]| Operation::Put {
        path: "f".parse().unwrap(),
        expect: Expect::Absent,
        content: content.into(),
    };
    let wait = Duration::from_secs(5);
    let first = world.request(node(1), [1; 16], put(b"1"), wait);
    let second = world.request(node(2), [2; 16], put(b"2"), wait);
    world.drain();
    let won = [first, second].map(|handle| world.checks.reply_of(handle).unwrap().is_ok());
    assert_eq!(won.iter().filter(|won| **won).count(), 1);
}

/// A write gives a new node its first votes. Nodes that have applied it use the new votes at once, so the ring needs votes
/// that the new node does not know it has. It must learn of them although the ring is not quorate, or quorum never returns.
#[test]
fn committed_writes_become_visible_although_quorum_is_lost_in_the_same_ring() {
    // given: performed everywhere, stored nowhere
    let mut world = synced(3);
    let handle = world.put(node(1), "corosync.conf", b"votes");
    world.drain_but(|_, _| true);
    let (before, ring) = (world.replica(node(2)).committed(), world.components[0].ring);

    // when
    let votes = [1, 2, 3].map(|id| (node(id), 1)).into();
    let view = QuorumView {
        ring,
        quorate: false,
        expected_votes: 9,
        quorum: 5,
        votes,
        absent: Vec::new(),
        changing_rule: None,
        is_overridden: false,
        device: None,
        two_node: None,
    };
    world.machines.get_mut(&node(2)).unwrap().view = Some(view);
    world.vote(node(2));
    assert_eq!(world.replica(node(2)).state(), State::NotQuorate);
    world.drain();

    // then
    assert!(world.checks.reply_of(handle).unwrap().is_ok());
    assert_eq!(world.replica(node(2)).committed(), before + 1);

    // when: it must not acknowledge writes, though
    let late = world.put(node(2), "f", b"x");
    world.drain();
    assert!(matches!(world.checks.reply_of(late), Some(Err(RequestError::NotQuorate(_)))));
}
