//! Start, shutdown, stop, suspend and reset.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use guest_core::command_line::Running;
use quorate_client::Priority;
use quorate_formats::guest::{VmConfig, cloud_init::pending, references, settings::Finding};
use quorate_types::{GuestKind, Vmid};
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;

use crate::{
    cloud_init,
    config_change::apply_supported_pending,
    error::Error,
    guests::Guests,
    hookscript::Phase,
    lease, migration,
    qemu::{
        agent, isolation,
        launch::{LaunchOptions, START_TIMEOUT, launch},
        plan,
        qmp::QmpError,
        vm::Vm,
    },
    settings,
};

/// How long HA's start waits for an image whose open blocks. HA then reports the cause and retries.
const HA_OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a reboot waits for HA to start the VM again.
const HA_RESTART_TIMEOUT: Duration = Duration::from_secs(45);

/// Options for starting a guest.
#[derive(Debug, Clone, Default)]
pub(crate) struct StartOptions {
    /// Ignore the config lock.
    pub(crate) skip_lock: bool,
    /// Leave the VM paused.
    pub(crate) paused: bool,
    /// A node that the operator declares powered off; empty if none.
    pub(crate) node_is_off: String,
    /// The request comes from the HA agent.
    pub(crate) for_ha: bool,
    /// It was stopped only for a backup or a migration, so rejected settings do not keep it down.
    pub(crate) was_running: bool,
    /// It ran before a reboot, of the guest or of the node, or before a rollback, so it takes no further capacity.
    pub(crate) is_restart: bool,
    /// The hardware of the saved memory that the caller is about to load.
    pub(crate) resumed: Option<Running>,
}

/// Rejects a guest with a config lock, unless `skip` is set.
pub(crate) fn check_lock(vmid: Vmid, config: &VmConfig, skip: bool) -> Result<(), Error> {
    match config.lock().filter(|_| !skip) {
        Some(lock) => Err(Error::Locked { vmid: vmid.get(), lock: lock.to_owned() }),
        None => Ok(()),
    }
}

