//! Start, shutdown, stop, suspend and reset.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use engine_core::{Record, Restart};
use guest_core::command_line::Running;
use guestd_qemu::{agent, isolation, launch::START_TIMEOUT, qmp::QmpError, vm::Vm};
use quorate_client::Priority;
use quorate_daemon::{clock::now, status, telemetry::chain};
use quorate_formats::guest::{cloud_init::pending, references, settings::Finding, start_timeout};
use quorate_types::{GuestKind, Reason, Vmid};
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;
use tonic::Code;

use super::{
    container::start_container,
    hookscript::{self, Phase},
    vm::{LaunchOptions, check_restart, launch},
};
use crate::{
    boot::onboot::blame_storage,
    checks::{
        advice::log_advice,
        capacity::check_failover_capacity,
        settings::{self, check_settings},
    },
    engine::{self, GuestLock},
    error::{Error, HostError, VmError, VolumeError},
    ha::{
        self, check_ha, check_ha_restarts,
        fence::{self, is_fenced, kill_fenced},
    },
    ops::{
        backup::stop_mode, cloud_init, configure::change::apply_supported_pending, disk::templates, migrate,
    },
    registry::{Guests, config::check_lock, lease},
};

/// How long HA's start waits for an image whose open blocks. HA then reports the cause and retries.
pub(super) const HA_OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a reboot waits for HA to start the VM again.
const HA_RESTART_TIMEOUT: Duration = Duration::from_secs(45);

/// Options for starting a guest.
#[derive(Debug, Clone, Default)]
pub(crate) struct StartOptions {
    /// Ignore the config lock.
    pub(crate) skip_lock: bool,
    /// Leave the VM paused.
    pub(crate) paused: bool,
    /// The request comes from the HA agent.
    pub(crate) for_ha: bool,
    /// It was stopped only for a backup or a migration, so rejected settings do not keep it down.
    pub(crate) was_running: bool,
    /// It ran before a reboot, of the guest or of the node, or before a rollback, so it takes no further capacity.
    pub(crate) is_restart: bool,
    /// Leave the pending changes of a VM for a later start.
    pub(crate) keeps_pending: bool,
    /// The caller completes the start of the paused VM with [`Vm::mark_started`].
    pub(crate) stays_starting: bool,
    /// The hardware of the saved memory that the caller is about to load.
    pub(crate) resumed: Option<Running>,
    /// The time that QEMU gets to start, if more than the default for its configuration.
    pub(crate) timeout: Duration,
}

