//! Start, reboot, shutdown, stop.

use std::{sync::Arc, time::Duration};

use guest_core::container::Host;
use guestd_container::{Container, stage::Located};
use guestd_host::guard::check_lease;
use quorate_client::Priority;
use quorate_formats::guest::{VmConfig, VolumeId, references, settings::apply_supported_pending};
use quorate_types::{GuestKind, Vmid};

use super::{
    hookscript::{self, Phase},
    life_cycle::{self, HA_OPEN_TIMEOUT, StartOptions},
};
use crate::{
    boot::onboot::blame_storage,
    checks::{capacity::check_failover_capacity, firewall, settings},
    error::Error,
    ha::{HaState, exemption::Admission, fence, takeover},
    ops::{configure::change::keeping_volumes, create::container::node_defaults, disk::templates, migrate},
    registry::{Guests, LoadedConfig, config::check_lock, lease, supervisor::container::supervise},
};

/// How long a start outside HA waits for an image whose open blocks.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a container, with the guest lock held, and returns the PID of its monitor.
pub(crate) async fn start_container(
    guests: &Arc<Guests>,
    vmid: Vmid,
    mut loaded: LoadedConfig,
    options: &StartOptions,
    ha: HaState,
) -> Result<u32, Error> {
    let reject = |field, reason: &str| Err(Error::InvalidField { field, reason: reason.to_owned() });
    if options.paused {
        return reject("paused", "a container cannot be started paused");
    }
    // Its files are being copied: with them changing, the copy would be worth nothing.
    if let Some(lock) = loaded.config.lock().filter(|_| loaded.config.get(migrate::ID).is_some()) {
        return Err(Error::Locked { vmid: vmid.get(), lock: lock.to_owned() });
    }
    let is_changed =
        apply_pending(&mut loaded.config) | loaded.config.remove(migrate::container::RESTART).is_some();
    let changed = is_changed.then(|| loaded.config.to_string());
    lease::acquire(guests, vmid, &loaded, changed, ha).await?;
    let prepared = async {
        let writer = takeover::late_writer(guests, vmid).await?;
        let mut cause =
            takeover::fence_previous(guests, vmid, &loaded.config, options, writer.is_some()).await?;
        // Only a container on image files can have a suspended copy, which reads the marks.
        let has_only_files = references::active(&loaded.config)
            .iter()
            .all(|one| !one.is_attached() || one.is_read_only || one.volume().is_some_and(VolumeId::is_file));
        if !has_only_files {
            takeover::complete(guests, vmid).await;
            cause = None;
        }
        check_failover_capacity(guests, vmid, options).await?;
        hookscript::run_hook(guests, vmid, &loaded.config, Phase::PreStart).await?;
        let limit = if options.for_ha { HA_OPEN_TIMEOUT } else { OPEN_TIMEOUT };
        guests.volumes.wait_for_images(vmid, &loaded.config, limit).await?;
        Ok::<_, Error>((cause, writer))
    };
    let (cause, writer) = match prepared.await {
        Ok(prepared) => prepared,
        Err(error) => {
            lease::release(guests, vmid).await;
            return Err(error);
        }
    };
    match launch(guests, vmid, &loaded.config, ha.guard_epoch(), writer.as_deref()).await {
        Ok(container) => {
            if !options.for_ha {
                takeover::forget_fences(guests, vmid).await;
            }
            // A copy that has lost its lock never resumes, so the start does not depend on the mark.
            if let Some(cause) = cause
                && let Err(error) =
                    takeover::mark_images(guests, vmid, &loaded.config, &StartOptions::default(), cause).await
            {
                tracing::warn!(vmid = vmid.get(), %error, "cannot write the takeover mark");
            }
            Ok(container.process.pid())
        }
        Err(error) => {
            let error =
                if options.for_ha { blame_storage(guests, &loaded.config, error).await } else { error };
            lease::release(guests, vmid).await;
            Err(error)
        }
    }
}

/// Checks that a container could start, before it is stopped for a restart.
pub(crate) async fn check_container_start(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<(), Error> {
    let mut next = config.clone();
    apply_pending(&mut next);
    templates::check_startable(guests, vmid, &next).await?;
    if let Some(script) = next.get(hookscript::KEY) {
        hookscript::script_path(guests, script).await.map_err(Error::setting(vmid))?;
    }
    plan(guests, vmid, &next).await.map(drop)
}

/// Shuts a container down and starts it again. One that could not start again is left running.
pub(crate) async fn reboot_container(
    guests: &Arc<Guests>,
    vmid: Vmid,
    timeout: Duration,
) -> Result<(), Error> {
    fence::check_not_suspended(guests, vmid)?;
    let guest_lock = guests.lock_guest(vmid).await;
    let config = guests.load_container_config(vmid).await?.config;
    check_lock(vmid, &config, false)?;
    guests.containers.get(vmid).ok_or(Error::NotRunning(vmid.get()))?;
    let is_managed = life_cycle::check_reboot(guests, vmid).await?;
    settings::check(vmid, GuestKind::Container, &config)?;
    check_container_start(guests, vmid, &config).await?;
    life_cycle::power_cycle(guests, vmid, guest_lock, timeout, is_managed).await
}

/// Checks that this node can run a container and filter its traffic.
async fn plan(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<(Vec<Located>, Host), Error> {
    let plan = guestd_container::launch::plan(&guests.containers, vmid, config).await?;
    firewall::check(guests, GuestKind::Container, vmid, config).await?;
    Ok(plan)
}

/// Starts LXC, under a guard if the container has the epoch of an HA lease. On failure, nothing is left of it.
async fn launch(
    guests: &Arc<Guests>,
    vmid: Vmid,
    config: &VmConfig,
    guard_epoch: Option<u64>,
    writer: Option<&str>,
) -> Result<Arc<Container>, Error> {
    guard_epoch.map_or(Ok(()), |epoch| check_lease(&guests.root, vmid, epoch))?;
    let (plan, defaults) = (plan(guests, vmid, config).await?, node_defaults(guests));
    let admission = Admission::new(guests, vmid);
    let admit = |risk| admission.wait(risk);
    let (container, problems) = guestd_container::launch::launch(
        &guests.containers,
        vmid,
        config,
        plan,
        defaults,
        (guard_epoch, writer),
        admit,
    )
    .await?;
    let container = supervise(guests, container);
    drop(admission);
    if !problems.is_empty() {
        let message = format!("guest {vmid} was not set up completely: {}", problems.join("; "));
        tracing::warn!(vmid = vmid.get(), "{message}");
        guests.cluster_log(Priority::Warning, message).await;
    }
    Ok(container)
}

/// Applies the pending changes that are supported, keeps detached volumes as unused ones, and returns whether anything changed.
fn apply_pending(config: &mut VmConfig) -> bool {
    keeping_volumes(config, |config| apply_supported_pending(GuestKind::Container, config))
}

/// Turns changes of a running container's DNS settings into pending ones: its files are written when it starts.
pub(crate) fn defer_dns_changes(before: &VmConfig, config: &mut VmConfig) {
    for key in ["nameserver", "searchdomain"] {
        if config.get(key) == before.get(key) {
            continue;
        }
        let new = config.remove(key);
        before.get(key).into_iter().for_each(|old| config.set(key, old));
        match new {
            Some(new) => config.set_pending(key, &new),
            None => config.remove_pending(key),
        }
    }
}
