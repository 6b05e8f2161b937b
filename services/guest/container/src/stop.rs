//! Shutting a container down, and killing it.

use std::time::Duration;

use guestd_host::{Error as HostError, guard::record_cause};
use quorate_daemon::clock::now;
use quorate_program::Program;
use quorate_types::Vmid;
use tokio::process::Command;

use crate::{Container, error::Error, launch::lxc};

/// The program that asks a container to end, or makes it.
const LXC_STOP: &str = "lxc-stop";
/// How long LXC may take for that.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

impl Container {
    /// Asks the container's own system to shut down.
    ///
    /// # Errors
    /// [`Error::Lxc`] if LXC cannot pass that on.
    pub async fn request_shutdown(&self, timeout: Duration) -> Result<(), Error> {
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
    /// [`HostError::ShutdownTimeout`], unless it is to be ended then.
    pub async fn wait_for_shutdown(&self, timeout: Duration, force: bool) -> Result<bool, Error> {
        if tokio::time::timeout(timeout, self.cleaned_up.cancelled()).await.is_ok() {
            return Ok(false);
        }
        if !force {
            self.set_shutdown_deadline(None);
            return Err(HostError::ShutdownTimeout { vmid: self.vmid.get(), timeout }.into());
        }
        self.terminate().await?;
        Ok(true)
    }

    /// Ends all processes of the container, and waits until nothing is left of it.
    ///
    /// # Errors
    /// If its monitor cannot be killed.
    pub async fn terminate(&self) -> Result<(), Error> {
        self.set_shutdown_deadline(Some(now()));
        // With cgroup 1, LXC would thaw processes that it has not killed.
        if self.is_silenced() {
            // Without a cause, the watchdog would reset the host for a write-back that stalls.
            record_cause(&self.directory, "it was stopped while it was suspended");
            self.fence();
        }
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

async fn run(vmid: Vmid, command: Command) -> Result<(), Error> {
    let stopped = Program::of(command.into_std(), "lxc").deadline(STOP_TIMEOUT).run().await;
    stopped.map(drop).map_err(|error| Error::Lxc { vmid: vmid.get(), reason: error.into() })
}
