//! Holds a start or a new device back during this node's network trial, whose checks saw only the guests that ran before it.

use std::time::Duration;

use guest_core::admission::{Caller, Intent};
use quorate_daemon::{
    network_interlock::{Announcement, Side, announce, announced},
    status,
};
use quorate_types::{Reason, Vmid};
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::{
    error::{Error, RegistryError},
    guests::Guests,
};

/// The wait of a request. It ends before the deadlines of `qm start` and of a migration.
pub(crate) const WAIT: Duration = Duration::from_secs(45);
/// The wait of HA, which retries without counting a failure.
const HA_WAIT: Duration = Duration::from_secs(10);
/// The wait of a guest that has run before; it outlasts a trial and its rollback.
const RESTART_WAIT: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long an admission waits for a trial.
pub(crate) fn wait_of(intent: Intent, caller: Caller) -> Duration {
    match intent {
        _ if caller.is_ha() => HA_WAIT,
        Intent::Restart => RESTART_WAIT,
        _ => WAIT,
    }
}

/// Waits until no trial runs, or fails with a retryable error. No trial begins before the result is dropped, so keep it until
/// the guest's status and configuration show the change.
pub(crate) async fn admit(guests: &Guests, vmid: Vmid, limit: Duration) -> Result<Announcement, Error> {
    let (root, node) = (&guests.root, &guests.node);
    let is_on_trial =
        || Ok::<_, Error>(!announced(root, Side::Trial).map_err(Error::file(root.run_dir()))?.is_empty());
    let (deadline, mut has_logged) = (Instant::now() + limit, false);
    loop {
        // The first look only spares a waiting trial the announcement.
        if !is_on_trial()? {
            let announcement =
                announce(root, Side::Guest, &vmid.to_string()).map_err(Error::file(root.run_dir()))?;
            if !is_on_trial()? {
                return Ok(announcement);
            }
        }
        if Instant::now() >= deadline {
            let message = format!(
                "guest {vmid} must wait for the network trial on node '{node}'; confirm or cancel that trial, or retry after it"
            );
            let metadata = [("vmid", vmid.to_string()), ("node", node.clone())];
            return Err(
                status::error(Code::Unavailable, Reason::NetworkTrialRunning, message, metadata).into()
            );
        }
        if !std::mem::replace(&mut has_logged, true) {
            tracing::info!(vmid = vmid.get(), "the guest waits for the network trial");
            quorate_task::log(format!(
                "waiting up to {} s for the network trial on node '{node}'",
                limit.as_secs()
            ));
        }
        if quorate_task::cancellation().run_until_cancelled(sleep(POLL_INTERVAL)).await.is_none() {
            return Err(RegistryError::Cancelled(vmid.get()).into());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn a_guest_waits_for_a_trial_and_is_announced_only_once_admitted() {
        let (_root, guests) = guests("hp1", &FakeStore::default());
        let vmid = Vmid::try_from(100).unwrap();
        let starting = || Vec::from_iter(announced(&guests.root, Side::Guest).unwrap());
        let trial = announce(&guests.root, Side::Trial, "a").unwrap();

        let error = admit(&guests, vmid, POLL_INTERVAL).await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        let error = tonic::Status::from(error);
        // HA retries every error with this code.
        assert_eq!(error.code(), Code::Unavailable);
        assert!(status::has_reason(&error, Reason::NetworkTrialRunning), "{error}");

        let mut held = pin!(admit(&guests, vmid, RESTART_WAIT));
        assert!(held.as_mut().now_or_never().is_none() && starting().is_empty());
        drop(trial);
        let _admitted = held.await.unwrap();
        assert_eq!(starting(), ["100"]);
    }
}
