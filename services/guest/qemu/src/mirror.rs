//! Switches a disk of a running VM to another image.
//!
//! 1. After [`add_target`], [`start`] mirrors the disk, and [`follow`] waits until both images are in step, or nearly so.
//! 2. [`hold`] pauses the VM, ends the mirror, and adds a placeholder node. While that node exists, the images are identical
//!    and the VM stays paused, so the configuration alone decides which image is the disk.
//! 3. The caller writes the configuration.
//! 4. [`settle`] opens the configured image and resumes the VM. It also cleans up after a failure or a crash at any step.
//!
//! All other code finds a disk by the node names `drive-KEY` and `file-KEY`, and QEMU cannot rename nodes. The device
//! therefore rests on the placeholder while those nodes are replaced.

use std::{collections::BTreeSet, fs, time::Duration};

use guest_core::command_line::parts::of_image;
use guestd_host::guard::require_volume_check;
use guestd_volumes::Volumes;
use quorate_formats::guest::{VmConfig, VolumeId, drive, keys::KeyError, volume::Access};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{aio, error::Error, faults::Fault, parts, vm::Vm, withheld};

// These names must not change: a later guestd finds leftovers by them.
const JOB: &str = "move-disk";
const TARGET_NODE: &str = "move-target";
/// The filter node of the mirror.
const BACKGROUND_NODE: &str = "move-background";
/// Prefix of the placeholder if the VM is to be resumed. The disk's key follows.
const HOLD_RUNNING: &str = "move-running-";
/// The same for a VM that was already paused.
const HOLD_PAUSED: &str = "move-paused-";

/// Interval between queries of a job that copies.
const COPY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The same while the VM is paused.
const STEP_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A mirror has stalled if its backlog has not shrunk for this long, plus as long as it had run before.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause for a mirror's first scan.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a job may take for any step but the copy.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// Opens a new volume of the disk's size as the target of [`start`].
pub async fn add_target(volumes: &Volumes, vm: &Vm, volume: &VolumeId, bytes: u64) -> Result<(), Error> {
    if !volume.is_file() {
        require_volume_check(&vm.directory)?;
    }
    if add_sink(volumes, vm, TARGET_NODE, volume, bytes).await? {
        return Ok(());
    }
    let image = aio::image(volumes, volume).await?;
    // QEMU first zeroes a target that can unmap, which for a thick device takes as long as a copy, and `begin` may pause the
    // VM meanwhile.
    let (discard, zeroes) =
        if image.access == Access::Device { ("ignore", "on") } else { ("unmap", "unmap") };
    let target = json!({
        "driver": image.format.name(), "node-name": TARGET_NODE, "discard": discard, "detect-zeroes": zeroes,
        "file": image.protocol_node(),
    });
    vm.execute("blockdev-add", target).await.map(drop)
}

/// Adds the block node `node` for the first `bytes` of a new volume, if that is a thin device; returns whether it is.
/// Its NBD server ends when the node is deleted.
pub async fn add_sink(
    volumes: &Volumes,
    vm: &Vm,
    node: &str,
    volume: &VolumeId,
    bytes: u64,
) -> Result<bool, Error> {
    let socket = vm.directory.join("sink.sock");
    if !volumes.serve_sink(volume, bytes, &socket).await? {
        return Ok(false);
    }
    let server = json!({ "type": "unix", "path": socket });
    let added = json!({ "driver": "nbd", "node-name": node, "server": server, "discard": "unmap" });
    let added = vm.execute("blockdev-add", added).await;
    // A second connection would not know which blocks are written.
    let _ = fs::remove_file(&socket);
    added.map(|_| true)
}

