//! `replication.cfg`, the selection of volumes, and the record of scheduled jobs.

use proptest::prelude::*;
use quorate_formats::{
    datacenter::DatacenterConfig,
    guest::VmConfig,
    replication::{
        self, Config, JobId, Mode, Removal, Selection,
        promotion::Rejection,
        scheduled::{JobState, Record, Replica},
    },
    settings::{Finding, check_file},
};
use quorate_types::Vmid;

use crate::syntax::seeded;

const DISK: &str = "scsi0: zfs:vm-100-disk-0\n";

fn id(text: &str) -> JobId {
    text.parse().expect("a valid ID")
}

fn vmid() -> Vmid {
    id("100-0").vmid
}

/// `;` begins a setting, and `|` a job.
fn config(text: &str) -> Config {
    Config::parse(format!("local: {}\n", text.replace(';', "\n\t").replace('|', "\n\nlocal: ")).as_bytes())
        .expect("a valid file")
}

fn select(text: &str) -> Selection {
    Selection::of(vmid(), &VmConfig::parse(text.as_bytes()).expect("a valid config"), |storage| {
        storage == "nfs"
    })
}

fn replica(job: &str, time: u64) -> Replica {
    Replica { snapshot: id(job).snapshot(time), time, volumes: ["zfs:vm-100-disk-0".to_owned()].into() }
}

/// A guest on hp1 with replicas on hp2 and hp3.
fn record() -> Record {
    let mut record = Record::new("hp1");
    for (number, target, time) in [(0, "hp2", 1000), (1, "hp3", 1100)] {
        let state = record.jobs.entry(number).or_insert_with(|| JobState::new(target));
        state.succeed(replica(&format!("100-{number}"), time), 250);
    }
    record
}

#[test]
fn a_job_as_proxmox_ve_writes_it_is_read() {
    let jobs = config(
        "100-0;comment a%3A b;target hp2;rate 1.5;source hp1|101-7;target hp1;disable;remove_job full",
    )
    .jobs();
    let [first, second] = &jobs[..] else { panic!("{jobs:?}") };
    assert_eq!((first.mode, &*first.schedule_text, &*first.comment), (Mode::Scheduled, "*/15", "a: b"));
    assert_eq!((first.bytes_per_second, first.is_active()), (Some(1_500_000), true));
    assert_eq!(["hp1", "hp2", "hp3"].map(|owner| first.target_from(owner)), ["hp2", "hp1", "hp2"].map(Some));
    assert_eq!(
        (second.is_disabled, second.removal, second.target_from("hp1")),
        (true, Some(Removal::Full), None)
    );
}

#[test]
fn an_invalid_job_names_its_fault_and_leaves_the_others_alone() {
    for (job, expected) in [
        ("100-1", "'target' is missing"),
        ("99-0;target hp3", "expected VMID-NUMBER"),
        ("100-1;target hp3;schedule 25:00", "schedule"),
        ("100-1;target hp3;rate 0", "rate"),
        ("100-1;target hp3;mode fast", "mode"),
        ("100-0;target hp3", "already used"),
        ("100-1;target hp2", "job 100-0 already replicates"),
        ("100-1;target hp3;mode sync", "only job"),
    ] {
        let file = config(&format!("100-0;target hp2|{job}|101-0;target hp2;mode sync"));
        let error = file.definitions().remove(1).job.unwrap_err();
        assert!(error.contains(expected), "{job}: {error}");
        assert_eq!(file.jobs().iter().map(|job| job.id).collect::<Vec<_>>(), [id("100-0"), id("101-0")]);
    }
}

#[test]
fn an_edit_keeps_comments_and_unknown_keys_and_never_invalidates_a_job() {
    let text = "# DR\nlocal: 100-0\n\ttarget hp2\n\tfuture 1\n\nlocal: 100-1\n\ttarget hp3\n";
    let mut file = Config::parse(text.as_bytes()).unwrap();
    for entry in [("mode", "sync"), ("target", "hp3"), ("target", ""), ("rate", "x"), ("a\nb", "1")] {
        file.set(id("100-0"), [entry]).unwrap_err();
    }
    assert_eq!(file.to_string(), text);
    assert_eq!(file.set(id("100-0"), [("comment", "a\nb")]).unwrap().comment, "a\nb");
    file.set(id("101-0"), [("target", "hp2"), ("mode", "sync")]).unwrap();
    assert!(file.follow(id("100-0"), "hp2", "hp1") && !file.follow(id("100-0"), "hp2", "hp1"));
    assert!(file.rename_node("hp2", "b") && file.remove_synchronous() && file.remove(id("100-1")));
    assert_eq!(
        file.to_string(),
        "# DR\nlocal: 100-0\n\ttarget hp1\n\tfuture 1\n\tcomment a%0Ab\n\tsource b\n"
    );
    assert!(file.remove_guest(vmid()) && !file.contains(id("100-0")));
}

