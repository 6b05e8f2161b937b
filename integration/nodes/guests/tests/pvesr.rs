//! `pvesr` and the REST routes of replication: the life of a job, invalid requests, hand edits and findings.

use cluster_tests::{
    Lab,
    findings::{
        Row,
        Step::{Manual, Printed},
        examined, run, sh,
    },
    wait,
};
use guest_tests::{has_qemu, qm_line, run_ok, run_refused};
use playground::Node;
use serde_json::{Value, json};

const VM: &str = "--memory 16 --vga none --kvm 0";
const REPLICA: &str = "local:100/vm-100-disk-0.raw";

/// Node 1 has the running VM 112, and the stopped VM 110. That is a linked clone, whose first copy waits for its start.
const ROWS: &[Row<'_>] = &[
    Row {
        id: "GUEST_UNPROTECTED",
        reason: "VM 110 has no replica that HA could use since",
        node: 3,
        fault: "pvesr create-local-job 110-0 hp2 --mode sync",
        remedy: &[Printed("qm start")],
    },
    Row {
        id: "GUEST_UNPROTECTED",
        reason: "its disk virtio1 has a pending change",
        node: 1,
        // A job cannot begin while the removal of a disk waits for the next start.
        fault: "qm set 112 --delete virtio1; pvesr create-local-job 112-0 hp3 --mode sync",
        remedy: &[Manual("run 'qm reboot 112'", "qm stop 112; qm start 112")],
    },
    Row {
        id: "REPLICATION_JOB_FAILED",
        reason: "999-0 cannot run: the guest does not exist",
        node: 2,
        fault: r"{ pvecm cfg get replication.cfg; printf '\nlocal: 999-0\n\ttarget hp2\n'; } >edited; pvecm cfg put replication.cfg <edited",
        remedy: &[Printed("pvesr delete")],
    },
];

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

async fn pvesr(node: &Node, line: &str) -> String {
    run_ok(node, "pvesr", &words(line)).await
}

async fn rejects(node: &Node, line: &str, reason: &str) -> String {
    run_refused(node, "pvesr", &words(line), reason).await
}

async fn api(node: &Node, line: &str) -> Value {
    let text = run_ok(node, "pvesh", &words(&format!("{line} --output-format json"))).await;
    if text.trim().is_empty() { Value::Null } else { serde_json::from_str(&text).expect("JSON") }
}

/// Waits until the jobs of VM 100 have these states.
async fn states_are(node: &Node, expected: Value) -> Value {
    wait::until("the state of the job", async || {
        let jobs: Value =
            serde_json::from_str(&pvesr(node, "status --guest 100 -o json").await).expect("JSON");
        let states: Value = jobs.as_array().expect("a list").iter().map(|job| job["state"].clone()).collect();
        if states == expected { Ok(jobs[0].clone()) } else { Err(jobs) }
    })
    .await
}

async fn invalid_jobs_are_rejected(node: &Node) {
    for (line, reason) in [
        ("create-local-job 100-0 hp1 --mode sync", "REPLICATION_JOB_INVALID"),
        ("create-local-job 100-0 hp9 --mode sync", "REPLICATION_JOB_INVALID"),
        ("create-local-job 100-0 hp2 --mode sync --rate 0", "REPLICATION_JOB_INVALID"),
        ("create-local-job 100-0 hp2 --schedule 25:00", "REPLICATION_JOB_INVALID"),
        // A directory has no ZFS snapshots.
        ("create-local-job 100-0 hp2", "REPLICATION_UNSUPPORTED"),
        ("create-local-job 998-0 hp2", "GUEST_UNKNOWN"),
    ] {
        rejects(node, line, reason).await;
    }
    for command in ["read", "update", "enable", "delete", "schedule-now", "log", "verify"] {
        rejects(node, &format!("{command} 100-0"), "REPLICATION_JOB_UNKNOWN").await;
    }
    let error = rejects(node, "create-local-job 101-0 hp2 --mode sync", "REPLICATION_UNSUPPORTED").await;
    assert!(error.contains("ide0: an IDE disk") && error.contains("scsi0: cache=unsafe"), "{error}");
    for (line, expected) in [
        ("create /cluster/replication --id 100 --type local --target hp2", "expected VMID-NUMBER"),
        ("create /cluster/replication --id 100-0 --type local --target hp2 --rate fast", "rate"),
        ("get /nodes/hp1/replication/100-0/status", "no such replication job '100-0'"),
    ] {
        let output = guest_tests::run(node, "pvesh", &words(line)).await;
        assert!(!output.ok && output.err.contains(expected), "{line}: {}", output.err);
    }
    pvesr(node, "create-local-job 100-0 hp2 --mode sync --dry-run").await;
    assert_eq!(pvesr(node, "list -o json").await.trim(), "[]");
}

