//! Kills an HA guest whose storage has revoked its access to an image, so that HA starts it again.
//!
//! Such a guest fails all its I/O until it restarts. Any other disk error is left to the guest, because a restart would not help.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use guestd_host::guard::guard_epoch;
use guestd_registry::Registry;
use quorate_daemon::tick;
use quorate_formats::ha::resources::RequestedState;
use quorate_types::Vmid;
use tokio::task::spawn_blocking;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{Fencing, fence};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks the HA guests that have had disk errors, until shutdown.
pub(crate) async fn watch_locks(fencing: Arc<Fencing>, shutdown: CancellationToken) {
    // A check waits for the storage, so each guest has at most one.
    let mut checks: BTreeMap<Vmid, AbortOnDropHandle<()>> = BTreeMap::new();
    while shutdown.run_until_cancelled(tick(CHECK_INTERVAL)).await.is_some() {
        checks.retain(|_, check| !check.is_finished());
        for vmid in
            fencing.registry.vmids_with_process().into_iter().filter(|vmid| has_failed(&fencing, *vmid))
        {
            checks
                .entry(vmid)
                .or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(check(fencing.clone(), vmid))));
        }
    }
}

/// Whether a guarded guest has had a disk error. This touches no storage.
fn has_failed(fencing: &Fencing, vmid: Vmid) -> bool {
    let registry = &fencing.registry;
    guard_epoch(&registry.guest_run_dir(vmid)).is_some()
        && !fencing.is_suspended(vmid)
        && match registry.vm(vmid) {
            Some(vm) => vm.status() == "io-error" || !vm.run_state().io_errors.is_empty(),
            None => registry.containers.get(vmid).is_some_and(|it| !it.damaged_volumes().is_empty()),
        }
}

fn pid(registry: &Registry, vmid: Vmid) -> Option<u32> {
    registry
        .vm(vmid)
        .map(|vm| vm.process.pid())
        .or_else(|| Some(registry.containers.get(vmid)?.process.pid()))
}

async fn check(fencing: Arc<Fencing>, vmid: Vmid) {
    let registry = &fencing.registry;
    let Some(checked) = pid(registry, vmid) else { return };
    let (container, directory) = (registry.containers.get(vmid), registry.guest_run_dir(vmid));
    let probe = move || match container {
        Some(container) => container.stale_image(),
        None => guestd_qemu::descriptors::stale_image(checked, &directory),
    };
    let image = match spawn_blocking(probe).await.map_err(io::Error::other).and_then(|found| found) {
        Ok(Some(image)) => image,
        Ok(None) => return,
        Err(error) => {
            tracing::debug!(vmid = vmid.get(), %error, "cannot check the guest's access to its images; will retry");
            return;
        }
    };
    let restarts = matches!(fencing.requested_state(vmid).await, Ok(Some(RequestedState::Started)))
        && fencing.check_ha_restarts(vmid).await.is_ok();
    if restarts && pid(registry, vmid) == Some(checked) {
        let cause = format!(
            "its storage has revoked its access to {}, as after the loss of an NFS lock",
            image.display()
        );
        fence::kill_for(registry, vmid, &cause);
    }
}
