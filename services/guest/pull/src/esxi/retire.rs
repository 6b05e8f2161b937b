//! Takes a VM away from the ESXi host, and gives it back.
//!
//! 1. The *claim*, a directory `NAME.vmx.pulled-TOKEN`, is created beside the `.vmx` file.
//! 2. The VM is shut down, and the directory `stopped` in the claim records that.
//! 3. It is unregistered. ESXi rejects that for a running VM, so nothing can have started it since the shutdown.
//! 4. The `.vmx` file moves into the claim under another name, so that no host can register the VM.
//!
//! Giving it back reverts these steps in the opposite order. Each step is skipped if the host shows that it is done, and
//! the claim exists for as long as any of them is in effect.
//!
//! A VM also leaves the inventory when it moves to another host, so its absence does not prove step 3. A repeated attempt
//! accepts the absence only if step 2 is recorded, and no host has started the VM since.

use std::time::Duration;

use quorate_foreign::{
    ForeignVm, Medium,
    vmware::{DatastorePath, vim_cmd::Power},
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Esxi, inventory::Vm};
use crate::{Error, Result, source::Ticket};

/// The time between two looks at a VM that shuts down.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Moves `$1` to `$2`, unless that is done. It replaces no file.
const MOVE: &str = r#"[ -e "$2" ] || mv "$1" "$2""#;
/// Removes those of these empty directories that exist.
const RELEASE: &str = r#"for path; do [ ! -e "$path" ] || rmdir "$path"; done"#;
/// Prints 1 or 0 for each path after `$1`. It fails without the directory `$1`, so a lost datastore does not look like a finished undo.
const EXIST: &str = r#"cd "$1"; shift; for path; do if [ -e "$path" ]; then echo 1; else echo 0; fi; done"#;

/// What a pull stores about the VM before it changes anything.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    /// The `.vmx` file.
    file: String,
    /// The descriptor of each disk. A snapshot changes it, and a copy of the old one would lack the later writes.
    disks: Vec<String>,
}

impl State {
    pub(super) fn new(file: &DatastorePath, vm: &ForeignVm) -> Self {
        let disks = vm.drives.iter().filter_map(|drive| match &drive.medium {
            Medium::Image { file, .. } => Some(file.clone()),
            Medium::Blank { .. } | Medium::Cdrom => None,
        });
        Self { file: file.to_string(), disks: disks.collect() }
    }
}

/// One attempt's hold on a VM.
pub(super) struct Claim<'a> {
    host: &'a Esxi,
    ticket: &'a Ticket,
    state: State,
    file: DatastorePath,
    directory: String,
    /// The path of the `.vmx` file inside the claim.
    hidden: String,
    /// The directory inside the claim that records the shutdown.
    stopped: String,
    /// The file that exists while any host runs the VM.
    lock: String,
}

/// The paths that exist.
struct Presence {
    file: bool,
    directory: bool,
    hidden: bool,
    stopped: bool,
    lock: bool,
}

impl<'a> Claim<'a> {
    pub(super) fn of(host: &'a Esxi, ticket: &'a Ticket) -> Result<Self> {
        let state = State::deserialize(&ticket.origin.state).map_err(|_| {
            Error::blocked(format!("{} is an ESXi host, but was none when the pull began", host.0.host()))
        })?;
        let file = state.file.parse().map_err(Error::blocked)?;
        let directory = format!("{file}.pulled-{}", ticket.token);
        let (hidden, stopped) = (format!("{directory}/vmx"), format!("{directory}/stopped"));
        let lock = format!("{file}.lck");
        Ok(Self { host, ticket, state, file, directory, hidden, stopped, lock })
    }

