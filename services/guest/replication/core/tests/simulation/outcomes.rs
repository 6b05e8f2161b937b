//! The result and the cost of each event. A core that always compared both copies, or never failed over, would be safe too.

use replication_core::{Cause, State, primary::Run as RunState, promotion::QuorumRule};

use crate::{
    disk::BLOCKS,
    faults::Kind::*,
    gates::Device,
    scenario::{
        Command::{self, *},
        LONG,
        Role::{Primary, Replica},
        Run, SHORT,
    },
    world::World,
};

/// The end of a script, and the causes for which the guest was unprotected meanwhile.
fn play(rule: QuorumRule, script: &[Command]) -> (World, Vec<Cause>) {
    let mut run = Run::protected(rule, 0, script);
    let mut periods = Vec::new();
    while run.advance() {
        periods.extend(run.world.store.latest.record.unprotected);
    }
    periods.dedup();
    (run.verify(format_args!("{script:?}")), periods.iter().map(|period| period.cause).collect())
}

/// The nodes that own the guest in turn, in a script that must end with a current replica.
fn owners(script: &[Command]) -> Vec<usize> {
    let mut run = Run::protected(QuorumRule::Majority, 0, script);
    let mut owners = vec![0];
    while run.advance() {
        owners.push(run.world.store.latest.owner());
    }
    owners.dedup();
    assert_eq!(run.verify(format_args!("{script:?}")).store.latest.record.state, State::Current);
    owners
}

/// Requires the final primary, the causes, and the number of comparisons, under both quorum rules.
#[track_caller]
fn assert_outcome(script: &[Command], primary: &str, causes: &[Cause], comparisons: u32) {
    for rule in [QuorumRule::Majority, QuorumRule::FfSplit] {
        let (world, found) = play(rule, script);
        let record = &world.store.latest.record;
        assert_eq!(
            (record.state, record.primary.as_str(), &found[..], world.work.comparisons),
            (State::Current, primary, causes, comparisons),
            "{rule:?}, {script:?}"
        );
    }
}

#[test]
fn a_lost_replica_is_resynchronized_from_the_bitmap() {
    for kind in [PowerLoss, Isolate, CutData, HangExport, KillExport] {
        assert_outcome(&[Inject(kind, Replica, LONG)], "a", &[Cause::ReplicaLost], 0);
    }
    for kind in [DiskFull, DiskFails] {
        assert_outcome(&[Inject(kind, Replica, 10)], "a", &[Cause::ReplicaLost], 0);
    }
    assert_outcome(&[Inject(Maintenance, Replica, LONG)], "a", &[Cause::Planned], 0);
}

#[test]
fn rotation_keeps_the_bitmap_small() {
    let (world, _) = play(QuorumRule::Majority, &[Wait(LONG), Wait(LONG), Inject(KillExport, Replica, 1)]);
    assert!((1..BLOCKS * 2 / 3).contains(&world.work.copied_blocks), "{:?}", world.work);
}

#[test]
fn restarts_of_daemons_and_short_stalls_cost_nothing() {
    for role in [Primary, Replica] {
        assert_outcome(&[Inject(KillDaemon, role, LONG)], "a", &[], 0);
    }
    assert_outcome(&[Inject(HangExport, Replica, 8)], "a", &[], 0);
}

#[test]
fn a_restarted_daemon_finds_the_copy_that_has_failed() {
    let down = Inject(KillDaemon, Primary, 8);
    assert_outcome(&[down, Inject(KillExport, Replica, 1)], "a", &[Cause::ReplicaLost], 0);
    assert_outcome(&[down, Inject(DiskFull, Primary, 12)], "b", &[Cause::DiskFailed], 1);
}

#[test]
fn a_clean_stop_needs_no_comparison() {
    assert_outcome(&[Stop, Start], "a", &[], 0);
    assert_outcome(&[Inject(LoseResponses, Primary, LONG), Stop, Start], "a", &[], 0);
    let absent = Inject(PowerLoss, Replica, LONG);
    assert_outcome(&[Stop, Wait(2), absent, Start], "a", &[Cause::ReplicaLost], 0);
    let reboot =
        [absent, Await(State::Stale), Wait(4), Stop, Wait(2), Inject(PowerLoss, Primary, SHORT), Start];
    assert_outcome(&reboot, "a", &[Cause::ReplicaLost], 0);
}