async fn press_power_button(vm: &Vm) -> Result<(), Error> {
    match vm.execute("system_powerdown", Value::Null).await {
        // A guest may power off before QEMU has sent its response.
        Ok(_) | Err(VmError::Qmp { source: QmpError::Closed, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Starts a guest.
pub(crate) async fn start(guests: &Arc<Guests>, vmid: Vmid, options: StartOptions) -> Result<(), Error> {
    if options.for_ha {
        guests.onboot.settled(vmid).await;
    }
    let _guest_lock = guests.lock_guest(vmid).await;
    start_holding_lock(guests, vmid, options).await
}

/// Like [`start`], for a caller that holds the guest lock.
pub(crate) async fn start_holding_lock(
    guests: &Arc<Guests>,
    vmid: Vmid,
    options: StartOptions,
) -> Result<(), Error> {
    let began = Instant::now();
    if let Some(name) = guests.vm(vmid).and_then(|vm| vm.stuck_on.get().cloned()) {
        return Err(VolumeError::StorageHung {
            name,
            reason: format!("the previous QEMU of guest {vmid} still waits for it"),
        }
        .into());
    }
    if guests.is_running(vmid) {
        return Err(Error::Running(vmid.get()));
    }
    let _no_trial = crate::checks::network_trial::admit_start(guests, vmid, &options).await?;
    guests.hold.check_start(vmid)?;
    let ha = check_ha(guests, vmid, options.for_ha).await;
    // The caller would pass the request on to HA and never see the rejection.
    if let Err(Error::HaManaged(_)) = &ha
        && let Ok(loaded) = guests.load_config(vmid).await
    {
        settings::check(vmid, loaded.kind, &loaded.config)?;
    }
    let ha = ha?;
    let mut loaded = guests.load_latest_config(vmid).await?;
    check_lock(vmid, &loaded.config, options.skip_lock)?;
    ha::check_no_instance(guests, vmid, ha).await?;
    crate::replication::scheduled::before_start(guests, vmid).await?;
    templates::check_startable(guests, vmid, &loaded.config).await?;
    let findings = check_settings(guests, vmid, loaded.kind, &loaded.config, &options).await?;
    if loaded.kind == GuestKind::Container {
        let config = loaded.config.clone();
        let pid = start_container(guests, vmid, loaded, &options, ha).await?;
        record_start(guests, vmid, pid, began, findings);
        return hookscript::run_hook(guests, vmid, &config, Phase::PostStart).await;
    }
    // An offline migration is copying its disks, so `skip_lock` does not apply.
    if let Some(lock) = loaded.config.lock().filter(|_| loaded.config.get(migrate::ID).is_some()) {
        return Err(Error::Locked { vmid: vmid.get(), lock: lock.to_owned() });
    }
    let is_applied = !options.keeps_pending && apply_supported_pending(&mut loaded.config);
    let is_pinned = cloud_init::instance_id::pin(guests, &mut loaded.config);
    let is_changed = is_applied | is_pinned | pending::clear(&mut loaded.config);
    let changed = is_changed.then(|| loaded.config.to_string());
    let detached =
        changed.as_ref().map(|text| cloud_init::detached_volumes(vmid, &loaded.text, text.as_bytes()));
    lease::acquire(guests, vmid, &loaded, changed, ha).await?;
    guests.volumes.discard(&detached.unwrap_or_default()).await;
    let (config, guard_epoch) = (&loaded.config, ha.guard_epoch());
    // Release 0.1.0 ignored the script, and its VMs keep their settings until a cold start.
    let has_hooks = !options.resumed.as_ref().is_some_and(Running::is_legacy);
    let launch_options = LaunchOptions {
        vmid,
        config,
        resumed: options.resumed.clone(),
        incoming: None,
        guard_epoch,
        timeout: options.timeout,
    };
    let paused = options.paused || config.flag("freeze");
    // The wait holds the guest's lease, so that the HA manager does not take the guest for stopped meanwhile.
    let limit = if options.for_ha { HA_OPEN_TIMEOUT } else { START_TIMEOUT };
    let launched = async {
        let takeover = ha::takeover::fence_previous(guests, vmid, config, &options, false).await?;
        check_failover_capacity(guests, vmid, &options).await?;
        if has_hooks {
            hookscript::run_hook(guests, vmid, config, Phase::PreStart).await?;
        }
        guests.volumes.wait_for_images(vmid, config, limit).await?;
        launch(guests, launch_options).await.map(|vm| (vm, takeover))
    };
    let (vm, takeover) = match launched.await {
        Ok(launched) => launched,
        Err(error) => {
            let error = if options.for_ha { blame_storage(guests, config, error).await } else { error };
            lease::release(guests, vmid).await;
            return Err(error);
        }
    };
    if let Some(cause) = takeover
        && let Err(error) = ha::takeover::mark_images(guests, vmid, config, &options, cause).await
    {
        vm.terminate().await?;
        return Err(error);
    }
    // Persisted before `cont`: after a crash, guestd kills a VM that is still starting and resumes one that it had
    // paused.
    if !options.stays_starting
        && let Err(error) = vm.mark_started(!paused)
    {
        vm.terminate().await?;
        return Err(error.into());
    }
    if !paused {
        vm.execute("cont", Value::Null).await?;
        vm.set_paused_by_daemon(false)?;
        vm.query_status().await.map_err(Error::qmp(vmid))?;
    }
    if takeover.is_some() && !options.for_ha {
        ha::takeover::forget_fences(guests, vmid).await;
    }
    record_start(guests, vmid, vm.process.pid(), began, findings);
    if has_hooks {
        hookscript::run_hook(guests, vmid, config, Phase::PostStart).await?;
    }
    Ok(())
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

/// Shuts a guest down gracefully. Returns whether it had to be stopped by force.
pub(crate) async fn shut_down(
    guests: &Guests,
    vmid: Vmid,
    timeout: Duration,
    force: bool,
    skip_lock: bool,
    for_ha: bool,
) -> Result<bool, Error> {
    check_ha(guests, vmid, for_ha).await?;
    if force && is_fenced(guests, vmid) {
        return stop(guests, vmid, skip_lock, for_ha).await;
    }
    // An operation on a VM that waits for its images can hold the guest lock without limit.
    let is_blocked = async {
        tokio::time::sleep(timeout).await;
        force && for_ha && skip_lock && fence::is_suspended(guests, vmid)
    };
    let guest_lock = tokio::select! {
        guest_lock = guests.lock_guest(vmid) => guest_lock,
        true = is_blocked => return stop(guests, vmid, skip_lock, for_ha).await,
    };
    let config = guests.load_config(vmid).await?.config;
    if for_ha && !skip_lock {
        // HA stops the guest only to move it. The lock of its previous migration outlasts that commit.
        check_lock(vmid, &config, config.lock() == Some("migrate"))?;
        migrate::source::check_not_importing(guests, vmid).await?;
    } else {
        check_lock(vmid, &config, skip_lock)?;
    }
    guests.onboot.queue.cancel(vmid);
    guests.outages.end(vmid);
    // The shutdown of a stop-mode backup skips its own lock.
    if !skip_lock {
        guests.tasks.note_stop(vmid);
    }
    power_down(guests, vmid, guest_lock, timeout, force).await
}

/// Like [`shut_down`], without the HA and lock checks. Releases the guest lock once the request is sent.
pub(crate) async fn power_down(
    guests: &Guests,
    vmid: Vmid,
    guest_lock: OwnedMutexGuard<()>,
    timeout: Duration,
    force: bool,
) -> Result<bool, Error> {
    guests.onboot.queue.remove(vmid);
    quorate_task::accept();
    if let Some(container) = guests.containers.get(vmid) {
        hookscript::announce_stop(guests, vmid).await;
        container.request_shutdown(timeout).await?;
        drop(guest_lock);
        return Ok(container.wait_for_shutdown(timeout, force).await?);
    }
    let Some(vm) = guests.vm(vmid) else { return Ok(false) };
    hookscript::announce_stop(guests, vmid).await;
    let request = agent::shut_down(&vm).await;
    // The button of a suspended VM waits, which must count towards the timeout.
    let is_deferred = request.is_none() && fence::is_suspended(guests, vmid);
    if request.is_none() && !is_deferred {
        press_power_button(&vm).await?;
    }
    drop(guest_lock);
    let fall_back = async {
        if is_deferred {
            press_power_button(&vm).await?;
        }
        if let Some(request) = request
            && request.fails().await
        {
            press_power_button(&vm).await?;
        }
        std::future::pending::<Result<(), Error>>().await
    };
    if let Ok(ended) = tokio::time::timeout(timeout, vm.cleaned_up.run_until_cancelled(fall_back)).await {
        ended.transpose()?;
        return Ok(false);
    }
    if !force {
        return Err(HostError::ShutdownTimeout { vmid: vmid.get(), timeout }.into());
    }
    await_exit(guests, vmid, vm.terminate()).await?;
    Ok(true)
}

/// Shuts a VM down and starts it again. A VM that could not start again is left running.
pub(crate) async fn reboot(guests: &Arc<Guests>, vmid: Vmid, timeout: Duration) -> Result<(), Error> {
    fence::check_not_suspended(guests, vmid)?;
    let guest_lock = guests.lock_guest(vmid).await;
    let config = guests.load_latest_vm_config(vmid).await?.config;
    check_lock(vmid, &config, false)?;
    guests.running_vm(vmid)?;
    let is_managed = check_reboot(guests, vmid).await?;
    settings::check(vmid, GuestKind::Vm, &config)?;
    check_restart(guests, vmid, &config).await?;
    power_cycle(guests, vmid, guest_lock, timeout, is_managed).await
}

/// The shutdown and the start of a reboot. If that is interrupted, HA or the engine starts the guest. A stop cancels the start.
pub(super) async fn power_cycle(
    guests: &Arc<Guests>,
    vmid: Vmid,
    guest_lock: OwnedMutexGuard<()>,
    timeout: Duration,
    is_managed: bool,
) -> Result<(), Error> {
    if is_managed {
        power_down(guests, vmid, guest_lock, timeout, false).await?;
        return wait_for_ha_start(guests, vmid).await;
    }
    // A missing request for a restart does not prove a stop: a concurrent reboot that fails removes it too.
    let stops = guests.tasks.stop_count(vmid);
    let operation = guests.volumes.journal.begin(vmid);
    let deadline = now().saturating_add(timeout.as_secs());
    let restart = stop_mode::pid_of(guests, vmid).map(|pid| Restart { pid, deadline });
    let recorded = match guests.tasks.request_restart(vmid) {
        Ok(()) => operation.save(Record { restart, ..operation.record() }).await.map_err(Error::from),
        Err(error) => Err(error),
    };
    // A full disk or config store must not prevent a reboot.
    if let Err(error) = recorded {
        tracing::warn!(
            vmid = vmid.get(),
            error = chain(&error),
            "cannot record a reboot: a crash would leave the guest stopped"
        );
    }
    let mut result = power_down(guests, vmid, guest_lock, timeout, false).await.map(drop);
    let guest_lock = guests.lock_guest(vmid).await;
    if result.is_ok() && guests.tasks.is_stopped_since(vmid, stops) {
        let message = format!("the reboot of guest {vmid} was cancelled by a stop or a shutdown");
        let metadata = [("vmid", vmid.to_string())];
        result = Err(status::error(Code::Aborted, Reason::TaskCancelled, message, metadata).into());
    } else if result.is_ok() {
        let options = StartOptions { is_restart: true, ..StartOptions::default() };
        result = start_holding_lock(guests, vmid, options).await;
    }
    // A stop-mode backup that has begun meanwhile relies on the same request for a restart.
    if !guests.tasks.is_busy(vmid) {
        result = stop_mode::record_restart(guests, vmid, result);
    }
    engine::settle(guests, &operation, GuestLock::Held(guest_lock)).await;
    result
}

/// Returns whether it is HA that starts the guest again, and rejects a reboot after which it would not.
pub(crate) async fn check_reboot(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    let is_managed = check_ha_covers(guests, vmid).await?;
    if is_managed {
        check_ha_restarts(guests, vmid).await?;
    }
    Ok(is_managed)
}

/// Returns whether HA manages the guest, and rejects a managed one that the node's lease does not list.
pub(crate) async fn check_ha_covers(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    let is_managed = ha::state_of(guests, vmid).await?.is_managed;
    // HA does not start a resource in the error state, and its lease does not list it.
    if is_managed && !ha::local_lease(guests).guarded.contains(&vmid.into()) {
        return Err(HostError::HaNoLease(vmid.get()).into());
    }
    Ok(is_managed)
}

/// Waits for the HA agent, which alone may start its guests, and does so as soon as one has stopped.
async fn wait_for_ha_start(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let mut changes = guests.changes.subscribe();
    let started = async {
        loop {
            // A start holds the lock until the VM runs.
            drop(guests.lock_guest(vmid).await);
            if guests.is_running(vmid) {
                return;
            }
            let _ = changes.recv().await;
        }
    };
    let extra = guests.load_config(vmid).await.map(|loaded| start_timeout::extra(&loaded.config));
    let limit = HA_RESTART_TIMEOUT + extra.unwrap_or_default();
    tokio::time::timeout(limit, started).await.map_err(|_| {
        let seconds = limit.as_secs();
        let reason = format!(
            "it was shut down, but HA has not started it on this node within {seconds} s; see 'ha-manager status'"
        );
        Error::from(VmError::Qemu { vmid: vmid.get(), reason })
    })
}

/// Stops a guest immediately, and returns whether it was running. Works without quorum.
pub(crate) async fn stop(guests: &Guests, vmid: Vmid, skip_lock: bool, for_ha: bool) -> Result<bool, Error> {
    check_ha(guests, vmid, for_ha).await?;
    let was_fenced = for_ha && kill_fenced(guests, vmid);
    let hung = guests.hung(vmid);
    if let Some(hung) = &hung {
        check_stop(guests, vmid, skip_lock, for_ha).await?;
        await_exit(guests, vmid, hung.terminate()).await?;
    }
    let _guest_lock = guests.lock_guest(vmid).await;
    check_stop(guests, vmid, skip_lock, for_ha).await?;
    guests.onboot.queue.cancel(vmid);
    guests.outages.end(vmid);
    guests.tasks.note_stop(vmid);
    if let Some(container) = guests.containers.get(vmid) {
        hookscript::announce_stop(guests, vmid).await;
        await_exit(guests, vmid, container.terminate()).await?;
        return Ok(true);
    }
    let Some(vm) = guests.vm(vmid) else { return Ok(was_fenced || hung.is_some()) };
    if vm.stuck_on.get().is_some() && !for_ha {
        return Ok(false);
    }
    hookscript::announce_stop(guests, vmid).await;
    match await_exit(guests, vmid, vm.terminate()).await {
        // It will never run again. Its last writes may still arrive, so it keeps its lease, and HA must keep waiting.
        Err(Error::Volume(VolumeError::StorageHung { name, .. })) if !for_ha => {
            tracing::warn!(vmid = vmid.get(), storage = name, "QEMU was killed, but waits for a storage");
            let _ = vm.stuck_on.set(name);
            guests.notify_changed(vmid);
            Ok(true)
        }
        exited => exited.map(|()| true),
    }
}

/// Awaits the end of a guest that `kill` kills at once. The kernel keeps even a killed process until the server of its
/// files has released their locks and answered their writes.
async fn await_exit<E: Into<Error>>(
    guests: &Guests,
    vmid: Vmid,
    kill: impl Future<Output = Result<(), E>>,
) -> Result<(), Error> {
    // The kill does not wait for the config store.
    let mut kill = std::pin::pin!(async { kill.await.map_err(Into::<Error>::into) });
    let config = tokio::select! {
        biased;
        exited = &mut kill => return exited,
        loaded = guests.load_config(vmid) => loaded.map(|loaded| loaded.config).unwrap_or_default(),
    };
    let storages: BTreeSet<String> =
        references::active(&config).iter().filter_map(|one| one.storage().map(str::to_owned)).collect();
    guests.storages.watch_storages(storages, kill).await.map_err(|error| match error {
        VolumeError::StorageHung { name, .. } => VolumeError::StorageHung {
            name,
            reason: format!("guest {vmid} was killed, but exits only when it responds"),
        },
        other => other,
    })?
}

async fn check_stop(guests: &Guests, vmid: Vmid, skip_lock: bool, for_ha: bool) -> Result<(), Error> {
    // The HA agent also stops VMs whose configuration has moved to another node.
    if for_ha {
        return Ok(());
    }
    match guests.load_config(vmid).await {
        Ok(loaded) => check_lock(vmid, &loaded.config, skip_lock),
        // An incoming QEMU may be stopped although another node owns the configuration.
        Err(Error::OnOtherNode { .. }) if skip_lock || is_incoming(guests, vmid) => Ok(()),
        // The configuration is needed only for its lock.
        Err(Error::ConfigSyntax { .. }) if skip_lock => Ok(()),
        Err(Error::GuestUnknown(_)) if skip_lock && guests.is_running(vmid) => Ok(()),
        Err(error) => Err(error),
    }
}

fn is_incoming(guests: &Guests, vmid: Vmid) -> bool {
    let hung = guests.hung(vmid).is_some_and(|hung| hung.run_state.incoming.is_some());
    hung || guests.vm(vmid).is_some_and(|vm| vm.run_state().incoming.is_some())
}

/// Suspends or resumes a VM.
pub(crate) async fn set_paused(
    guests: &Guests,
    vmid: Vmid,
    paused: bool,
    skip_lock: bool,
) -> Result<(), Error> {
    fence::check_not_suspended(guests, vmid)?;
    let _guest_lock = guests.lock_guest(vmid).await;
    check_lock(vmid, &guests.load_vm_config(vmid).await?.config, skip_lock)?;
    let vm = guests.running_vm(vmid)?;
    vm.execute(if paused { "stop" } else { "cont" }, Value::Null).await?;
    vm.query_status().await.map_err(Error::qmp(vmid))?;
    guests.notify_changed(vmid);
    Ok(())
}

/// Presses the reset button.
pub(crate) async fn reset(guests: &Guests, vmid: Vmid, skip_lock: bool) -> Result<(), Error> {
    fence::check_not_suspended(guests, vmid)?;
    let _guest_lock = guests.lock_guest(vmid).await;
    check_lock(vmid, &guests.load_vm_config(vmid).await?.config, skip_lock)?;
    guests.running_vm(vmid)?.execute("system_reset", Value::Null).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn ha_does_not_stop_a_busy_guest_for_a_move() {
        const CONFIG: &str = "nodes/hp1/qemu-server/100.conf";
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let by_ha = |skip_lock: bool| shut_down(&guests, vmid, Duration::ZERO, true, skip_lock, true);

        configd.put(CONFIG, "lock: backup\n");
        assert!(matches!(by_ha(false).await, Err(Error::Locked { vmid: 100, .. })));
        configd.put(CONFIG, "lock: migrate\n");
        by_ha(false).await.unwrap();

        configd.put(CONFIG, "memory: 16\n");
        let import = guests.volumes.journal.begin(vmid);
        import.reserve(&["local:100/vm-100-disk-0.raw".parse().unwrap()]).await.unwrap();
        assert!(matches!(by_ha(false).await, Err(Error::TaskRunning(100))));
        by_ha(true).await.unwrap();
        shut_down(&guests, vmid, Duration::ZERO, true, false, false).await.unwrap();
    }

    #[tokio::test]
    async fn a_stop_cancels_a_reboot_but_the_failure_of_another_reboot_does_not() {
        const DEADLINE: Duration = Duration::from_secs(120);
        if !test_support::skip::has_qemu() {
            return;
        }
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        // A paused VM ignores the power button.
        configd.put("nodes/hp1/qemu-server/100.conf", "freeze: 1\nmemory: 16\n");
        Box::pin(start(&guests, vmid, StartOptions::default())).await.unwrap();

        for is_stopped in [false, true] {
            let meanwhile = async {
                let requested = async || guests.tasks.should_run(vmid).then_some(()).ok_or("no request");
                test_support::wait::poll("the reboot", DEADLINE, requested).await.unwrap();
                if is_stopped {
                    stop(&guests, vmid, false, false).await.unwrap();
                } else {
                    reboot(&guests, vmid, Duration::ZERO).await.unwrap_err();
                    guests.vm(vmid).unwrap().terminate().await.unwrap();
                }
            };
            let (rebooted, ()) =
                tokio::join!(Box::pin(reboot(&guests, vmid, DEADLINE * 5)), Box::pin(meanwhile));

            let is_running = guests.is_running(vmid);
            if is_stopped {
                stop(&guests, vmid, false, false).await.unwrap();
            }
            let cancelled = "the reboot of guest 100 was cancelled by a stop or a shutdown";
            let error = rebooted.err().map(|error| error.to_string());
            assert_eq!((is_running, error.as_deref()), (!is_stopped, is_stopped.then_some(cancelled)));
        }
        assert!(guests.volumes.journal.entries(Some(vmid)).await.unwrap().is_empty());
    }
}
