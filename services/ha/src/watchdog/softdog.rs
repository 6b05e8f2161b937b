//! Loads the kernel's software watchdog.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use quorate_daemon::{Root, node::WatchdogDevice};
use tokio::{process::Command, time::timeout};

use super::{WatchdogError, select};

/// The module's default of 60 s would add two minutes to a failover. With `soft_noboot=1` from modprobe.d, it would reset nothing,
/// and sysfs does not show that.
const OPTIONS: [&str; 2] = ["soft_margin=10", "soft_noboot=0"];
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);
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
        modprobe().await.map_err(WatchdogError::Module)?;
    }
    find()
}

async fn modprobe() -> io::Result<()> {
    let mut command = Command::new("modprobe");
    command.arg("softdog").args(OPTIONS).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(LOAD_TIMEOUT, command.output()).await??;
    if output.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }
}
