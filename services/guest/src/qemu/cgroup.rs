//! `cpulimit`: a cgroup with a CPU quota for one QEMU. Source: Linux, `Documentation/admin-guide/cgroup-v2.rst`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use quorate_formats::guest::VmConfig;

use super::vm::Vm;

const ROOT: &str = "/sys/fs/cgroup";
/// The file in the run directory that holds the cgroup's path.
const RECORD: &str = "cpulimit.cgroup";
/// The kernel's default period, and its smallest quota, in microseconds.
const PERIOD: f64 = 100_000.0;
const QUOTA_MIN: u64 = 1000;

/// Moves QEMU into a new cgroup if the VM has a limit.
pub(super) fn apply(vm: &Vm, settings: &VmConfig) -> Result<(), String> {
    let limit = settings.get("cpulimit").and_then(|cpus| cpus.parse::<f64>().ok());
    let Some(cpus) = limit.filter(|cpus| *cpus > 0.0) else { return Ok(()) };
    let (root, pid) = (Path::new(ROOT), vm.process.pid());
    let is_v2 = root.join("cgroup.controllers").exists();
    let parent = if is_v2 { root.to_owned() } else { root.join("cpu") };
    let cgroup = parent.join(format!("quorate.vm.{}.{pid}", vm.vmid));
    let create = || -> io::Result<()> {
        fs::write(vm.directory.join(RECORD), cgroup.as_os_str().as_encoded_bytes())?;
        if is_v2 {
            fs::write(root.join("cgroup.subtree_control"), "+cpu")?;
        }
        fs::create_dir(&cgroup)?;
        let quota = ((cpus * PERIOD) as u64).max(QUOTA_MIN);
        fs::write(cgroup.join(if is_v2 { "cpu.max" } else { "cpu.cfs_quota_us" }), quota.to_string())?;
        fs::write(cgroup.join("cgroup.procs"), pid.to_string())
    };
    create().map_err(|error| format!("cannot set up the cgroup {}: {error}", cgroup.display()))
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
