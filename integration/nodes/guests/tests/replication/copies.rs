//! Reads and writes the two copies of any replicated disk.

use std::{fs, path::PathBuf};

use cluster_tests::wait;
use guest_tests::{done, qm_line, setting, status};
use playground::Node;
use quorate_formats::replication::sync::State;

use super::fixture::{wait_for, writes};

/// The size of a block that [`write`] fills.
pub(super) const BLOCK: usize = 64 << 10;

/// The file of a volume on the storage `local`.
pub(super) fn path(node: &Node, volume: &str) -> PathBuf {
    node.root().as_path().join("var/lib/vz/images").join(volume.trim_start_matches("local:"))
}

/// The volume under a key.
pub(super) async fn volume(node: &Node, vmid: &str, key: &str) -> String {
    setting(node, vmid, key).await.split(',').next().expect("a volume").to_owned()
}

/// The content of a raw or qcow2 volume, as its VM sees it. The VM may be running.
pub(super) async fn raw_content(node: &Node, volume: &str) -> Vec<u8> {
    let (format, copy) =
        (volume.rsplit('.').next().expect("a format"), node.root().as_path().join("content.raw"));
    let mut convert = tokio::process::Command::new("qemu-img");
    // Even with `-U`, qemu-img takes and checks locks, which conflict with those of a QEMU that is changing its block graph.
    let image = format!("driver={format},file.locking=off,file.filename={}", path(node, volume).display());
    convert.args(["convert", "--image-opts", &image, "-O", "raw"]).arg(&copy);
    assert!(convert.status().await.expect("qemu-img is there").success(), "{}: {volume}", node.name());
    fs::read(copy).expect("qemu-img has written it")
}

/// The sorted names of a guest's files on a node.
pub(super) fn files(node: &Node, vmid: &str) -> Vec<String> {
    let entries = fs::read_dir(path(node, vmid)).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut names: Vec<String> = names.filter(|name| name.starts_with("vm-")).collect();
    names.sort();
    names
}

/// Fills a block through the device of a running VM's VirtIO disk.
pub(super) async fn write(node: &Node, vmid: &str, key: &str, block: usize, byte: u8) {
    for command in [format!("write -q -P {byte} {} {BLOCK}", block * BLOCK), "flush".to_owned()] {
        let line = format!("qemu-io -d {key}/virtio-backend \"{command}\"");
        assert_eq!(done(node, &["monitor", vmid, &line]).await.trim(), "");
    }
}

/// Asserts that a block of a volume is filled with `byte`.
#[track_caller]
pub(super) fn assert_block(node: &Node, volume: &str, block: usize, byte: u8) {
    let content = fs::read(path(node, volume)).expect("the volume exists");
    assert!(content[block * BLOCK..][..BLOCK] == [byte; BLOCK], "{}: block {block} of {volume}", node.name());
}

/// Waits for `current`, and asserts that these nodes have these roles and identical volumes.
pub(super) async fn assert_protected(primary: &Node, replica: &Node, vmid: &str) {
    let record = wait_for(primary, vmid, State::Current).await;
    assert_eq!((&*record.primary, &*record.replica), (primary.name(), replica.name()));
    let runs = status(primary, vmid).await != "stopped";
    if runs {
        qm_line(primary, &format!("suspend {vmid}")).await;
    }
    for volume in &record.volumes {
        let [ours, theirs] =
            [primary, replica].map(|node| fs::read(path(node, volume)).expect("both copies exist"));
        assert!(ours == theirs, "the copies of {volume} differ");
    }
    if runs {
        qm_line(primary, &format!("resume {vmid}")).await;
    }
}

/// Starts a VM, and waits until it is protected and writes.
pub(super) async fn start(node: &Node, vmid: &str) {
    qm_line(node, &format!("start {vmid}")).await;
    wait_for(node, vmid, State::Current).await;
    writes(node, vmid).await;
}

/// Stops and destroys a VM.
pub(super) async fn destroy(node: &Node, vmid: &str) {
    for verb in ["stop", "destroy"] {
        done(node, &[verb, vmid]).await;
    }
}

/// Waits until a node has this many of a guest's volumes.
pub(super) async fn wait_for_files(node: &Node, vmid: &str, count: usize) {
    wait::until(&format!("{} has {count} volumes", node.name()), async || {
        let found = files(node, vmid);
        if found.len() == count { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}