/// Starts mirroring a disk into its target. The mirror continues until [`hold`] or [`settle`].
pub async fn start(vm: &Vm, key: &str, bytes_per_second: u64) -> Result<(), Error> {
    // Never `write-blocking`: a target that hangs would stall the guest, and one that fails can crash QEMU 10.0.
    let mirror = json!({
        "job-id": JOB, "device": format!("drive-{key}"), "target": TARGET_NODE, "sync": "full",
        "speed": bytes_per_second, "auto-dismiss": false, "filter-node-name": BACKGROUND_NODE,
    });
    begin(vm, mirror).await
}

/// Executes `blockdev-mirror` for a disk in use. The job copies every write that completes after this call.
///
/// With [`Fault::MirrorMissesEarlyWrites`], that holds only after the job's first scan. A raw image counts as allocated
/// throughout, so a full copy covers those writes. For any other image, the VM is paused until the scan has ended.
pub async fn begin(vm: &Vm, mirror: Value) -> Result<(), Error> {
    if !Fault::MirrorMissesEarlyWrites.affects(vm.qmp.version()) {
        return vm.execute("blockdev-mirror", mirror).await.map(drop);
    }
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    let is_raw = |node: &Value| node["node-name"] == mirror["device"] && node["drv"] == "raw";
    let is_full = mirror["sync"] == "full";
    if is_full && nodes.as_array().into_iter().flatten().any(is_raw) {
        return vm.execute("blockdev-mirror", mirror).await.map(drop);
    }
    let id = mirror["job-id"].as_str().unwrap_or_default().to_owned();
    let scanned = async {
        if is_full {
            pause(vm).await?;
        }
        vm.execute("blockdev-mirror", mirror).await?;
        wait_for_scan(vm, &id).await
    }
    .await;
    resume(vm).await?;
    scanned
}

/// Waits until a mirror has ended its first scan, after which it reports its backlog. Cancels one that takes too long.
async fn wait_for_scan(vm: &Vm, id: &str) -> Result<(), Error> {
    let deadline = Instant::now() + SCAN_TIMEOUT;
    while Instant::now() < deadline {
        let job = query(vm, id).await?;
        match job["status"].as_str() {
            Some("concluded") | None => return Err(failure(vm, &job)),
            Some("ready") => return Ok(()),
            Some(_) if job["total-progress"].as_u64() > Some(0) => return Ok(()),
            Some(_) => sleep(STEP_POLL_INTERVAL).await,
        }
    }
    vm.execute("job-cancel", json!({ "id": id })).await?;
    let reason = format!(
        "QEMU {} loses writes while it prepares the copy of a disk, and has not finished that in a pause of {} s; \
         shut the VM down for this operation, or run it with QEMU 10.0.9, 10.2.2 or a later release of those series",
        vm.qmp.version(),
        SCAN_TIMEOUT.as_secs()
    );
    Err(Error::Qemu { vmid: vm.vmid.get(), reason })
}

/// A mirror that copies without catching up.
pub struct Stall {
    /// The bytes that remain.
    pub backlog: u64,
    /// The bytes per second that it has copied since the backlog last shrank.
    pub rate: u64,
}

/// Reports the total and the copied bytes until the mirror is ready or has stalled, or `report` fails.
pub async fn follow<E: From<Error>>(
    vm: &Vm,
    report: impl Fn(u64, u64) -> Result<(), E>,
) -> Result<Option<Stall>, E> {
    let began = Instant::now();
    let (mut least_backlog, mut shrunk_at, mut done_then, mut last_done) = (u64::MAX, Duration::ZERO, 0, 0);
    loop {
        let job = query(vm, JOB).await?;
        let [total, done] =
            ["total-progress", "current-progress"].map(|name| job[name].as_u64().unwrap_or(0));
        report(total, done)?;
        match job["status"].as_str() {
            Some("ready") => return Ok(None),
            Some("concluded") | None => return Err(failure(vm, &job).into()),
            Some(_) => sleep(COPY_POLL_INTERVAL).await,
        }
        if std::mem::replace(&mut last_done, done) == done {
            continue;
        }
        let backlog = total.saturating_sub(done);
        if backlog < least_backlog {
            (least_backlog, shrunk_at, done_then) = (backlog, began.elapsed(), done);
        } else if began.elapsed() > shrunk_at * 2 + STALL_TIMEOUT {
            let seconds = began.elapsed().saturating_sub(shrunk_at).as_secs().max(1);
            return Ok(Some(Stall { backlog, rate: done.saturating_sub(done_then) / seconds }));
        }
    }
}

