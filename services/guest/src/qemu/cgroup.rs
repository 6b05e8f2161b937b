//! `cpulimit` and `cpuunits`: one cgroup for each QEMU. Source: Linux, `Documentation/admin-guide/cgroup-v2.rst`.
//!
//! A weight counts only among siblings. As soon as one VM needs a cgroup, all VMs therefore get one. Until then they stay in
//! guestd's, so a node on which cgroups are read-only still runs VMs without these keys.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use quorate_formats::guest::VmConfig;

use super::vm::Vm;
use crate::guests::Guests;

const ROOT: &str = "/sys/fs/cgroup";
const PARENT: &str = "quorate.vms";
/// The file in the run directory that holds the cgroup's path.
const RECORD: &str = "cgroup";
/// The kernel's default period, and its smallest quota, in microseconds.
const PERIOD: f64 = 100_000.0;
const QUOTA_MIN: u64 = 1000;
/// The default and the largest `cpu.weight`.
const WEIGHT: u64 = 100;
const WEIGHT_MAX: u64 = 10_000;

/// The key to name in an error of [`apply`].
pub(super) fn key(settings: &VmConfig) -> &'static str {
    if settings.get("cpuunits").is_some() { "cpuunits" } else { "cpulimit" }
}

/// Gives a VM the limit and the weight of its implemented settings.
pub(super) fn apply(guests: &Guests, vm: &Vm, settings: &VmConfig) -> Result<(), String> {
    let limit = settings.get("cpulimit").and_then(|cpus| cpus.parse::<f64>().ok()).filter(|cpus| *cpus > 0.0);
    let weight = settings.number("cpuunits", WEIGHT).min(WEIGHT_MAX);
    let has_cgroup = |vm: &Vm| vm.directory.join(RECORD).exists();
    let join_with_defaults = |vm: &Vm| {
        if let Err(reason) = set(vm, None, WEIGHT) {
            tracing::warn!(vmid = vm.vmid.get(), reason, "the VM is not weighed against those with cpuunits");
        }
    };
    let others = guests.vms();
    if limit.is_some() || weight != WEIGHT || has_cgroup(vm) {
        set(vm, limit, weight)?;
        others.iter().filter(|other| !has_cgroup(other)).for_each(|other| join_with_defaults(other));
    } else if others.iter().any(|other| has_cgroup(other)) {
        join_with_defaults(vm);
    }
    Ok(())
}

fn set(vm: &Vm, limit: Option<f64>, weight: u64) -> Result<(), String> {
    let (root, pid) = (Path::new(ROOT), vm.process.pid());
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
            fs::write(cgroup.join("cpu.shares"), (weight * 1024 / WEIGHT).to_string())?;
        }
        fs::write(cgroup.join("cgroup.procs"), pid.to_string())
    };
    write().map_err(|error| format!("cannot set up the cgroup {}: {error}", cgroup.display()))
}

/// Removes the cgroup of a QEMU that has exited, if it had one.
pub(super) fn remove(directory: &Path) {
    let Ok(cgroup) = fs::read_to_string(directory.join(RECORD)).map(PathBuf::from) else { return };
    if let Err(error) = fs::remove_dir(&cgroup)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, path = %cgroup.display(), "cannot remove the VM's cgroup");
    }
}
