//! The reboot of a guest: a shutdown and a start. If it is interrupted, HA or the engine starts the guest.

use std::{sync::Arc, time::Duration};

use engine_core::{Record, Restart};
use guestd_registry::engine;
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::guest::start_timeout;
use quorate_types::{GuestKind, Reason, Vmid};
use tonic::Code;

use super::{
    start::{StartOptions, check_restart, start_holding_lock},
    stop::power_down,
};
use crate::{
    admit::{Caller, Intent, admit_holding, check_early},
    checks::settings,
    error::{Error, HostError, RegistryError, VmError},
    guests::Guests,
    ops::backup::stop_mode,
};

/// How long a reboot waits for HA to start the guest again.
const HA_RESTART_TIMEOUT: Duration = Duration::from_secs(45);

/// Shuts a guest down and starts it again, unless a stop cancels that. A guest that could not start again is left running.
pub(crate) async fn reboot(
    guests: &Arc<Guests>,
    vmid: Vmid,
    kind: GuestKind,
    timeout: Duration,
) -> Result<(), Error> {
    check_early(guests, vmid, Intent::Reboot, Caller::USER).await?;
    let guest_lock = guests.lock_guest(vmid).await;
    let config =
        admit_holding(guests, (vmid, kind), &guest_lock, Intent::Reboot, Caller::USER).await?.config.clone();
    if !guests.is_running(vmid) {
        return Err(RegistryError::NotRunning(vmid.get()).into());
    }
    let is_managed = check_reboot(guests, vmid).await?;
    settings::check(vmid, kind, &config)?;
    check_restart(guests, vmid, kind, &config).await?;
    if is_managed {
        power_down(guests, vmid, guest_lock, timeout, false).await?;
        return wait_for_ha_start(guests, vmid).await;
    }
    // A missing request for a restart does not prove a stop: a concurrent reboot that fails removes it too.
    let stops = guests.tasks.stop_count(vmid);
    let operation = guests.volumes.journal.begin(vmid);
    let deadline = now().saturating_add(timeout.as_secs());
    let restart = guests.pid_of(vmid).map(|pid| Restart { pid, deadline });
    let recorded = match guests.tasks.request_restart(vmid) {
        Ok(()) => operation.save(Record { restart, ..operation.record() }).await.map_err(Error::from),
        Err(error) => Err(error.into()),
    };
    // A full disk or config store must not prevent a reboot.
    if let Err(error) = recorded {
        tracing::warn!(
            vmid = vmid.get(),
            error = chain(&error),
            "cannot record a reboot: a crash would leave the guest stopped"
        );
    }
    let mut result = power_down(guests, vmid, guest_lock, timeout, false).await.map(drop);
    let guest_lock = guests.lock_guest(vmid).await;
    if result.is_ok() && guests.tasks.is_stopped_since(vmid, stops) {
        let message = format!("the reboot of guest {vmid} was cancelled by a stop or a shutdown");
        result = Err(Error::of_guest(vmid, Code::Aborted, Reason::TaskCancelled, message));
    } else if result.is_ok() {
        let options = StartOptions { is_restart: true, ..StartOptions::default() };
        result = start_holding_lock(guests, vmid, &guest_lock, options).await;
    }
    // A stop-mode backup that has begun meanwhile relies on the same request for a restart.
    if !guests.tasks.is_busy(vmid) {
        result = stop_mode::record_restart(guests, vmid, result);
    }
    engine::settle(guests, &operation, Some(guest_lock)).await;
    result
}

/// Returns whether it is HA that starts the guest again, and rejects a reboot after which it would not.
pub(crate) async fn check_reboot(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    let is_managed = check_ha_covers(guests, vmid).await?;
    if is_managed {
        guests.fencing.check_ha_restarts(vmid).await?;
    }
    Ok(is_managed)
}

/// Returns whether HA manages the guest, and rejects a managed one that the node's lease does not list.
pub(crate) async fn check_ha_covers(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    let is_managed = guests.fencing.state_of(vmid).await?.is_managed;
    // HA does not start a resource in the error state, and its lease does not list it.
    if is_managed && !guests.fencing.local_lease().guarded.contains(&vmid.into()) {
        return Err(HostError::HaNoLease(vmid.get()).into());
    }
    Ok(is_managed)
}

