//! Rule 11 with partial evidence: another member's corosync.conf, a fork without an anchor, and three histories.

#![allow(clippy::unwrap_used, reason = "a missing value fails the test")]

use std::{collections::BTreeMap, time::Duration};

use config_store_core::{ConflictItem, EPOCHS_MAX, Operation, REMOTE_EDIT, Space, State, UndoneChanges};

use crate::{
    synchronisation::{detect_edit, heal_partition, partition_into, restart_all, synced, under_local_conf},
    world::{World, node},
};

/// Writing this file is no user's change.
const STATUS: &str = "ha/manager_status";

/// A cluster with a shared history, which may fork.
fn cluster(count: u32) -> World {
    let mut world = synced(count);
    perform(&mut world, 1, Operation::Mkdir { path: "ha".parse().unwrap() });
    commit(&mut world, 1, "shared");
    world.checks.skip_invariants = true;
    world
}

fn perform(world: &mut World, id: u32, operation: Operation) {
    world.request(node(id), world.fresh_id(), operation, Duration::from_secs(20));
    world.run_until("a response", 5, |world| world.replica(node(id)).pending_requests() == 0);
}

fn commit(world: &mut World, id: u32, path: &str) {
    sync(world, id);
    world.put(node(id), path, b"x");
    world.run_until("a response", 5, |world| world.replica(node(id)).pending_requests() == 0);
    assert!(world.content(node(id), path).is_some());
}

fn sync(world: &mut World, id: u32) {
    world.run_until("in sync", 10, |world| world.replica(node(id)).state() == State::Synced);
}

/// Makes the pending views of these nodes quorate.
fn expect(world: &mut World, ids: &[u32], votes: u32, is_overridden: bool) {
    for id in ids {
        let view = world.machines.get_mut(&node(*id)).unwrap().view.as_mut().unwrap();
        (view.quorate, view.expected_votes, view.quorum) = (true, votes, votes / 2 + 1);
        view.is_overridden = is_overridden;
    }
}

/// Forms these rings, and runs `pvecm expected` in those of `forced`.
fn force(world: &mut World, rings: &[&[u32]], forced: &[&[u32]]) {
    partition_into(world, rings);
    for ids in forced {
        expect(world, ids, ids.len() as u32, true);
    }
    for ids in forced {
        sync(world, ids[0]);
    }
}

fn kept<const N: usize>(world: &World, paths: [&str; N]) -> [bool; N] {
    paths.map(|path| world.content(node(1), path).is_some())
}

/// Restores each conflict copy that needs a review, without overwriting.
fn restore_all(world: &mut World) {
    let mut copies: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (id, machine) in &world.machines {
        for ((_, key), value) in machine.disk.iter().filter(|((space, _), _)| *space == Space::Conflict) {
            copies
                .entry((*id, key.slice(..8)))
                .or_default()
                .push(ConflictItem::decode(value.clone()).unwrap());
        }
    }
    for undone in copies.values().map(|items| UndoneChanges::of(items)).filter(|it| it.count() > 0) {
        for transaction in undone.restore(world.replica(node(1)).tree(), false).transactions {
            perform(world, 1, Operation::Transaction(transaction));
        }
    }
}

#[test]
fn an_edit_ranks_as_an_override_although_its_node_has_no_quorum_view() {
    let (minority, majority): (&[u32], &[u32]) = (&[1, 2, 3, 4], &[5, 6, 7, 8, 9]);
    for rings in [[minority, majority], [majority, minority]] {
        for (votes, path) in [(4, "by2"), (5, "by2"), (4, STATUS), (5, STATUS)] {
            let mut world = cluster(9);
            partition_into(&mut world, &rings);
            world.machines.get_mut(&node(1)).unwrap().view = None;
            expect(&mut world, &[2, 3, 4], votes, false);
            detect_edit(&mut world, &[2, 3, 4], REMOTE_EDIT);

            commit(&mut world, 2, path);
            commit(&mut world, 5, "by5");
            if path != STATUS {
                commit(&mut world, 5, "by5");
            }
            restart_all(&mut world);

            let expected = [path != STATUS, path == STATUS];
            assert_eq!(kept(&world, ["by2", "by5"]), expected, "{rings:?}, {votes} votes, {path}");
        }
    }
}

#[test]
fn without_the_edited_replica_only_members_that_saw_the_edit_take_effect_get_its_rank() {
    for has_seen in [true, false] {
        let mut world = cluster(7);
        world.kill_process(node(1));
        partition_into(&mut world, &[&[1, 2, 3], &[4, 5, 6, 7]]);
        if has_seen {
            world.drain();
            world.set_rule(|_| {});
        }
        expect(&mut world, &[2, 3], 3, false);
        detect_edit(&mut world, &[2, 3], REMOTE_EDIT);

        for (id, path) in [(2, "by2"), (4, "by4"), (4, "by4")] {
            commit(&mut world, id, path);
        }
        restart_all(&mut world);

        assert_eq!(kept(&world, ["by2", "by4"]), [has_seen, !has_seen]);
        restore_all(&mut world);
        assert_eq!(kept(&world, ["by2", "by4"]), [true; 2]);
    }
}

