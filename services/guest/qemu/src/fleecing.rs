//! Image fleecing: a point-in-time view of a running VM's disks, exported over NBD.
//!
//! A `copy-before-write` filter above each disk saves old data into a fleecing image before the guest overwrites it, and a
//! `snapshot-access` node presents the original state. The VM is paused for a few milliseconds while the filters are
//! inserted, so the view is consistent across disks.
//!
//! A failure breaks the snapshot, never the guest: if a copy fails, as on a full storage, or exceeds
//! `CBW_TIMEOUT_SECONDS`, the guest's write proceeds. (`blockdev-backup` would fail the write.) Fleecing images are
//! unlinked once QEMU has opened them, so they vanish with the process.
//!
//! The filter of a replicated disk goes between its raw node and its file instead, where replication, which changes the nodes
//! above, does not meet it. One `blockdev-reopen` inserts all of those at one instant. Below a qcow2 node, a filter would see the
//! file's bytes, so there it goes above that node, and replication takes its `TOP_NODE` for the local volume.
//!
//! After a crash of guestd, its successor finds leftover nodes by name and removes them.

use std::{collections::BTreeSet, fs, os::unix::fs::OpenOptionsExt as _, path::PathBuf, sync::Arc};

use guestd_volumes::Volumes;
use quorate_formats::guest::state_disk::EFI;
use serde_json::{Value, json};

use crate::{
    changes::{self, COPY_NODE},
    error::Error,
    replication::{self, Nodes, graph},
    vm::Vm,
};

/// How long a copy-before-write operation may delay a guest write.
const CBW_TIMEOUT_SECONDS: u32 = 20;
/// Prefixes of the block node names. They must not change: a later guestd finds leftovers by them.
const FLEECING_NODE: &str = "kept-copies-";
const FILTER_NODE: &str = "kept-filter-";
const ACCESS_NODE: &str = "kept-view-";
/// A filter below a raw node. That node's `discard` option follows, which QEMU does not report, and then the disk's key.
const LOWER_FILTER_NODE: &str = "kept-under-";
/// A filter above a replicated qcow2 node.
const INNER_FILTER_NODE: &str = "kept-inner-";
/// The raw node above that filter. A switch of replication moves all parents of a node, and must leave the filter its view.
pub(crate) const TOP_NODE: &str = "kept-top-";

/// Whether a backup has nodes among these.
pub(crate) fn is_active(nodes: &Nodes) -> bool {
    nodes.keys().any(|name| name.starts_with(FLEECING_NODE))
}

/// The socket of a VM's NBD server.
pub(crate) fn socket(vm: &Vm) -> PathBuf {
    vm.directory.join("disks.sock")
}

/// The NBD export of one disk.
#[derive(Debug, Clone)]
pub struct Export {
    /// The disk's key, such as `virtio0`, which is also the export name.
    pub key: String,
    /// The NBD server's socket.
    pub socket: PathBuf,
    /// The directory on whose file system the fleecing image grows.
    pub directory: PathBuf,
}

/// A disk to export.
#[derive(Debug, Clone)]
pub struct Disk {
    /// Its key.
    pub key: String,
    /// Its size.
    pub bytes: u64,
    /// The directory for its fleecing image.
    pub directory: PathBuf,
    /// Whether it has `discard=on`.
    pub discards: bool,
}

impl Disk {
    /// The name of its filter.
    fn filter(&self, vm: &Vm, nodes: &Nodes) -> String {
        let discard = if self.discards { "unmap" } else { "ignore" };
        let is_raw = nodes.get(&replication::local_node(&self.key)).is_some_and(|node| node["drv"] == "raw");
        match vm.replication.has_disk(&self.key) {
            true if is_raw => format!("{LOWER_FILTER_NODE}{discard}-{}", self.key),
            true => format!("{INNER_FILTER_NODE}{}", self.key),
            false => format!("{FILTER_NODE}{}", self.key),
        }
    }
}

/// Inserts the filters and exports these disks. On failure, the VM is left unchanged.
pub async fn start(volumes: &Volumes, vm: &Arc<Vm>, disks: &[Disk]) -> Result<Vec<Export>, Error> {
    let started = try_start(volumes, vm, disks).await;
    if started.is_err() {
        teardown(vm).await?;
    }
    started
}

