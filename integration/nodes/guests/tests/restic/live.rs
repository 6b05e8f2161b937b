//! A VM runs from its backup: for a live restore, and for a rehearsal.

use cluster_tests::{
    Lab,
    findings::{appears, clears},
    wait,
};
use guest_tests::{
    counted, create, done, linux::Image, pid, qm_line, refused, run, run_refused, setting, status, status_is,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;

use super::fixture::{MIB, Model, Vault, backups, content, has_tools, image, newest, ok};

/// Waits until a move has the VM, and its copy is slow.
async fn is_copying(node: &Node) {
    wait::until("a disk is being copied", async || {
        let jobs = run(node, "qm", &["monitor", "100", "info block-jobs"]).await;
        if jobs.out.contains("move-disk") { Ok(()) } else { Err(format!("{jobs:?}")) }
    })
    .await;
}

async fn volumes(node: &Node) -> usize {
    ok(node, "pvesm list local --content images").await.matches("local:").count()
}

/// Creates VM 100 with a disk of this format, and backs it up. Returns the disk's content and the backup's volume ID.
async fn backed_up(node: &Node, format: &str) -> (Model, String) {
    create(node, "100", &[]).await;
    let model = Model::attach(node, format).await;
    ok(node, "vzdump 100 --storage vault").await;
    (model, newest(node).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_runs_from_its_backup_and_keeps_its_writes_through_a_power_loss() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let _vault = Vault::on_server(node, "restic").await;
    let (mut model, archive) = backed_up(node, "raw").await;
    qm_line(node, "destroy 100").await;

    let slowly = [archive.as_str(), "100", "--live-restore", "--trust-archive", "--bwlimit", "1"];
    let interrupt = async {
        is_copying(node).await;
        counted(node, "100", 3).await;
        model.write(node, (MIB + 512, 4096), 1).await;
        model.write(node, (13 * MIB, MIB), 2).await;
        node.kill(None).await.expect("it is killed");
    };
    let (said, ()) = tokio::join!(run(node, "qmrestore", &slowly), interrupt);
    assert!(!said.ok, "{said:?}");
    node.start().await.expect("it boots");
    lab.settled(&[node]).await;
    wait::until("the move is undone", async || {
        let lock = setting(node, "100", "lock").await;
        if lock.is_empty() { Ok(()) } else { Err(lock) }
    })
    .await;

    assert_eq!(backups(node).await[0]["protected"], 1);
    for command in [&["snapshot", "100", "s"][..], &["set", "100", "--delete", "scsi0"], &["template", "100"]]
    {
        assert!(refused(node, command, "GUEST_RESTORING").await.contains("--live-restore"));
    }
    appears(node, "GUEST_RESTORING", "guest 100").await;
    done(node, &["start", "100"]).await;
    model.write(node, (3 * MIB, 4096), 3).await;
    let qemu = pid(node, "100").await;
    // Another restore of the backup does not end its protection, and `--force` does not discard the VM's writes.
    ok(node, &format!("qmrestore {archive} 101 --live-restore")).await;
    qm_line(node, "stop 101").await;
    qm_line(node, "destroy 101").await;
    assert_eq!(backups(node).await[0]["protected"], 1);
    ok(node, &format!("qmrestore {archive} 100 --live-restore --force")).await;
    clears(node, "GUEST_RESTORING", "guest 100").await;
    model.write(node, (5 * MIB, 4096), 4).await;
    assert_eq!(pid(node, "100").await, qemu);
    assert_eq!((&*setting(node, "100", "restoring").await, volumes(node).await), ("", 2));

    // The backup is no longer needed.
    ok(node, &format!("pvesm free {archive}")).await;
    done(node, &["stop", "100"]).await;
    let disk = image(node, "100", "scsi0").await;
    assert!(disk.extension().is_some_and(|it| it == "raw") && content(&disk).await == model.0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "adds a replaced VM, a killed worker and a stop to the test above"]
async fn long_a_live_restore_keeps_the_old_disks_and_outlives_its_worker() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let vault = Vault::in_directory(node).await;
    let (mut model, archive) = backed_up(node, "qcow2").await;
    let mut restored = Model(model.0.clone());
    model.write_offline(node, (0, MIB), 1).await;
    let old = image(node, "100", "scsi0").await;
    ok(node, "vzdump 100 --storage local").await;
    let listed = ok(node, "pvesm list local --content backup").await;
    let plain = listed.split_whitespace().find(|word| word.starts_with("local:")).unwrap();
    run_refused(node, "qmrestore", &[plain, "101", "--live-restore"], "FIELD_INVALID").await;
    run_refused(node, "qmrestore", &[&archive, "100", "--live-restore"], "GUEST_EXISTS").await;

    let slowly = [archive.as_str(), "100", "--live-restore", "--force", "--bwlimit", "1"];
    let interrupt = async {
        is_copying(node).await;
        let socket =
            std::fs::read_dir(node.root().run_dir().join("restores")).unwrap().next().unwrap().unwrap();
        let worker = tokio::net::UnixStream::connect(socket.path()).await.unwrap().peer_cred().unwrap();
        kill(Pid::from_raw(worker.pid().unwrap()), Signal::SIGKILL).unwrap();
        // A partial write reads the rest of its cluster from the backup.
        restored.write(node, (7 * MIB + 512, 512), 2).await;
        qm_line(node, "stop 100 --skiplock").await;
    };
    let (said, ()) = tokio::join!(run(node, "qmrestore", &slowly), interrupt);
    assert!(!said.ok && (said.out + &said.err).contains("repeat the command"));

    // A stopped VM's disks are complete for a backup, for a clone and for a move.
    restored.back_up(node, &vault, "").await;
    ok(node, "pvesm set vault --prune-backups keep-last=1").await;
    let other = ok(node, "qm clone 100 101 --full").await;
    assert!(content(&image(node, "101", "scsi0").await).await == restored.0, "{other}");
    assert_eq!(setting(node, "101", "restoring").await, "");
    for key in ["scsi0", "virtio0"] {
        qm_line(node, &format!("disk move 100 {key} local")).await;
    }
    assert_eq!((&*setting(node, "100", "restoring").await, &*status(node, "100").await), ("", "stopped"));
    assert!(content(&image(node, "100", "scsi0").await).await == restored.0);
    assert!(content(&old).await == model.0);
    assert_ne!(backups(node).await[0]["protected"], 1);
}

/// The VMs of the node, other than 100.
async fn copies(node: &Node) -> Vec<String> {
    let listed = ok(node, "qm list").await;
    listed.split_whitespace().filter(|word| word.starts_with("999")).map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_that_fails_or_is_interrupted_is_reported_and_leaves_nothing() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let _vault = Vault::in_directory(node).await;
    create(node, "100", &[]).await;
    let back_up = "100 --storage vault --rehearse 1";
    assert!(ok(node, &format!("vzdump {back_up}")).await.contains("has no guest agent"));
    qm_line(node, "set 100 --agent 1 --net0 virtio").await;
    ok(
        node,
        "pvesh create /cluster/backup --id a --vmid 100 --schedule 2199-1-1 --storage vault --rehearse 1",
    )
    .await;
    let running_copy = async || {
        let found = async || copies(node).await.pop().ok_or("there is none");
        let vmid = wait::until("the copy has its VMID", found).await;
        status_is(node, &vmid, "running").await;
        pid(node, &vmid).await
    };

    let words = Vec::from_iter(back_up.split(' '));
    let crash = async {
        let qemu = running_copy().await;
        let command_line = std::fs::read_to_string(format!("/proc/{qemu}/cmdline")).unwrap();
        assert!(!command_line.contains("netdev"), "{command_line}");
        kill(Pid::from_raw(qemu), Signal::SIGKILL).unwrap();
    };
    let (said, ()) = tokio::join!(run(node, "vzdump", &words), crash);
    assert!(said.ok && (said.out + &said.err).contains("its rehearsal has failed"));
    appears(node, "BACKUP_REHEARSAL_FAILED", "guest 100").await;
    assert_eq!((copies(node).await, volumes(node).await), (Vec::new(), 1));

    let restart = async {
        let qemu = running_copy().await;
        node.kill(Some("guestd")).await.expect("guestd runs");
        qemu
    };
    let (_, qemu) = tokio::join!(run(node, "vzdump", &words), restart);
    wait::until("the copy is gone", async || {
        let left = [run(node, "qm", &["list"]).await, run(node, "pvesm", &["list", "local"]).await];
        let is_gone =
            left.iter().all(|said| said.ok && !said.out.contains(":999") && !said.out.contains(" 999"));
        let runs = std::fs::read(format!("/proc/{qemu}/cmdline")).is_ok_and(|line| !line.is_empty());
        if is_gone && !runs { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await;
    ok(node, "pvesh delete /cluster/backup/a").await;
    clears(node, "BACKUP_REHEARSAL_FAILED", "guest 100").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "boots Debian twice"]
async fn long_debian_passes_its_rehearsal_and_boots_from_its_backup() {
    let Some(linux) = Image::get().await.filter(|_| has_tools()) else { return };
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let _vault = Vault::in_directory(node).await;
    linux.instantiate(&node.root().as_path().join("var/lib/vz"), "100").await;
    let machine = "--memory 256 --kvm 0 --agent 1 --ostype l26 --tpmstate0 local:1";
    qm_line(node, &format!("create 100 {machine} --virtio0 local:100/vm-100-disk-0.qcow2")).await;
    let log = ok(node, "vzdump 100 --storage vault --rehearse 1").await;
    assert!(log.contains("its agent responded after"), "{log}");
    assert_eq!((copies(node).await, volumes(node).await), (Vec::new(), 2));

    println!("{log}{}", ok(node, &format!("qmrestore {} 101 --live-restore", newest(node).await)).await);
    let mut agent = guest_tests::agent::Agent::connect(node, "101").await;
    assert!(agent.sh("cat /etc/os-release").await.contains("Debian"));
}
