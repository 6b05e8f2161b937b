//! The replica is the only good copy: after a power failure of all nodes, and after the primary's volume was replaced.

use std::{fs, os::unix::fs::FileExt as _};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{done, ha, has_qemu, run, run_ok};
use quorate_formats::replication::sync::State;

use super::fixture::{self, Replicated, service_shows};

async fn a_replaced_primary_is_not_copied_and_its_replica_outlives_the_job(lab: &Lab) {
    let Replicated { primary, replica, vmid } = Replicated::start(lab, "101").await;
    done(primary, &["stop", vmid]).await;
    let (disk, copy) = (fixture::disk(primary, vmid), fixture::disk(replica, vmid));
    let (data, blank) = (fs::read(&copy).expect("the copy exists"), disk.with_extension("new"));
    fs::write(&blank, vec![0; data.len()]).expect("our file");
    fs::rename(&blank, &disk).expect("our file");

    let moved = run(primary, "qm", &["migrate", vmid, lab.node(3).name()]).await;
    assert!(!moved.ok && moved.err.contains("its volumes were recreated"), "{moved:?}");
    run_ok(primary, "pvesr", &["delete", "101-0"]).await;
    wait::until("the job has ended", async || match fixture::find_record(primary, vmid).await {
        None => Ok(()),
        Some(record) => Err(format!("{record:?}")),
    })
    .await;
    assert!(fs::read(&copy).expect("the replica was kept") == data);
}

async fn a_change_of_a_stopped_vms_disk_reaches_the_replica_and_one_of_the_replica_is_undone(lab: &Lab) {
    const OFFSET: usize = 8 << 20;
    let Replicated { primary, replica, vmid } = Replicated::start(lab, "102").await;
    for (edited, text) in [(primary, b"repaired"), (replica, b"mistaken")] {
        done(primary, &["stop", vmid]).await;
        let witness = edited.root().replication_dir(vmid.parse().expect("a VMID")).join("sync/witness.json");
        wait::until("the copy is idle", async || witness.exists().then_some(()).ok_or("no witness")).await;
        let image = fs::OpenOptions::new().write(true).open(fixture::disk(edited, vmid));
        image.and_then(|image| image.write_all_at(text, OFFSET as u64)).expect("our file");
        done(primary, &["start", vmid]).await;
        fixture::wait_for(primary, vmid, State::Current).await;
        fixture::assert_equal(primary, replica, vmid).await;
        let copy = fs::read(fixture::disk(replica, vmid)).expect("the copy exists");
        assert!(copy[OFFSET..].starts_with(b"repaired"));
    }
    done(primary, &["stop", vmid]).await;

    let separated = run(primary, "pvecm", &["separate", "--dry-run", "--force"]).await;
    assert!(!separated.ok && separated.err.contains("pvesr delete 102-0"), "{separated:?}");
}

/// A rebuilt cluster has the job from its backup, but neither the record nor the stamps.
async fn a_job_without_a_record_does_not_choose_between_two_copies(lab: &Lab) {
    let (named, other, vmid) = (lab.node(1), lab.node(2), "103");
    fixture::create_vm(named, vmid).await;
    let newer = fixture::disk(other, vmid);
    fs::create_dir_all(newer.parent().expect("a directory"))
        .and_then(|()| fs::write(&newer, [7; 512]))
        .expect("our file");
    let jobs = cli::done(named, &["cfg", "get", "replication.cfg"]).await;
    cli::put(
        named,
        "replication.cfg",
        &format!("{jobs}\nlocal: 103-0\n\ttarget hp2\n\tmode sync\n\tdisable 1\n"),
    )
    .await;

    let started = run(named, "qm", &["start", vmid]).await;
    assert!(!started.ok && started.err.contains("on node 'hp2' (last written at"), "{started:?}");
    run_ok(named, "pvesr", &["delete", "103-0", "--force"]).await;
    done(named, &["start", vmid]).await;
    done(named, &["stop", vmid]).await;
    assert_eq!(fs::read(&newer).expect("the other copy was kept"), [7; 512]);
}

/// The restarted config store has not heard the absent node.
async fn ha_recovers_a_guest_whose_node_does_not_return_after_a_power_failure(lab: &Lab) {
    let Replicated { primary, replica, vmid } = Replicated::start(lab, "100").await;
    let third = lab.node(3);
    ha(primary, &["add", "vm:100"]).await;
    service_shows(third, "it is protected", |it| it["replicas"][0] == replica.name()).await;
    let acknowledged = fixture::acknowledged(primary, vmid);
    for node in [primary, replica, third] {
        node.kill(None).await.expect("it is killed");
    }
    // The replica's disk is mounted late.
    let images = replica.root().as_path().join("var/lib/vz/images");
    let (mounted, unmounted) = (images.join(vmid), images.with_file_name("unmounted"));
    fs::rename(&mounted, &unmounted).expect("our directory");
    for node in [replica, third] {
        node.start().await.expect("it boots");
    }
    lab.settled(&[replica, third]).await;
    service_shows(third, "it waits for its volume", |it| {
        it["node"] == replica.name() && it.to_string().contains("a volume is missing")
    })
    .await;
    fs::rename(&unmounted, &mounted).expect("our directory");
    service_shows(third, "it runs on its replica", |it| {
        it["node"] == replica.name() && it["state"] == "started" && !it.to_string().contains("is missing")
    })
    .await;
    fixture::writes(replica, vmid).await;
    assert!(
        !acknowledged.is_empty() && acknowledged.is_subset(&fixture::blocks(&fixture::disk(replica, vmid)))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_good_copy_is_kept_and_used() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    a_replaced_primary_is_not_copied_and_its_replica_outlives_the_job(&lab).await;
    a_change_of_a_stopped_vms_disk_reaches_the_replica_and_one_of_the_replica_is_undone(&lab).await;
    a_job_without_a_record_does_not_choose_between_two_copies(&lab).await;
    ha_recovers_a_guest_whose_node_does_not_return_after_a_power_failure(&lab).await;
}