    pub(super) async fn retire(&self) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        let (present, vm) = (self.presence().await?, self.host.vm_at(&self.file).await?);
        if let Some(vm) = vm.as_ref().filter(|_| !present.hidden) {
            self.host.0.run(&["mkdir", "-p", &self.directory]).await?;
            warnings.extend(self.stop(vm).await?);
            self.host.0.run(&["mkdir", "-p", &self.stopped]).await?;
            self.host.change("vmsvc/unregister", &vm.registration.id.to_string()).await?;
        } else if !self.is_held(&present)? {
            return Err(self.blocked("the VM has left this host; pull it from the host that has it"));
        }
        self.host.0.script(MOVE, &[self.file.as_str(), &self.hidden]).await?;
        self.check_retired().await.map(|()| warnings)
    }

    pub(super) async fn check_retired(&self) -> Result<()> {
        let present = self.presence().await?;
        if present.file || !present.hidden || self.host.vm_at(&self.file).await?.is_some() {
            return Err(
                self.blocked(&format!("the VM is registered again, or its file has left {}", self.directory))
            );
        }
        let (file, hidden) = (self.file.clone(), self.hidden.clone());
        let vm = self.host.blocking(move |host| host.read_vmx(&file, &hidden)).await?;
        if State::new(&self.file, &vm) != self.state {
            return Err(
                self.blocked("the VM's disks or snapshots have changed since the pull began; repeat it")
            );
        }
        Ok(())
    }

    pub(super) async fn give_back(&self) -> Result<()> {
        let present = self.presence().await?;
        if !present.directory {
            return Ok(());
        }
        if present.file && present.hidden {
            return Err(
                self.blocked(&format!("it exists, so {} cannot return; move one of them away", self.hidden))
            );
        }
        if present.hidden {
            self.host.0.script(MOVE, &[&self.hidden, self.file.as_str()]).await?;
        }
        if self.host.vm_at(&self.file).await?.is_none() {
            if !self.is_held(&present)? {
                // It belongs to another host now, so it must not be registered here as well.
                return self.release().await;
            }
            self.host.change("solo/registervm", self.file.as_str()).await?;
        }
        let vm = self.host.vm_at(&self.file).await?;
        let vm = vm.ok_or_else(|| self.host.0.failed(format!("{} is not registered", self.file)))?;
        if self.ticket.origin.is_running && vm.power == Power::Off {
            self.host.change("vmsvc/power.on", &vm.registration.id.to_string()).await?;
        }
        self.release().await
    }

    /// Whether a VM that is not registered was unregistered by this attempt. Fails if it may have been started since.
    fn is_held(&self, present: &Presence) -> Result<bool> {
        if present.stopped && present.lock && !present.hidden {
            return Err(self.blocked(&format!(
                "another host may run the VM, because {} exists. If one does, remove the directory {}; otherwise, remove that file",
                self.lock, self.directory
            )));
        }
        Ok(present.hidden || present.stopped)
    }

    /// Removes the claim. That fails if the `.vmx` file is inside.
    async fn release(&self) -> Result<()> {
        self.host.0.script(RELEASE, &[&self.stopped, &self.directory]).await.map(drop)
    }

    /// Returns a warning if the VM had to be powered off.
    async fn stop(&self, vm: &Vm) -> Result<Option<String>> {
        let (id, shutdown) = (vm.registration.id.to_string(), self.ticket.shutdown);
        let deadline = Instant::now() + Duration::from_secs(shutdown.timeout_seconds.into());
        let (mut power, mut refusal) = (vm.power, String::new());
        if power == Power::On {
            match self.host.change("vmsvc/power.shutdown", &id).await {
                // The guest may be shutting down already, after an earlier attempt or at its own console.
                Err(Error::Source { cause, .. }) => refusal = format!(" ({cause})"),
                other => other?,
            }
        }
        while power == Power::On && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            power = self.host.confirm(&vm.registration).await?.power;
        }
        let late = format!("the VM did not shut down within {} s{refusal}", shutdown.timeout_seconds);
        match power {
            Power::Off => Ok(None),
            Power::Suspended => Err(self.blocked("the VM was suspended; resume it, and repeat the pull")),
            Power::On if shutdown.force_stop => {
                self.host.change("vmsvc/power.off", &id).await?;
                Ok(Some(format!("{late}, so it was powered off")))
            }
            Power::On => {
                Err(self.blocked(&format!("{late}; shut it down in the guest, or use --force-stop")))
            }
        }
    }

    async fn presence(&self) -> Result<Presence> {
        let file = self.file.as_str();
        let folder = file.rsplit_once('/').map_or(file, |(folder, _)| folder);
        let paths = [folder, file, &self.directory, &self.hidden, &self.stopped, &self.lock];
        let output = self.host.0.script(EXIST, &paths).await?;
        match output.lines().map(|line| line == "1").collect::<Vec<_>>()[..] {
            [file, directory, hidden, stopped, lock] => {
                Ok(Presence { file, directory, hidden, stopped, lock })
            }
            _ => Err(self.host.0.failed(format!("unexpected output of a test for files: {output}"))),
        }
    }

    fn blocked(&self, cause: &str) -> Error {
        Error::blocked(format!("{} on {}: {cause}", self.file, self.host.0.host()))
    }
}
