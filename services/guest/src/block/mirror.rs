//! Switches a disk of a running VM to another image.
//!
//! 1. After [`add_target`], [`copy`] mirrors the disk until both images are in step.
//! 2. [`hold`] pauses the VM, ends the mirror, and adds a placeholder node. While that node exists, the images are identical
//!    and the VM stays paused, so the configuration alone decides which image is the disk.
//! 3. The caller writes the configuration.
//! 4. [`settle`] opens the configured image and resumes the VM. It also cleans up after a failure or a crash at any step.
//!
//! All other code finds a disk by the node names `drive-KEY` and `file-KEY`, and QEMU cannot rename nodes. The device
//! therefore rests on the placeholder while those nodes are replaced.

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use guest_core::command_line::parts::of_image;
use quorate_formats::guest::{VolumeId, drive, keys::KeyError};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::sink;
use crate::{
    error::Error,
    guests::Guests,
    qemu::{parts, vm::Vm},
    task::Task,
};

// These names must not change: a later guestd finds leftovers by them.
const JOB: &str = "move-disk";
const TARGET_NODE: &str = "move-target";
/// Prefix of the placeholder if the VM is to be resumed. The disk's key follows.
const HOLD_RUNNING: &str = "move-running-";
/// The same for a VM that was already paused.
const HOLD_PAUSED: &str = "move-paused-";

/// Interval between queries of a job that copies.
const COPY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The same while the VM is paused.
const STEP_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long a job may take for any step but the copy.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// Opens a new volume of the disk's size as the target of [`copy`].
pub(crate) async fn add_target(guests: &Guests, vm: &Vm, volume: &VolumeId, bytes: u64) -> Result<(), Error> {
    if sink::add_node(guests, vm, TARGET_NODE, volume, bytes).await? {
        return Ok(());
    }
    let image = guests.image(volume).await?;
    let target = json!({
        "driver": image.format.name(), "node-name": TARGET_NODE, "discard": "unmap", "detect-zeroes": "unmap",
        "file": image.protocol_node(),
    });
    vm.execute("blockdev-add", target).await.map(drop)
}

/// Mirrors a disk into its target. The mirror continues until [`hold`] or [`settle`].
pub(crate) async fn copy(task: &Task, vm: &Vm, key: &str, bytes_per_second: u64) -> Result<(), Error> {
    // Write-blocking, so that the copy converges however fast the guest writes.
    let mirror = json!({
        "job-id": JOB, "device": format!("drive-{key}"), "target": TARGET_NODE, "sync": "full",
        "copy-mode": "write-blocking", "speed": bytes_per_second, "auto-dismiss": false,
    });
    vm.execute("blockdev-mirror", mirror).await?;
    loop {
        task.check_cancelled()?;
        let job = query(vm).await?;
        task.counters.total.store(job["total-progress"].as_u64().unwrap_or(0), Ordering::Relaxed);
        task.counters.set_done(job["current-progress"].as_u64().unwrap_or(0));
        match job["status"].as_str() {
            Some("ready") => return Ok(()),
            Some("concluded") | None => return Err(failure(vm, &job)),
            Some(_) => sleep(COPY_POLL_INTERVAL).await,
        }
    }
}

/// Pauses the VM with both images identical. The caller holds the guest lock.
pub(crate) async fn hold(vm: &Vm, key: &str, bytes: u64) -> Result<(), Error> {
    vm.execute("block-job-set-speed", json!({ "device": JOB, "speed": 0 })).await?;
    vm.query_status().await.map_err(Error::qmp(vm.vmid))?;
    let is_running = vm.status() == "running";
    if is_running {
        vm.set_paused_by_daemon(true)?;
        vm.execute("stop", Value::Null).await?;
    }
    wait_for(vm, "ready").await?;
    // A mirror that is ready copies the rest and flushes before it ends.
    vm.execute("block-job-cancel", json!({ "device": JOB })).await?;
    conclude(vm).await?;
    vm.execute("blockdev-del", json!({ "node-name": TARGET_NODE })).await?;
    let name = format!("{}{key}", if is_running { HOLD_RUNNING } else { HOLD_PAUSED });
    vm.execute("blockdev-add", json!({ "driver": "null-co", "node-name": name, "size": bytes })).await?;
    // From here on, a restarted guestd must not resume the VM before it has settled.
    vm.set_paused_by_daemon(false)
}

