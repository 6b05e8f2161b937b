//! `hand_to_ha`: a start or stop of an HA-managed guest changes its requested state, and waits for HA to act on it.

use std::time::Duration;

use quorate_daemon::client::{daemon_channel, deadline};
use quorate_formats::ha::{
    Sid,
    resources::RequestedState,
    status::{self, ManagerStatus, State},
};
use quorate_proto::ha::v1::{SetResourceRequest, Setting, ha_service_client::HaServiceClient};
use quorate_types::Vmid;
use tokio::time::Instant;

use crate::{error::Error, guests::Guests, life_cycle::check_lock};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a start may take, including the election of a manager and this node's first lease.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a stop waits for the manager to accept it.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(30);

impl Guests {
    /// Returns once the guest runs here, or HA has started it on another node.
    pub(crate) async fn start_through_ha(&self, vmid: Vmid, skip_lock: bool) -> Result<(), Error> {
        self.request_state(vmid, RequestedState::Started, skip_lock).await?;
        let limit = Instant::now() + START_TIMEOUT;
        loop {
            // A start holds the lock until the guest runs.
            drop(self.lock_guest(vmid).await);
            let service = self.ha_service(vmid).await?.unwrap_or_default();
            if self.is_running(vmid) || service.state == State::Started && service.node != self.node {
                return Ok(());
            }
            if service.state == State::Error || !pause_until(vmid, limit).await? {
                let state = service.state.word();
                let reason = format!("HA has not started it and reports '{state}'; see 'ha-manager status'");
                return Err(Error::Qemu { vmid: vmid.get(), reason });
            }
        }
    }

    /// Gives HA's graceful shutdown `timeout`, and then kills the guest if `force` is set. Returns whether it did.
    pub(crate) async fn stop_through_ha(
        &self,
        vmid: Vmid,
        timeout: Duration,
        force: bool,
        skip_lock: bool,
    ) -> Result<bool, Error> {
        self.request_state(vmid, RequestedState::Stopped, skip_lock).await?;
        // Until the manager has seen the request, the agent would restart a killed guest.
        let limit = Instant::now() + MANAGER_TIMEOUT;
        while self.ha_service(vmid).await?.is_some_and(|service| service.state == State::Started)
            && pause_until(vmid, limit).await?
        {}
        // Longer than any shutdown, and safe to add to an instant.
        let limit = Instant::now() + timeout.min(Duration::from_secs(u32::MAX.into()));
        while self.is_running(vmid) && pause_until(vmid, limit).await? {}
        match (self.is_running(vmid), force) {
            (false, _) => Ok(false),
            (true, true) => self.stop(vmid, skip_lock, true).await,
            (true, false) => Err(Error::ShutdownTimeout { vmid: vmid.get(), timeout }),
        }
    }

    async fn request_state(&self, vmid: Vmid, state: RequestedState, skip_lock: bool) -> Result<(), Error> {
        check_lock(vmid, &self.load_config(vmid).await?.config, skip_lock)?;
        let settings = vec![Setting { key: "state".to_owned(), value: state.to_string() }];
        let request = SetResourceRequest { sid: vmid.to_string(), settings, ..Default::default() };
        let mut ha = HaServiceClient::new(daemon_channel(&self.root, "had"));
        ha.set_resource(quorate_task::on_behalf(deadline(request, MANAGER_TIMEOUT))).await?;
        quorate_task::log(format!("guest {vmid} is managed by HA; requested the state '{state}'"));
        quorate_task::accept();
        Ok(())
    }

    /// The manager's record of the guest.
    async fn ha_service(&self, vmid: Vmid) -> Result<Option<status::Service>, Error> {
        let file = self.store.get(status::MANAGER).await?;
        let manager = file.and_then(|file| status::parse::<ManagerStatus>(&file.text()));
        Ok(manager.and_then(|mut manager| manager.service_status.remove(&Sid::from(vmid))))
    }
}

/// Waits for the next poll; `false` if the time is up. A cancelled task only stops waiting.
async fn pause_until(vmid: Vmid, limit: Instant) -> Result<bool, Error> {
    if quorate_task::cancellation().is_cancelled() {
        let message = format!("stopped waiting for guest {vmid}; its requested HA state stays in effect");
        return Err(quorate_daemon::status::error(
            tonic::Code::Aborted,
            quorate_types::Reason::TaskCancelled,
            message,
            [("vmid", vmid.to_string())],
        )
        .into());
    }
    if Instant::now() >= limit {
        return Ok(false);
    }
    tokio::time::sleep(POLL_INTERVAL).await;
    Ok(true)
}
