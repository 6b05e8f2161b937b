//! The start of a guest, which is the same for VMs and containers.
//!
//! A start is admitted, takes the guest's lease, fences the previous instance, launches the guest and marks the takeover. If it
//! fails, it releases the lease. [`vm`] and [`container`] supply only the plan and the launch.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::BoxFuture;
use guest_core::command_line::Running;
use guestd_fencing::HaState;
use guestd_qemu::isolation;
use guestd_registry::{GuestLock, awaited_storages::blame_storage, lease};
use guestd_replication::{Starter, vm::Purpose};
use quorate_client::Priority;
use quorate_formats::guest::{VmConfig, settings::Finding};
use quorate_types::{GuestKind, Vmid};

use super::{
    container,
    hookscript::{self, Phase},
    lease::acquire_lease,
    vm::{self, LaunchOptions},
};
use crate::{
    admit::{Admitted, Caller, Intent, admit_holding},
    checks::{
        advice::log_advice,
        capacity::check_failover_capacity,
        firewall,
        settings::{self, check_settings},
    },
    error::{Error, VolumeError},
    guests::Guests,
    ops::disk::templates,
};

/// How long a start waits for an image whose open blocks.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a start by HA, which then reports the cause and retries.
const HA_OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Options for starting a guest.
#[derive(Debug, Clone, Default)]
pub(crate) struct StartOptions {
    /// Who asks for the start.
    pub(crate) caller: Caller,
    /// Leave the VM paused.
    pub(crate) paused: bool,
    /// It was stopped only for a backup or a migration, so rejected settings do not keep it down.
    pub(crate) was_running: bool,
    /// It ran before a reboot, of the guest or of the node, or before a rollback, so it takes no further capacity.
    pub(crate) is_restart: bool,
    /// Leave the pending changes of a VM for a later start.
    pub(crate) keeps_pending: bool,
    /// The caller completes the start of the paused VM with [`vm::complete_start`].
    pub(crate) stays_starting: bool,
    /// The hardware of the saved memory that the caller is about to load.
    pub(crate) resumed: Option<Running>,
    /// The time that QEMU gets to start, if more than the default for its configuration.
    pub(crate) timeout: Duration,
}

/// Starts a guest.
pub(crate) async fn start(guests: &Arc<Guests>, vmid: Vmid, options: StartOptions) -> Result<(), Error> {
    if options.caller.is_ha() {
        guests.onboot.settled(vmid).await;
    }
    start_holding_lock(guests, vmid, &guests.lock_guest(vmid).await, options).await
}

/// Like [`start`], for a caller that holds the guest lock.
pub(crate) async fn start_holding_lock(
    guests: &Arc<Guests>,
    vmid: Vmid,
    guest_lock: &GuestLock,
    options: StartOptions,
) -> Result<(), Error> {
    let began = Instant::now();
    let mut guest = admit_start(guests, vmid, guest_lock, &options).await?;
    let (kind, for_ha, ha) = (guest.kind, options.caller.is_ha(), guest.ha().await?);
    templates::check_startable(guests, vmid, &guest.config).await?;
    let findings = check_settings(guests, &guest, for_ha, options.was_running).await?;
    match kind {
        GuestKind::Vm => vm::update_config(guests, &mut guest.config, &options),
        GuestKind::Container => container::update_config(&mut guest.config, &options)?,
    }
    acquire_lease(&guest, ha).await?;
    let config = &guest.config;
    let pid = match Box::pin(start_with_lease(&guest, &options, ha)).await {
        Ok(pid) => pid,
        // A process that is left keeps the lease until its supervisor sees it exit.
        Err(error) if guests.is_running(vmid) => return Err(error),
        Err(error) => {
            let error = if for_ha && !error.is_retryable() {
                blame_storage(guests, config, error).await
            } else {
                error
            };
            lease::release(guests, vmid).await;
            return Err(error);
        }
    };
    if !for_ha {
        guests.fencing.forget_fences(vmid).await;
    }
    record_start(guests, vmid, pid, began, findings);
    if hookscript::applies(options.resumed.as_ref()) {
        hookscript::run_hook(guests, vmid, config, Phase::PostStart).await?;
    }
    Ok(())
}

/// Admits a start, unless the guest's previous QEMU is stuck or the cluster is shutting down.
async fn admit_start<'a>(
    guests: &'a Guests,
    vmid: Vmid,
    guest_lock: &'a GuestLock,
    options: &StartOptions,
) -> Result<Admitted<'a>, Error> {
    if let Some(name) = guests.vm(vmid).and_then(|vm| vm.stuck_on.get().cloned()) {
        let reason = format!("the previous QEMU of guest {vmid} still waits for it");
        return Err(VolumeError::StorageHung { name, reason }.into());
    }
    let has_run = options.was_running || options.is_restart || options.stays_starting;
    let intent = if has_run { Intent::Restart } else { Intent::Start };
    let admitted = admit_holding(guests, vmid, guest_lock, intent, options.caller).await;
    // The shutdown may have begun during the admission, and it is a better explanation than the loss of quorum that it causes.
    if !guests.is_running(vmid) {
        guests.hold.check_start(vmid)?;
    }
    // The caller would pass the request on to HA, and never see that a setting is rejected.
    if let Err(Error::HaManaged(_)) = &admitted
        && let Ok(loaded) = guests.load_config(vmid).await
    {
        settings::check(vmid, loaded.kind, &loaded.config)?;
    }
    admitted
}

