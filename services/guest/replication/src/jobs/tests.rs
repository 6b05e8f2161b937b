//! Tests of the changes of jobs, of their status and of their findings.

use guestd_registry::testing::{self, FakeStore};
use quorate_client::Transaction;
use quorate_daemon::findings::Severity;
use quorate_formats::{
    guest::VmConfig,
    replication::{
        self, Selection,
        promotion::{Cluster, QuorumRule},
        scheduled::{JobState, Record as ScheduledRecord, Replica},
        sync::{Cause, Record as SyncRecord, State},
    },
};
use quorate_proto::guest::v1::{
    ConfigEntry, DeleteReplicationJobRequest, ReplicationJob, ReplicationState, SetReplicationJobRequest,
};

use super::{
    edit::{Change, Records},
    status::{Context, Guest},
    *,
};
use crate::store::Stored;

const SYNC: &str = "local: 100-0\n\ttarget hp2\n\tmode sync\n";
const SCHEDULED: &str = "local: 100-0\n\ttarget hp2\n";
const DISK: &str = "lvm:vm-100-disk-0";
const HOUR: u64 = 3600;

fn id() -> JobId {
    "100-0".parse().unwrap()
}

fn new_record() -> SyncRecord {
    SyncRecord { volumes: [DISK.to_owned()].into(), ..SyncRecord::new("hp1", "hp2", 0, 10) }
}

fn current() -> SyncRecord {
    new_record().syncing().current()
}

fn with_sync(value: SyncRecord) -> Records {
    Records { sync: Some(Stored { value, version: 7 }), scheduled: None }
}

fn replicated_at(time: u64) -> ScheduledRecord {
    let mut state = JobState::new("hp2");
    state.succeed(Replica { snapshot: id().snapshot(time), time, volumes: [DISK.to_owned()].into() }, 1500);
    ScheduledRecord { jobs: [(0, state)].into(), ..ScheduledRecord::new("hp1") }
}

fn with_scheduled(value: ScheduledRecord) -> Records {
    Records { sync: None, scheduled: Some(Stored { value, version: 7 }) }
}

fn reason(error: Error) -> String {
    quorate_daemon::status::reason(&error.into()).unwrap().reason
}

/// Applies `KEY=VALUE;...` to job 100-0 of a guest on hp1, and returns the file.
fn set(file: &str, add: bool, entries: &str, records: &Records) -> Result<(String, Change), Error> {
    let pairs = entries.split(';').filter_map(|pair| pair.split_once('='));
    let entries = pairs.map(|(key, value)| ConfigEntry { key: key.into(), value: value.into() }).collect();
    let request = SetReplicationJobRequest { vmid: 100, number: Some(0), entries, add, ..Default::default() };
    let mut config = Config::parse(file.as_bytes()).unwrap();
    let id = edit::choose_id(&config, id().vmid, &request)?;
    let change = edit::apply(&mut config, id, &request, "hp1", records)?;
    Ok((config.to_string(), change))
}

fn status_of(file: &str, records: Records, is_target_online: bool) -> (replication::Job, ReplicationJob) {
    let definition = find(&Config::parse(file.as_bytes()).unwrap(), id()).unwrap();
    let config = VmConfig::parse(format!("scsi0: {DISK}\n").as_bytes()).unwrap();
    let guest = Guest {
        node: "hp1".into(),
        kind: quorate_types::GuestKind::Vm,
        selection: Selection::of(id().vmid, &config, |_| false),
        records,
    };
    let cluster = Cluster { rule: QuorumRule::Majority, is_overridden: false };
    let nodes = [("hp1".to_owned(), true), ("hp2".to_owned(), is_target_online)].into();
    let status = status::recorded(&definition, &guest, &Context { cluster, nodes });
    (definition.job.unwrap(), status)
}

