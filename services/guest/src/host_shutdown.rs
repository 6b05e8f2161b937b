//! Before the host reboots or is switched off: its guests are shut down, in the reverse order of their `startup`.
//!
//! A daemon that is stopped alone leaves them running. Whoever does not switch itself off in time is ended: the power would be cut
//! a moment later anyhow. This is a `stopall` task, which cannot be cancelled.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate_daemon::{HostPower, ServiceManager, host_power};
use quorate_formats::guest::startup::{self, Startup};
use quorate_task::{ROOT, Spec, Task};
use quorate_types::Vmid;
use tokio::task::JoinSet;

use crate::{error::Error, guests::Guests, onboot};

/// What more than its own time a guest may take: to be ended, and to be cleared away.
const MARGIN: Duration = Duration::from_secs(30);

/// Called when this daemon is to stop: shuts down all guests if the whole machine is.
pub(crate) async fn run(guests: &Arc<Guests>, manager: &ServiceManager) {
    let power = host_power::planned().await;
    if power == HostPower::Stays {
        return;
    }
    tracing::info!(
        ?power,
        guests = guests.running_vmids().len(),
        "the host is shutting down: shutting down its guests"
    );
    onboot::remove_marker(guests);
    if guests.running_vmids().is_empty() {
        return;
    }
    manager.needs_time(MARGIN);
    // The guests are shut down even if the task cannot be recorded.
    let spec = Spec { summary: "the host is shutting down".to_owned(), ..Spec::new("stopall", "") };
    let task = guests.recorder.begin(spec, ROOT).await;
    let mut requested = BTreeSet::new();
    loop {
        let first = startup::first_down(&running(guests, &requested).await);
        let Some(longest) = first.iter().map(|(_, timeout)| *timeout).max() else { break };
        requested.extend(first.iter().map(|(vmid, _)| *vmid));
        manager.needs_time(longest + 2 * MARGIN);
        manager.status(&format!("shutting down {} guests", first.len()));
        let mut together = JoinSet::new();
        for (vmid, timeout) in first {
            let (guests, task) = (guests.clone(), task.clone());
            together.spawn(async move { shut_down(&guests, &task, vmid, timeout).await });
        }
        together.join_all().await;
    }
    task.finish(Ok(())).await;
}

/// Guests that run and were not yet told.
async fn running(guests: &Guests, requested: &BTreeSet<Vmid>) -> Vec<(Vmid, Startup)> {
    let mut running = Vec::new();
    for vmid in guests.running_vmids().into_iter().filter(|vmid| !requested.contains(vmid)) {
        // What arrives and may not run yet belongs to another node.
        let is_incoming = guests.vm(vmid).is_some_and(|vm| vm.run_state().incoming.is_some());
        if !is_incoming {
            let loaded = guests.load_config(vmid).await.ok();
            let value = loaded.as_ref().and_then(|loaded| loaded.config.get("startup")).unwrap_or_default();
            running.push((vmid, Startup::parse(value).unwrap_or_default()));
        }
    }
    running
}

async fn shut_down(guests: &Guests, task: &Task, vmid: Vmid, timeout: Duration) {
    task.log(&format!("shutting down guest {vmid}"));
    let ended = tokio::time::timeout(timeout + MARGIN, power_down(guests, vmid, timeout)).await;
    let vmid = vmid.get();
    match ended {
        Ok(Ok(false)) => tracing::info!(vmid, "guest shut down"),
        Ok(Ok(true)) => {
            tracing::warn!(vmid, within = ?timeout, "guest shutdown timed out; stopped it by force");
            task.warn(&format!("guest {vmid} timed out and was stopped forcibly"));
        }
        Ok(Err(error)) => {
            let error = quorate_daemon::telemetry::chain(&error);
            tracing::error!(vmid, error, "cannot shut down the guest");
            task.warn(&format!("guest {vmid} failed: {error}"));
        }
        Err(_) => {
            tracing::error!(vmid, "cannot stop the guest; it will be killed with the host");
            task.warn(&format!("guest {vmid} cannot be stopped; it will be killed with the host"));
        }
    }
}

async fn power_down(guests: &Guests, vmid: Vmid, timeout: Duration) -> Result<bool, Error> {
    let guest_lock = guests.lock_guest(vmid).await;
    if let Some(vm) = guests.vm(vmid) {
        vm.query_status().await.map_err(Error::qmp(vmid))?;
        if vm.status() != "running" {
            // It stands still, and would hear nothing.
            guests.announce_stop(vmid).await;
            vm.terminate().await?;
            return Ok(true);
        }
    }
    guests.power_down(vmid, guest_lock, timeout, true).await
}
