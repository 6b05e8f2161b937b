//! This node's part in a cluster shutdown: beginning the [hold](crate::guests::hold), and stopping the guests under it.

use std::{sync::Arc, time::Duration};

use quorate_daemon::host_power;
use quorate_formats::guest::startup;
use quorate_proto::guest::v1::HoldGuestsResponse;
use quorate_task::{ROOT, Spec};

use super::host_shutdown;
use crate::{
    error::{Error, RegistryError},
    guests::Guests,
};

/// How long a new hold waits for starts that have already passed its check.
const STARTS_TIMEOUT: Duration = Duration::from_secs(20);

/// Begins a hold, or with `refresh` requires one, and records the guests that run or wait for their start.
pub(crate) async fn hold_guests(guests: &Guests, refresh: bool) -> Result<(), Error> {
    let mut generation = guests.hold.generation.lock().await;
    *generation += 1;
    if refresh {
        guests.hold.require()?;
    } else {
        host_power::set_held(&guests.root, true).map_err(Error::file(guests.root.run_dir()))?;
    }
    let own = if refresh { Vec::new() } else { guests.own_vmids().await?.into_iter().collect() };
    let mut active = guests.onboot.queue.all();
    guests.onboot.queue.clear();
    let starts = async {
        for vmid in own {
            drop(guests.lock_guest(vmid).await);
        }
    };
    let _ = tokio::time::timeout(STARTS_TIMEOUT, starts).await;
    active.extend(guests.running_vmids());
    guests.onboot.queue.readmit(&active);
    guests.hold.edit(|vmids| vmids.extend(active)).await.map(drop)
}

/// The running and the busy guests.
pub(crate) async fn shutdown_inventory(guests: &Guests) -> Result<HoldGuestsResponse, Error> {
    let mut response = HoldGuestsResponse::default();
    for vmid in guests.own_vmids().await? {
        let config = match guests.load_config(vmid).await {
            // The guest may be locked by a running task.
            Err(error @ RegistryError::ConfigStore(_)) => return Err(error.into()),
            loaded => loaded.map(|loaded| loaded.config).unwrap_or_default(),
        };
        if guests.is_running(vmid) {
            response.running.insert(vmid.get(), config.get("startup").unwrap_or_default().to_owned());
        }
        if let Some(lock) = config.lock().filter(|lock| *lock == "migrate" || guests.tasks.is_busy(vmid)) {
            response.locked.insert(vmid.get(), lock.to_owned());
        }
    }
    Ok(response)
}

/// Shuts guests down in parallel, as a `stopall` task, and returns its warnings.
pub(crate) async fn shut_down_held(guests: &Arc<Guests>, vmids: &[u32]) -> Result<Vec<String>, Error> {
    let _stopping = guests.hold.stopping.read().await;
    hold_guests(guests, true).await?;
    let running = host_shutdown::running(guests, |vmid| vmids.contains(&vmid.get())).await;
    let group = running.into_iter().map(|(vmid, it)| (vmid, it.down.unwrap_or(startup::DOWN))).collect();
    let spec = Spec { summary: "the cluster is shutting down".to_owned(), ..Spec::new("stopall", "") };
    let task = guests.recorder.begin(spec, ROOT).await;
    let warnings = host_shutdown::shut_down_group(guests, &task, group).await;
    task.finish(Ok(())).await;
    Ok(warnings)
}