async fn press_power_button(vm: &Vm) -> Result<(), Error> {
    match vm.execute("system_powerdown", Value::Null).await {
        // A guest may power off before QEMU has sent its response.
        Ok(_) | Err(Error::Qmp { source: QmpError::Closed, .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

impl Guests {
    /// Starts a guest.
    pub(crate) async fn start(self: &Arc<Self>, vmid: Vmid, options: StartOptions) -> Result<(), Error> {
        let _guest_lock = self.lock_guest(vmid).await;
        self.start_holding_lock(vmid, options).await
    }

    /// Like [`Self::start`], for a caller that holds the guest lock.
    pub(crate) async fn start_holding_lock(
        self: &Arc<Self>,
        vmid: Vmid,
        options: StartOptions,
    ) -> Result<(), Error> {
        let began = Instant::now();
        if let Some(name) = self.vm(vmid).and_then(|vm| vm.stuck_on.get().cloned()) {
            return Err(Error::StorageHung {
                name,
                reason: format!("the previous QEMU of guest {vmid} still waits for it"),
            });
        }
        if self.is_running(vmid) {
            return Err(Error::Running(vmid.get()));
        }
        let ha = self.check_ha(vmid, options.for_ha).await;
        // The caller would pass the request on to HA and never see the rejection.
        if let Err(Error::HaManaged(_)) = &ha
            && let Ok(loaded) = self.load_config(vmid).await
        {
            settings::check(vmid, loaded.kind, &loaded.config)?;
        }
        let ha = ha?;
        let mut loaded = self.load_latest_config(vmid).await?;
        check_lock(vmid, &loaded.config, options.skip_lock)?;
        self.check_startable(vmid, &loaded.config).await?;
        let findings = self.check_settings(vmid, loaded.kind, &loaded.config, &options).await?;
        if loaded.kind == GuestKind::Container {
            let pid = self.start_container(vmid, loaded, &options, ha).await?;
            self.record_start(vmid, pid, began, findings);
            return Ok(());
        }
        // An offline migration is copying its disks, so `skip_lock` does not apply.
        if let Some(lock) = loaded.config.lock().filter(|_| loaded.config.get(migration::ID).is_some()) {
            return Err(Error::Locked { vmid: vmid.get(), lock: lock.to_owned() });
        }
        let is_changed = apply_supported_pending(&mut loaded.config) | pending::clear(&mut loaded.config);
        let changed = is_changed.then(|| loaded.config.to_string());
        let detached =
            changed.as_ref().map(|text| cloud_init::detached_volumes(vmid, &loaded.text, text.as_bytes()));
        lease::acquire(self, vmid, &loaded, changed, &options.node_is_off, ha).await?;
        self.discard_new(&detached.unwrap_or_default()).await;
        let (config, guard_epoch) = (&loaded.config, ha.guard_epoch());
        // Release 0.1.0 ignored the script, and its VMs keep their settings until a cold start.
        let has_hooks = !options.resumed.as_ref().is_some_and(Running::is_legacy);
        let launch_options =
            LaunchOptions { vmid, config, resumed: options.resumed.clone(), incoming: None, guard_epoch };
        let paused = options.paused || config.flag("freeze");
        // The wait holds the guest's lease, so that the HA manager does not take the guest for stopped meanwhile.
        let limit = if options.for_ha { HA_OPEN_TIMEOUT } else { START_TIMEOUT };
        let launched = async {
            self.check_failover_capacity(vmid, &options).await?;
            if has_hooks {
                self.run_hook(vmid, config, Phase::PreStart).await?;
            }
            self.wait_for_images(vmid, config, limit).await?;
            launch(self, launch_options).await
        };
        let vm = match launched.await {
            Ok(vm) => vm,
            Err(error) => {
                lease::release(self, vmid).await;
                return Err(error);
            }
        };
        // Persisted before `cont`: after a crash, guestd kills a VM that is still starting and resumes one that it had
        // paused.
        if let Err(error) = vm.mark_started(!paused) {
            vm.terminate().await?;
            return Err(error);
        }
        if !paused {
            vm.execute("cont", Value::Null).await?;
            vm.set_paused_by_daemon(false)?;
            vm.query_status().await.map_err(Error::qmp(vmid))?;
        }
        self.record_start(vmid, vm.process.pid(), began, findings);
        if has_hooks {
            self.run_hook(vmid, config, Phase::PostStart).await?;
        }
        Ok(())
    }

    fn record_start(self: &Arc<Self>, vmid: Vmid, pid: u32, began: Instant, findings: Vec<Finding>) {
        self.metrics.started(began.elapsed());
        tracing::info!(vmid = vmid.get(), pid, took = ?began.elapsed(), "guest started");
        let isolated = self.vm(vmid).map(|vm| vm.run_state().isolated_nics).unwrap_or_default();
        let guests = self.clone();
        // The start does not wait for the cluster log.
        tokio::spawn(quorate_task::as_user(quorate_task::user(), async move {
            guests.cluster_log(Priority::Info, format!("guest {vmid} was started")).await;
            guests.log_findings(vmid, &findings).await;
            for message in isolated.into_iter().map(|number| isolation::describe(vmid, number)) {
                tracing::error!(vmid = vmid.get(), "{message}");
                guests.cluster_log(Priority::Error, message).await;
            }
        }));
    }

    /// Shuts a guest down gracefully. Returns whether it had to be stopped by force.
    pub(crate) async fn shut_down(
        &self,
        vmid: Vmid,
        timeout: Duration,
        force: bool,
        skip_lock: bool,
        for_ha: bool,
    ) -> Result<bool, Error> {
        self.check_ha(vmid, for_ha).await?;
        let guest_lock = self.lock_guest(vmid).await;
        check_lock(vmid, &self.load_config(vmid).await?.config, skip_lock)?;
        self.power_down(vmid, guest_lock, timeout, force).await
    }

    /// Like [`Self::shut_down`], without the HA and lock checks. Releases the guest lock once the request is sent.
    pub(crate) async fn power_down(
        &self,
        vmid: Vmid,
        guest_lock: OwnedMutexGuard<()>,
        timeout: Duration,
        force: bool,
    ) -> Result<bool, Error> {
        quorate_task::accept();
        if let Some(container) = self.containers.get(vmid) {
            container.request_shutdown(timeout).await?;
            drop(guest_lock);
            return container.wait_for_shutdown(timeout, force).await;
        }
        let Some(vm) = self.vm(vmid) else { return Ok(false) };
        self.announce_stop(vmid).await;
        let request = agent::shut_down(&vm).await;
        if request.is_none() {
            press_power_button(&vm).await?;
        }
        drop(guest_lock);
        let fall_back = async {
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
            return Err(Error::ShutdownTimeout { vmid: vmid.get(), timeout });
        }
        self.await_exit(vmid, vm.terminate()).await?;
        Ok(true)
    }

    /// Shuts a VM down and starts it again. A VM that could not start again is left running.
    pub(crate) async fn reboot(self: &Arc<Self>, vmid: Vmid, timeout: Duration) -> Result<(), Error> {
        let guest_lock = self.lock_guest(vmid).await;
        let config = self.load_latest_vm_config(vmid).await?.config;
        check_lock(vmid, &config, false)?;
        self.running_vm(vmid)?;
        let is_managed = self.check_reboot(vmid).await?;
        settings::check(vmid, GuestKind::Vm, &config)?;
        plan::check_restart(self, vmid, &config).await?;
        self.power_down(vmid, guest_lock, timeout, false).await?;
        if is_managed {
            return self.wait_for_ha_start(vmid).await;
        }
        self.start(vmid, StartOptions { is_restart: true, ..StartOptions::default() }).await
    }

    /// Returns whether it is HA that starts the guest again, and rejects a reboot after which it would not.
    pub(crate) async fn check_reboot(&self, vmid: Vmid) -> Result<bool, Error> {
        let is_managed = self.ha(vmid).await?.is_managed;
        // HA does not start a resource in the error state, and its lease does not list it.
        if is_managed && !self.ha_lease().guarded.contains(&vmid.into()) {
            return Err(Error::HaNoLease(vmid.get()));
        }
        Ok(is_managed)
    }

    /// Waits for the HA agent, which alone may start its guests, and does so as soon as one has stopped.
    pub(crate) async fn wait_for_ha_start(&self, vmid: Vmid) -> Result<(), Error> {
        let mut changes = self.changes.subscribe();
        let started = async {
            loop {
                // A start holds the lock until the VM runs.
                drop(self.lock_guest(vmid).await);
                if self.is_running(vmid) {
                    return;
                }
                let _ = changes.recv().await;
            }
        };
        tokio::time::timeout(HA_RESTART_TIMEOUT, started).await.map_err(|_| {
            let seconds = HA_RESTART_TIMEOUT.as_secs();
            let reason = format!(
                "it was shut down, but HA has not started it on this node within {seconds} s; see 'ha-manager status'"
            );
            Error::Qemu { vmid: vmid.get(), reason }
        })
    }

    /// Stops a guest immediately, and returns whether it was running. Works without quorum.
    pub(crate) async fn stop(&self, vmid: Vmid, skip_lock: bool, for_ha: bool) -> Result<bool, Error> {
        self.check_ha(vmid, for_ha).await?;
        let hung = self.hung(vmid);
        if let Some(hung) = &hung {
            self.check_stop(vmid, skip_lock, for_ha).await?;
            self.await_exit(vmid, hung.terminate()).await?;
        }
        let _guest_lock = self.lock_guest(vmid).await;
        self.check_stop(vmid, skip_lock, for_ha).await?;
        if let Some(container) = self.containers.get(vmid) {
            self.await_exit(vmid, container.terminate()).await?;
            return Ok(true);
        }
        let Some(vm) = self.vm(vmid) else { return Ok(hung.is_some()) };
        if vm.stuck_on.get().is_some() && !for_ha {
            return Ok(false);
        }
        self.announce_stop(vmid).await;
        match self.await_exit(vmid, vm.terminate()).await {
            // It will never run again. Its last writes may still arrive, so it keeps its lease, and HA must keep waiting.
            Err(Error::StorageHung { name, .. }) if !for_ha => {
                tracing::warn!(vmid = vmid.get(), storage = name, "QEMU was killed, but waits for a storage");
                let _ = vm.stuck_on.set(name);
                self.notify_changed(vmid);
                Ok(true)
            }
            exited => exited.map(|()| true),
        }
    }

    /// Awaits the end of a guest that `kill` kills at once. The kernel keeps even a killed process until the server of its
    /// files has released their locks and answered their writes.
    async fn await_exit(
        &self,
        vmid: Vmid,
        kill: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        // The kill does not wait for the config store.
        let mut kill = std::pin::pin!(kill);
        let config = tokio::select! {
            biased;
            exited = &mut kill => return exited,
            loaded = self.load_config(vmid) => loaded.map(|loaded| loaded.config).unwrap_or_default(),
        };
        let storages: BTreeSet<String> =
            references::active(&config).iter().filter_map(|one| one.storage().map(str::to_owned)).collect();
        self.watch_storages(storages, kill).await.map_err(|error| match error {
            Error::StorageHung { name, .. } => Error::StorageHung {
                name,
                reason: format!("guest {vmid} was killed, but exits only when it responds"),
            },
            other => other,
        })?
    }

    async fn check_stop(&self, vmid: Vmid, skip_lock: bool, for_ha: bool) -> Result<(), Error> {
        // The HA agent also stops VMs whose configuration has moved to another node.
        if for_ha {
            return Ok(());
        }
        match self.load_config(vmid).await {
            Ok(loaded) => check_lock(vmid, &loaded.config, skip_lock),
            // An incoming QEMU may be stopped although another node owns the configuration.
            Err(Error::OnOtherNode { .. }) if skip_lock || self.is_incoming(vmid) => Ok(()),
            // The configuration is needed only for its lock.
            Err(Error::ConfigSyntax { .. }) if skip_lock => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn is_incoming(&self, vmid: Vmid) -> bool {
        let hung = self.hung(vmid).is_some_and(|hung| hung.run_state.incoming.is_some());
        hung || self.vm(vmid).is_some_and(|vm| vm.run_state().incoming.is_some())
    }

    /// Suspends or resumes a VM.
    pub(crate) async fn set_paused(&self, vmid: Vmid, paused: bool, skip_lock: bool) -> Result<(), Error> {
        let _guest_lock = self.lock_guest(vmid).await;
        check_lock(vmid, &self.load_vm_config(vmid).await?.config, skip_lock)?;
        let vm = self.running_vm(vmid)?;
        vm.execute(if paused { "stop" } else { "cont" }, Value::Null).await?;
        vm.query_status().await.map_err(Error::qmp(vmid))?;
        self.notify_changed(vmid);
        Ok(())
    }

    /// Presses the reset button.
    pub(crate) async fn reset(&self, vmid: Vmid, skip_lock: bool) -> Result<(), Error> {
        let _guest_lock = self.lock_guest(vmid).await;
        check_lock(vmid, &self.load_vm_config(vmid).await?.config, skip_lock)?;
        self.running_vm(vmid)?.execute("system_reset", Value::Null).await.map(drop)
    }
}
