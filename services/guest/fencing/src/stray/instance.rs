//! One process of a guest, and the means to pause or kill it. None takes the guest lock, which a task may hold for minutes.

use std::{collections::BTreeMap, fs, path::PathBuf, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use guestd_container::Container;
use guestd_qemu::{
    leftover::HungVm,
    vm::{Vm, kill_vm},
};
use guestd_registry::{
    Error, Registry,
    error::{ContainerError, VmError},
};
use quorate_daemon::clock::since_boot;
use quorate_formats::{guest::runtime::RuntimeFiles, ha::local_lease::Verdict};
use quorate_types::{GuestKind, Vmid};
use serde_json::Value;

use crate::Fencing;

/// Exists in the run directory while the guest is paused because of a conflict, so that a restarted guestd resumes it.
const PAUSED_FILE: &str = "stray.paused";
/// Timeout of a QMP command. A blocked QEMU must not delay the checks of other guests for long.
const QMP_TIMEOUT: Duration = Duration::from_secs(1);

enum Process {
    Vm(Arc<Vm>),
    Hung(Arc<HungVm>),
    Container(Arc<Container>),
}

/// A guest's process on this node.
pub(super) struct Instance {
    pub(super) vmid: Vmid,
    directory: PathBuf,
    process: Process,
}

impl Instance {
    /// All instances, by VMID and PID.
    pub(super) fn all(registry: &Registry) -> BTreeMap<(Vmid, u32), Self> {
        let hung = registry
            .vms
            .hung_vmids()
            .into_iter()
            .filter_map(|vmid| registry.hung(vmid).map(|hung| (vmid, hung.pid(), Process::Hung(hung))));
        let vms = registry.vms.all().into_iter().map(|vm| (vm.vmid, vm.process.pid(), Process::Vm(vm)));
        let containers = registry
            .containers
            .all()
            .into_iter()
            .map(|it| (it.vmid, it.process.pid(), Process::Container(it)));
        let entry = |(vmid, pid, process)| {
            ((vmid, pid), Self { vmid, directory: registry.guest_run_dir(vmid), process })
        };
        hung.chain(vms).chain(containers).map(entry).collect()
    }

    pub(super) fn kind(&self) -> GuestKind {
        if matches!(self.process, Process::Container(_)) { GuestKind::Container } else { GuestKind::Vm }
    }

    /// False for a process that has exited, for the passive side of a migration, and for a guest that HA has fenced: the
    /// HA agent decides its fate by its lease, which it must therefore not take again.
    pub(super) fn is_live(&self, fencing: &Fencing) -> bool {
        let is_active = match &self.process {
            Process::Vm(vm) => {
                vm.process.exited().now_or_never().is_none()
                    && !vm.is_exit_expected()
                    && vm.run_state().incoming.is_none()
                    && !matches!(vm.status().as_str(), "finish-migrate" | "postmigrate")
            }
            Process::Hung(hung) => {
                hung.run_state.incoming.is_none()
                    && fencing.registry.hung(self.vmid).is_some_and(|now| Arc::ptr_eq(&now, hung))
            }
            Process::Container(container) => container.process.exited().now_or_never().is_none(),
        };
        let epoch = fs::read_to_string(RuntimeFiles(&self.directory).guard_epoch())
            .ok()
            .and_then(|text| text.parse().ok());
        let verdict = epoch.map(|epoch| fencing.local_lease().verdict(self.vmid.into(), epoch, since_boot()));
        is_active && !matches!(verdict, Some(Verdict::Suspend | Verdict::Kill))
    }

    /// Updates a VM's cached run state, if QEMU responds.
    pub(super) async fn refresh(&self) {
        if let Process::Vm(vm) = &self.process {
            let _ = tokio::time::timeout(QMP_TIMEOUT, vm.query_status()).await;
        }
    }

    /// Kills it without a shutdown, which would write to its disks.
    pub(super) fn kill(&self) {
        match &self.process {
            Process::Container(container) => container.fence(),
            Process::Vm(_) | Process::Hung(_) => kill_vm(&self.directory, "another node runs the guest"),
        }
    }

    /// Pauses it. A VM that is paused for another reason is not resumed later.
    pub(super) async fn pause(&self) -> Result<(), Error> {
        if matches!(&self.process, Process::Vm(vm) if vm.status() != "running") {
            return Ok(());
        }
        let path = self.directory.join(PAUSED_FILE);
        let marked = fs::write(&path, "").map_err(Error::file(path));
        self.set_paused(true).await.and(marked)
    }

    /// Undoes [`Self::pause`].
    pub(super) async fn resume(&self) -> Result<(), Error> {
        let path = self.directory.join(PAUSED_FILE);
        if !path.exists() {
            return Ok(());
        }
        self.set_paused(false).await?;
        fs::remove_file(&path).map_err(Error::file(path))
    }

    async fn set_paused(&self, paused: bool) -> Result<(), Error> {
        let hung = || {
            Error::from(VmError::Qemu { vmid: self.vmid.get(), reason: "it is not responding".to_owned() })
        };
        match &self.process {
            Process::Vm(vm) => {
                let command = vm.execute(if paused { "stop" } else { "cont" }, Value::Null);
                tokio::time::timeout(QMP_TIMEOUT, command).await.map_err(|_| hung())??;
                Ok(())
            }
            Process::Hung(_) => Err(hung()),
            Process::Container(_) => quorate_lxc::Processes::open(&self.directory)
                .and_then(|found| found.map_or(Ok(()), |processes| processes.set_paused(paused)))
                .map_err(|error| {
                    Error::from(ContainerError::Lxc { vmid: self.vmid.get(), reason: error.to_string() })
                }),
        }
    }
}