/// Ends a job and dismisses it.
pub(crate) async fn cancel(vm: &Vm, id: &str) -> Result<(), Error> {
    // Fails if the job has ended.
    let _ = vm.execute("job-cancel", json!({ "id": id })).await;
    wait_for(vm, id, "concluded").await?;
    vm.execute("job-dismiss", json!({ "id": id })).await.map(drop)
}

/// Pauses the VM with both images identical. The caller holds the guest lock.
pub async fn hold(vm: &Vm, key: &str, bytes: u64) -> Result<(), Error> {
    vm.execute("block-job-set-speed", json!({ "device": JOB, "speed": 0 })).await?;
    let is_running = pause(vm).await?;
    wait_for(vm, JOB, "ready").await?;
    // A mirror that is ready copies the rest and flushes before it ends.
    vm.execute("block-job-cancel", json!({ "device": JOB })).await?;
    conclude(vm, JOB).await?;
    vm.execute("blockdev-del", json!({ "node-name": TARGET_NODE })).await?;
    let name = format!("{}{key}", if is_running { HOLD_RUNNING } else { HOLD_PAUSED });
    vm.execute("blockdev-add", json!({ "driver": "null-co", "node-name": name, "size": bytes })).await?;
    // From here on, a restarted guestd must not resume the VM before it has settled.
    vm.set_paused_by_daemon(false)
}

/// Pauses the VM until [`resume`], and returns whether it was running.
async fn pause(vm: &Vm) -> Result<bool, Error> {
    vm.query_status().await.map_err(Error::qmp(vm.vmid))?;
    let is_running = vm.status() == "running";
    if is_running {
        vm.set_paused_by_daemon(true)?;
        vm.execute("stop", Value::Null).await?;
    }
    Ok(is_running)
}

/// Removes what [`start`] and [`hold`] have left, with the configured image as the disk. The caller holds the guest lock.
///
/// `config` reads the latest configuration. It is awaited only if a disk is held.
pub async fn settle<E: From<Error>>(
    volumes: &Volumes,
    vm: &Vm,
    config: impl Future<Output = Result<VmConfig, E>>,
) -> Result<(), E> {
    let cleaned = clean_up(volumes, vm, config).await;
    resume(vm).await?;
    cleaned
}

/// Resumes a VM that [`pause`] has paused.
async fn resume(vm: &Vm) -> Result<(), Error> {
    if vm.run_state().paused_by_daemon {
        vm.execute("cont", Value::Null).await?;
        vm.set_paused_by_daemon(false)?;
        vm.query_status().await.map_err(Error::qmp(vm.vmid))?;
    }
    Ok(())
}

async fn clean_up<E: From<Error>>(
    volumes: &Volumes,
    vm: &Vm,
    config: impl Future<Output = Result<VmConfig, E>>,
) -> Result<(), E> {
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    let nodes: BTreeSet<&str> =
        nodes.as_array().into_iter().flatten().filter_map(|node| node["node-name"].as_str()).collect();
    let job = query(vm, JOB).await?;
    if !job.is_null() {
        cancel(vm, JOB).await?;
    }
    let held = nodes.iter().copied().find(|name| is_placeholder(name));
    if nodes.contains(TARGET_NODE) {
        vm.execute("blockdev-del", json!({ "node-name": TARGET_NODE })).await?;
    }
    if let Some(placeholder) = held {
        // A failure may leave the device on the placeholder, where the VM must not run.
        vm.set_paused_by_daemon(false)?;
        let config = config.await?;
        reopen(volumes, vm, &config, placeholder, &nodes).await?;
        vm.set_paused_by_daemon(placeholder.starts_with(HOLD_RUNNING))?;
        vm.execute("blockdev-del", json!({ "node-name": placeholder })).await?;
    }
    Ok(())
}

