//! Pauses a VM and releases its images shortly before the lease ends, and undoes that when the lease continues.
//!
//! Safety does not depend on this, since the guard freezes QEMU whatever happens here. It flushes the disks, stops the guest's
//! clock, and spares the next node the wait for image locks. All other QMP commands are held back meanwhile, so an operation in
//! progress sees only a slow QEMU, and cannot resume it.

use std::{fs, sync::Arc, time::Duration};

use guestd_host::guard::lasts;
use guestd_qemu::{
    agent,
    qmp::QmpError,
    vm::{SuspendedFrom, Vm, kill_vm},
    write_back::unflushed_disks,
};
use guestd_registry::{Error, Registry, error::VmError};
use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{references, runtime::RuntimeFiles};
use quorate_types::Vmid;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    Fencing,
    fence::{self, FAST_INTERVAL},
};

/// How long before the lease's end a VM is paused.
pub(crate) const PAUSE_AHEAD: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(8);
/// How long another process may lock a VM's images. It may be writing to them, which would outdate the VM's memory.
const LOCKED_MAX: Duration = Duration::from_secs(120);
const CLOCK_ATTEMPTS: u32 = 10;

/// The failed attempts to resume a VM.
#[derive(Default)]
struct Retries {
    delay: Duration,
    locked_since: Option<Instant>,
}

impl Retries {
    /// The delay after this failure; `None` if the VM must be killed, so that HA restarts it.
    fn after(&mut self, cause: &str, now: Instant) -> Option<Duration> {
        // QEMU has closed that image for good: see `qcow2_co_invalidate_cache` in its `block/qcow2.c`.
        let is_closed = cause.contains("Could not reopen qcow2 layer");
        let is_locked = cause.contains("Failed to get ") && cause.contains("\" lock");
        if is_closed || (is_locked && now >= *self.locked_since.get_or_insert(now) + LOCKED_MAX) {
            return None;
        }
        self.delay = (self.delay * 2).clamp(RETRY_INTERVAL, RETRY_INTERVAL_MAX);
        Some(self.delay)
    }
}

impl Fencing {
    /// Suspends a VM until its lease continues, unless that is under way. Also completes the suspension of an earlier guestd.
    pub fn suspend(self: &Arc<Self>, vm: &Arc<Vm>) {
        if vm.qmp.set_held(true) {
            return;
        }
        let (fencing, vm) = (self.clone(), vm.clone());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = vm.qmp.closed() => {}
                () = pause_and_resume(&fencing, &vm) => {}
            }
        });
    }
}

async fn pause_and_resume(fencing: &Fencing, vm: &Vm) {
    let registry = &fencing.registry;
    let (vmid, began) = (vm.vmid, Instant::now());
    registry.notify_changed(vmid);
    let (paused, ()) = tokio::join!(pause(fencing, vm), log_cause(fencing, vm));
    if let Err(error) = paused {
        tracing::warn!(vmid = vmid.get(), error = chain(&error), "fencing: cannot release the VM's images");
    }
    let suspended_from = vm.run_state().suspended_from;
    let (mut retries, mut is_reported) = (Retries::default(), false);
    while let Err(error) = resume(fencing, vm).await {
        let cause = chain(&error);
        let Some(delay) = retries.after(&cause, Instant::now()) else {
            return kill_vm(&vm.directory, &format!("it cannot resume after its suspension: {cause}"));
        };
        tracing::warn!(vmid = vmid.get(), error = cause.as_str(), "fencing: cannot resume the VM; retrying");
        if delay == RETRY_INTERVAL_MAX && !is_reported {
            is_reported = true;
            let message =
                format!("guest {vmid} stays suspended: {cause}; repair its storage, or run 'qm stop {vmid}'");
            registry.cluster_log(Priority::Warning, message).await;
        }
        sleep(delay).await;
    }
    vm.qmp.set_held(false);
    let _ = vm.query_status().await;
    registry.notify_changed(vmid);
    tracing::info!(vmid = vmid.get(), after = ?began.elapsed(), "fencing: the HA lease continues; resumed the VM");
    if suspended_from == Some(SuspendedFrom::Running)
        && let Err(error) = set_clock(vm).await
    {
        let message = format!("the clock of guest {vmid} is late after its suspension: {error}");
        registry.cluster_log(Priority::Warning, message).await;
    }
}

