//! Loads the kernel's software watchdog.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use quorate_daemon::{Root, node::WatchdogDevice};
use quorate_program::Program;

use super::{WatchdogError, select};

/// The module's default of 60 s would add two minutes to a failover. With `soft_noboot=1` from modprobe.d, it would reset nothing,
/// and sysfs does not show that.
const OPTIONS: [&str; 2] = ["soft_margin=10", "soft_noboot=0"];
/// The kernel's first PID namespace, which has a fixed number: `PROC_PID_INIT_INO` in Linux.
const HOST_NAMESPACE: &str = "pid:[4026531836]";

/// Whether a node has its kernel to itself. One below `--root` or in a container must not reset the machine that it shares.
pub(super) fn is_host(root: &Root) -> bool {
    root.as_path() == Path::new("/")
        && fs::read_link("/proc/self/ns/pid").is_ok_and(|link| link == Path::new(HOST_NAMESPACE))
}

/// The device file, if the module is loaded.
pub(super) fn find() -> Result<PathBuf, WatchdogError> {
    select::path(&WatchdogDevice::softdog(), Path::new(select::CLASS))
}

/// The device file. A [host](is_host) loads the module if it is missing, which starts no timer.
pub(super) async fn load(root: &Root) -> Result<PathBuf, WatchdogError> {
    if find().is_err() && is_host(root) {
        let loaded = Program::new("modprobe", "kmod").arg("softdog").args(OPTIONS).run().await;
        loaded.map_err(|error| WatchdogError::Module(io::Error::other(error)))?;
    }
    find()
}
