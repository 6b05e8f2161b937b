//! Changes of a running VM, and the script around its start and stop. `linux.rs` has a real guest's side of hot plug.

use std::{fs, os::unix::fs::PermissionsExt as _};

use cluster_tests::{Lab, cli, networks, wait};
use guest_tests::{counted, create, has_qemu, pci_addresses, pid, qm, qm_line, qmp, refused, run_ok, status};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use serde_json::{Value, json};

/// The lines of `qm pending` that are changes.
async fn pending(node: &Node) -> Vec<String> {
    let lines = qm_line(node, "pending 100").await;
    lines.lines().filter(|line| !line.starts_with("cur ")).map(str::to_owned).collect()
}

/// Runs `qm set`, which must take effect at once.
async fn set(node: &Node, options: &str) {
    let said =
        qm(node, &["set", "100"].into_iter().chain(options.split_whitespace()).collect::<Vec<_>>()).await;
    assert!(said.ok && said.err.is_empty(), "{options}: {said:?}");
}

async fn medium(node: &Node, key: &str) -> Value {
    let disks = qmp(node, "100", "query-block", json!({})).await;
    let mut inserted = disks.as_array().expect("a list").iter().map(|disk| &disk["inserted"]);
    inserted.find(|disk| disk["node-name"] == format!("drive-{key}")).cloned().unwrap_or_default()
}