async fn try_start(volumes: &Volumes, vm: &Vm, disks: &[Disk]) -> Result<Vec<Export>, Error> {
    let (socket, mut exports, nodes) = (socket(vm), Vec::new(), replication::nodes(vm).await?);
    let filters = Vec::from_iter(disks.iter().map(|disk| disk.filter(vm, &nodes)));
    let (mut upper, mut inner, mut lower) = (Vec::new(), Vec::new(), Vec::new());
    for (disk, name) in disks.iter().zip(&filters) {
        add_fleecing_image(volumes, vm, disk).await?;
        exports.push(Export {
            key: disk.key.clone(),
            socket: socket.clone(),
            directory: disk.directory.clone(),
        });
        let slot = &disk.key;
        let mut filter = json!({
            "driver": "copy-before-write", "node-name": name, "file": format!("drive-{slot}"),
            "target": format!("{FLEECING_NODE}{slot}"), "on-cbw-error": "break-snapshot", "cbw-timeout": CBW_TIMEOUT_SECONDS,
        });
        if name.starts_with(INNER_FILTER_NODE) {
            filter["discard"] = "unmap".into();
            let top = json!({ "driver": "raw", "node-name": format!("{TOP_NODE}{slot}"), "file": name, "discard": "unmap" });
            inner.extend([filter, top]);
            continue;
        }
        if name.starts_with(LOWER_FILTER_NODE) {
            (filter["file"], filter["discard"]) = (format!("file-{slot}").into(), "unmap".into());
            lower.push(name.clone());
        } else {
            upper.push((slot, name));
        }
        vm.execute("blockdev-add", filter).await?;
    }
    // Keep QEMU alive if the guest shuts down before its disks are read.
    vm.execute("set-action", json!({ "shutdown": "pause" })).await?;
    let needs_pause = !upper.is_empty() || !inner.is_empty();
    let is_running = needs_pause && (vm.status() == "running" || vm.replication.is_holding());
    if is_running {
        // Persisted first, so that after a crash the pause is not mistaken for the operator's.
        vm.set_paused_by_daemon(true)?;
        vm.execute("stop", Value::Null).await?;
    }
    for (key, filter) in upper {
        set_drive(vm, key, filter).await?;
    }
    if !inner.is_empty() {
        graph::while_parked(vm, &[], execute_all(vm, "blockdev-add", inner)).await?;
    }
    link_lower_filters(vm, &lower, true).await?;
    if is_running {
        vm.execute("cont", Value::Null).await?;
        vm.set_paused_by_daemon(false)?;
    }
    let address = json!({ "addr": { "type": "unix", "data": { "path": socket } } });
    vm.execute("nbd-server-start", address).await?;
    for (Disk { key, .. }, filter) in disks.iter().zip(&filters) {
        let access = format!("{ACCESS_NODE}{key}");
        let node = json!({ "driver": "snapshot-access", "node-name": access, "file": filter });
        vm.execute("blockdev-add", node).await?;
        let export =
            json!({ "type": "nbd", "id": access, "node-name": access, "name": key, "writable": false });
        vm.execute("block-export-add", export).await?;
    }
    Ok(exports)
}

async fn execute_all(vm: &Vm, command: &str, arguments: Vec<Value>) -> Result<(), Error> {
    for one in arguments {
        vm.execute(command, one).await?;
    }
    Ok(())
}

/// Adds a sparse fleecing image.
async fn add_fleecing_image(volumes: &Volumes, vm: &Vm, disk: &Disk) -> Result<(), Error> {
    // Not a valid name of a volume or an archive, so it is never listed before it is unlinked.
    let name = format!(".{FLEECING_NODE}{}-{}", vm.vmid, disk.key);
    let (path, bytes) = (disk.directory.join(name), disk.bytes);
    let (place, file) = (volumes.storages.place_of(&path).await, path.clone());
    let create = move || {
        // Replace an existing file or symbolic link instead of following it.
        let _ = fs::remove_file(&file);
        let mut options = fs::OpenOptions::new();
        let made = options.write(true).create_new(true).mode(0o600).open(&file);
        made.and_then(|made| made.set_len(bytes)).map_err(Error::file(&file))
    };
    let node = json!({
        "driver": "file", "node-name": format!("{FLEECING_NODE}{}", disk.key), "filename": path, "discard": "unmap",
        "read-only": false, "auto-read-only": false,
    });
    let opened = match place.io_as(create).await {
        Ok(()) => vm.execute("blockdev-add", node).await.map(drop),
        failed => failed,
    };
    let removed = place.io_as(move || fs::remove_file(&path).map_err(Error::file(&path))).await;
    opened.and(removed)
}

/// Points a device's `drive` property at a block node. QEMU aborts if it already points there, which is the case when guestd
/// crashed before inserting its filter.
async fn set_drive(vm: &Vm, device: &str, node: &str) -> Result<(), Error> {
    let path = match device {
        EFI => guest_core::command_line::firmware::FLASH_DEVICE.to_owned(),
        _ => format!("/machine/peripheral/{device}"),
    };
    let present = vm.execute("qom-get", json!({ "path": path, "property": "drive" })).await?;
    if present.as_str() == Some(node) {
        return Ok(());
    }
    let change = json!({ "path": path, "property": "drive", "value": node });
    vm.execute("qom-set", change).await.map(drop)
}