/// The steps of a start that need the guest's lease. Returns the PID of QEMU or of LXC's monitor.
async fn start_with_lease(guest: &Admitted<'_>, options: &StartOptions, ha: HaState) -> Result<u32, Error> {
    let (guests, vmid, kind, config) = (&guest.guests().shared(), guest.vmid(), guest.kind, &guest.config);
    let (for_ha, guard_epoch) = (options.caller.is_ha(), ha.guard_epoch());
    let late_writer = guests.fencing.late_writer(vmid).await?;
    let cause = guests.fencing.fence_previous(vmid, config, for_ha, late_writer.is_some()).await?;
    // had has checked the start of an HA guest when it was requested, and a guest that ran before takes no further capacity.
    if !(for_ha || options.was_running || options.is_restart) {
        check_failover_capacity(guests, vmid).await?;
    }
    if hookscript::applies(options.resumed.as_ref()) {
        hookscript::run_hook(guests, vmid, config, Phase::PreStart).await?;
    }
    // This wait holds the lease, so that the HA manager does not take the guest for stopped meanwhile.
    guests.volumes.wait_for_images(vmid, config, if for_ha { HA_OPEN_TIMEOUT } else { OPEN_TIMEOUT }).await?;
    let (pid, paused_vm) = match kind {
        GuestKind::Vm => {
            let (resumed, timeout) = (options.resumed.clone(), options.timeout);
            let launch = LaunchOptions { vmid, config, resumed, purpose: Purpose::Run, guard_epoch, timeout };
            let vm = vm::launch(guests, launch).await?;
            (vm.process.pid(), Some(vm))
        }
        GuestKind::Container => {
            (container::launch(guests, vmid, config, guard_epoch, late_writer.as_deref()).await?, None)
        }
    };
    let marked = match cause {
        Some(cause) => {
            guests.fencing.mark_takeover(vmid, kind, config, for_ha, cause).await.map_err(Error::from)
        }
        None => Ok(()),
    };
    if let Some(vm) = paused_vm {
        if let Err(error) = marked {
            vm.terminate().await?;
            return Err(error);
        }
        if !options.stays_starting {
            vm::complete_start(&vm, !(options.paused || config.flag("freeze"))).await?;
        }
    }
    Ok(pid)
}

fn record_start(guests: &Arc<Guests>, vmid: Vmid, pid: u32, began: Instant, findings: Vec<Finding>) {
    guests.onboot.queue.remove(vmid);
    guests.metrics.started(began.elapsed());
    tracing::info!(vmid = vmid.get(), pid, took = ?began.elapsed(), "guest started");
    let isolated = guests.vm(vmid).map(|vm| vm.run_state().isolated_nics).unwrap_or_default();
    let guests = guests.clone();
    // The start does not wait for the cluster log.
    tokio::spawn(quorate_task::as_user(quorate_task::user(), async move {
        guests.cluster_log(Priority::Info, format!("guest {vmid} was started")).await;
        settings::log_findings(&guests, vmid, &findings).await;
        log_advice(&guests, vmid).await;
        for message in isolated.into_iter().map(|number| isolation::describe(vmid, number)) {
            tracing::error!(vmid = vmid.get(), "{message}");
            guests.cluster_log(Priority::Error, message).await;
        }
    }));
}

/// Fails if a guest could not start with this configuration. Call it before a running guest is stopped for a restart.
pub(crate) async fn check_restart(
    guests: &Guests,
    vmid: Vmid,
    kind: GuestKind,
    config: &VmConfig,
) -> Result<(), Error> {
    check_plan(guests, vmid, kind, config, None).await?;
    // filterd has rules only for the NICs of the current configuration, so pending ones are left out.
    firewall::check(guests, kind, vmid, config).await
}

/// Like [`check_restart`], without the firewall.
pub(crate) async fn check_plan(
    guests: &Guests,
    vmid: Vmid,
    kind: GuestKind,
    config: &VmConfig,
    resumed: Option<Running>,
) -> Result<(), Error> {
    templates::check_startable(guests, vmid, config).await?;
    let mut next = config.clone();
    quorate_formats::guest::settings::apply_supported_pending(kind, &mut next);
    if let Some(script) = next.get(hookscript::KEY).filter(|_| hookscript::applies(resumed.as_ref())) {
        hookscript::script_path(guests, script).await.map_err(Error::setting(vmid))?;
    }
    match kind {
        GuestKind::Vm => vm::check_plan(guests, vmid, &next, resumed).await?,
        GuestKind::Container => drop(guestd_container::launch::plan(&guests.containers, vmid, &next).await?),
    }
    Ok(())
}

impl Starter for Guests {
    fn obstacle<'a>(&'a self, vmid: Vmid, config: &'a VmConfig) -> BoxFuture<'a, Option<String>> {
        let check = async move {
            self.hold.check_start(vmid)?;
            check_restart(self, vmid, GuestKind::Vm, config).await
        };
        Box::pin(async move { check.await.err().map(|error| quorate_daemon::telemetry::chain(&error)) })
    }
}