#[test]
fn a_rejected_change_has_its_reason() {
    let (none, sync) = (Records::default(), with_sync(current()));
    let removing = format!("{SCHEDULED}\tremove_job full\n");
    for (file, add, entries, records, expected) in [
        (SYNC, true, "target=hp3", &sync, "REPLICATION_JOB_EXISTS"),
        ("", false, "rate=1", &none, "REPLICATION_JOB_UNKNOWN"),
        ("", true, "rate=1", &none, "REPLICATION_JOB_INVALID"),
        ("", true, "target=hp1", &none, "REPLICATION_JOB_INVALID"),
        ("", true, "target=hp2;rate=fast", &none, "REPLICATION_JOB_INVALID"),
        ("", true, "target=hp2;schedule=*/5\n\tmode sync", &none, "REPLICATION_JOB_INVALID"),
        ("", true, "target=hp2;remove_job=full", &none, "REPLICATION_JOB_INVALID"),
        ("", true, "target=hp2", &sync, "REPLICATION_BUSY"),
        ("", true, "target=hp3", &with_scheduled(replicated_at(0)), "REPLICATION_BUSY"),
        (SYNC, false, "target=hp1", &sync, "REPLICATION_JOB_INVALID"),
        (SCHEDULED, false, "target=hp3", &with_scheduled(replicated_at(0)), "REPLICATION_JOB_INVALID"),
        (SYNC, false, "mode=", &sync, "REPLICATION_JOB_INVALID"),
        (&removing, false, "disable=", &none, "REPLICATION_BUSY"),
    ] {
        assert_eq!(reason(set(file, add, entries, records).unwrap_err()), expected, "{file}{entries}");
    }
}

#[test]
fn only_another_node_is_a_new_target_of_a_synchronous_job() {
    for (entries, target, retargets) in
        [("target=hp3", "hp3", true), ("target=hp2", "hp2", false), ("rate=1", "hp2", false)]
    {
        let (_, change) = set(SYNC, false, entries, &with_sync(current())).unwrap();
        assert_eq!((change.job.target.as_str(), change.retargets), (target, retargets), "{entries}");
    }
}

#[test]
fn a_change_keeps_the_rest_of_the_file_and_takes_the_nodes_from_the_record() {
    // HA has moved the guest from hp2, and the job does not say so yet.
    let file = "# kept\nlocal: 100-0\n\ttarget hp1\n\tsource hp2\n\tmode sync\n";
    let (text, change) = set(file, false, "comment=a\nb", &with_sync(current())).unwrap();
    assert_eq!(text, "# kept\nlocal: 100-0\n\ttarget hp2\n\tsource hp1\n\tmode sync\n\tcomment a%0Ab\n");
    assert!(!change.begins && !change.resumes);
}

#[test]
fn only_a_new_or_converted_job_gets_a_new_record() {
    let records = with_scheduled(replicated_at(0));
    let (_, change) = set(SCHEDULED, false, "mode=sync", &records).unwrap();
    assert!(change.begins);
    assert_eq!(
        edit::inherited_volumes(&change.job, "hp1", &records, false).unwrap(),
        [DISK.to_owned()].into()
    );
    let taken_over = with_scheduled(replicated_at(0).taken_over("hp2"));
    assert_eq!(
        reason(edit::inherited_volumes(&change.job, "hp2", &taken_over, false).unwrap_err()),
        "REPLICATION_BUSY"
    );
    // Only the guest's node can tell whether a job that was written by hand names the newest copy.
    let (_, change) = set(&format!("{SYNC}\tdisable 1\n"), false, "disable=", &Records::default()).unwrap();
    assert!(!change.begins && change.resumes);
}

#[test]
fn disabling_makes_the_replica_stale_and_discarding_starts_a_generation() {
    let records = with_sync(current());
    let disabled = set(SYNC, false, "disable=1", &records).unwrap().1.job;
    let next = edit::next_record(&disabled, &records, false, 20).unwrap().unwrap();
    assert_eq!((next.value, next.version), (current().stale(Cause::Planned, 20), 7));

    let job = set(SYNC, false, "", &records).unwrap().1.job;
    assert!(edit::next_record(&job, &records, false, 20).unwrap().is_none());
    assert!(edit::next_record(&job, &records, true, 20).is_err());
    let diverged = SyncRecord { is_diverged: true, ..current().stale(Cause::Forced, 15) };
    let next = edit::next_record(&job, &with_sync(diverged.clone()), true, 20).unwrap().unwrap().value;
    assert_eq!((next.is_diverged, next.generation), (false, diverged.generation + 1));
}

