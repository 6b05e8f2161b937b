//! Start, reboot, shutdown, stop.

use std::{process::Stdio, sync::Arc, time::Duration};

use quorate_formats::guest::{VmConfig, settings::apply_supported_pending};
use quorate_types::{GuestKind, Vmid};
use tokio::process::Command;

use super::{
    Container,
    launch::{launch, lxc, plan},
    restart,
};
use crate::{
    clock::now,
    config_change::keeping_volumes,
    error::Error,
    guests::{Guests, LoadedConfig},
    ha::HaState,
    lease,
    life_cycle::{StartOptions, check_lock},
    migration, settings,
    task::{Task, UndoRecord},
};

/// The program that asks a container to end, or makes it.
const LXC_STOP: &str = "lxc-stop";
/// How long LXC may take for that.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

impl Guests {
    /// Starts a container, with the guest lock held, and returns the PID of its monitor.
    pub(crate) async fn start_container(
        self: &Arc<Self>,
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
        if let Some(lock) = loaded.config.lock().filter(|_| loaded.config.get(migration::ID).is_some()) {
            return Err(Error::Locked { vmid: vmid.get(), lock: lock.to_owned() });
        }
        let is_changed = apply_pending(&mut loaded.config) | loaded.config.remove(restart::RESTART).is_some();
        let changed = is_changed.then(|| loaded.config.to_string());
        lease::acquire(self, vmid, &loaded, changed, &options.node_is_off, ha).await?;
        if let Err(error) = self.check_failover_capacity(vmid, options).await {
            lease::release(self, vmid).await;
            return Err(error);
        }
        match launch(self, vmid, &loaded.config, ha.guard_epoch()).await {
            Ok(container) => Ok(container.process.pid()),
            Err(error) => {
                lease::release(self, vmid).await;
                Err(error)
            }
        }
    }

    /// Checks that a container could start, before it is stopped for a restart.
    pub(super) async fn check_container_start(&self, vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
        let mut next = config.clone();
        apply_pending(&mut next);
        self.check_startable(vmid, &next).await?;
        plan(self, vmid, &next).await.map(drop)
    }

    /// Shuts a container down and starts it again. One that could not start again is left running.
    pub(crate) async fn reboot_container(
        self: &Arc<Self>,
        vmid: Vmid,
        timeout: Duration,
    ) -> Result<(), Error> {
        let guest_lock = self.lock_guest(vmid).await;
        let config = self.load_container_config(vmid).await?.config;
        check_lock(vmid, &config, false)?;
        self.containers.get(vmid).ok_or(Error::NotRunning(vmid.get()))?;
        let is_managed = self.check_reboot(vmid).await?;
        settings::check(vmid, GuestKind::Container, &config)?;
        self.check_container_start(vmid, &config).await?;
        self.power_down(vmid, guest_lock, timeout, false).await?;
        if is_managed {
            return self.wait_for_ha_start(vmid).await;
        }
        self.start(vmid, StartOptions { is_restart: true, ..StartOptions::default() }).await
    }

    /// Sets the config lock that `undo` names, unless the container is locked. Returns the configuration without the lock.
    pub(crate) async fn lock_container_config(
        &self,
        task: &Task,
        vmid: Vmid,
        undo: &UndoRecord,
    ) -> Result<VmConfig, Error> {
        let UndoRecord::Unlock { lock, .. } = undo else {
            unreachable!("a backup or clone is undone by unlocking")
        };
        let guest_lock = self.lock_guest(vmid).await;
        let loaded = self.load_container_config(vmid).await?;
        check_lock(vmid, &loaded.config, false)?;
        task.record_undo(undo)?;
        let mut locked = loaded.config.clone();
        locked.set("lock", lock);
        let saved = self.save_config(vmid, &loaded, locked.to_string()).await;
        drop(guest_lock);
        if saved.is_err() {
            task.undo(undo.clone()).await;
        }
        saved.map(|()| loaded.config)
    }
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

impl Container {
    /// Asks the container's own system to shut down.
    ///
    /// # Errors
    /// [`Error::Lxc`] if LXC cannot pass that on.
    pub(crate) async fn request_shutdown(&self, timeout: Duration) -> Result<(), Error> {
        self.set_shutdown_deadline(Some(now().saturating_add(timeout.as_secs().max(1))));
        let mut command = lxc(LXC_STOP, self.vmid, &self.lxc_path);
        command.args(["--nowait", "--nokill"]);
        let result = run(self.vmid, command).await;
        if result.is_err() && self.process.is_active() {
            self.set_shutdown_deadline(None);
            return result;
        }
        Ok(())
    }

    /// Waits for the end of a container that was asked to shut down; says whether it had to be ended.
    ///
    /// # Errors
    /// [`Error::ShutdownTimeout`], unless it is to be ended then.
    pub(crate) async fn wait_for_shutdown(&self, timeout: Duration, force: bool) -> Result<bool, Error> {
        if tokio::time::timeout(timeout, self.cleaned_up.cancelled()).await.is_ok() {
            return Ok(false);
        }
        if !force {
            self.set_shutdown_deadline(None);
            return Err(Error::ShutdownTimeout { vmid: self.vmid.get(), timeout });
        }
        self.terminate().await?;
        Ok(true)
    }

    /// Ends all processes of the container, and waits until nothing is left of it.
    ///
    /// # Errors
    /// [`Error::File`] if its monitor cannot be killed.
    pub(crate) async fn terminate(&self) -> Result<(), Error> {
        self.set_shutdown_deadline(Some(now()));
        let mut command = lxc(LXC_STOP, self.vmid, &self.lxc_path);
        command.arg("--kill");
        let killed = async {
            let _ = run(self.vmid, command).await;
            self.process.exited().await;
        };
        if tokio::time::timeout(STOP_TIMEOUT, killed).await.is_err() {
            tracing::warn!(vmid = self.vmid.get(), "lxc-stop timed out; killing the container's monitor");
            self.fence();
            self.process.kill().map_err(Error::file(format!("/proc/{}", self.process.pid())))?;
        }
        self.cleaned_up.cancelled().await;
        Ok(())
    }
}

async fn run(vmid: Vmid, mut command: Command) -> Result<(), Error> {
    let failed = |reason: String| Error::Lxc { vmid: vmid.get(), reason };
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(STOP_TIMEOUT, command.output()).await;
    let output = output.map_err(|_| failed(format!("{LXC_STOP} timed out")))?;
    let output = output.map_err(|error| failed(format!("cannot run {LXC_STOP}: {error}")))?;
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.success() { Ok(()) } else { Err(failed(stderr)) }
}