/// Replaces the nodes of the held disk by those of its configured volume.
async fn reopen(
    volumes: &Volumes,
    vm: &Vm,
    config: &VmConfig,
    placeholder: &str,
    nodes: &BTreeSet<&str>,
) -> Result<(), Error> {
    let key = placeholder.rsplit('-').next().unwrap_or_default();
    // The move may have changed the format, and with it the options that are safe.
    let drives = drive::drives(&withheld::limit_running(config, &mut [], vm))?;
    let drive = drives.into_iter().find(|drive| drive.slot.to_string() == key);
    let Some((drive, volume)) = drive.as_ref().and_then(|drive| Some((drive, drive.volume()?))) else {
        return Err(KeyError::new(key, "the disk was removed during its move; stop the VM").into());
    };
    let image = aio::image(volumes, volume).await?;
    vm.execute("stop", Value::Null).await?;
    let (top, file) = (drive.block_node(), format!("file-{key}"));
    // The deletion fails unless an interrupted call has left the device on the placeholder.
    if nodes.contains(top.as_str()) && vm.execute("blockdev-del", json!({ "node-name": top })).await.is_err()
    {
        switch(vm, JOB, &top, placeholder).await?;
        vm.execute("blockdev-del", json!({ "node-name": top })).await?;
    }
    if nodes.contains(file.as_str()) {
        vm.execute("blockdev-del", json!({ "node-name": file })).await?;
    }
    let added = parts::add(vm, &of_image(drive, &image)).await;
    added.map_err(|reason| Error::Qemu { vmid: vm.vmid.get(), reason })?;
    switch(vm, JOB, placeholder, &top).await
}

/// Moves the device of a paused VM from one node to another, by a mirror that copies nothing. Setting its `drive` property
/// instead would abort QEMU if the controller has an I/O thread.
pub(crate) async fn switch(vm: &Vm, id: &str, from: &str, to: &str) -> Result<(), Error> {
    let mirror = json!({ "job-id": id, "device": from, "target": to, "sync": "none", "auto-dismiss": false });
    vm.execute("blockdev-mirror", mirror).await?;
    wait_for(vm, id, "ready").await?;
    vm.execute("job-complete", json!({ "id": id })).await?;
    conclude(vm, id).await
}

/// The job; null if there is none.
pub(crate) async fn query(vm: &Vm, id: &str) -> Result<Value, Error> {
    let jobs = vm.execute("query-jobs", Value::Null).await?;
    Ok(jobs.as_array().into_iter().flatten().find(|job| job["id"] == id).cloned().unwrap_or_default())
}

/// Waits until the job has this status, and returns it. Fails if it ends without having had it.
async fn wait_for(vm: &Vm, id: &str, status: &str) -> Result<Value, Error> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let job = query(vm, id).await?;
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
pub(crate) async fn conclude(vm: &Vm, id: &str) -> Result<(), Error> {
    let job = wait_for(vm, id, "concluded").await?;
    vm.execute("job-dismiss", json!({ "id": id })).await?;
    if job["error"].is_null() { Ok(()) } else { Err(failure(vm, &job)) }
}

fn failure(vm: &Vm, job: &Value) -> Error {
    let cause = job["error"].as_str().unwrap_or("it did not complete");
    Error::Qemu { vmid: vm.vmid.get(), reason: format!("the mirror job failed: {cause}") }
}

/// Whether the VM waits for the configuration to name its disk.
pub async fn is_held(vm: &Vm) -> Result<bool, Error> {
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    Ok(nodes
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|node| node["node-name"].as_str())
        .any(is_placeholder))
}

fn is_placeholder(node: &str) -> bool {
    node.starts_with(HOLD_RUNNING) || node.starts_with(HOLD_PAUSED)
}