#[test]
fn a_crash_or_an_offline_write_needs_one() {
    assert_outcome(&[Inject(KillQemu, Primary, 1)], "a", &[Cause::UncleanStop], 1);
    assert_outcome(&[Inject(DeleteBitmaps, Primary, 1)], "a", &[Cause::BitmapLost], 1);
    assert_outcome(&[Stop, Write, Start], "a", &[Cause::OfflineWrite], 1);
}

#[test]
fn the_replica_of_a_stopped_vm_catches_up_and_its_start_compares_nothing() {
    let absent = Inject(Maintenance, Replica, 12);
    for (before, cause) in
        [(&[Stop, Write][..], Cause::OfflineWrite), (&[absent, Wait(4), Stop], Cause::Planned)]
    {
        let script = [before, &[Await(State::Current)]].concat();
        assert_outcome(&script, "a", &[cause], 1);
        assert_outcome(
            &[&script[..], &[Inject(PowerLoss, Primary, 2 * LONG)]].concat(),
            "b",
            &[cause, Cause::ReplicaLost],
            1,
        );
    }
}

#[test]
fn a_start_does_not_wait_for_a_catch_up() {
    let script = [Stop, Write, Await(State::Syncing), Inject(HangExport, Replica, 4 * LONG), Start];
    let mut run = Run::protected(QuorumRule::Majority, 0, &script);
    while !run.world.has(HangExport, 1) && run.advance() {}
    let began = run.world.tick;
    while run.world.checker.progressed_at <= began && run.advance() {}
    assert!(run.world.tick <= began + 4, "the guest has waited for {} ticks", run.world.tick - began);
}

#[test]
fn a_change_of_a_disk_or_of_the_target_costs_one_comparison() {
    assert_outcome(&[Inject(ChangeDisk, Primary, 1), Await(State::Stale)], "a", &[Cause::Planned], 1);
    assert_outcome(&[Inject(Retarget, Primary, 1)], "a", &[Cause::CopyReplaced], 1);
}

#[test]
fn a_primary_that_is_lost_at_any_time_of_a_move_leaves_a_copy_to_continue_on() {
    let retarget = Inject(Retarget, Primary, 1);
    let loss = [Inject(PowerLoss, Primary, LONG), PromoteFormer, Wait(LONG + 4), Discard];
    let moves: [&[_]; 2] = [&[retarget], &[retarget, Await(State::Syncing), retarget]];
    for rule in [QuorumRule::Majority, QuorumRule::FfSplit] {
        for start in moves {
            let promotions = Vec::from_iter((0..=LONG).map(|ticks| {
                let (world, _) = play(rule, &[start, &[Wait(ticks)], &loss].concat());
                let files = &world.store.latest;
                assert_eq!(
                    (files.owner(), files.record.state),
                    (1, State::Current),
                    "{start:?}, {ticks} ticks"
                );
                world.work.promotions
            }));
            // Once the new replica is current, HA takes the guest over instead.
            assert_eq!((promotions.first(), promotions.last()), (Some(&1), Some(&0)), "{start:?}");
        }
    }
}

#[test]
fn a_migration_swaps_the_roles_and_copies_nothing() {
    for (script, primary) in [(&[Migrate][..], "b"), (&[Migrate, Wait(2), Migrate], "a")] {
        assert_outcome(script, primary, &[], 0);
    }
    assert_outcome(
        &[Inject(Maintenance, Replica, 8), Await(State::Stale), Migrate],
        "a",
        &[Cause::Planned],
        0,
    );
}

#[test]
fn the_guest_fails_over_to_a_current_replica() {
    for kind in [PowerLoss, Isolate] {
        assert_outcome(&[Inject(kind, Primary, LONG)], "b", &[Cause::UncleanStop], 1);
    }
    for kind in [DiskFull, DiskFails] {
        let (world, _) = play(QuorumRule::Majority, &[Inject(kind, Primary, LONG)]);
        assert_eq!(world.store.latest.record.primary, "b", "{kind:?}");
    }
}

#[test]
fn the_guest_waits_for_its_primary_while_the_replica_is_stale() {
    let script = [Inject(Maintenance, Replica, 8), Await(State::Stale), Inject(PowerLoss, Primary, 2 * LONG)];
    assert_outcome(&script, "a", &[Cause::Planned], 1);
    let script =
        [Inject(Maintenance, Replica, 8), Await(State::Stale), Wait(2), Inject(DiskFull, Primary, LONG)];
    assert_outcome(&script, "a", &[Cause::Planned], 0);
}

