//! State that 0.2.0 added: permissions, jobs, tasks, procedures, maintenance, updates, usage history and guestd's crash records.

use std::{
    fs,
    io::Write as _,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use cluster_tests::{Lab, PATIENCE, wait};
use playground::Node;

use crate::{
    nodes::{self, host, ok, until_prints},
    state::{files_in, transcript::Transcript, usage},
};

/// Runs the operations that need the cluster's CA. `hp2` stays in maintenance, with VM 103 away from it.
pub(super) async fn operate(lab: &Lab) {
    let [first, second] = [1, 2].map(|number| lab.node(number));
    let settings = fs::File::options().append(true).open(nodes::path(second, "etc/quorate/node.toml"));
    settings.and_then(|mut file| writeln!(file, "update_command = \"echo updated\"")).expect("node.toml");
    for line in [
        "pvecm rolling-update start --nodes hp2 --reboot never",
        "qm create 103 --memory 16 --vga none --kvm 0",
        "pvecm evacuate hp1 --target hp2",
        "qm start 103 --at hp2",
        "pvecm maintenance enable hp2",
    ] {
        ok(first, line).await;
        lab.settled(&lab.all()).await;
    }
}

/// Adds permissions, a template with a linked clone, an HA rule, a job that has run and one that is due in 2099.
pub(super) async fn configure(lab: &Lab) {
    let node = lab.node(1);
    for line in [
        "pveum group add ops --comment operators",
        "pveum role add Starter --privs VM.Audit,VM.PowerMgmt",
        "pveum pool add dev",
        "pveum pool modify dev --vms 101,102 --storage local",
        "pveum user add ci@pve --groups ops",
        "pveum user token add ci@pve deploy --comment fixture",
        "pveum user tfa recovery ci@pve",
        "pveum acl modify /pool/dev --groups ops --roles Starter",
        "pveum acl modify /vms/101 --tokens ci@pve!deploy --roles PVEAuditor --propagate 0",
        "qm create 106 --memory 16 --vga none --kvm 0 --scsi0 local:0.004",
        "qm template 106",
        "qm clone 106 107",
        "ha-manager rules add resource-affinity apart --resources vm:100,vm:101 --affinity negative",
    ] {
        ok(node, line).await;
    }
    let soon = host(Command::new("date").args(["-u", "-d", "20 seconds", "+%F %T UTC"]));
    for job in [
        ["--id", "later", "--pool", "dev", "--schedule", "2099-01-01 UTC"],
        ["--id", "once", "--vmid", "107", "--schedule", soon.trim_end()],
    ] {
        guest_tests::run_ok(node, "pvesh", &[&["create", "/cluster/backup"], &job[..]].concat()).await;
    }
    until_prints(node, "pvecm cfg get priv/quorate/jobs/107.json", "succeeded").await;
}

/// Records the results of [`operate`] and [`configure`].
pub(super) async fn query(node: &Node, transcript: &mut Transcript) {
    for line in [
        "pveum user list --full",
        "pveum user tfa list ci@pve",
        "pveum user token permissions ci@pve deploy",
        "pveum user permissions ci@pve",
        "pveum group list",
        "pveum pool list",
        "pveum acl list",
        "ha-manager rules list",
        "qm config 107",
        "pvecm procedure list",
        "pvecm rolling-update status",
        "pvecm maintenance status",
        "pvesm jobs",
    ] {
        transcript.add(node, line).await;
    }
    // One task of each type.
    let tasks = nodes::json(node, "pvenode task list").await;
    let mut types = std::collections::BTreeSet::new();
    for task in tasks.as_array().expect("a list").iter().filter(|task| types.insert(task["type"].as_str())) {
        let upid = task["upid"].as_str().expect("a UPID");
        for part in ["status", "log"] {
            transcript.add(node, &format!("pvesh get /nodes/{}/tasks/{upid}/{part}", node.name())).await;
        }
    }
}

/// Waits for a complete minute of usage history, and returns its point.
pub(super) async fn usage_point(node: &Node) -> serde_json::Value {
    tokio::time::sleep(Duration::from_secs(75)).await;
    wait::until("a point of usage history", async || {
        usage::points(node).await.into_iter().find(|point| point["memtotal"].is_number()).ok_or("none")
    })
    .await
}

/// Freezes guestd during an upload and between two allocations for VM 100, so that both have a crash record.
pub(super) fn interrupt_storage_operations(node: &Node) -> [Child; 2] {
    let spawn = |command: &mut Command| {
        command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("the program starts")
    };
    let freeze_at = |pid: String, dir: &str, files: usize| {
        let (dir, start) = (nodes::path(node, dir), Instant::now());
        while !dir.exists() || files_in(&dir).len() < files {
            assert!(start.elapsed() < PATIENCE, "no file appears in {}", dir.display());
            #[expect(clippy::disallowed_methods, reason = "the shared wait would miss this brief state")]
            std::thread::sleep(Duration::from_millis(1));
        }
        host(Command::new("kill").args(["-STOP", &pid]));
    };
    let image = nodes::path(node, "large.iso");
    fs::File::create(&image).and_then(|file| file.set_len(1 << 30)).expect("a sparse file");
    let upload = spawn(node.command("pvesm").args(["upload", "local"]).arg(image));
    freeze_at(upload.id().to_string(), "var/lib/vz/template", 1);

    let disks = (0..30).flat_map(|index| [format!("--scsi{index}"), "local:0.004,format=qcow2".to_owned()]);
    let allocation = spawn(node.command("qm").args(["set", "100"]).args(disks));
    freeze_at(node.pid("guestd").expect("guestd runs").to_string(), "var/lib/vz/images", 2);
    [upload, allocation]
}