/// Removes what [`copy`] and [`hold`] have left, with the configured image as the disk. The caller holds the guest lock.
pub(crate) async fn settle(guests: &Guests, vm: &Vm) -> Result<(), Error> {
    let job = query(vm).await?;
    if !job.is_null() {
        // Fails if the job has ended.
        let _ = vm.execute("job-cancel", json!({ "id": JOB })).await;
        wait_for(vm, "concluded").await?;
        vm.execute("job-dismiss", json!({ "id": JOB })).await?;
    }
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    let nodes: BTreeSet<&str> =
        nodes.as_array().into_iter().flatten().filter_map(|node| node["node-name"].as_str()).collect();
    let held =
        nodes.iter().copied().find(|name| name.starts_with(HOLD_RUNNING) || name.starts_with(HOLD_PAUSED));
    if nodes.contains(TARGET_NODE) {
        vm.execute("blockdev-del", json!({ "node-name": TARGET_NODE })).await?;
    }
    if let Some(placeholder) = held {
        reopen(guests, vm, placeholder, &nodes).await?;
        vm.set_paused_by_daemon(placeholder.starts_with(HOLD_RUNNING))?;
        vm.execute("blockdev-del", json!({ "node-name": placeholder })).await?;
    }
    if vm.run_state().paused_by_daemon {
        vm.execute("cont", Value::Null).await?;
        vm.set_paused_by_daemon(false)?;
        vm.query_status().await.map_err(Error::qmp(vm.vmid))?;
    }
    Ok(())
}

/// Replaces the nodes of the held disk by those of its configured volume.
async fn reopen(guests: &Guests, vm: &Vm, placeholder: &str, nodes: &BTreeSet<&str>) -> Result<(), Error> {
    let key = placeholder.rsplit('-').next().unwrap_or_default();
    let config = guests.load_latest_vm_config(vm.vmid).await?.config;
    let drive = drive::drives(&config)?.into_iter().find(|drive| drive.slot.to_string() == key);
    let Some((drive, volume)) = drive.as_ref().and_then(|drive| Some((drive, drive.volume()?))) else {
        return Err(KeyError::new(key, "the disk was removed during its move; stop the VM").into());
    };
    let image = guests.image(volume).await?;
    vm.execute("stop", Value::Null).await?;
    let (top, file) = (drive.block_node(), format!("file-{key}"));
    // The deletion fails unless an interrupted call has left the device on the placeholder.
    if nodes.contains(top.as_str()) && vm.execute("blockdev-del", json!({ "node-name": top })).await.is_err()
    {
        switch(vm, &top, placeholder).await?;
        vm.execute("blockdev-del", json!({ "node-name": top })).await?;
    }
    if nodes.contains(file.as_str()) {
        vm.execute("blockdev-del", json!({ "node-name": file })).await?;
    }
    let added = parts::add(vm, &of_image(drive, &image)).await;
    added.map_err(|reason| Error::Qemu { vmid: vm.vmid.get(), reason })?;
    switch(vm, placeholder, &top).await
}

/// Moves the device of a paused VM from one node to another, by a mirror that copies nothing. Setting its `drive` property
/// instead would abort QEMU if the controller has an I/O thread.
async fn switch(vm: &Vm, from: &str, to: &str) -> Result<(), Error> {
    let mirror =
        json!({ "job-id": JOB, "device": from, "target": to, "sync": "none", "auto-dismiss": false });
    vm.execute("blockdev-mirror", mirror).await?;
    wait_for(vm, "ready").await?;
    vm.execute("job-complete", json!({ "id": JOB })).await?;
    conclude(vm).await
}

/// The job; null if there is none.
async fn query(vm: &Vm) -> Result<Value, Error> {
    let jobs = vm.execute("query-jobs", Value::Null).await?;
    Ok(jobs.as_array().into_iter().flatten().find(|job| job["id"] == JOB).cloned().unwrap_or_default())
}

/// Waits until the job has this status, and returns it. Fails if it ends without having had it.
async fn wait_for(vm: &Vm, status: &str) -> Result<Value, Error> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let job = query(vm).await?;
        if job["status"] == status {
            return Ok(job);
        }
        if job.is_null() || job["status"] == "concluded" || Instant::now() > deadline {
            return Err(failure(vm, &job));
        }
        sleep(STEP_POLL_INTERVAL).await;
    }
}

/// Waits for the end of the job and dismisses it. Fails if the job has failed.
async fn conclude(vm: &Vm) -> Result<(), Error> {
    let job = wait_for(vm, "concluded").await?;
    vm.execute("job-dismiss", json!({ "id": JOB })).await?;
    if job["error"].is_null() { Ok(()) } else { Err(failure(vm, &job)) }
}

fn failure(vm: &Vm, job: &Value) -> Error {
    let cause = job["error"].as_str().unwrap_or("it did not complete");
    Error::Qemu { vmid: vm.vmid.get(), reason: format!("the mirror job failed: {cause}") }
}