/// Waits for the HA agent, which alone may start its guests, and does so as soon as one has stopped.
async fn wait_for_ha_start(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let mut changes = guests.changes.subscribe();
    let started = async {
        loop {
            // A start holds the lock until the guest runs.
            drop(guests.lock_guest(vmid).await);
            if guests.is_running(vmid) {
                return;
            }
            let _ = changes.recv().await;
        }
    };
    let extra = guests.load_config(vmid).await.map(|loaded| start_timeout::extra(&loaded.config));
    let limit = HA_RESTART_TIMEOUT + extra.unwrap_or_default();
    tokio::time::timeout(limit, started).await.map_err(|_| {
        let seconds = limit.as_secs();
        let reason = format!(
            "it was shut down, but HA has not started it on this node within {seconds} s; see 'ha-manager status'"
        );
        Error::from(VmError::Qemu { vmid: vmid.get(), reason })
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use quorate_daemon::clock::since_boot;
    use quorate_formats::ha::{
        LocalLease,
        disarm::{self, Disarm},
        resources,
    };

    use super::*;
    use crate::{
        ops::power::{start::start, stop::stop},
        testing::{FakeStore, guests},
    };

    #[tokio::test]
    async fn a_vm_whose_hookscript_is_missing_could_not_start_again() {
        let (_root, guests) = guests("hp1", &FakeStore::default());
        let config =
            quorate_formats::guest::VmConfig::parse(b"hookscript: local:snippets/gone.sh\n").unwrap();
        let checked = check_restart(&guests, Vmid::try_from(100).unwrap(), GuestKind::Vm, &config).await;
        assert!(checked.unwrap_err().to_string().contains("hookscript"));
    }

    #[tokio::test]
    async fn a_stop_cancels_a_reboot_but_the_failure_of_another_reboot_does_not() {
        const DEADLINE: Duration = Duration::from_secs(120);
        if !test_support::skip::has_qemu() {
            return;
        }
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        // A paused VM ignores the power button.
        configd.put("nodes/hp1/qemu-server/100.conf", "freeze: 1\nmemory: 16\n");
        Box::pin(start(&guests, vmid, StartOptions::default())).await.unwrap();

        for is_stopped in [false, true] {
            let meanwhile = async {
                let requested = async || guests.tasks.should_run(vmid).then_some(()).ok_or("no request");
                test_support::wait::poll("the reboot", DEADLINE, requested).await.unwrap();
                if is_stopped {
                    stop(&guests, vmid, Caller::USER).await.unwrap();
                } else {
                    reboot(&guests, vmid, GuestKind::Vm, Duration::ZERO).await.unwrap_err();
                    guests.vm(vmid).unwrap().terminate().await.unwrap();
                }
            };
            let (rebooted, ()) = tokio::join!(
                Box::pin(reboot(&guests, vmid, GuestKind::Vm, DEADLINE * 5)),
                Box::pin(meanwhile)
            );

            let is_running = guests.is_running(vmid);
            if is_stopped {
                stop(&guests, vmid, Caller::USER).await.unwrap();
            }
            let cancelled = "the reboot of guest 100 was cancelled by a stop or a shutdown";
            let error = rebooted.err().map(|error| error.to_string());
            assert_eq!((is_running, error.as_deref()), (!is_stopped, is_stopped.then_some(cancelled)));
        }
        assert!(guests.volumes.journal.entries(Some(vmid)).await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn a_reboot_is_rejected_while_ha_would_not_start_the_guest_again() {
        let configd = FakeStore::default();
        configd.put(resources::PATH, "vm: 100\n");
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        // The leases of a crashed, a stopped and a running had.
        for (seconds, is_allowed) in [(0, false), (600, false), (100, true)] {
            let until = since_boot() + Duration::from_secs(seconds);
            let lease =
                LocalLease { until, epoch: 1, guarded: [vmid.into()].into(), ..LocalLease::default() };
            fs::write(guests.root.run_dir().join(LocalLease::FILE), lease.print()).unwrap();
            assert_eq!(check_reboot(&guests, vmid).await.is_ok(), is_allowed, "{seconds}");
        }
        for (mode, is_managed) in [(Disarm::Freeze, None), (Disarm::Ignore, Some(false))] {
            configd.put(disarm::PATH, mode.print());
            assert_eq!(check_reboot(&guests, vmid).await.ok(), is_managed);
        }
    }
}
