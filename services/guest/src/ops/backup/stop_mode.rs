//! The shutdown for a stop-mode backup, and the restart that is still due after a crash of guestd or a loss of quorum.

use std::{sync::Arc, time::Duration};

use engine_core::{Record, Restart};
use quorate_daemon::clock::now;
use quorate_types::Vmid;

use crate::{
    error::Error,
    ops::power::life_cycle::{self, StartOptions},
    registry::Guests,
    task::Task,
};

/// The options of the restart.
pub(crate) fn start_options() -> StartOptions {
    StartOptions { skip_lock: true, was_running: true, ..StartOptions::default() }
}

/// The guest's process.
pub(crate) fn pid_of(guests: &Guests, vmid: Vmid) -> Option<u32> {
    let of_container = || guests.containers.get(vmid).map(|container| container.process.pid());
    guests.vm(vmid).map(|vm| vm.process.pid()).or_else(of_container)
}

/// Shuts a guest down for a backup. Not cancellable: the guest may still complete its shutdown, and must
/// then be restarted.
pub(crate) async fn shut_down(
    guests: &Guests,
    task: &Task,
    vmid: Vmid,

    timeout: Duration,
) -> Result<(), Error> {
    let deadline = now().saturating_add(timeout.as_secs());
    let restart = pid_of(guests, vmid).map(|pid| Restart { pid, deadline });
    task.operation.save(Record { restart, ..task.operation.record() }).await?;
    guests.tasks.request_restart(vmid)?;
    task.progress.log("shutting down the guest (stop mode)");
    life_cycle::shut_down(guests, vmid, timeout, false, true, false)
        .await
        .map(drop)
        .inspect_err(|_| guests.tasks.forget_restart(vmid))
}

/// Records the result of an operation's own start, which stays due only if a later attempt may succeed.
pub(crate) fn record_restart<T>(guests: &Guests, vmid: Vmid, result: Result<T, Error>) -> Result<T, Error> {
    if !result.as_ref().is_err_and(Error::is_retryable) {
        guests.tasks.forget_restart(vmid);
    }
    result
}

/// Starts the guest of an interrupted operation, or resumes it if a backup has started it paused. The caller holds the guest lock.
pub(crate) async fn restart(guests: &Arc<Guests>, vmid: Vmid) -> Result<(), Error> {
    if let Some(vm) = guests.vm(vmid) {
        vm.execute("cont", serde_json::Value::Null).await?;
        vm.query_status().await.map_err(Error::qmp(vmid))?;
    } else if !guests.is_running(vmid) {
        life_cycle::start_holding_lock(guests, vmid, start_options()).await?;
    }
    Ok(())
}
