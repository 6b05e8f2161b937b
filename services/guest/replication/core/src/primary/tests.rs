//! Exact actions for the cases that the simulation cannot reach or does not measure.

use super::*;
use crate::{
    Cause, Error, LocalCopy, Mismatch, Stamp, VolumeIdentity,
    replica::{ExportId, Offer},
};

const EXPORT: ExportId = ExportId(7);
const ATTACHED: Vm = Vm {
    run: Run::Running,
    graph: Graph::Attached(EXPORT),
    fault: None,
    bitmaps: Some(Bitmaps { generation: 1, is_rotating: false }),
};

struct Node {
    primary: Primary,
    record: Option<Record>,
    copy: LocalCopy,
    is_unchanged: bool,
    is_idle: bool,
    now: Duration,
}

fn current() -> Record {
    Record::new("hp1", "hp2", 0, 0).syncing().current()
}

impl Node {
    fn new(record: Record) -> Self {
        let stamp = Some(Stamp { generation: 1, volumes: VolumeIdentity::new() });
        let copy = LocalCopy { stamp, volumes: Some(VolumeIdentity::new()) };
        Self {
            primary: Primary::default(),
            record: Some(record),
            copy,
            is_unchanged: true,
            is_idle: false,
            now: Duration::ZERO,
        }
    }

    /// Takes the next action, and reports this outcome for it.
    fn step(&mut self, intent: Intent, vm: Option<Vm>, outcome: Outcome) -> Option<Action> {
        let action = self.primary.next(&View {
            node: "hp1",
            now: self.now,
            unix_time: self.now.as_secs(),
            record: self.record.as_ref(),
            intent,
            vm,
            open_volumes: vm.and(Some(&VolumeIdentity::new())),
            copy: &self.copy,
            is_unchanged: self.is_unchanged,
            is_idle: self.is_idle,
            saved_bitmap: None,
            is_exporting: false,
            is_suspended: false,
        })?;
        self.primary.report(self.now, &action, outcome);
        Some(action)
    }
}

#[test]
fn a_stop_needs_no_quorum_and_is_recorded_as_clean_later() {
    let mut node = Node::new(current());
    assert_eq!(node.step(Intent::Stop, Some(ATTACHED), Outcome::Done), Some(Action::Pause));
    node.record = None;
    let held = Some(Vm { run: Run::Held, ..ATTACHED });
    for expected in [Action::FlushLocal, Action::FlushReplica(EXPORT), Action::SaveBitmap, Action::Kill] {
        assert_eq!(node.step(Intent::Stop, held, Outcome::Done), Some(expected));
    }
    assert_eq!(node.step(Intent::Stop, None, Outcome::Done), None);
    node.record = Some(current());
    let clean = Record { is_clean: true, ..current().successor() };
    assert_eq!(node.step(Intent::Stop, None, Outcome::Failed), Some(Action::Commit(clean)));
    // The guest has run elsewhere and has come back meanwhile.
    node.record = Some(current().swapped().swapped());
    assert_eq!(node.step(Intent::Stop, None, Outcome::Done), None);
}

#[test]
fn a_start_repeats_its_commit_unchanged_and_recognizes_it() {
    let mut node = Node::new(current());
    let unclean = current().next_generation(Cause::UncleanStop, 0);
    for seconds in [0, 9] {
        node.now = Duration::from_secs(seconds);
        assert_eq!(node.step(Intent::Run, None, Outcome::Failed), Some(Action::Commit(unclean.clone())));
    }
    node.record = Some(unclean);
    let launch = Launch { export: None, generation: 2, loads_bitmap: false };
    assert_eq!(node.step(Intent::Run, None, Outcome::Done), Some(Action::Launch(launch)));
}

#[test]
fn a_copy_that_is_newer_than_the_record_neither_starts_nor_yields() {
    let mut node = Node::new(current());
    node.copy.stamp = node.copy.new_stamp(2);
    let error = Error::InvalidCopy { node: "hp1".into(), mismatch: Mismatch::Newer };
    assert_eq!(node.step(Intent::Run, None, Outcome::Done), Some(Action::Reject(error)));
}