#[tokio::test]
async fn a_deletion_withdraws_only_that_jobs_replica_and_force_removes_a_damaged_record() {
    let configd = FakeStore::default();
    let (_root, registry) = testing::registry("hp3", &configd);
    let path = replication::path(Mode::Sync, id().vmid);
    configd.put("nodes/hp1/qemu-server/100.conf", format!("scsi0: {DISK}\n"));
    configd.put(REPLICATION_CFG, format!("{SYNC}\nlocal: 100-1\n\ttarget hp3\n\tmode sync\n"));
    configd.put(&path, current().print());
    let state = || SyncRecord::parse("", &configd.content(&path).unwrap()).unwrap().state;
    let delete = async |number, force| {
        delete::delete(&registry, &DeleteReplicationJobRequest { vmid: 100, number, keep: false, force })
            .await
    };

    assert!(!delete(1, false).await.unwrap().pending);
    assert_eq!(state(), State::Current);
    assert!(delete(0, false).await.unwrap().pending);
    assert_eq!(state(), State::Stale);
    assert!(configd.text(REPLICATION_CFG).unwrap().contains("\tremove_job full\n"));

    configd.put(&path, "{");
    assert_eq!(reason(delete(0, false).await.unwrap_err()), "REPLICATION_RECORD_INVALID");
    assert!(!delete(0, true).await.unwrap().pending);
    assert_eq!((configd.text(&path), configd.text(REPLICATION_CFG).unwrap().trim()), (None, ""));
    assert_eq!(reason(delete(0, true).await.unwrap_err()), "REPLICATION_JOB_UNKNOWN");
}

#[tokio::test]
async fn a_vmid_is_released_without_its_jobs_and_records() {
    let configd = FakeStore::default();
    let (_root, registry) = testing::registry("hp1", &configd);
    let (path, other) = (replication::path(Mode::Sync, id().vmid), "local: 101-0\n\ttarget hp2\n");
    configd.put(REPLICATION_CFG, format!("{SYNC}\n{other}"));
    configd.put(&path, current().print());
    let mut transaction = Transaction::default();
    delete::forget_guest(&registry, id().vmid, &mut transaction).await.unwrap();
    registry.store.transact(transaction).await.unwrap();
    assert_eq!((configd.text(&path), configd.text(REPLICATION_CFG).unwrap().trim()), (None, other.trim()));
}

#[test]
fn a_synchronous_job_is_a_finding_unless_ha_could_use_its_replica() {
    let finding = |record: SyncRecord, is_online, is_running| {
        let (job, status) = status_of(SYNC, with_sync(record), is_online);
        let finding = findings::of_job(&job, &status, is_running, 100);
        assert_eq!(finding.is_none(), status.recoverable);
        (status.state(), finding)
    };
    assert_eq!(finding(current(), true, true), (ReplicationState::Current, None));
    assert!(finding(current(), false, false).1.unwrap().reason.ends_with("node 'hp2' is offline"));
    assert_eq!(finding(new_record().syncing(), true, true).1.unwrap().severity(), Severity::Info);

    let (state, stopped) = finding(new_record(), true, false);
    assert_eq!(state, ReplicationState::Pending);
    assert!(stopped.unwrap().way_out.ends_with("run 'qm start 100'"));

    let (state, lost) = finding(current().stale(Cause::ReplicaLost, 60), false, true);
    let lost = lost.unwrap();
    assert_eq!((state, lost.severity()), (ReplicationState::Stale, Severity::Warning));
    assert!(lost.reason.ends_with("since 1970-01-01T00:01:00Z: the replica failed or became unreachable"));
}

#[test]
fn a_scheduled_job_is_a_finding_when_it_fails_or_is_overdue() {
    let reason_at = |record: ScheduledRecord, now: u64| {
        let (job, status) = status_of(SCHEDULED, with_scheduled(record), true);
        assert!(status.recoverable);
        findings::of_job(&job, &status, true, now.try_into().unwrap()).map(|finding| finding.reason)
    };
    assert_eq!(reason_at(replicated_at(HOUR), HOUR + 20 * 60), None);
    let overdue = "replication job 100-0 is overdue; the replica on node 'hp2' is from 1970-01-01T01:00:00Z";
    assert_eq!(reason_at(replicated_at(HOUR), 2 * HOUR).unwrap(), overdue);
    let mut failed = replicated_at(HOUR);
    failed.jobs.get_mut(&0).unwrap().fail(HOUR + 900, 10, "out of space");
    assert!(reason_at(failed, HOUR + 901).unwrap().contains("has failed: out of space; the replica"));
}