#[test]
fn snapshot_names_and_paths_are_parsed_back() {
    assert_eq!(JobId::of_snapshot("__replicate_100-0_1700000000__"), Some((id("100-0"), 1_700_000_000)));
    for other in ["daily", "__replicate_100-0_+1__", "__replicate_100-0_1", "__migration__"] {
        assert_eq!(JobId::of_snapshot(other), None, "{other}");
    }
    assert_eq!(replication::parse_path("priv/quorate/replication/sync/100.json"), Some((Mode::Sync, vmid())));
    assert_eq!(replication::parse_path("priv/quorate/jobs/100.json"), None);
}

#[test]
fn replication_uses_the_migration_network_unless_it_has_its_own() {
    let network = |text: &str| {
        DatacenterConfig::parse(text).replication_network().map(|it| it.map(|it| it.to_string()))
    };
    let migration = "migration: secure,network=10.1.0.0/16\n";
    assert_eq!((network(""), network(migration)), (Ok(None), Ok(Some("10.1.0.0/16".to_owned()))));
    let both = format!("{migration}replication: secure,network=10.2.0.0/16\n");
    assert_eq!(network(&both), Ok(Some("10.2.0.0/16".to_owned())));
    network("replication: secure,network=x\n").unwrap_err();
}

#[test]
fn local_volumes_are_selected_once_unless_they_opt_out() {
    let selection = select(
        "efidisk0: zfs:vm-100-disk-0\nide0: zfs:vm-100-cloudinit,media=cdrom\nide2: local:iso/a.iso,media=cdrom\n\
         scsi0: zfs:vm-100-disk-1\nscsi1: zfs:vm-100-disk-2,replicate=0\nscsi2: nfs:100/vm-100-disk-0.raw\n\
         scsi3: /dev/sdb\nscsi4: /dev/sdc,shared=1\nscsi5: zfs:vm-101-disk-0\nunused0: zfs:vm-100-disk-3\n\
         unused1: zfs:vm-100-disk-4\n\n[PENDING]\nscsi6: zfs:vm-100-disk-4\n\n\
         [old]\nscsi0: zfs:vm-100-disk-1\nscsi1: zfs:vm-100-disk-2\nvmstate: zfs:vm-100-state-old\n",
    );
    let found: Vec<_> = selection.volumes.iter().map(|it| (it.key.as_str(), it.is_required)).collect();
    let expected = [
        ("efidisk0", true),
        ("scsi0", true),
        ("pending.scsi6", true),
        ("unused0", false),
        ("old.vmstate", false),
    ];
    assert_eq!(found, expected);
    let keys = [&selection.excluded, &selection.unsupported]
        .map(|list| list.iter().map(|it| it.key.as_str()).collect::<Vec<_>>().join(" "));
    assert_eq!(keys, ["scsi1", "scsi3 scsi5"]);
    let container = select("mp0: /srv,mp=/srv,replicate=0\nrootfs: zfs:subvol-100-disk-0\n");
    assert_eq!((container.required().len(), container.excluded.len()), (1, 1));
}

