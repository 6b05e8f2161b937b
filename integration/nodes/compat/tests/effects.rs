//! Effects of commands in release 0.2.0 that no flag, key or code shows. Changing one breaks scripts or loses data.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::Lab;
use compat_tests::nodes::{self, host, ok};
use guest_tests::{counted, pci_addresses, pid, setting};
use playground::Node;
use serde_json::Value;

/// The image file behind a key of a VM's configuration.
async fn image(node: &Node, vmid: &str, key: &str) -> PathBuf {
    let drive = setting(node, vmid, key).await;
    let volume = drive.split(',').next().expect("a volume");
    ok(node, &format!("pvesm path {volume}")).await.trim_end().into()
}

/// Writes a byte pattern to a qcow2 image, or reads it and fails if it differs.
fn pattern(operation: &str, image: &Path, byte: u8) {
    host(
        Command::new("qemu-io")
            .args(["-f", "qcow2", "-c", &format!("{operation} -P {byte} 0 64k")])
            .arg(image),
    );
}

fn backing_file(image: &Path) -> Option<PathBuf> {
    let info = host(Command::new("qemu-img").args(["info", "--output=json"]).arg(image));
    let info: Value = serde_json::from_str(&info).expect("JSON");
    info["full-backing-filename"].as_str().map(|path| fs::canonicalize(path).expect("the base exists"))
}

async fn a_clone_is_linked_only_for_a_template(node: &Node) {
    ok(node, "qm create 100 --memory 16 --scsi0 local:0.004,format=qcow2").await;
    pattern("write", &image(node, "100", "scsi0").await, 1);
    for line in [
        "qm clone 100 101",
        "qm template 100",
        "qm clone 100 102",
        "qm clone 100 103 --full",
        "pvesh create /nodes/hp1/qemu/100/clone --newid 104",
    ] {
        ok(node, line).await;
    }
    let base = fs::canonicalize(image(node, "100", "scsi0").await).expect("the base exists");
    for (vmid, is_linked) in [("101", false), ("102", true), ("103", false), ("104", true)] {
        let clone = image(node, vmid, "scsi0").await;
        assert_eq!(backing_file(&clone), is_linked.then(|| base.clone()), "VM {vmid}");
        pattern("read", &clone, 1);
    }
}

async fn a_rollback_reverts_disks_that_backups_skip(node: &Node) {
    ok(node, "qm create 110 --memory 16 --scsi0 local:0.004,format=qcow2 --scsi1 local:0.004,format=qcow2,backup=0").await;
    let skipped = image(node, "110", "scsi1").await;
    pattern("write", &skipped, 1);
    ok(node, "qm snapshot 110 before").await;
    pattern("write", &skipped, 2);
    ok(node, "qm rollback 110 before").await;
    pattern("read", &skipped, 1);
}

async fn set_hot_plugs_unless_that_is_disabled(node: &Node) {
    for (vmid, options, is_plugged) in [("120", &[][..], true), ("121", &["--hotplug", "0"][..], false)] {
        guest_tests::create(node, vmid, options).await;
        ok(node, &format!("qm start {vmid}")).await;
        counted(node, vmid, 1).await;
        let process = pid(node, vmid).await;

        ok(node, &format!("qm set {vmid} --virtio1 local:0.004 --net0 virtio")).await;

        let devices = pci_addresses(node, vmid).await;
        let current = nodes::json(node, &format!("qm config {vmid} --current")).await;
        for key in ["virtio1", "net0"] {
            assert_eq!(
                [devices.contains_key(key), current[key].is_string()],
                [is_plugged; 2],
                "VM {vmid}: {key}"
            );
        }
        assert_eq!(pid(node, vmid).await, process);
        ok(node, &format!("qm stop {vmid}")).await;
    }
}

async fn deleting_an_unused_key_deletes_the_volume_only_by_rest(node: &Node) {
    ok(node, "qm create 130 --memory 16").await;
    for (command, is_kept) in [("pvesh set /nodes/hp1/qemu/130/config", false), ("qm set 130", true)] {
        ok(node, "qm set 130 --scsi0 local:0.004,format=qcow2").await;
        ok(node, &format!("{command} --delete scsi0")).await;
        let detached = image(node, "130", "unused0").await;
        pattern("write", &detached, 1);

        ok(node, &format!("{command} --delete unused0")).await;

        assert_eq!(setting(node, "130", "unused0").await, "", "{command}");
        assert_eq!(detached.exists(), is_kept, "{command}");
        if is_kept {
            pattern("read", &detached, 1);
        }
    }
}

async fn a_new_container_is_unprivileged_only_by_rest(node: &Node) {
    nodes::install_template(node);
    for (vmid, command, unprivileged, owner) in [
        (200, "pct create 200", None, "0"),
        (201, "pvesh create /nodes/hp1/lxc --vmid 201 --ostemplate", Some("1"), "100000"),
    ] {
        ok(node, &format!("{command} local:vztmpl/empty.tar.gz --rootfs local:0.016")).await;

        let config = nodes::json(node, &format!("pct config {vmid}")).await;
        assert_eq!(config["unprivileged"].as_str(), unprivileged, "{command}");
        let inode =
            host(Command::new("debugfs").args(["-R", "stat /sbin/init"]).arg(nodes::disk(node, vmid, 0)));
        assert_eq!(
            inode.split_whitespace().skip_while(|word| *word != "User:").nth(1),
            Some(owner),
            "{inode}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_routes_have_their_released_effects() {
    if !guest_tests::has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    a_clone_is_linked_only_for_a_template(node).await;
    a_rollback_reverts_disks_that_backups_skip(node).await;
    set_hot_plugs_unless_that_is_disabled(node).await;
    deleting_an_unused_key_deletes_the_volume_only_by_rest(node).await;
    if guest_tests::containers::has_lxc() {
        a_new_container_is_unprivileged_only_by_rest(node).await;
    }
}
