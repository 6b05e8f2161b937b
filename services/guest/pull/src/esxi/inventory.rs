//! The registered VMs, through `vim-cmd`.

use quorate_foreign::vmware::{
    DatastorePath,
    vim_cmd::{self, Power, Registration},
};

use super::Esxi;
use crate::{Error, Result, ssh::printable};

/// A registered VM, confirmed by its summary.
pub(super) struct Vm {
    pub(super) registration: Registration,
    pub(super) power: Power,
    /// It can be asked to shut down.
    pub(super) has_tools: bool,
}

impl Esxi {
    /// The name of each VM, or its ID if the name is ambiguous.
    pub(crate) async fn names(&self) -> Result<Vec<String>> {
        let all = self.registrations().await?;
        let is_unique = |name: &str| all.iter().filter(|vm| is_called(vm, name)).count() == 1;
        Ok(all
            .iter()
            .map(|vm| if is_unique(&vm.name) { vm.name.clone() } else { vm.id.to_string() })
            .collect())
    }

    async fn registrations(&self) -> Result<Vec<Registration>> {
        let output = self.0.run(&["vim-cmd", "vmsvc/getallvms"]).await?;
        vim_cmd::registrations(&output).map_err(|error| self.0.failed(error.to_string()))
    }

    /// The VM with this name or ID.
    pub(super) async fn vm_named(&self, name: &str) -> Result<Vm> {
        let mut found = self.registrations().await?;
        found.retain(|vm| is_called(vm, name));
        let (host, name) = (self.0.host(), printable(name));
        match &found[..] {
            [registration] => self.confirm(registration).await,
            [] => Err(Error::blocked(format!(
                "{host} has no VM with the name or ID '{name}'; 'pvecm pull {host} --check' lists its VMs"
            ))),
            [first, second, ..] => Err(Error::blocked(format!(
                "'{name}' is the name or ID of the VMs {} and {} on {host}; use the ID or rename one",
                first.id, second.id
            ))),
        }
    }

    /// The VM with this `.vmx` file, if it is registered.
    pub(super) async fn vm_at(&self, file: &DatastorePath) -> Result<Option<Vm>> {
        match self.registrations().await?.iter().find(|vm| vm.file == *file) {
            Some(registration) => self.confirm(registration).await.map(Some),
            None => Ok(None),
        }
    }

    /// The present state of a VM.
    pub(super) async fn confirm(&self, registration: &Registration) -> Result<Vm> {
        let summary = self.0.run(&["vim-cmd", "vmsvc/get.summary", &registration.id.to_string()]).await?;
        let power = vim_cmd::power(&summary, &registration.file);
        Ok(Vm {
            registration: registration.clone(),
            power: power.map_err(|error| self.0.failed(error.to_string()))?,
            has_tools: vim_cmd::has_running_tools(&summary),
        })
    }

    /// Whether the host starts the VM when it boots.
    pub(super) async fn has_autostart(&self, vm: &Vm) -> Result<bool> {
        let output = self.0.run(&["vim-cmd", "hostsvc/autostartmanager/get_autostartseq"]).await?;
        Ok(vim_cmd::has_autostart(&output, vm.registration.id))
    }

    /// Runs a command that changes a VM. Its fault is in the error, on whichever stream `vim-cmd` has printed it.
    pub(super) async fn change(&self, command: &str, argument: &str) -> Result<()> {
        match self.0.script(r#"vim-cmd "$@" >&2"#, &[command, argument]).await {
            Err(Error::Source { cause, .. }) => Err(self.0.failed(vim_cmd::fault_message(&cause))),
            other => other.map(drop),
        }
    }
}

fn is_called(vm: &Registration, name: &str) -> bool {
    vm.name == name || name.parse() == Ok(vm.id)
}