#[test]
fn a_detached_vm_corrects_a_record_that_a_merge_has_reverted() {
    let detached = Some(Vm { graph: Graph::Detached, ..ATTACHED });
    let expected = Action::Commit(current().next_generation(Cause::BitmapLost, 0));
    assert_eq!(Node::new(current()).step(Intent::Run, detached, Outcome::Done), Some(expected));
}

#[test]
fn failing_resyncs_back_off_up_to_the_limit() {
    let mut node = Node::new(current().stale(Cause::ReplicaLost, 0));
    let detached = Some(Vm { graph: Graph::Detached, ..ATTACHED });
    let delays = [(); 8].map(|()| {
        assert_eq!(node.step(Intent::Run, Some(ATTACHED), Outcome::Done), Some(Action::Detach));
        let began = node.now;
        while node.step(Intent::Run, detached, Outcome::Running).is_none() {
            node.now += Duration::from_secs(1);
        }
        (node.now - began).as_secs()
    });
    assert_eq!(delays, [2, 4, 8, 16, 32, 64, 120, 120]);
}

#[test]
fn a_commit_that_was_pending_before_a_launch_permits_no_second_one() {
    let mut node = Node::new(Record { is_clean: true, ..current() });
    let started = current().successor();
    assert_eq!(node.step(Intent::Run, None, Outcome::Done), Some(Action::Commit(started.clone())));
    node.record = Some(started.clone());
    assert_eq!(node.step(Intent::Run, None, Outcome::Failed), Some(resync::open(&started)));
    let alone = started.stale(Cause::ReplicaLost, 0);
    assert_eq!(node.step(Intent::Run, None, Outcome::Failed), Some(Action::Commit(alone.clone())));
    // A VM runs and crashes before that commit arrives.
    node.step(Intent::Stop, Some(ATTACHED), Outcome::Done);
    node.record = Some(alone.clone());
    let expected = Action::Commit(alone.next_generation(Cause::UncleanStop, 0));
    assert_eq!(node.step(Intent::Run, None, Outcome::Done), Some(expected));
}

#[test]
fn each_offline_write_has_its_own_commit() {
    let mut node = Node::new(Record::new("hp1", "hp2", 0, 0));
    for _ in 0..2 {
        let Some(Action::Commit(record)) = node.step(Intent::Write, None, Outcome::Done) else {
            panic!("the write was allowed without a commit");
        };
        node.record = Some(record);
        assert_eq!(node.step(Intent::Write, None, Outcome::Done), Some(Action::AllowWrite));
        node.is_idle = false;
        assert_eq!(node.step(Intent::Stop, None, Outcome::Done), None, "the operation may still write");
        node.is_idle = true;
        assert!(matches!(node.step(Intent::Stop, None, Outcome::Failed), Some(Action::WriteStamp(_))));
    }
}

#[test]
fn a_start_does_not_attach_a_replica_without_its_stamp() {
    let mut node = Node::new(Record { is_clean: true, ..current() });
    node.step(Intent::Run, None, Outcome::Done);
    let started = current().successor();
    node.record = Some(started.clone());
    let offer = Outcome::Opened(Offer { export: EXPORT, is_stamped: false });
    assert_eq!(node.step(Intent::Run, None, offer), Some(resync::open(&started)));
    let expected = Action::Commit(started.stale(Cause::CopyReplaced, 0));
    assert_eq!(node.step(Intent::Run, None, Outcome::Done), Some(expected));
}

#[test]
fn a_stop_is_not_clean_after_a_write_that_may_have_failed_locally() {
    for fault in [Fault::Local, Fault::Unknown] {
        let mut node = Node::new(Record::new("hp1", "hp2", 0, 0).syncing());
        let failed = Some(Vm { run: Run::Held, fault: Some(fault), ..ATTACHED });
        for expected in [Action::FlushLocal, Action::Kill] {
            assert_eq!(node.step(Intent::Stop, failed, Outcome::Done), Some(expected));
        }
        assert_eq!(node.step(Intent::Stop, None, Outcome::Done), None);
    }
}

