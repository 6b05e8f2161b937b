//! `ha-manager add` alone protects each kind of VM that the manual creates, while it runs on nodes that have only `local`.

use std::fs;

use cluster_tests::{Lab, wait};
use guest_tests::{create_qcow2, has_qemu, pid, qm_line, run, status_is};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use quorate_formats::replication::sync::State;
use serde_json::Value;

use super::{
    copies::{files, raw_content, volume},
    fixture,
};

/// Waits until the status on `node` has each VM in the wanted state.
async fn all_show(node: &Node, vmids: &[&str], what: &str, is_wanted: impl Fn(&Value) -> bool) {
    wait::within(what, 3 * cluster_tests::PATIENCE, async || {
        let said = run(node, "ha-manager", &["status", "-o", "json"]).await;
        let status = serde_json::from_str::<Value>(&said.out).unwrap_or_default();
        let count = status["services"].as_array().into_iter().flatten().filter(|it| is_wanted(it)).count();
        if count == vmids.len() { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_vm_of_the_manual_is_protected_while_it_runs_and_survives_its_node() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let (node, observer) = (lab.node(1), lab.node(2));
    // vms.md: a qcow2 disk, and an installer that only this node has.
    create_qcow2(node, "100").await;
    let iso = node.root().as_path().join("var/lib/vz/template/iso/installer.iso");
    fs::create_dir_all(iso.parent().expect("a directory")).expect("the storage is writable");
    fs::write(iso, [0; 1 << 16]).expect("the storage is writable");
    qm_line(node, "set 100 --cdrom local:iso/installer.iso --boot order=virtio0;ide2").await;
    // tutorial.md: a raw disk and a cloud-init drive. vms.md and cloud-init.md: a linked clone of such a VM.
    for vmid in ["101", "9000"] {
        fixture::create_vm(node, vmid).await;
        let drive = "--scsihw virtio-scsi-pci --scsi0 local:cloudinit --ciuser admin --boot order=virtio0";
        qm_line(node, &format!("set {vmid} {drive}")).await;
    }
    qm_line(node, "template 9000").await;
    // The second clone is stopped when it is added, so HA has to start it before it is independent.
    for vmid in ["102", "103"] {
        qm_line(node, &format!("clone 9000 {vmid}")).await;
        assert!(volume(node, vmid, "virtio0").await.contains("base-9000"));
    }
    // Its linked volume must not be deleted.
    qm_line(node, "set 103 --protection 1").await;
    let mut running = vec!["100", "101", "102"];
    // cloud-init.md: UEFI variables and a TPM.
    if crate::firmware::has_firmware() {
        let state = "--bios ovmf --efidisk0 local:1,efitype=4m --tpmstate0 local:1,version=v2.0";
        qm_line(node, &format!("create 104 --memory 128 --kvm 0 --scsi0 local:0.004 {state}")).await;
        running.push("104");
    }

    let mut processes = Vec::new();
    for vmid in &running {
        qm_line(node, &format!("start {vmid}")).await;
        processes.push(pid(node, vmid).await);
    }
    let all = [&running[..], &["103"]].concat();
    for vmid in &all {
        let added = run(node, "ha-manager", &["add", vmid]).await;
        assert!(added.ok && !added.err.contains("warning"), "{added:?}");
        assert_eq!(added.err.contains("a full copy"), matches!(*vmid, "102" | "103"), "{added:?}");
    }
    all_show(observer, &all, "all are protected", |it| it["protection"]["state"] == "protected").await;
    for (vmid, process) in running.iter().zip(&processes) {
        assert_eq!(pid(node, vmid).await, *process, "VM {vmid} has not rebooted");
    }
    let disks = files(node, "102").into_iter().filter(|name| name.contains("-disk-"));
    assert_eq!(disks.count(), 1, "the linked volume is deleted");
    assert_eq!(
        files(node, "103").iter().filter(|name| name.contains("-disk-")).count(),
        2,
        "protection keeps it"
    );

    let mut written = Vec::new();
    for vmid in ["101", "102", "103"] {
        fixture::writes(node, vmid).await;
        let replica = fixture::wait_for(node, vmid, State::Current).await.replica;
        written.push((vmid, lab.playground().node(&replica).expect("a node of the cluster")));
    }
    // The guests' output is lost with their node, so it is read from the frozen VMs.
    let mut acknowledged = Vec::new();
    for (vmid, _) in &written {
        kill(Pid::from_raw(pid(node, vmid).await), Signal::SIGSTOP).expect("the VM runs");
        acknowledged.push(fixture::acknowledged(node, vmid));
    }
    node.kill(None).await.expect("it is killed");
    let is_recovered = |it: &Value| it["node"] != node.name() && it["state"] == "started";
    all_show(observer, &all, "all are recovered", is_recovered).await;
    for vmid in &all {
        status_is(observer, vmid, "running").await;
    }
    for ((vmid, heir), acknowledged) in written.into_iter().zip(acknowledged) {
        fixture::writes(heir, vmid).await;
        let image = lab.playground().dir().join("copy.raw");
        fs::write(&image, raw_content(heir, &volume(heir, vmid, "virtio0").await).await).expect("our file");
        assert!(!acknowledged.is_empty() && acknowledged.is_subset(&fixture::blocks(&image)), "VM {vmid}");
    }
}