async fn log_cause(fencing: &Fencing, vm: &Vm) {
    if may_run(fencing, vm) {
        return;
    }
    let cause = match tokio::time::timeout(RETRY_INTERVAL, fencing.registry.store.is_writable()).await {
        Ok(true) => "had has not renewed it",
        _ => "this node has no quorum, or its config store is down",
    };
    tracing::warn!(vmid = vm.vmid.get(), cause, "fencing: the HA lease ends; suspending the VM");
}

fn may_run(fencing: &Fencing, vm: &Vm) -> bool {
    lasts(fence::verdict(fencing, vm.vmid), PAUSE_AHEAD) && !RuntimeFiles(&vm.directory).frozen().exists()
}

/// Runs a QMP command without a timeout, because a flush that hangs completes when the storage is back and QEMU is thawed.
async fn execute(vm: &Vm, name: &str, arguments: Value) -> Result<Value, Error> {
    vm.qmp.execute_while_held(name, arguments).await.map_err(Error::qmp(vm.vmid))
}

async fn pause(fencing: &Fencing, vm: &Vm) -> Result<(), Error> {
    if vm.run_state().suspended_from.is_some() || is_busy(&fencing.registry, vm).await? {
        return Ok(());
    }
    let from = match execute(vm, "query-status", Value::Null).await?["status"].as_str() {
        _ if may_run(fencing, vm) => return Ok(()),
        Some("running") => SuspendedFrom::Running,
        Some("paused") => SuspendedFrom::Paused,
        _ => return Ok(()),
    };
    vm.set_suspended_from(Some(from))?;
    execute(vm, "stop", Value::Null).await?;
    if flushes_all_disks(&fencing.registry, vm).await {
        // Without the file, the guard's own write-back decides.
        let _ = fs::write(RuntimeFiles(&vm.directory).flushed(), "");
    }
    if may_run(fencing, vm) { Ok(()) } else { set_active(vm, false).await }
}

/// Whether no disk has `cache=unsafe`. QEMU is not asked, because its response may need the storage.
async fn flushes_all_disks(registry: &Registry, vm: &Vm) -> bool {
    let loaded = tokio::time::timeout(PAUSE_AHEAD / 4, registry.load_config(vm.vmid)).await;
    matches!(loaded, Ok(Ok(loaded)) if unflushed_disks(&loaded.config).is_ok_and(|disks| disks.is_empty()))
}

/// Whether anything but the guest uses its images. QEMU aborts on a write to an inactive one, so such a VM is only frozen.
async fn is_busy(registry: &Registry, vm: &Vm) -> Result<bool, Error> {
    if registry.tasks.is_busy(vm.vmid) || vm.run_state().incoming.is_some() {
        return Ok(true);
    }
    for query in ["query-jobs", "query-block-exports"] {
        if execute(vm, query, Value::Null).await? != json!([]) {
            return Ok(true);
        }
    }
    let migration = execute(vm, "query-migrate", Value::Null).await?;
    Ok(!matches!(migration["status"].as_str(), None | Some("none" | "completed" | "failed" | "cancelled")))
}

/// Takes or releases all images. QEMU before 10.0 cannot, and keeps its locks.
async fn set_active(vm: &Vm, active: bool) -> Result<(), Error> {
    match execute(vm, "blockdev-set-active", json!({ "active": active })).await {
        Err(Error::Vm(VmError::Qmp { source: QmpError::Rejected { source, .. }, .. }))
            if source.class == "CommandNotFound" =>
        {
            Ok(())
        }
        result => result.map(drop),
    }
}