#[test]
fn unedited_members_do_not_give_up_an_edited_node_that_goes_offline() {
    let mut world = under_local_conf();
    world.cut_off = true;
    world.put(node(3), "uncommitted", b"x");
    world.drain_alone(node(3));

    partition_into(&mut world, &[&[1, 2], &[3]]);
    detect_edit(&mut world, &[1], REMOTE_EDIT);
    commit(&mut world, 1, STATUS);
    heal_partition(&mut world);

    assert!(world.content(node(3), STATUS).is_some());
}

/// Nodes 2 to 5 write in this many epochs.
fn flap(world: &mut World, count: usize) {
    for _ in 0..count {
        partition_into(world, &[&[1], &[2, 3, 4, 5]]);
        commit(world, 3, STATUS);
    }
}

#[test]
fn without_an_anchor_a_second_override_hides_no_users_change() {
    let (minority, majority): (&[u32], &[u32]) = (&[1], &[2, 3, 4, 5]);
    for (rings, path) in [([minority, majority], "by1"), ([majority, minority], STATUS)] {
        // given: node 1 gets its history from node 2, which then returns to the others
        let mut world = cluster(5);
        flap(&mut world, 20);
        force(&mut world, &[&[1, 2], &[3, 4, 5]], &[&[1, 2]]);
        for path in [STATUS, STATUS, "by3"] {
            commit(&mut world, 3, path);
        }
        flap(&mut world, EPOCHS_MAX + 1);

        // when: the users' changes of both sides precede node 1's last override
        force(&mut world, &rings, &[minority]);
        for path in [path, STATUS, STATUS, STATUS] {
            commit(&mut world, 1, path);
        }
        partition_into(&mut world, &rings);
        expect(&mut world, minority, 1, false);
        detect_edit(&mut world, minority, 100);
        commit(&mut world, 1, STATUS);
        restart_all(&mut world);

        // then
        assert_eq!(kept(&world, ["by1", "by3"]), [path != STATUS, path == STATUS], "{path}");
        restore_all(&mut world);
        assert_eq!(kept(&world, ["by1", "by3"]), [path != STATUS, true], "{path}");
    }
}

/// The rings in which three histories first meet: all at once, or each pair.
const MEETINGS: [&[&[u32]]; 4] =
    [&[&[1, 2, 3, 4, 5]], &[&[1, 2], &[3, 4, 5]], &[&[1, 3, 4, 5], &[2]], &[&[2, 3, 4, 5], &[1]]];
const FILES: [&str; 3] = ["by1", "by2", "by3"];

/// Nodes 1 and 2 give up the others, and then node 1 gives up node 2, which keeps its quorum. Nodes 1 to 3 make
/// these numbers of users' changes.
fn three_histories(rings: &[&[u32]], forced: &[&[u32]], changes: [u32; 3], meeting: &[&[u32]]) -> World {
    let mut world = cluster(5);
    force(&mut world, &[&[1, 2], &[3, 4, 5]], &[&[1, 2]]);
    partition_into(&mut world, rings);
    expect(&mut world, &[2], 1, false);
    for ids in forced {
        expect(&mut world, ids, ids.len() as u32, true);
    }
    for ((id, path), count) in (1..).zip(FILES).zip(changes) {
        (0..count).for_each(|_| commit(&mut world, id, path));
        commit(&mut world, id, STATUS);
    }
    partition_into(&mut world, meeting);
    if meeting[0].len() == 2 {
        expect(&mut world, meeting[0], 2, true);
    }
    commit(&mut world, meeting[0][0], STATUS);
    restart_all(&mut world);
    world
}

#[test]
fn users_changes_and_overrides_rank_three_histories_in_any_order_of_meetings() {
    let orders: [[&[u32]; 3]; 2] = [[&[1], &[2], &[3, 4, 5]], [&[3, 4, 5], &[2], &[1]]];
    for (rings, meeting) in orders.iter().flat_map(|rings| MEETINGS.map(|meeting| (rings, meeting))) {
        for writers in 1..8_u32 {
            let changes = [1, 2, 4].map(|bit| writers & bit);
            let mut world = three_histories(rings, &[&[1]], changes, meeting);

            let expected = [0, 1, 2].map(|index| index == writers.trailing_zeros());
            assert_eq!(kept(&world, FILES), expected, "{rings:?}, {changes:?}, {meeting:?}");
            restore_all(&mut world);
            assert_eq!(kept(&world, FILES), changes.map(|count| count > 0));
        }
    }
}

#[test]
fn three_histories_that_beat_each_other_in_a_cycle_lose_no_write() {
    // Node 1 beats node 2 by its override; node 2 beats node 3, and node 3 node 1, by more users' changes.
    for (meeting, winner) in MEETINGS.into_iter().zip(["by3", "by3", "by2", "by1"]) {
        let mut world = three_histories(&[&[1], &[2], &[3, 4, 5]], &[&[1], &[3, 4, 5]], [1, 3, 2], meeting);

        assert_eq!(kept(&world, FILES), FILES.map(|path| path == winner), "{meeting:?}");
        restore_all(&mut world);
        assert_eq!(kept(&world, FILES), [true; 3], "{meeting:?}");
    }
}
