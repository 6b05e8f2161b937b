//! Each mutation breaks one rule, in the simulated driver or its environment. The checker must catch it.

use replication_core::{State, promotion::QuorumRule};

use crate::{
    checker::Violation::{self, *},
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

const SEEDS: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutation {
    /// QEMU acknowledges a write that has failed on the replica, as its write-blocking mirror does.
    AcknowledgeOneCopy,
    /// The driver reports the clean-stop flag after a crash.
    AssumeClean,
    /// An offline operation does not wait for its commit.
    WriteBeforeCommit,
    /// The driver takes a commit that has timed out for committed.
    TrustTimeout,
    /// HA's takeover does not require the record to be unchanged.
    TakeOverUnchecked,
    /// The export of a promoted replica keeps running.
    KeepExport,
    /// A resync copies no block of the bitmap.
    SkipCopy,
    /// The replica is never flushed.
    SkipFlush,
    /// The copy reads from the local node, beside the guest's writes.
    CopyBelowQuorum,
    /// A rotation clears both bitmaps.
    ClearBitmap,
    /// An export that has died is restarted with its key.
    ReuseKey,
    /// A replaced volume gets a matching stamp.
    IgnoreStamp,
    /// The config store lets any node with the QDevice's vote commit.
    TrustVote,
    /// A VM keeps running after its node's lease has expired.
    NoGuard,
    /// The driver ignores the watchdog.
    NoYank,
    /// Every attach fails.
    NeverAttach,
    /// A catch-up misses the writes of other programs.
    IgnoreWitness,
    /// A catch-up does not wait for an offline operation.
    IgnoreOperation,
    /// A catch-up does not flush the primary's volume.
    SkipSettle,
    /// A change of a disk ends the replication without suspending the replica first.
    RetireAtOnce,
    /// A VM whose replication begins gets an empty bitmap of the present generation.
    BeginWithBitmap,
    /// A former target deletes its copy as soon as it has lost its role.
    DeleteEarly,
    /// A forced promotion during a move uses the new replica instead of the former one.
    PromotePartial,
    /// It does not require that the primary is off.
    PromoteWhileOn,
    /// A migration to a third node does not check the stamp of the copy that it takes along.
    MoveUnchecked,
    /// A resync sends no snapshot.
    SkipReplay,
    /// A current replica does not get a snapshot's memory.
    SkipMemory,
    /// The replica takes a snapshot although a write may have reached only one copy.
    SnapshotUnsettled,
    /// A replica that becomes stale during a snapshot is resynchronized at once.
    ResyncDuringSnapshot,
    /// Snapshots are told apart by their names alone.
    IgnoreSnapshotTime,
    /// The replica serves a request about a snapshot whenever it arrives.
    TrustLateCall,
    /// The replica deletes no snapshot.
    NeverPrune,
    /// The primary lists its part of a snapshot only after it has taken it.
    ListLate,
    /// A gate lets a change pass after its timeout, without a commit.
    PassOnTimeout,
    /// It does so only while the replica is syncing.
    PassWhileSyncing,
    /// A resync does not send the state disk.
    SkipStates,
    /// The replica writes each state that it receives during an export.
    IgnoreStateOrder,
}

/// The primary dies, and stays away until HA has had its chance.
const FAILOVER: Command = Inject(PowerLoss, Primary, 3 * LONG);

/// Requires that the mutation causes each violation, in a run that passes without it.
fn assert_caught(mutation: Mutation, script: &[Command], violations: &[Violation]) {
    assert_caught_with(None, mutation, script, violations);
}

fn assert_caught_with(
    state_disk: Option<Device>,
    mutation: Mutation,
    script: &[Command],
    violations: &[Violation],
) {
    let prepare = |seed| {
        let delay = [Wait(seed as u32 % 10)];
        Run::after(
            World { state_disk, ..World::new(QuorumRule::FfSplit, seed) },
            &[],
            &[&delay, script].concat(),
        )
    };
    for violation in violations {
        let seed = (0..SEEDS).find(|seed| {
            let mut run = prepare(*seed);
            (run.world.mutation, run.world.checker.only) = (Some(mutation), Some(*violation));
            run.finish().is_some()
        });
        let seed = seed.unwrap_or_else(|| panic!("{mutation:?} does not cause {violation:?}"));
        prepare(seed).verify(format_args!("seed {seed} without {mutation:?}"));
    }
}

#[test]
fn invariant_1_a_current_copy_has_every_write() {
    let script = [Inject(KillDaemon, Primary, LONG), Inject(KillExport, Replica, 1), Wait(8), FAILOVER];
    assert_caught(Mutation::AcknowledgeOneCopy, &script, &[CopiesDiffer, LostWrite]);
    assert_caught(Mutation::AssumeClean, &[Inject(PowerLoss, Primary, SHORT)], &[CopiesDiffer]);
    assert_caught(Mutation::WriteBeforeCommit, &[Stop, Wait(2), Write], &[CopiesDiffer]);
}

#[test]
fn invariant_2_the_vm_continues_alone_only_after_a_commit() {
    let script = [
        Inject(DelayCommits, Primary, 2 * LONG),
        Inject(KillExport, Replica, 1),
        Inject(KillDaemon, Replica, 16),
        Wait(12),
        FAILOVER,
    ];
    assert_caught(Mutation::TrustTimeout, &script, &[AloneWhileCurrent, LostWrite]);
}

#[test]
fn invariant_3_only_a_current_replica_is_promoted_and_its_export_ends() {
    let [stale, takeover] = [Primary, Replica].map(|role| Inject(DelayCommits, role, LONG));
    let script = [stale, takeover, Inject(KillExport, Replica, 1), Wait(3), FAILOVER];
    assert_caught(Mutation::TakeOverUnchecked, &script, &[StalePromoted]);
    let script = [Inject(HangExport, Replica, 2 * LONG), Wait(2), FAILOVER];
    assert_caught(Mutation::KeepExport, &script, &[ExportAlive, LostWrite]);
}

#[test]
fn invariant_4_current_follows_a_complete_copy() {
    let outage = [Inject(PowerLoss, Replica, 8), Await(State::Stale), Await(State::Current)];
    for mutation in
        [Mutation::SkipCopy, Mutation::SkipFlush, Mutation::CopyBelowQuorum, Mutation::ClearBitmap]
    {
        assert_caught(mutation, &outage, &[CurrentTooEarly]);
    }
    assert_caught(Mutation::SkipCopy, &[&outage[..], &[FAILOVER]].concat(), &[LostWrite]);
}

#[test]
fn invariant_5_an_export_is_never_reused() {
    let script = [Inject(PowerLoss, Replica, SHORT), Wait(12), FAILOVER];
    assert_caught(Mutation::ReuseKey, &script, &[ExportReused, LostWrite]);
}

#[test]
fn invariant_6_a_replaced_copy_is_not_trusted() {
    for (kind, role) in [(ReplaceVolume, Primary), (RevertVolume, Primary), (ReplaceVolume, Replica)] {
        let script = [Stop, Wait(2), Inject(kind, role, SHORT), Wait(4), Start, Wait(8), FAILOVER];
        assert_caught(Mutation::IgnoreStamp, &script, &[LostWrite, ReplacedCopyUsed]);
    }
}

#[test]
fn invariant_7_a_lone_node_does_not_act_on_an_outdated_record() {
    let script = [Inject(PowerLoss, Replica, LONG), Await(State::Stale), Wait(8), FAILOVER];
    assert_caught(Mutation::TrustVote, &script, &[OutdatedRecord, LostWrite]);
}

#[test]
fn invariant_6_a_late_mount_or_a_migration_does_not_hide_a_replacement() {
    let script = [Inject(LateMount, Replica, LONG), Wait(LONG - 2), Stop, Wait(4), FAILOVER];
    assert_caught(Mutation::IgnoreStamp, &script, &[LostWrite, ReplacedCopyUsed]);
    let script =
        [Stop, Wait(2), Inject(ReplaceVolume, Primary, SHORT), Wait(4), Inject(Relocate, Primary, 1)];
    assert_caught(Mutation::MoveUnchecked, &script, &[LostWrite, ReplacedCopyUsed]);
}

#[test]
fn invariant_8_a_rollback_after_a_failover_gives_the_content_of_the_snapshot() {
    let (absent, stale, current) =
        (Inject(Maintenance, Replica, LONG), Await(State::Stale), Await(State::Current));
    let (take, delete) = (Snapshot(0), DeleteSnapshot(0));
    let crash = [Inject(KillDaemon, Primary, 2), Inject(KillQemu, Primary, 1), Stop, Wait(4), take];
    let cases: [(_, &[_]); 6] = [
        (Mutation::SkipReplay, &[absent, stale, take, current]),
        (Mutation::SkipMemory, &[take]),
        (Mutation::SnapshotUnsettled, &crash),
        (
            Mutation::ResyncDuringSnapshot,
            &[
                Inject(ChangeSnapshot, Primary, 1),
                Wait(3),
                Inject(Retarget, Primary, 1),
                Inject(SlowSnapshot, Primary, 12),
                Wait(16),
                current,
            ],
        ),
        (
            Mutation::IgnoreSnapshotTime,
            &[
                Stop,
                Wait(2),
                take,
                absent,
                Start,
                stale,
                Wait(4),
                Stop,
                Wait(2),
                Inject(CutData, Replica, 16),
                delete,
                take,
                current,
            ],
        ),
        (Mutation::TrustLateCall, &[Inject(DelayCalls, Primary, 4), take, current, Wait(LONG)]),
    ];
    for (mutation, script) in cases {
        let script = [script, &[FAILOVER, Wait(LONG), Stop, RollBack(0)]].concat();
        assert_caught(mutation, &script, &[SnapshotDiffers, WrongRollback]);
    }
}

#[test]
fn a_snapshot_that_is_deleted_or_incomplete_leaves_the_replica() {
    assert_caught(Mutation::NeverPrune, &[Snapshot(0), DeleteSnapshot(0)], &[NoRecovery]);
    assert_caught(
        Mutation::ListLate,
        &[Inject(ChangeSnapshot, Primary, 1), Wait(2), FAILOVER],
        &[NoRecovery],
    );
}

#[test]
fn invariant_9_an_acknowledged_change_of_a_state_survives_a_failover() {
    let (lose_replica, silent) = (Inject(KillExport, Replica, 1), Inject(KillDaemon, Replica, LONG));
    let late_commit = Inject(DelayCommits, Primary, 24);
    let cases: [(_, &[_]); 4] = [
        (Mutation::PassOnTimeout, &[silent, Wait(20)]),
        (
            Mutation::PassWhileSyncing,
            &[lose_replica, Await(State::Syncing), late_commit, Wait(3), silent, Await(State::Current)],
        ),
        (Mutation::SkipStates, &[Inject(PowerLoss, Replica, 16), Await(State::Stale), Await(State::Current)]),
        (Mutation::IgnoreStateOrder, &[Inject(DelayCalls, Primary, 8), Wait(20)]),
    ];
    for (mutation, script) in cases {
        for device in [Device::Flash, Device::Tpm] {
            assert_caught_with(
                Some(device),
                mutation,
                &[script, &[FAILOVER]].concat(),
                &[StateDiffers, LostState],
            );
        }
    }
}

#[test]
fn a_catch_up_ends_with_identical_and_durable_copies() {
    let (absent, current) = (Inject(Maintenance, Replica, 12), Await(State::Current));
    let foreign = [Stop, Write, Await(State::Syncing), Wait(1), Inject(ForeignWrite, Primary, 1), current];
    assert_caught(Mutation::IgnoreWitness, &foreign, &[CurrentTooEarly]);
    assert_caught(Mutation::IgnoreOperation, &[Stop, Write, current], &[CopiesDiffer]);
    let crash =
        [absent, Wait(8), Inject(KillDaemon, Primary, 4), Inject(KillQemu, Primary, 1), Stop, current];
    assert_caught(Mutation::SkipSettle, &crash, &[CopiesDiffer]);
}

#[test]
fn a_vm_runs_without_replication_only_while_its_replica_is_stale() {
    let script = [Inject(ChangeDisk, Primary, 1), Wait(4)];
    assert_caught(Mutation::RetireAtOnce, &script, &[AloneWhileCurrent]);
    assert_caught(Mutation::BeginWithBitmap, &script, &[CurrentTooEarly]);
}

#[test]
fn a_former_target_keeps_its_copy_until_the_new_one_is_current() {
    assert_caught(Mutation::DeleteEarly, &[Inject(Retarget, Primary, 1)], &[FormerCopyDeleted]);
}

#[test]
fn only_the_former_copy_is_promoted_during_a_move_and_only_while_the_primary_is_off() {
    let script = |fault| {
        let (slow, retarget) = (Inject(Maintenance, Replica, LONG), Inject(Retarget, Primary, 1));
        [slow, retarget, Wait(8), Inject(fault, Primary, LONG), PromoteFormer, Wait(LONG + 4), Discard]
    };
    assert_caught(Mutation::PromotePartial, &script(PowerLoss), &[LostWrite]);
    assert_caught(Mutation::PromoteWhileOn, &script(Isolate), &[RunsTwice]);
}

#[test]
fn the_guest_never_runs_twice() {
    let script = [Inject(KillDaemon, Primary, 2 * LONG), Inject(Isolate, Primary, 2 * LONG)];
    assert_caught(Mutation::NoGuard, &script, &[RunsTwice]);
}

#[test]
fn the_guest_continues_and_is_protected_again() {
    assert_caught(Mutation::NoYank, &[Inject(HangExport, Replica, LONG)], &[LongPause]);
    assert_caught(Mutation::NeverAttach, &[Inject(KillExport, Replica, 1)], &[NoRecovery]);
}