#[test]
fn a_resync_does_not_stamp_a_volume_that_was_recreated_under_the_vm() {
    let stale = current().next_generation(Cause::UncleanStop, 0);
    let mut node = Node::new(stale.clone());
    node.copy.volumes = Some([("scsi0".to_owned(), "empty".to_owned())].into());
    let bitmaps = Some(Bitmaps { generation: 2, is_rotating: false });
    let detached = Some(Vm { graph: Graph::Detached, bitmaps, ..ATTACHED });
    let stamp = Stamp { generation: 2, volumes: VolumeIdentity::new() };
    assert_eq!(node.step(Intent::Run, detached, Outcome::Done), Some(Action::WriteStamp(stamp.clone())));
    node.copy.stamp = Some(stamp);
    assert_eq!(node.step(Intent::Run, detached, Outcome::Failed), Some(resync::open(&stale)));
    // Once QEMU has exited, only the replica has the guest's data.
    let current = stale.syncing().current();
    let expected = Action::HandOver(current.swapped().next_generation(Cause::CopyReplaced, 0));
    node.record = Some(current);
    assert_eq!(node.step(Intent::Run, None, Outcome::Done), Some(expected));
}

#[test]
fn a_vm_that_was_resumed_during_its_switchover_fails_the_migration() {
    let (mut node, intent) = (Node::new(current()), Intent::Switchover { migration: 1 });
    let paused = Some(Vm { run: Run::Paused, ..ATTACHED });
    assert_eq!(node.step(intent, paused, Outcome::Done), Some(Action::FlushLocal));
    assert_eq!(node.step(intent, Some(ATTACHED), Outcome::Done), Some(Action::Reject(Error::Resumed)));
}

#[test]
fn a_copy_without_evidence_neither_starts_nor_is_given_up() {
    let stamp = Stamp { generation: 1, volumes: [("scsi0".to_owned(), "a".to_owned())].into() };
    for (stamp, mismatch) in [(Some(stamp), Mismatch::Missing), (None, Mismatch::Unstamped)] {
        let mut node = Node::new(current());
        node.copy.stamp = stamp;
        let Some(Action::HandOver(next)) = node.step(Intent::Run, None, Outcome::Failed) else {
            panic!("the guest is not offered to the replica's node");
        };
        assert_eq!((next.state, next.generation, next.is_partial), (crate::State::Current, 1, false));
        node.record = Some(current().stale(Cause::ReplicaLost, 0));
        let error = Error::InvalidCopy { node: "hp1".into(), mismatch };
        assert_eq!(node.step(Intent::Run, None, Outcome::Done), Some(Action::Reject(error)));
    }
}

#[test]
fn a_start_compares_the_copies_unless_its_own_is_provably_unchanged() {
    let clean = Record { is_clean: true, ..current() };
    let mut node = Node::new(clean.clone());
    node.is_unchanged = false;
    let expected = Action::Commit(clean.next_generation(Cause::OfflineWrite, 0));
    assert_eq!(node.step(Intent::Run, None, Outcome::Done), Some(expected));

    // The copy is changed after a start has failed, whose permission is still there.
    let (mut node, started) = (Node::new(clean), current().successor());
    assert_eq!(node.step(Intent::Run, None, Outcome::Done), Some(Action::Commit(started.clone())));
    node.record = Some(started.clone());
    assert_eq!(node.step(Intent::Run, None, Outcome::Failed), Some(resync::open(&started)));
    node.is_unchanged = false;
    let expected = Action::Commit(started.next_generation(Cause::UncleanStop, 0));
    assert_eq!(node.step(Intent::Run, None, Outcome::Done), Some(expected));
}
