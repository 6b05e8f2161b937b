//! The job that copies the blocks of a disk's bitmaps to the attached replica.
//!
//! It reads from the `quorum` node, where QEMU orders it with the guest's writes, and writes through a connection of its own.

use guest_core::command_line::replication::{CONNECTION_PREFIX, quorum_node};
use serde_json::json;

use super::{bitmaps, delete_node, failed, nodes};
use crate::{error::Error, mirror, vm::Vm};

// These names must not change: a later guestd finds leftovers by them.
/// The ID of the job.
pub const JOB: &str = "replica-copy";
const BITMAP: &str = "copy";

/// Limits the data in flight, for which a pause of the VM has to wait.
const WORKERS: u32 = 8;
const CHUNK_BYTES: u32 = 1 << 20;

/// The state of the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// It has copied `done` of `total` bytes.
    Running {
        /// The copied bytes.
        done: u64,
        /// All bytes.
        total: u64,
    },
    /// It has copied so many bytes, and is removed.
    Done(u64),
}

/// The filter that the job puts above the `quorum` node.
pub(super) fn filter_node(key: &str) -> String {
    format!("replica-copy-{key}")
}

fn target_node() -> String {
    format!("{CONNECTION_PREFIX}-copy")
}

/// Starts the job for one disk, in place of any other. A rate of 0 is unlimited.
pub async fn start(vm: &Vm, key: &str, bytes_per_second: u64) -> Result<(), Error> {
    let _gate = vm.replication.gate.lock().await;
    remove(vm).await?;
    let export = vm.replication.state().export.ok_or_else(|| failed(vm, "its replica is not attached"))?;
    let (source, sources) = (quorum_node(key), bitmaps::sources(&nodes(vm).await?, key));
    if sources.is_empty() {
        return Err(failed(vm, format!("the disk {key} has no bitmap")));
    }
    vm.send("blockdev-add", export.node(&target_node(), key)).await?;
    let actions = json!([
        { "type": "block-dirty-bitmap-add", "data": { "node": source, "name": BITMAP, "disabled": true } },
        { "type": "block-dirty-bitmap-merge", "data": { "node": source, "target": BITMAP, "bitmaps": sources } },
    ]);
    vm.send("transaction", json!({ "actions": actions })).await?;
    let job = json!({
        "job-id": JOB, "device": source, "target": target_node(), "filter-node-name": filter_node(key),
        "sync": "bitmap", "bitmap": BITMAP, "bitmap-mode": "never", "speed": bytes_per_second, "auto-dismiss": false,
        "x-perf": { "max-workers": WORKERS, "max-chunk": CHUNK_BYTES },
    });
    vm.send("blockdev-backup", job).await.map(drop)
}

/// Queries the job, and removes it once it has ended.
pub async fn poll(vm: &Vm) -> Result<Progress, Error> {
    let _gate = vm.replication.gate.lock().await;
    let job = mirror::query(vm, JOB).await?;
    let [done, total] = ["current-progress", "total-progress"].map(|name| job[name].as_u64().unwrap_or(0));
    match job["status"].as_str() {
        None => Err(failed(vm, "the copy to the replica was cancelled")),
        Some("concluded") => {
            remove(vm).await?;
            match job["error"].as_str() {
                Some(cause) => Err(failed(vm, format!("the copy to the replica failed: {cause}"))),
                None => Ok(Progress::Done(done)),
            }
        }
        Some(_) => Ok(Progress::Running { done, total }),
    }
}

/// Changes the rate of the running job.
pub async fn set_rate(vm: &Vm, bytes_per_second: u64) -> Result<(), Error> {
    vm.send("block-job-set-speed", json!({ "device": JOB, "speed": bytes_per_second })).await.map(drop)
}

/// Removes whatever [`start`] has added, under the gate.
pub(super) async fn remove(vm: &Vm) -> Result<(), Error> {
    if !mirror::query(vm, JOB).await?.is_null() {
        mirror::cancel(vm, JOB).await?;
    }
    let nodes = nodes(vm).await?;
    for source in vm.replication.keys().iter().map(|key| quorum_node(key)) {
        let bitmaps = nodes.get(&source).and_then(|node| node["dirty-bitmaps"].as_array());
        if bitmaps.is_some_and(|bitmaps| bitmaps.iter().any(|bitmap| bitmap["name"] == BITMAP)) {
            vm.send("block-dirty-bitmap-remove", json!({ "node": source, "name": BITMAP })).await?;
        }
    }
    if nodes.contains_key(&target_node()) { delete_node(vm, &target_node()).await } else { Ok(()) }
}
