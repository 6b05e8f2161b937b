//! Start, shutdown, stop.

use std::{process::Stdio, sync::Arc, time::Duration};

use guest_core::Vmid;
use tokio::process::Command;

use super::{
    Container,
    launch::{launch, lxc},
    restart,
};
use crate::{
    error::Error,
    guard::Ha,
    guests::{Guests, Read},
    launch::now,
    lease,
    life_cycle::Start,
};

/// The program that asks a container to end, or makes it.
const STOP: &str = "lxc-stop";
/// How long LXC may take for that.
const SOON: Duration = Duration::from_secs(5);

impl Guests {
    /// Starts a container, for whoever has the turn with it; gives its monitor's process id.
    pub(crate) async fn start_container(
        self: &Arc<Self>,
        vmid: Vmid,
        mut read: Read,
        how: &Start,
        ha: Ha,
    ) -> Result<u32, Error> {
        let refused = |field, reason: &str| Err(Error::Field { field, reason: reason.to_owned() });
        if ha.is_managed {
            return refused(
                "vmid",
                "containers cannot be under high availability yet: 'ha-manager remove' it first",
            );
        }
        if how.paused {
            return refused("paused", "a container cannot be started without running");
        }
        // Its files are being copied: with them changing, the copy would be worth nothing.
        if let Some(lock) = read.config.lock().filter(|_| read.config.get(restart::ID).is_some()) {
            return Err(Error::Locked { vmid: vmid.get(), lock: lock.to_owned() });
        }
        let is_changed = guest_core::settings::apply_supported_pending(read.kind, &mut read.config)
            | read.config.remove(restart::RESTART).is_some();
        let changed = is_changed.then(|| read.config.to_string());
        lease::take(self, vmid, &read, changed, &how.node_is_off, ha).await?;
        match launch(self, vmid, &read.config).await {
            Ok(container) => Ok(container.process.pid()),
            Err(error) => {
                lease::give_back(self, vmid).await;
                Err(error)
            }
        }
    }
}

impl Container {
    /// Asks the container's own system to shut down.
    ///
    /// # Errors
    /// [`Error::Lxc`] if LXC cannot pass that on.
    pub(crate) async fn ask_to_shut_down(&self, within: Duration) -> Result<(), Error> {
        self.set_ends_by(Some(now().saturating_add(within.as_secs().max(1))));
        let mut command = lxc(STOP, self.vmid, &self.place);
        command.args(["--nowait", "--nokill"]);
        let asked = run(self.vmid, command).await;
        if asked.is_err() && self.process.is_awake() {
            self.set_ends_by(None);
            return asked;
        }
        Ok(())
    }

    /// Waits for the end of a container that was asked to shut down; says whether it had to be ended.
    ///
    /// # Errors
    /// [`Error::ShutdownTimeout`], unless it is to be ended then.
    pub(crate) async fn shut_down(&self, within: Duration, force: bool) -> Result<bool, Error> {
        if tokio::time::timeout(within, self.gone.cancelled()).await.is_ok() {
            return Ok(false);
        }
        if !force {
            self.set_ends_by(None);
            return Err(Error::ShutdownTimeout { vmid: self.vmid.get(), within });
        }
        self.end().await?;
        Ok(true)
    }

    /// Ends all processes of the container, and waits until nothing is left of it.
    ///
    /// # Errors
    /// [`Error::File`] if its monitor cannot be killed.
    pub(crate) async fn end(&self) -> Result<(), Error> {
        self.set_ends_by(Some(now()));
        let mut command = lxc(STOP, self.vmid, &self.place);
        command.arg("--kill");
        let killed = async {
            let _ = run(self.vmid, command).await;
            self.process.ended().await;
        };
        if tokio::time::timeout(SOON, killed).await.is_err() {
            tracing::warn!(vmid = self.vmid.get(), "LXC does not end the container: its monitor is killed");
            // The kernel ends the container's first process with it, and all others with that one.
            self.process.kill().map_err(Error::file(format!("/proc/{}", self.process.pid())))?;
        }
        self.gone.cancelled().await;
        Ok(())
    }
}

async fn run(vmid: Vmid, mut command: Command) -> Result<(), Error> {
    let failed = |reason: String| Error::Lxc { vmid: vmid.get(), reason };
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(SOON, command.output()).await;
    let output = output.map_err(|_| failed(format!("{STOP} does not end")))?;
    let output = output.map_err(|error| failed(format!("cannot run {STOP}: {error}")))?;
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.success() { Ok(()) } else { Err(failed(said)) }
}
