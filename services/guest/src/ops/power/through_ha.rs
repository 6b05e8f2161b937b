//! A start or stop of an HA-managed guest changes its requested state, in [`request_state`], and may then wait for HA.

use std::time::Duration;

use quorate_daemon::client::{DEADLINE, daemon_channel, deadline};
use quorate_formats::ha::{
    Sid,
    resources::RequestedState,
    status::{self, ManagerStatus, State},
};
use quorate_proto::ha::v1::{SetResourceRequest, Setting, ha_service_client::HaServiceClient};
use quorate_types::{Reason, Vmid};
use tokio::time::Instant;
use tonic::Code;

use super::{reboot, stop};
use crate::{
    admit::{self, Caller, Intent},
    error::{Error, HostError, VmError},
    guests::Guests,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a start may take, including the election of a manager and this node's first lease.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a stop waits for the manager to accept it.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(30);

/// How a request for an HA guest is passed on. One that asks for neither fails with `HA_MANAGED`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handover {
    /// `queue_for_ha`: it ends once the state is requested, even of a locked guest.
    Queue,
    /// `hand_to_ha`: it waits for the result, and so is rejected if HA would not act on this caller's request now.
    Wait(Caller),
}

impl Handover {
    /// The handover that the fields of a request ask for.
    pub(crate) fn of(queue_for_ha: bool, hand_to_ha: bool, caller: Caller) -> Option<Self> {
        if queue_for_ha { Some(Self::Queue) } else { hand_to_ha.then_some(Self::Wait(caller)) }
    }
}

/// Has HA start a guest. A wait ends once it runs here, or HA has started it on another node.
pub(crate) async fn start_through_ha(guests: &Guests, vmid: Vmid, handover: Handover) -> Result<(), Error> {
    request_state(guests, vmid, RequestedState::Started, handover).await?;
    if handover == Handover::Queue {
        return Ok(());
    }
    let limit = Instant::now() + START_TIMEOUT;
    loop {
        // A start holds the lock until the guest runs.
        drop(guests.lock_guest(vmid).await);
        let service = ha_service(guests, vmid).await?.unwrap_or_default();
        // After a takeover, the manager's status names the previous node for a moment.
        let is_elsewhere = service.state == State::Started
            && service.node != guests.node
            && guests.placement(vmid).await?.is_some_and(|placement| placement.node == service.node);
        // During a stop, the process is that of the previous start.
        if (guests.is_running(vmid) && service.state != State::RequestStop) || is_elsewhere {
            return Ok(());
        }
        if service.state == State::Error || !pause_until(vmid, limit).await? {
            let state = service.state.word();
            let reason = format!("HA has not started it and reports '{state}'; see 'ha-manager status'");
            return Err(VmError::Qemu { vmid: vmid.get(), reason }.into());
        }
    }
}

/// Has HA stop a guest. A wait gives its graceful shutdown `timeout`, and then kills it if `force` is set. Returns whether it
/// was killed, or `None` for a queued request.
pub(crate) async fn stop_through_ha(
    guests: &Guests,
    vmid: Vmid,
    timeout: Duration,
    force: bool,
    handover: Handover,
) -> Result<Option<bool>, Error> {
    request_state(guests, vmid, RequestedState::Stopped, handover).await?;
    let Handover::Wait(caller) = handover else { return Ok(None) };
    // Until the manager has seen the request, the agent would restart a killed guest.
    wait_for_manager(guests, vmid).await?;
    // Longer than any shutdown, and safe to add to an instant.
    let limit = Instant::now() + timeout.min(Duration::from_secs(u32::MAX.into()));
    while guests.is_running(vmid) && pause_until(vmid, limit).await? {}
    match (guests.is_running(vmid), force) {
        (false, _) => Ok(Some(false)),
        (true, true) => stop::stop(guests, vmid, Caller::of(true, caller.skips_lock())).await.map(Some),
        (true, false) => Err(HostError::ShutdownTimeout { vmid: vmid.get(), timeout }.into()),
    }
}

/// Waits until the manager has accepted the request to stop a guest.
async fn wait_for_manager(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let limit = Instant::now() + MANAGER_TIMEOUT;
    while ha_service(guests, vmid).await?.is_some_and(|service| service.state == State::Started)
        && pause_until(vmid, limit).await?
    {}
    Ok(())
}

