//! The shutdown for a stop-mode backup, and the restart that is still due after a crash of guestd or a loss of quorum.

use std::{sync::Arc, time::Duration};

use engine_core::{Record, Restart};
use guestd_registry::{GuestLock, engine};
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_types::{Reason, Vmid};

use crate::{
    admit::Caller,
    error::Error,
    guests::{Guests, Task},
    ops::power::{
        start::{self, StartOptions},
        stop,
    },
};

/// For how many minutes after its timeout a shutdown is still followed by a start.
const LATE_SHUTDOWN_MINUTES: u64 = 30;

/// The options of the restart.
pub(crate) fn start_options() -> StartOptions {
    StartOptions { caller: Caller::Recovery, was_running: true, ..StartOptions::default() }
}

/// Shuts a guest down for a backup. Not cancellable: the guest may still complete its shutdown, and must
/// then be restarted.
pub(crate) async fn shut_down(guests: &Guests, task: &Task, timeout: Duration) -> Result<(), Error> {
    let vmid = task.operation.vmid();
    let deadline = now().saturating_add(timeout.as_secs());
    let restart = guests.pid_of(vmid).map(|pid| Restart { pid, deadline });
    task.operation.save(Record { restart, ..task.operation.record() }).await?;
    guests.tasks.request_restart(vmid)?;
    task.progress.log("shutting down the guest (stop mode)");
    stop::shut_down(guests, vmid, timeout, false, Caller::Recovery)
        .await
        .map(drop)
        .inspect_err(|_| guests.tasks.forget_restart(vmid))
}

/// Has the engine start the unlocked guest if it still completes the shutdown that has timed out. `stops` is its stop count
/// from before the backup.
pub(super) async fn restart_after_late_shutdown(guests: &Arc<Guests>, task: &Task, vmid: Vmid, stops: u64) {
    let operation = guests.volumes.journal.begin(vmid);
    let record = async {
        if !guests.tasks.is_stopped_since(vmid, stops) {
            let (pid, deadline) =
                (guests.pid_of(vmid).unwrap_or_default(), now() + LATE_SHUTDOWN_MINUTES * 60);
            guests.tasks.request_restart(vmid)?;
            operation.save(Record { restart: Some(Restart { pid, deadline }), ..operation.record() }).await?;
            task.progress.log(format!(
                "the guest is started again if it shuts down within {LATE_SHUTDOWN_MINUTES} minutes"
            ));
        }
        Ok(())
    };
    let guest_lock = guests.lock_guest(vmid).await;
    let recorded: Result<(), Error> = record.await;
    engine::settle(guests, &operation, Some(guest_lock)).await;
    if let Err(error) = recorded {
        task.progress.log(format!("if the guest still shuts down, start it yourself: {}", chain(&error)));
    }
}

/// Starts the guest after [`shut_down`], unless a stop has cancelled that since. Returns whether it was started.
pub(crate) async fn start_again(
    guests: &Arc<Guests>,
    task: &Task,
    vmid: Vmid,
    options: StartOptions,
) -> Result<bool, Error> {
    let guest_lock = guests.lock_guest(vmid).await;
    // A guest that was started meanwhile fails the backup, which takes its disks for unchanged.
    if !guests.tasks.should_run(vmid) && !guests.is_running(vmid) {
        task.progress.log("the guest stays stopped, as a stop was requested during the backup");
        return Ok(false);
    }
    if !options.paused {
        task.progress.log("restarting the guest");
    }
    start::start_holding_lock(guests, vmid, &guest_lock, options).await.map(|()| true)
}

/// Records the result of an operation's own start, which stays due only if a later attempt may succeed.
pub(crate) fn record_restart<T>(guests: &Guests, vmid: Vmid, result: Result<T, Error>) -> Result<T, Error> {
    let result = result.inspect_err(|error| note_failed_restart(guests, vmid, error));
    let is_offline =
        |error: &Error| matches!(error.reason(), Reason::StorageNotResponding | Reason::StorageUnusable);
    if !result.as_ref().is_err_and(|error| error.is_retryable() || is_offline(error)) {
        guests.tasks.forget_restart(vmid);
    }
    result
}

fn note_failed_restart(guests: &Guests, vmid: Vmid, error: &Error) {
    if guests.tasks.should_run(vmid) && !guests.is_running(vmid) {
        guests.outages.begin(vmid, &format!("it failed to restart: {}", chain(error)));
    }
}

/// Starts the guest of an interrupted operation, or resumes it if a backup has started it paused.
pub(crate) async fn restart(guests: &Arc<Guests>, vmid: Vmid, guest_lock: &GuestLock) -> Result<(), Error> {
    if let Some(vm) = guests.vm(vmid) {
        vm.execute("cont", serde_json::Value::Null).await?;
        vm.query_status().await.map_err(Error::qmp(vmid))?;
    } else if !guests.is_running(vmid) {
        let started = start::start_holding_lock(guests, vmid, guest_lock, start_options()).await;
        started.inspect_err(|error| note_failed_restart(guests, vmid, error))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use guestd_registry::task::ProgressSink;

    use super::*;
    use crate::{
        error::RegistryError,
        testing::{FakeStore, guests},
    };

    #[tokio::test]
    async fn a_backup_does_not_start_its_guest_after_a_stop_or_during_a_host_shutdown() {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let task = Task::begin(&guests, vmid, ProgressSink::new(|_| ())).unwrap();

        // The guest has no configuration, so each attempt to start it fails.
        guests.tasks.request_restart(vmid).unwrap();
        let started = start_again(&guests, &task, vmid, start_options()).await;
        assert!(matches!(started, Err(Error::Registry(RegistryError::GuestUnknown(_)))), "{started:?}");

        guests.tasks.forget_restart(vmid);
        assert!(!start_again(&guests, &task, vmid, start_options()).await.unwrap());

        guests.tasks.end_restarts();
        guests.tasks.request_restart(vmid).unwrap();
        assert!(!start_again(&guests, &task, vmid, start_options()).await.unwrap());
    }
}
