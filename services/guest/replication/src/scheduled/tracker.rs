//! Records the blocks that a VM writes while its snapshot is sent for a live migration.
//!
//! QEMU's mirror job takes no dirty bitmap, but keeps one of its own. So the job is started before the snapshot, for new writes
//! only, and paused. Its target is a placeholder, which migrationd connects to the other node before it resumes the job. What the
//! job has discarded there before its pause is in the snapshot.

use std::time::{Duration, Instant};

use guestd_qemu::vm::Vm;
use quorate_proto::guest::v1::send_volumes_request::Tracker;
use serde_json::{Value, json};

use crate::{Result, error::failed};

const PAUSE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Starts the jobs, and waits until they are paused. The migration's rollback removes them.
pub(super) async fn start(vm: &Vm, trackers: &[Tracker]) -> Result<()> {
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    for Tracker { block_node, job, target_node } in trackers {
        let node = nodes.as_array().into_iter().flatten().find(|node| node["node-name"] == *block_node);
        let size = node.and_then(|node| node["image"]["virtual-size"].as_u64());
        let size =
            size.ok_or_else(|| failed(vm.vmid, format!("its QEMU has no block node '{block_node}'")))?;
        let placeholder = json!({
            "driver": "raw", "node-name": target_node, "discard": "unmap", "file": { "driver": "null-co", "size": size },
        });
        vm.execute("blockdev-add", placeholder).await?;
        let mirror = json!({
            "job-id": job, "device": block_node, "target": target_node, "sync": "none", "copy-mode": "background",
            "auto-dismiss": false,
        });
        guestd_qemu::mirror::begin(vm, mirror).await?;
        vm.execute("job-pause", json!({ "id": job })).await?;
    }
    let began = Instant::now();
    loop {
        let jobs = vm.execute("query-jobs", Value::Null).await?;
        let is_paused = |tracker: &Tracker| {
            let found = jobs.as_array().into_iter().flatten().find(|job| job["id"] == tracker.job);
            found.is_some_and(|job| job["status"] == "paused" || job["status"] == "standby")
        };
        if trackers.iter().all(is_paused) {
            return Ok(());
        }
        if began.elapsed() > PAUSE_TIMEOUT {
            return Err(failed(vm.vmid, "QEMU has not begun to record its writes; check its storage"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