#[test]
fn format_1_of_the_scheduled_record_is_stable_and_a_newer_one_is_rejected() {
    let stored = include_str!("data/replication-scheduled-v1.json").trim_end();
    let mut record = record();
    record.jobs.remove(&1);
    record.jobs.get_mut(&0).unwrap().fail(1900, 30, "offline");
    assert_eq!(record.print(), stored);
    assert_eq!(Record::parse("100.json", stored.as_bytes()).unwrap(), record);
    let newer = stored.replace(r#""format_version":1"#, r#""format_version":2"#);
    assert!(matches!(Record::parse("100.json", newer.as_bytes()), Err(quorate_state::Error::Newer(_))));
}

#[test]
fn a_guest_is_recovered_only_on_a_complete_replica_of_its_present_volumes() {
    let jobs = config("100-0;target hp2|100-1;target hp3;disable 1").jobs();
    let recover = |record: &Record, owner: &str, guest: &str, target: &str| {
        record.recover(owner, &select(guest), &jobs, target)
    };
    let recovery = recover(&record(), "hp1", DISK, "hp2").unwrap();
    assert_eq!(recovery.age(1600).as_secs(), 600);
    let reversed = JobState { is_diverged: true, ..JobState::new("hp1") };
    let jobs_after = [(0, reversed), (1, JobState::new("hp3"))].into();
    let expected = Record { source: "hp2".into(), jobs: jobs_after, rollback: Some(replica("100-0", 1000)) };
    assert_eq!(recovery.record, expected);

    let error =
        |owner: &str, guest: &str, target: &str| recover(&record(), owner, guest, target).unwrap_err();
    assert!(matches!(error("hp3", DISK, "hp2"), Rejection::OtherOwner { .. }));
    assert!(matches!(error("hp1", DISK, "hp3"), Rejection::Inactive { .. }));
    assert!(matches!(error("hp1", DISK, "hp4"), Rejection::NoReplica { .. }));
    assert!(matches!(error("hp1", "scsi0: zfs:vm-100-disk-1\n", "hp2"), Rejection::VolumeMissing(_)));
    assert!(matches!(
        error("hp1", "scsi0: zfs:vm-100-disk-0,replicate=0\n", "hp2"),
        Rejection::NotReplicated(_)
    ));
    assert!(matches!(recover(&expected, "hp2", DISK, "hp1"), Err(Rejection::NoReplica { .. })));
    let mut replaced = record();
    assert!(replaced.forget_volume("zfs:vm-100-disk-0"));
    assert!(matches!(recover(&replaced, "hp1", DISK, "hp2"), Err(Rejection::VolumeMissing(_))));
}

#[test]
fn after_a_shutdown_only_a_run_that_began_later_lets_ha_use_the_replica() {
    let stored = include_str!("data/replication-scheduled-v1-shutdown.json").trim_end();
    let mut record = Record::parse("100.json", stored.as_bytes()).unwrap();
    assert_eq!((record.jobs[&0].shutdown_time, &*record.print()), (Some(2000), stored));
    let jobs = config("100-0;target hp2").jobs();
    let mut recover_after = |change: &dyn Fn(&mut JobState)| {
        change(record.jobs.get_mut(&0).unwrap());
        record.recover("hp1", &select(DISK), &jobs, "hp2").map(|recovery| recovery.time)
    };
    let waits = Err(Rejection::LastRunMissing { node: "hp2".into() });
    assert_eq!(recover_after(&|state| state.fail(2001, 30, "offline")), waits);
    assert_eq!(recover_after(&|state| state.succeed(replica("100-0", 1990), 10_500)), waits);
    assert_eq!(recover_after(&|state| state.succeed(replica("100-0", 2000), 5)), waits);
    assert_eq!(recover_after(&|state| state.succeed(replica("100-0", 2001), 5)), Ok(2001));
}

#[test]
fn a_migration_reverses_the_job_to_its_target_and_keeps_the_other_replicas() {
    let moved = record().migrated("hp2", Some(replica("100-0", 2000)));
    assert_eq!((&*moved.source, &*moved.jobs[&0].target), ("hp2", "hp1"));
    assert_eq!(
        (&moved.jobs[&0].replica, &moved.jobs[&1]),
        (&Some(replica("100-0", 2000)), &record().jobs[&1])
    );
    assert_eq!(record().migrated("hp2", None).jobs[&0], JobState::new("hp1"));
    assert_eq!(record().migrated("hp4", None), Record { source: "hp4".into(), ..record() });
}

const JOB: &str = "(10[01]-[01]|x)(;(target (a|b|a b)|mode (sync|x)|rate (1|-1)|schedule (daily|x)|disable [01]|new 1)){0,3}";

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn valid_jobs_never_conflict_and_the_doctor_rejects_the_others(jobs in prop::collection::vec(JOB, 1..5)) {
        let file = config(&jobs.join("|"));
        let valid = file.jobs();
        for (index, one) in valid.iter().enumerate() {
            for other in valid[..index].iter().filter(|other| other.id.vmid == one.id.vmid) {
                prop_assert!(one.id != other.id && one.target != other.target);
                prop_assert!(one.mode == Mode::Scheduled && other.mode == Mode::Scheduled);
            }
        }
        let is_rejected = check_file("replication.cfg", file.to_string().as_bytes()).iter().any(Finding::is_rejected);
        prop_assert_eq!(is_rejected, valid.len() < jobs.len());
    }

    #[test]
    fn any_comment_survives_a_rewrite(comment in "[a-z]\\PC{0,20}") {
        let mut file = config("100-0;target b");
        file.set(id("100-0"), [("comment", comment.as_str())]).unwrap();
        let jobs = Config::parse(file.to_string().as_bytes()).unwrap().jobs();
        prop_assert_eq!(&jobs[0].comment, &comment);
    }

    #[test]
    fn a_job_id_is_printed_so_that_it_parses_to_itself(text in "[0-9+]{0,10}-?[0-9+-]{0,10}") {
        if let Ok(parsed) = text.parse::<JobId>() {
            prop_assert_eq!(parsed.to_string().parse::<JobId>(), Ok(parsed));
        }
    }
}