async fn a_job_is_managed_from_a_third_node(lab: &Lab) {
    let (primary, replica, node) = (lab.node(1), lab.node(2), lab.node(3));
    api(node, "create /cluster/replication --id 100-0 --type local --target hp2 --mode sync --rate 50").await;
    rejects(node, "create-local-job 100-0 hp3 --mode sync", "REPLICATION_JOB_EXISTS").await;
    rejects(node, "create-local-job 100-1 hp3 --mode sync", "REPLICATION_JOB_INVALID").await;
    // The stopped VM gets its first copy by itself.
    states_are(node, json!(["current"])).await;
    qm_line(primary, "start 100").await;
    assert_eq!(states_are(node, json!(["current"])).await["recoverable"], true);

    let status = pvesr(primary, "status").await;
    assert!(status.contains("\n100-0  Yes      local/hp2  ") && status.ends_with("  OK\n"), "{status}");
    assert_eq!(pvesr(node, "status").await.lines().count(), 1);
    let listed = api(node, "get /nodes/hp1/replication").await;
    assert_eq!(
        [&listed[0]["vmtype"], &listed[0]["rate"], &listed[0]["error"]],
        [&json!("qemu"), &json!(50), &Value::Null]
    );
    assert_eq!(api(node, "get /nodes/hp1/replication/100-0/log --limit 1").await[0]["n"], 1);
    assert!(pvesr(node, "verify 100-0").await.ends_with("the replica of job 100-0 is intact\n"));

    run_refused(replica, "pvesm", &["free", REPLICA, "--force"], "VOLUME_IS_REPLICA").await;
    let attach = format!("create 102 {VM} --scsi0 {REPLICA},ro=1");
    run_refused(replica, "qm", &words(&attach), "VOLUME_IS_REPLICA").await;

    let digest =
        api(node, "get /cluster/replication/100-0").await["digest"].as_str().expect("a digest").to_owned();
    tokio::join!(
        pvesr(primary, "update 100-0 --comment shop"),
        pvesr(replica, "update 100-0 --delete rate"),
        pvesr(node, "disable 100-0")
    );
    let job: Value = serde_json::from_str(&pvesr(node, "read 100-0").await).expect("JSON");
    assert_eq!([&job["comment"], &job["rate"], &job["disable"]], [&json!("shop"), &Value::Null, &json!(1)]);
    rejects(node, &format!("update 100-0 --rate 1 --digest {digest}"), "DIGEST_MISMATCH").await;
    assert_eq!(states_are(node, json!(["disabled"])).await["recoverable"], false);
    rejects(node, "schedule-now 100-0", "REPLICATION_JOB_INVALID").await;
    api(node, "set /cluster/replication/100-0 --disable 0").await;
    api(node, "create /nodes/hp1/replication/100-0/schedule_now").await;
    states_are(node, json!(["current"])).await;

    api(node, "delete /cluster/replication/100-0").await;
    states_are(node, json!([])).await;
    assert!(!run_ok(replica, "pvesm", &["list", "local"]).await.contains(REPLICA));
    assert!(run_ok(primary, "pvesm", &["list", "local"]).await.contains(REPLICA));
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_are_managed_by_commands_and_routes_and_their_faults_are_findings() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let script = format!(
        "for vmid in 100 109 112; do qm create $vmid {VM} --virtio0 local:0.004,format=raw; done
         qm template 109; qm clone 109 110; qm clone 109 111
         qm create 101 {VM} --ide0 local:0.001,format=raw --scsi0 local:0.001,cache=unsafe
         qm set 112 --hotplug 0 --virtio1 local:0.004; qm start 112"
    );
    sh(lab.node(1), &script).await;
    invalid_jobs_are_rejected(lab.node(3)).await;
    a_job_is_managed_from_a_third_node(&lab).await;
    pvesr(lab.node(1), "create-local-job 111-0 hp2 --mode sync").await;
    wait::until("the job of the stopped linked clone is pending", async || {
        let jobs: Value =
            serde_json::from_str(&pvesr(lab.node(3), "status --guest 111 -o json").await).unwrap();
        if jobs[0]["state"] == "pending" && jobs[0]["unprotected_cause"] == "created" {
            Ok(())
        } else {
            Err(jobs)
        }
    })
    .await;
    sh(lab.node(1), "qm destroy 111").await;
    run(&lab, ROWS).await;

    let edit = r"{ pvecm cfg get replication.cfg; printf '\nlocal: 100-1\n\ttarget hp2\n\tdisable 1\n\trate fast\n'; } >edited
                 pvecm cfg put replication.cfg <edited";
    sh(lab.node(1), edit).await;
    let found = Value::from(examined(lab.node(1)).await).to_string();
    assert!(found.contains("local:100-1: invalid value 'rate=fast'"), "{found}");
    pvesr(lab.node(1), "update 100-1 --rate 5").await;
    assert!(!pvesr(lab.node(1), "status").await.contains("cannot run"));

    // The next guest with this VMID inherits neither the job nor its replica.
    sh(lab.node(1), "qm stop 110; qm destroy 110").await;
    assert_eq!(pvesr(lab.node(1), "status --guest 110 -o json").await.trim(), "[]");
    assert!(!run_ok(lab.node(2), "pvesm", &["list", "local"]).await.contains("vm-110-"));
}