/// Whether HA is to stop a running guest. If so, this returns once the manager has accepted that: it then completes the stop
/// before it acts on a request to start the guest.
pub(crate) async fn is_being_stopped(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    let is_requested = matches!(
        guests.fencing.requested_state(vmid).await?,
        Some(RequestedState::Stopped | RequestedState::Disabled)
    );
    if is_requested {
        guests.fencing.check_ha_armed(vmid).await?;
        wait_for_manager(guests, vmid).await?;
    }
    Ok(is_requested)
}

/// Returns whether a rollback starts the guest on behalf of HA. Rejects a guest that HA does not want to run on this node.
pub(crate) async fn check_start_after_rollback(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    if !guests.fencing.state_of(vmid).await?.is_managed {
        return Ok(false);
    }
    let service = ha_service(guests, vmid).await?;
    if !service.is_some_and(|service| service.state == State::Started && service.node == guests.node) {
        return Err(Error::HaNotStarted(vmid.get()));
    }
    reboot::check_ha_covers(guests, vmid).await
}

/// Changes the requested state. If this node's had does not respond, a queued request fails with `HA_MANAGED`, so that its caller
/// can turn to that of another node.
async fn request_state(
    guests: &Guests,
    vmid: Vmid,
    state: RequestedState,
    handover: Handover,
) -> Result<(), Error> {
    if let Handover::Wait(caller) = handover {
        let intent = if state == RequestedState::Started { Intent::Start } else { Intent::Stop };
        admit::check_ahead(guests, vmid, intent, caller).await?;
        guests.fencing.check_ha_armed(vmid).await?;
    }
    let is_queued = handover == Handover::Queue;
    let settings = vec![Setting { key: "state".to_owned(), value: state.to_string() }];
    let request = SetResourceRequest { sid: vmid.to_string(), settings, ..Default::default() };
    let request =
        quorate_task::on_behalf(deadline(request, if is_queued { DEADLINE } else { MANAGER_TIMEOUT }));
    let mut ha = HaServiceClient::new(daemon_channel(&guests.root, "had"));
    ha.set_resource(request).await.map_err(|status| match status.code() {
        Code::Unavailable | Code::DeadlineExceeded if is_queued => Error::HaManaged(vmid.get()),
        _ => status.into(),
    })?;
    quorate_task::log(format!("guest {vmid} is managed by HA; requested the state '{state}'"));
    quorate_task::accept();
    Ok(())
}

/// The manager's record of the guest.
async fn ha_service(guests: &Guests, vmid: Vmid) -> Result<Option<status::Service>, Error> {
    let file = guests.store.get(status::MANAGER).await?;
    let manager = file.and_then(|file| status::parse::<ManagerStatus>(&file.text()));
    Ok(manager.and_then(|mut manager| manager.service_status.remove(&Sid::from(vmid))))
}

/// Waits for the next poll; `false` if the time is up. A cancelled task only stops waiting.
async fn pause_until(vmid: Vmid, limit: Instant) -> Result<bool, Error> {
    if quorate_task::cancellation().is_cancelled() {
        let message = format!("stopped waiting for guest {vmid}; its requested HA state stays in effect");
        return Err(Error::of_guest(vmid, Code::Aborted, Reason::TaskCancelled, message));
    }
    if Instant::now() >= limit {
        return Ok(false);
    }
    tokio::time::sleep(POLL_INTERVAL).await;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn a_start_follows_a_requested_stop_once_the_manager_has_accepted_that() {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let manager = |state: &str| {
            let text =
                format!(r#"{{"service_status":{{"vm:100":{{"node":"hp1","state":"{state}","uid":"1"}}}}}}"#);
            configd.put(status::MANAGER, text);
        };
        manager("started");
        for wanted in ["started", "ignored"] {
            configd.put("ha/resources.cfg", format!("vm: 100\n\tstate {wanted}\n"));
            assert!(!is_being_stopped(&guests, vmid).await.unwrap(), "{wanted}");
        }

        configd.put("ha/resources.cfg", "vm: 100\n\tstate stopped\n");
        let mut stopped = pin!(is_being_stopped(&guests, vmid));
        assert!(tokio::time::timeout(POLL_INTERVAL * 2, &mut stopped).await.is_err());
        manager("request_stop");
        assert!(stopped.await.unwrap());
    }
}
