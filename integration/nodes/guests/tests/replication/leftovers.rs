//! The copies on nodes that a job's record no longer names are deleted with the job or the guest.

use cluster_tests::{Lab, wait};
use guest_tests::{done, has_qemu, qm_line, run_ok};
use playground::Node;

use super::{
    copies::{destroy, files, wait_for_files},
    fixture::{self, Replicated},
};

/// Begins a move of the replica that is too slow to end.
async fn begin_move(primary: &Node, vmid: &str, target: &Node) {
    let job = format!("{vmid}-0");
    run_ok(primary, "pvesr", &["update", &job, "--rate", "0.001", "--target", target.name()]).await;
    wait_for_files(target, vmid, 1).await;
}

async fn a_guest_is_destroyed_after_it_got_a_disk_during_a_move(lab: &Lab) {
    let Replicated { primary, replica: former, vmid } = Replicated::start(lab, "100").await;
    begin_move(primary, vmid, lab.node(3)).await;
    done(primary, &["stop", vmid]).await;
    qm_line(primary, "set 100 --virtio1 local:0.004,format=raw").await;
    done(primary, &["start", vmid]).await;
    fixture::wait_for_record(primary, vmid, "it has no complete copy", |it| it.complete_copy().is_none())
        .await;
    assert_eq!(files(former, vmid).len(), 1);

    destroy(primary, vmid).await;
    for node in lab.all() {
        wait_for_files(node, vmid, 0).await;
    }
}

async fn a_job_is_deleted_while_the_node_with_its_abandoned_copy_is_offline(lab: &Lab) {
    let Replicated { primary, replica, vmid } = Replicated::start(lab, "101").await;
    let abandoned = lab.node(3);
    begin_move(primary, vmid, abandoned).await;
    abandoned.kill(None).await.expect("it is killed");
    lab.settled(&[primary, replica]).await;
    run_ok(primary, "pvesr", &["update", "101-0", "--target", replica.name()]).await;
    let foreign = fixture::disk(abandoned, vmid).with_file_name("vm-101-disk-9.raw");
    std::fs::write(&foreign, [7; 512]).expect("our directory");

    run_ok(primary, "pvesr", &["delete", "101-0"]).await;
    wait::until("the job has ended", async || match fixture::find_record(primary, vmid).await {
        None => Ok(()),
        Some(record) => Err(format!("{record:?}")),
    })
    .await;
    assert_eq!([replica, abandoned].map(|node| files(node, vmid).len()), [0, 2]);
    abandoned.start().await.expect("it boots");
    wait_for_files(abandoned, vmid, 1).await;
    assert_eq!(std::fs::read(&foreign).expect("it is not the job's"), [7; 512]);
    fixture::writes(primary, vmid).await;
    fixture::assert_has_acknowledged(primary, primary, vmid);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_copy_outlives_its_job() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    a_guest_is_destroyed_after_it_got_a_disk_during_a_move(&lab).await;
    a_job_is_deleted_while_the_node_with_its_abandoned_copy_is_offline(&lab).await;
}