#[test]
fn without_quorum_the_vm_stays_paused() {
    let mut run = Run::protected(QuorumRule::FfSplit, 0, &[]);
    run.inject(LoseQnetd, Primary, LONG);
    run.inject(PowerLoss, Replica, LONG);
    let began = run.world.tick;
    while run.world.tick < began + LONG - 1 {
        run.world.step();
    }
    assert_eq!(run.world.store.latest.record.state, State::Current);
    assert_eq!(run.world.qemu(0).run, RunState::Held);
    assert!(run.world.checker.progressed_at <= began + 1);
}

#[test]
fn a_replaced_copy_is_rebuilt_from_the_other() {
    for kind in [ReplaceVolume, RevertVolume] {
        assert_outcome(&[Inject(kind, Primary, SHORT)], "b", &[Cause::CopyReplaced], 1);
        assert_outcome(
            &[Stop, Wait(2), Inject(kind, Replica, SHORT), Wait(4), Await(State::Current)],
            "a",
            &[Cause::CopyReplaced],
            1,
        );
    }
}

#[test]
fn a_current_replica_takes_and_deletes_a_snapshot_without_a_resync() {
    assert_outcome(&[Snapshot(0), Stop, Wait(2), Snapshot(1), DeleteSnapshot(0), Start], "a", &[], 0);
}

#[test]
fn a_snapshot_can_be_rolled_back_after_a_failover_however_the_replica_got_it() {
    let (absent, current) = (Inject(Maintenance, Replica, 8), Await(State::Current));
    let scripts: [&[_]; 4] = [
        &[Snapshot(0)],
        &[absent, Await(State::Stale), Snapshot(0), current],
        &[Snapshot(0), Inject(Retarget, Primary, 1), current],
        &[Stop, Write, Snapshot(0), current],
    ];
    for script in scripts {
        let failover = [Inject(PowerLoss, Primary, 2 * LONG), Wait(LONG), Stop, RollBack(0)];
        let (world, _) = play(QuorumRule::Majority, &[script, &failover].concat());
        assert_eq!((world.store.latest.owner(), world.work.rollbacks), (1, 1), "{script:?}");
    }
}

#[test]
fn a_gate_makes_the_replica_stale_only_after_its_timeout() {
    for (ticks, is_kept) in [(8, true), (LONG, false)] {
        let world = World { state_disk: Some(Device::Flash), ..World::new(QuorumRule::Majority, 0) };
        let run = Run::after(world, &[], &[Inject(KillDaemon, Replica, ticks), Wait(LONG)]);
        let (sequence, state) = (run.world.store.latest.record.sequence, run.world.checker.state);
        let world = run.verify(format_args!("{ticks} ticks"));
        assert_eq!(world.store.latest.record.sequence == sequence, is_kept);
        assert!(world.checker.state > state && world.work.comparisons == 0);
    }
}

#[test]
fn a_migration_to_a_third_node_costs_one_comparison_and_keeps_the_replicas_snapshots() {
    let relocate = Inject(Relocate, Primary, 1);
    for script in [&[Snapshot(0), relocate][..], &[Snapshot(0), Stop, Wait(2), relocate]] {
        let (world, _) = play(QuorumRule::Majority, script);
        assert_eq!((world.work.relocations, world.work.comparisons), (1, 1), "{script:?}");
    }
}

/// The durations include one in which the volume returns between the handover and the start on the other node.
#[test]
fn a_guest_that_has_left_a_late_mount_is_protected_again() {
    for ticks in 3..12 {
        assert_eq!(owners(&[Stop, Wait(2), Inject(LateMount, Primary, ticks), Wait(1), Start]), [0, 1]);
    }
}

/// HA sees only the record, so it promotes a replica whose daemon has not reported its new disk yet.
#[test]
fn a_promoted_replica_without_its_copy_hands_the_guest_back() {
    let script = [
        Stop,
        Wait(2),
        Inject(ReplaceVolume, Replica, SHORT),
        Inject(KillDaemon, Replica, LONG),
        Inject(PowerLoss, Primary, 2 * LONG),
        Start,
    ];
    assert_eq!(owners(&script), [0, 1, 0]);
}

/// A start on the failed disk would declare the intact copy stale.
#[test]
fn the_guest_does_not_fail_back_to_a_failed_disk() {
    let script = [
        Inject(KillDaemon, Replica, LONG),
        Inject(DiskFails, Primary, 2 * LONG),
        Wait(LONG / 2),
        Inject(PowerLoss, Primary, 2 * LONG),
    ];
    assert_eq!(owners(&script), [0, 1]);
}