/// Waits until the lease continues, and undoes [`pause`].
async fn resume(fencing: &Fencing, vm: &Vm) -> Result<(), Error> {
    let suspended_from = vm.run_state().suspended_from;
    loop {
        if may_run(fencing, vm) {
            if suspended_from.is_some() {
                check_storages(&fencing.registry, vm.vmid).await?;
            }
            if may_run(fencing, vm) {
                break;
            }
        }
        sleep(FAST_INTERVAL).await;
    }
    let Some(from) = suspended_from else { return Ok(()) };
    let flushed = RuntimeFiles(&vm.directory).flushed();
    quorate_daemon::if_found(fs::remove_file(&flushed)).map_err(Error::file(flushed))?;
    set_active(vm, true).await?;
    if from == SuspendedFrom::Running && execute(vm, "query-status", Value::Null).await?["status"] == "paused"
    {
        execute(vm, "cont", Value::Null).await?;
    }
    Ok(vm.set_suspended_from(None)?)
}

/// A storage may return later than quorum, and QEMU closes a qcow2 image for good if it cannot read it on activation.
async fn check_storages(registry: &Registry, vmid: Vmid) -> Result<(), Error> {
    let config = default_if_invalid(vmid, registry.load_config(vmid).await.map(|loaded| loaded.config))?;
    for reference in references::active(&config).iter().filter(|it| it.is_attached() && !it.is_cdrom) {
        if let Some(name) = reference.storage()
            && default_if_invalid(vmid, registry.storages.takes_images(name).await.map_err(Error::from))?
        {
            registry.storages.storage(name).await?;
        }
    }
    Ok(())
}

/// A failed request to the config store is retried, but a missing or invalid file must not keep the VM suspended.
fn default_if_invalid<T: Default>(vmid: Vmid, read: Result<T, Error>) -> Result<T, Error> {
    match read {
        Err(error) if !matches!(error, Error::ConfigStore(_)) => {
            tracing::warn!(
                vmid = vmid.get(),
                error = chain(&error),
                "fencing: cannot check the VM's storages"
            );
            Ok(T::default())
        }
        read => read,
    }
}

/// Sets the clock of a guest that has an agent.
async fn set_clock(vm: &Vm) -> Result<(), VmError> {
    if !vm.hardware().is_some_and(|hardware| hardware.has_agent) {
        return Ok(());
    }
    let mut attempts = 0;
    loop {
        attempts += 1;
        let time = i64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX);
        match agent::call(vm, "guest-set-time", json!({ "time": time })).await {
            // The agent sets the system clock first, and the emulated RTC has kept the host's time.
            Err(VmError::Agent { reason, .. }) if reason.contains("hwclock") => return Ok(()),
            Err(_) if attempts < CLOCK_ATTEMPTS => sleep(RETRY_INTERVAL).await,
            result => return result.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_daemon::{Daemon, NodeConfig, Root};

    use super::*;
    use crate::testing::FakeStore;

    #[test]
    fn only_a_closed_image_or_a_lasting_lock_ends_the_retries() {
        let unlimited = [1, 2, 4, 8, 8].map(Some);
        for (cause, expected) in [
            ("Could not refresh total sector count: Input/output error", unlimited),
            ("Failed to lock byte 101: No locks available", unlimited),
            ("Failed to get \"write\" lock", [Some(1), Some(2), Some(4), None, None]),
            ("Could not reopen qcow2 layer: Could not read qcow2 header", [None; 5]),
        ] {
            let (mut retries, began) = (Retries::default(), Instant::now());
            let delays = [0, 1, 119, 120, 86_400].map(|seconds| {
                retries.after(cause, began + Duration::from_secs(seconds)).map(|delay| delay.as_secs())
            });
            assert_eq!(delays, expected, "{cause}");
        }
    }

    #[tokio::test]
    async fn a_resume_waits_for_the_config_store_but_not_for_a_missing_configuration() {
        let (directory, vmid) = (tempfile::tempdir().unwrap(), Vmid::try_from(100).unwrap());
        let node = NodeConfig::named("hp1".parse().unwrap());
        let without_configd =
            Registry::new(&Daemon::new(guestd_registry::NAME, Root::new(directory.path()), node));
        assert!(matches!(check_storages(&without_configd, vmid).await, Err(Error::ConfigStore(_))));

        let (_root, fencing) = crate::testing::fencing("hp1", &FakeStore::default());
        check_storages(&fencing.registry, vmid).await.unwrap();
    }
}
