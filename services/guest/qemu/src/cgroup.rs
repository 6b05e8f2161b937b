//! `cpulimit` and `cpuunits`: one cgroup for each QEMU. Source: Linux, `Documentation/admin-guide/cgroup-v2.rst`.
//!
//! Under systemd, that is the VM's [scope](guestd_host::scope). For a VM without one, guestd creates the cgroup itself.
//! A weight counts only among siblings. As soon as one VM needs a cgroup, all such VMs therefore get one. Until then they stay in
//! guestd's, so a node on which cgroups are read-only still runs VMs without these keys.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use guestd_host::scope::{CGROUP_ROOT, CpuShare, Scope};
use quorate_formats::guest::VmConfig;

use crate::{Vms, vm::Vm};

const PARENT: &str = "quorate.vms";
/// The file in the run directory that holds the cgroup's path.
const RECORD: &str = "cgroup";
/// The kernel's default period, and its smallest quota, in microseconds.
const PERIOD: f64 = 100_000.0;
const QUOTA_MIN: u64 = 1000;

/// The key to name in an error of [`apply`].
pub(crate) fn key(settings: &VmConfig) -> &'static str {
    if settings.get("cpuunits").is_some() { "cpuunits" } else { "cpulimit" }
}

/// Gives a VM that has just started the limit and the weight of its implemented settings. A scope was created with them.
pub(crate) fn apply(vms: &Vms, vm: &Vm, settings: &VmConfig) -> Result<(), String> {
    let share = CpuShare::of_vm(settings);
    match scope_of(vm)? {
        Some(scope) => scope.check(share),
        None => apply_without_scope(vms, vm, share),
    }
}

/// Changes the limit and the weight of a running VM.
pub async fn change(vms: &Vms, vm: &Vm, settings: &VmConfig) -> Result<(), String> {
    let share = CpuShare::of_vm(settings);
    match scope_of(vm)? {
        Some(scope) => scope.set(share).await,
        None => apply_without_scope(vms, vm, share),
    }
}

fn scope_of(vm: &Vm) -> Result<Option<Scope>, String> {
    Scope::of(vm.process.pid()).map_err(|error| format!("cannot read QEMU's cgroup: {error}"))
}

fn apply_without_scope(vms: &Vms, vm: &Vm, share: CpuShare) -> Result<(), String> {
    let has_cgroup = |vm: &Vm| vm.directory.join(RECORD).exists();
    let join_with_defaults = |vm: &Vm| {
        if let Err(reason) = set(vm, CpuShare::DEFAULT) {
            tracing::warn!(vmid = vm.vmid.get(), reason, "the VM is not weighed against those with cpuunits");
        }
    };
    let others = vms.all();
    if share != CpuShare::DEFAULT || has_cgroup(vm) {
        set(vm, share)?;
        let unweighed =
            others.iter().filter(|other| !has_cgroup(other) && matches!(scope_of(other), Ok(None)));
        unweighed.for_each(|other| join_with_defaults(other));
    } else if others.iter().any(|other| has_cgroup(other)) {
        join_with_defaults(vm);
    }
    Ok(())
}

fn set(vm: &Vm, CpuShare { limit, weight }: CpuShare) -> Result<(), String> {
    let (root, pid) = (Path::new(CGROUP_ROOT), vm.process.pid());
    let is_v2 = root.join("cgroup.controllers").exists();
    let parent = if is_v2 { root.join(PARENT) } else { root.join("cpu").join(PARENT) };
    // Nodes that share a host may run the same VMID during a migration.
    let cgroup = parent.join(format!("{}.{pid}", vm.vmid));
    let quota = limit.map(|cpus| ((cpus * PERIOD) as u64).max(QUOTA_MIN).to_string());
    let write = || -> io::Result<()> {
        fs::write(vm.directory.join(RECORD), cgroup.as_os_str().as_encoded_bytes())?;
        fs::create_dir_all(&cgroup)?;
        if is_v2 {
            fs::write(root.join("cgroup.subtree_control"), "+cpu")?;
            fs::write(parent.join("cgroup.subtree_control"), "+cpu")?;
            fs::write(cgroup.join("cpu.max"), quota.as_deref().unwrap_or("max"))?;
            fs::write(cgroup.join("cpu.weight"), weight.to_string())?;
        } else {
            fs::write(cgroup.join("cpu.cfs_quota_us"), quota.as_deref().unwrap_or("-1"))?;
            fs::write(cgroup.join("cpu.shares"), (weight * 1024 / CpuShare::DEFAULT.weight).to_string())?;
        }
        fs::write(cgroup.join("cgroup.procs"), pid.to_string())
    };
    write().map_err(|error| format!("cannot set up the cgroup {}: {error}", cgroup.display()))
}

/// Removes the cgroup of a QEMU that has exited, if it had one.
pub(crate) fn remove(directory: &Path) {
    let Ok(cgroup) = fs::read_to_string(directory.join(RECORD)).map(PathBuf::from) else { return };
    if let Err(error) = quorate_daemon::if_found(fs::remove_dir(&cgroup)) {
        tracing::warn!(%error, path = %cgroup.display(), "cannot remove the VM's cgroup");
    }
}
