//! Supervises running containers, including those that an earlier guestd started.

use std::sync::Arc;

use guestd_container::{
    Container,
    launch::{self, Found},
};
use guestd_host::{guard::fencing_failure, run_dir};
use guestd_registry::lease;
use quorate_types::Vmid;

use crate::{guests::Guests, ops::power::hookscript};

/// Takes note of a container, and follows it to its end.
pub(crate) fn supervise(guests: &Arc<Guests>, container: Container) -> Arc<Container> {
    let container = Arc::new(container);
    guests.containers.register(container.clone());
    guests.set_failure(container.vmid, None);
    guests.outages.end(container.vmid);
    guests.update_running_gauge();
    guests.notify_changed(container.vmid);
    tokio::spawn(watch_monitor(guests.clone(), container.clone()));
    container
}

async fn watch_monitor(guests: Arc<Guests>, container: Arc<Container>) {
    let (vmid, failure) = (container.vmid, container.ended().await);
    lease::release(&guests, vmid).await;
    if failure.is_some() {
        guests.set_failure(vmid, failure.clone());
    }
    let post_stop = hookscript::prepare_post_stop(&guests, vmid).await;
    guests.containers.unregister(vmid);
    guests.update_running_gauge();
    run_dir::clean(&guests.guest_run_dir(vmid));
    guests.notify_changed(vmid);
    post_stop.await;
    // Before `cleaned_up`, which ends that user's task.
    let user = guests.stopped_by(vmid).await;
    container.cleaned_up.cancel();
    quorate_task::as_user(user, guests.log_stopped(vmid, failure)).await;
}

/// Finds the containers that an earlier guestd has started.
pub(crate) async fn reattach_all(guests: &Arc<Guests>) {
    guests.containers.mknod.resume(&guests.storages.node);
    for entry in run_dir::entries(&guests.run_dir()).await {
        let Some(vmid) = entry.file_name().to_str().and_then(|name| name.parse::<Vmid>().ok()) else {
            continue;
        };
        match launch::reattach(&guests.storages.node, vmid).await {
            Some(Found::Running(container)) => drop(supervise(guests, *container)),
            Some(Found::Exited(remains)) => {
                guests.set_failure(vmid, fencing_failure(&entry.path()));
                // Until nothing is left of it, the lock keeps it from starting and its lease from being released.
                let guest_lock = guests.lock_guest(vmid).await;
                tokio::spawn(async move {
                    remains.clean_up().await;
                    drop(guest_lock);
                });
            }
            None => {}
        }
    }
}
