//! Starting, stopping and rebooting a guest, directly or through HA.
//!
//! | file | holds |
//! |---|---|
//! | `start.rs`, `lease.rs` | the start of both kinds of guest, and its first transaction |
//! | `vm.rs`, `container.rs` | the plan and the launch of each kind |
//! | `stop.rs`, `reboot.rs`, `control.rs` | shutdown and stop; reboot; suspend, resume and reset |
//! | `hookscript.rs` | the script around a start and a stop |
//! | `through_ha.rs`, `bulk.rs` | the same requests for a guest that HA manages, and for all guests of the node |

pub(crate) mod bulk;
pub(crate) mod container;
pub(crate) mod control;
pub(crate) mod hookscript;
mod lease;
pub(crate) mod reboot;
pub(crate) mod start;
pub(crate) mod stop;
pub(crate) mod through_ha;
pub(crate) mod vm;

use std::{sync::Arc, time::Duration};

use quorate_proto::guest::v1 as api;
use quorate_types::{Reason, Vmid};
use tonic::Code;

use self::{
    start::StartOptions,
    through_ha::{Handover, is_being_stopped, start_through_ha, stop_through_ha},
};
use crate::{
    admit::Caller,
    checks::settings,
    error::{Error, RegistryError},
    guests::Guests,
    ops::{kind_of, recover, timeout_or},
};

/// Timeout of a shutdown whose request has none.
const DEFAULT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a guest, after taking it over from a node that the request declares powered off.
pub(crate) async fn start(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::StartRequest,
) -> Result<api::StartResponse, Error> {
    let api::StartRequest { skip_lock, paused, node_is_off, for_ha, hand_to_ha, timeout_ms, .. } = request;
    let was_stray = recover::is_stray(guests, vmid);
    let caller = Caller::of(for_ha, skip_lock);
    let taken = recover::take_over(guests, vmid, &node_is_off, caller).await?;
    let (is_restart, mut warnings) = (taken.is_some(), taken.unwrap_or_default());
    let timeout = Duration::from_millis(timeout_ms);
    let options = StartOptions { caller, paused, timeout, is_restart, ..StartOptions::default() };
    let mut started = start::start(guests, vmid, options).await;
    if matches!(started, Err(Error::Registry(RegistryError::Running(_))))
        && !for_ha
        && is_being_stopped(guests, vmid).await?
    {
        started = Err(Error::HaManaged(vmid.get()));
    }
    // A takeover has to report whether the guest runs again.
    let handover =
        Handover::of(request.queue_for_ha && !is_restart, hand_to_ha || is_restart, Caller::user(skip_lock));
    match started {
        Err(Error::HaManaged(_)) if let Some(handover) = handover => {
            start_through_ha(guests, vmid, handover).await?;
            let queued_for_ha = handover == Handover::Queue;
            // HA may have chosen another node.
            let status = if queued_for_ha { None } else { guests.status(vmid).await.ok() };
            return Ok(api::StartResponse { status, warnings, queued_for_ha });
        }
        // A stray instance continues, and HA may have been faster.
        Err(Error::Registry(RegistryError::Running(_)))
            if is_restart && (was_stray || guests.fencing.state_of(vmid).await?.is_managed) => {}
        Err(Error::Registry(RegistryError::Running(_))) => {
            let message = format!("guest {vmid} is already running");
            return Err(Error::of_guest(vmid, Code::FailedPrecondition, Reason::GuestRunning, message));
        }
        started => started?,
    }
    warnings.extend(settings::warnings(guests, vmid).await?);
    Ok(api::StartResponse { status: Some(guests.status(vmid).await?), warnings, queued_for_ha: false })
}

/// Shuts a guest down. The future may be dropped at any point.
pub(crate) async fn shut_down(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::ShutdownRequest,
) -> Result<api::ShutdownResponse, Error> {
    let timeout = timeout_or(request.timeout_ms, DEFAULT_SHUTDOWN_TIMEOUT);
    let api::ShutdownRequest { force_stop, skip_lock, for_ha, queue_for_ha, hand_to_ha, .. } = request;
    if skip_lock {
        guests.tasks.note_stop(vmid);
    }
    let (caller, kills) = (Caller::of(for_ha, skip_lock), guests.tasks.kill_count(vmid));
    let forced = match stop::shut_down(guests, vmid, timeout, force_stop, caller).await {
        Err(Error::HaManaged(_)) if let Some(handover) = Handover::of(queue_for_ha, hand_to_ha, caller) => {
            stop_through_ha(guests, vmid, timeout, force_stop, handover).await?
        }
        forced => Some(forced?),
    };
    // HA only needs the guest to be stopped, and would take an error for a failure to stop it.
    if forced == Some(false) && !for_ha && guests.tasks.kill_count(vmid) != kills {
        let message =
            format!("the shutdown of guest {vmid} was cancelled by a stop, so it did not shut down cleanly");
        return Err(Error::of_guest(vmid, Code::Aborted, Reason::TaskCancelled, message));
    }
    Ok(api::ShutdownResponse { forced: forced == Some(true), queued_for_ha: forced.is_none() })
}

/// Stops a guest immediately.
pub(crate) async fn stop(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::StopRequest,
) -> Result<api::StopResponse, Error> {
    let caller = Caller::of(request.for_ha, request.skip_lock);
    let handover = Handover::of(request.queue_for_ha, request.hand_to_ha, caller);
    let was_running = match stop::stop(guests, vmid, caller).await {
        Err(Error::HaManaged(_)) if let Some(handover) = handover => {
            let was_running = guests.is_running(vmid);
            stop_through_ha(guests, vmid, Duration::ZERO, true, handover).await?.map(|_| was_running)
        }
        was_running => Some(was_running?),
    };
    Ok(api::StopResponse { was_running: was_running == Some(true), queued_for_ha: was_running.is_none() })
}

/// Shuts a guest down and starts it again.
pub(crate) async fn reboot(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::RebootRequest,
) -> Result<api::RebootResponse, Error> {
    let timeout = timeout_or(request.timeout_ms, DEFAULT_SHUTDOWN_TIMEOUT);
    reboot::reboot(guests, vmid, kind_of(request.r#type()), timeout).await?;
    Ok(api::RebootResponse { warnings: settings::warnings(guests, vmid).await? })
}