async fn tap(node: &Node) -> String {
    run_ok(node, "ip", &["link", "show", "tap100i1"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_vm_takes_disks_nics_and_media_and_still_migrates() {
    if !has_qemu() || !networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    for (node, name, mtu) in [(node, "vmbr0", "1400"), (node, "vmbr1", "4000"), (other, "vmbr1", "9000")] {
        run_ok(node, "ip", &["link", "add", name, "mtu", mtu, "up", "type", "bridge"]).await;
    }
    let storage = node.root().as_path().join("var/lib/vz");
    fs::create_dir_all(storage.join("template/iso")).expect("created");
    fs::write(storage.join("template/iso/a.iso"), [0; 4096]).expect("written");
    create(node, "100", &["--cdrom", "none", "--scsihw", "virtio-scsi-pci", "--bootdisk", "virtio0"]).await;
    qm_line(node, "start 100").await;
    counted(node, "100", 1).await;

    let nic = "--net1 virtio=BC:24:11:00:00:01";
    set(node, &format!("{nic},bridge=vmbr0 --virtio7 local:0.25,iothread=1,iops=900")).await;
    set(node, "--scsi1 local:0.001 --scsi2 local:0.001,serial=a%22%20%5C%2Cb --cdrom local:iso/a.iso").await;
    // A retry after a lost response allocates no second disk.
    assert!(
        refused(node, &["set", "100", "--scsi1", "local:0.001"], "KEY_INVALID").await.contains("already has")
    );
    let serial = qmp(node, "100", "qom-get", json!({ "path": "scsi2", "property": "serial" })).await;
    assert_eq!(serial, r#"a" \,b"#);
    assert_eq!(medium(node, "virtio7").await["iops"], 900);
    assert_eq!(medium(node, "ide2").await["image"]["virtual-size"], 4096);
    assert!(tap(node).await.contains("mtu 1400") && tap(node).await.contains("master vmbr0"));

    // What the node cannot provide stays pending, as in release 0.1.0, and the VM keeps what it has.
    let before = qm_line(node, "config 100").await;
    let missing = "set 100 --net1 e1000,bridge=vmbr9 --net2 virtio,bridge=vmbr9 --cdrom /nonexistent.iso";
    let said = qm(node, &missing.split(' ').collect::<Vec<_>>()).await;
    assert!(said.ok && said.err.matches("bridge 'vmbr9' does not exist").count() == 2, "{said:?}");
    assert!(said.err.contains("ide2: the running VM has not taken the change: cannot access"), "{said:?}");
    assert_eq!(pending(node).await.len(), 3);
    assert!(tap(node).await.contains("master vmbr0") && !medium(node, "ide2").await.is_null());
    set(node, "--revert net1,net2,ide2").await;
    assert_eq!(qm_line(node, "config 100").await, before);

    let disk = "--virtio7 local:100/vm-100-disk-1.raw,iothread=1";
    set(node, &format!("{nic},bridge=vmbr1 {disk} --cdrom none --delete scsi1 --balloon 16 --shares 5"))
        .await;
    assert!(tap(node).await.contains(",UP,") && tap(node).await.contains("master vmbr1"));
    assert_eq!(medium(node, "virtio7").await["iops"], 0);
    assert_eq!((medium(node, "ide2").await, medium(node, "scsi1").await), (Value::Null, Value::Null));
    assert!(qm_line(node, "config 100 --current").await.contains("unused0: local:100/vm-100-disk-2.raw"));

    // The target builds the same devices from the configuration, and keeps the disks sparse.
    let layout = pci_addresses(node, "100").await;
    assert_eq!((&*layout["net1"], &*layout["virtio7"]), ("00:13.0", "02:02.0"));
    qm_line(node, "migrate 100 hp2 --online --with-local-disks").await;
    counted(other, "100", 2).await;
    assert_eq!(pci_addresses(other, "100").await, layout);
    assert_eq!(qmp(other, "100", "qom-get", json!({ "path": "net1", "property": "host_mtu" })).await, 1400);
    let allocated = medium(other, "virtio7").await["image"]["actual-size"].as_u64();
    assert!(allocated.is_some_and(|bytes| bytes < 1 << 20), "{allocated:?}");

    // This guest does not release PCI devices, so the removal waits beside the changes that need a start.
    let said = qm(other, &["set", "100", "--delete", "net1", "--memory", "32"]).await;
    assert!(said.ok && said.err.contains("the guest has not released net1"), "{said:?}");
    assert_eq!(pending(other).await, ["new memory: 32", "del net1: virtio=BC:24:11:00:00:01,bridge=vmbr1"]);
    // It completes when the guest ejects slot 0x13 of bus 0. Source: QEMU, docs/specs/acpi_pci_hotplug.rst.
    qm_line(other, "monitor 100 o /w 0xae10 0").await;
    qm_line(other, "monitor 100 o /w 0xae08 0x80000").await;
    wait::until("the removal is complete", async || match pending(other).await {
        lines if lines == ["new memory: 32"] => Ok(()),
        lines => Err(lines.join("; ")),
    })
    .await;
    assert!(!run_ok(other, "ip", &["link"]).await.contains("tap100i1"));
    assert!(qm_line(other, "help pending").await.contains("Usage: qm pending"));
}

async fn until_complete(node: &Node) {
    wait::until("no change is pending", async || {
        let said = qm(node, &["pending", "100"]).await;
        if said.ok && said.out.lines().all(|line| line.starts_with("cur ")) {
            return Ok(());
        }
        Err(said.out + &run_ok(node, "pvecm", &["log"]).await)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_guestd_completes_an_interrupted_hot_plug() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    create(node, "100", &["--scsihw", "virtio-scsi-pci", "--scsi2", "local:0.001", "--bootdisk", "virtio0"])
        .await;
    qm_line(node, "start 100").await;
    set(node, "--scsi0 local:0.001").await;
    let file = node.root().run_dir().join("guests/100/facts.json");
    let run_state = || fs::read_to_string(&file).expect("readable");

    // The crash comes while QEMU has not responded yet.
    let qemu = Pid::from_raw(pid(node, "100").await);
    kill(qemu, Signal::SIGSTOP).expect("it runs");
    tokio::join!(qm(node, &["set", "100", "--delete", "scsi0"]), async {
        wait::until("the change has begun", async || run_state().find("scsi0").ok_or_else(run_state)).await;
        node.kill(Some("guestd")).await.expect("it runs");
    });
    kill(qemu, Signal::SIGCONT).expect("it runs");
    until_complete(node).await;
    assert!(medium(node, "scsi0").await.is_null());

    // These are the files of a crash after QEMU has added the disk, whose storage then returns late.
    set(node, "--scsi1 local:0.001").await;
    let config = qm_line(node, "config 100").await;
    let value = config.lines().find_map(|line| line.strip_prefix("scsi1: ")).expect("it is current");
    let line = format!("scsi1: {value}\n");
    let text = format!("{}\n[PENDING]\n{line}", config.replace(&line, ""));
    cli::put(node, "nodes/hp1/qemu-server/100.conf", &text).await;
    let mut state: Value = serde_json::from_str(&run_state()).expect("JSON");
    state["unfinished_changes"] = json!({ "scsi1": value });
    fs::write(&file, state.to_string()).expect("written");
    let image = node.root().as_path().join("var/lib/vz/images/100/vm-100-disk-3.raw");
    fs::rename(&image, image.with_extension("away")).expect("renamed");
    node.kill(Some("guestd")).await.expect("it runs");
    node.start().await.expect("it starts");
    for words in [
        &["set", "100", "--revert", "scsi1"][..],
        &["set", "100", "--hotplug", "0"],
        &["clone", "100", "101"],
    ] {
        assert!(refused(node, words, "KEY_INVALID").await.contains("interrupted hot plug"));
    }
    wait::until("the cause is logged", async || {
        let log = run_ok(node, "pvecm", &["log"]).await;
        log.find("scsi1: the change was interrupted").ok_or(log)
    })
    .await;
    fs::rename(image.with_extension("away"), image).expect("renamed");
    until_complete(node).await;
    assert!(qm_line(node, "config 100 --current").await.contains(&line));
    assert!(!medium(node, "scsi1").await.is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hot_plug_that_loses_quorum_is_completed_when_it_returns() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    create(node, "100", &["--scsihw", "virtio-scsi-pci", "--scsi2", "local:0.001", "--bootdisk", "virtio0"])
        .await;
    qm_line(node, "start 100").await;
    let run_state =
        || fs::read_to_string(node.root().run_dir().join("guests/100/facts.json")).expect("readable");

    let qemu = Pid::from_raw(pid(node, "100").await);
    kill(qemu, Signal::SIGSTOP).expect("it runs");
    tokio::join!(qm(node, &["set", "100", "--scsi0", "local:0.001"]), async {
        wait::until("the change has begun", async || run_state().find("scsi0").ok_or_else(run_state)).await;
        crate::ha_exemptions::stop(node, "membershipd").await;
        kill(qemu, Signal::SIGCONT).expect("it runs");
    });
    assert_eq!(pending(node).await.len(), 1);

    crate::ha_exemptions::restart(node);
    until_complete(node).await;
    assert!(qm_line(node, "config 100 --current").await.contains("scsi0: "));
    assert!(!medium(node, "scsi0").await.is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hookscript_sees_each_phase_and_can_abort_a_start() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    create(node, "100", &[]).await;
    let words = ["set", "100", "--hookscript", "local:snippets/hook.sh"];
    assert!(refused(node, &words, "KEY_INVALID").await.contains("does not include 'snippets'"));
    cli::put(node, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent images,snippets\n").await;
    assert!(refused(node, &words, "KEY_INVALID").await.contains("hookscript: "));
    let (log, veto) = (node.root().as_path().join("phases"), node.root().as_path().join("veto"));
    for node in [node, other] {
        let script = node.root().as_path().join("var/lib/vz/snippets/hook.sh");
        fs::create_dir_all(script.parent().expect("a directory")).expect("created");
        let (name, log, veto) = (node.name(), log.display(), veto.display());
        fs::write(&script, format!("#!/bin/sh\necho {name} $1 $2 >>{log}\n! cat {veto} 2>/dev/null\n"))
            .expect("written");
        if name == "hp1" {
            assert!(refused(node, &words, "KEY_INVALID").await.contains("not executable"));
        }
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).expect("changed");
    }
    qm_line(node, &words.join(" ")).await;
    let phases = async |expected: &[&str]| {
        wait::until("the script has run", async || match fs::read_to_string(&log).unwrap_or_default() {
            seen if seen.lines().eq(expected.iter().copied()) => Ok(()),
            seen => Err(seen),
        })
        .await;
        fs::remove_file(&log).expect("removed");
    };

    fs::write(&veto, "not today\n").expect("written");
    let why = refused(node, &["start", "100"], "QEMU_FAILED").await;
    assert!(why.contains("hookscript: pre-start failed") && why.contains("not today"), "{why}");
    assert_eq!(status(node, "100").await, "stopped");
    phases(&["hp1 100 pre-start"]).await;
    fs::remove_file(&veto).expect("removed");

    qm_line(node, "start 100").await;
    qm_line(node, "migrate 100 hp2 --online --with-local-disks").await;
    phases(&["hp1 100 pre-start", "hp1 100 post-start", "hp2 100 pre-start", "hp2 100 post-start"]).await;
    kill(Pid::from_raw(pid(other, "100").await), Signal::SIGKILL).expect("it runs");
    phases(&["hp2 100 post-stop"]).await;

    qm_line(other, "start 100").await;
    fs::write(&veto, "").expect("written");
    qm_line(other, "stop 100").await;
    assert_eq!(status(other, "100").await, "stopped");
    phases(&["hp2 100 pre-start", "hp2 100 post-start", "hp2 100 pre-stop", "hp2 100 post-stop"]).await;
}