/// Puts the raw node of each filter's disk on that filter, or back on its file. A reopen resets every option that it omits.
async fn link_lower_filters(vm: &Vm, filters: &[String], inserts: bool) -> Result<(), Error> {
    if filters.is_empty() {
        return Ok(());
    }
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    let options = |filter: &String| {
        let (discard, key) = filter.strip_prefix(LOWER_FILTER_NODE)?.split_once('-')?;
        let name = format!("drive-{key}");
        let node = nodes.as_array()?.iter().find(|node| node["node-name"] == name)?;
        Some(json!({
            "driver": "raw", "node-name": name, "file": if inserts { filter.clone() } else { format!("file-{key}") },
            "discard": discard, "detect-zeroes": node["detect_zeroes"], "read-only": node["ro"],
            "cache": { "direct": node["cache"]["direct"], "no-flush": node["cache"]["no-flush"] },
        }))
    };
    let Some(options) = filters.iter().map(options).collect::<Option<Vec<Value>>>() else {
        return Err(Error::Qemu {
            vmid: vm.vmid.get(),
            reason: "a replicated disk has no block node".to_owned(),
        });
    };
    vm.execute("blockdev-reopen", json!({ "options": options })).await.map(drop)
}

/// Undoes a complete or partial [`start`], and resumes the VM if this daemon paused it.
pub async fn teardown(vm: &Vm) -> Result<(), Error> {
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    let nodes = nodes.as_array().map(Vec::as_slice).unwrap_or_default();
    let names: BTreeSet<&str> = nodes.iter().filter_map(|node| node["node-name"].as_str()).collect();
    let with_prefix =
        |kind: &'static str| names.iter().filter_map(move |name| Some((*name, name.strip_prefix(kind)?)));
    let has_bitmap_copies = with_prefix(COPY_NODE).next().is_some();
    if with_prefix(FLEECING_NODE).next().is_none() && !has_bitmap_copies && !vm.run_state().paused_by_daemon {
        return Ok(());
    }
    let lower = Vec::from_iter(with_prefix(LOWER_FILTER_NODE).map(|(name, _)| name.to_owned()));
    // The job may have ended during the backup, and then no driver takes a disk off the placeholder that a crash has left.
    let is_inner = |key: &&str| {
        [INNER_FILTER_NODE, graph::PLACEHOLDER_PREFIX]
            .iter()
            .any(|kind| names.contains(&*format!("{kind}{key}")))
    };
    let inner = Vec::from_iter(with_prefix(FLEECING_NODE).map(|(_, key)| key).filter(is_inner));
    if with_prefix(FILTER_NODE).next().is_some()
        || !inner.is_empty()
        || !lower.is_empty()
        || has_bitmap_copies
    {
        // Fails if the server was never started.
        let _ = vm.execute("nbd-server-stop", Value::Null).await;
    }
    for (access, _) in with_prefix(ACCESS_NODE).chain(with_prefix(COPY_NODE)) {
        vm.execute("blockdev-del", json!({ "node-name": access })).await?;
    }
    for (filter, key) in with_prefix(FILTER_NODE) {
        set_drive(vm, key, &format!("drive-{key}")).await?;
        vm.execute("blockdev-del", json!({ "node-name": filter })).await?;
    }
    if !inner.is_empty() {
        let doomed = with_prefix(TOP_NODE).chain(with_prefix(INNER_FILTER_NODE));
        let doomed = doomed.map(|(name, _)| json!({ "node-name": name })).collect();
        let removed = graph::while_parked(vm, &inner, execute_all(vm, "blockdev-del", doomed));
        vm.query_status().await.map_err(Error::qmp(vm.vmid))?;
        // A guest that has shut down cannot be resumed.
        if vm.status() == "running" { vm.while_paused(removed).await } else { removed.await }?;
    }
    link_lower_filters(vm, &lower, false).await?;
    for filter in lower {
        vm.execute("blockdev-del", json!({ "node-name": filter })).await?;
    }
    for (image, _) in with_prefix(FLEECING_NODE) {
        vm.execute("blockdev-del", json!({ "node-name": image })).await?;
    }
    if vm.run_state().paused_by_daemon {
        vm.execute("cont", Value::Null).await?;
        vm.set_paused_by_daemon(false)?;
    }
    // A replicated VM always waits after its shutdown, for the flush of both copies, and so does one whose bitmaps are to be read.
    if !vm.replication.is_enabled() && !vm.run_state().tracks_changes {
        vm.execute("set-action", json!({ "shutdown": "poweroff" })).await?;
    }
    vm.query_status().await.map_err(Error::qmp(vm.vmid))?;
    if vm.status() == "shutdown" || changes::awaits_end(vm) {
        // The guest shut down during the backup.
        vm.terminate().await?;
    }
    Ok(())
}
