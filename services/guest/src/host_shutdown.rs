//! Before the host reboots or is switched off: its guests are shut down, in the reverse order of their `startup`.
//!
//! A daemon that is stopped alone leaves them running. Whoever does not switch itself off in time is ended: the power would be cut
//! a moment later anyhow.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use guest_core::{
    Vmid,
    startup::{self, Startup},
};
use quorate_daemon::{HostPower, ServiceManager, host_power};
use tokio::task::JoinSet;

use crate::{cold_start, error::Error, guests::Guests};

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
        "the host goes down: shutting down its guests"
    );
    cold_start::forget(guests);
    let mut told = BTreeSet::new();
    loop {
        let first = startup::first_down(&running(guests, &told).await);
        let Some(longest) = first.iter().map(|(_, within)| *within).max() else { break };
        told.extend(first.iter().map(|(vmid, _)| *vmid));
        manager.needs_time(longest + 2 * MARGIN);
        manager.status(&format!("shutting down {} guests", first.len()));
        let mut together = JoinSet::new();
        for (vmid, within) in first {
            let guests = guests.clone();
            together.spawn(async move { shut_down(&guests, vmid, within).await });
        }
        together.join_all().await;
    }
}

/// Guests that run and were not yet told.
async fn running(guests: &Guests, told: &BTreeSet<Vmid>) -> Vec<(Vmid, Startup)> {
    let mut running = Vec::new();
    for vmid in guests.running_vmids().into_iter().filter(|vmid| !told.contains(vmid)) {
        // What arrives and may not run yet belongs to another node.
        let arrives = guests.machine(vmid).is_some_and(|machine| machine.facts().incoming.is_some());
        if !arrives {
            let read = guests.read_any(vmid).await.ok();
            let value = read.as_ref().and_then(|read| read.config.get("startup")).unwrap_or_default();
            running.push((vmid, Startup::parse(value).unwrap_or_default()));
        }
    }
    running
}

async fn shut_down(guests: &Guests, vmid: Vmid, within: Duration) {
    let ended = tokio::time::timeout(within + MARGIN, switch_off(guests, vmid, within)).await;
    let vmid = vmid.get();
    match ended {
        Ok(Ok(false)) => tracing::info!(vmid, "has shut down"),
        Ok(Ok(true)) => tracing::warn!(vmid, ?within, "did not shut down in time and was ended"),
        Ok(Err(error)) => {
            let error = quorate_daemon::telemetry::chain(&error);
            tracing::error!(vmid, error, "cannot be shut down");
        }
        Err(_) => tracing::error!(vmid, "does not end, and loses its power"),
    }
}

async fn switch_off(guests: &Guests, vmid: Vmid, within: Duration) -> Result<bool, Error> {
    let turn = guests.turn(vmid).await;
    if let Some(machine) = guests.machine(vmid) {
        machine.ask_status().await.map_err(Error::qmp(vmid))?;
        if machine.status() != "running" {
            // It stands still, and would hear nothing.
            machine.end().await?;
            return Ok(true);
        }
    }
    guests.switch_off(vmid, turn, within, true).await
}
