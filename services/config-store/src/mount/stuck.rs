//! Releases a killed configd that cannot exit.
//!
//! A cache invalidation waits uninterruptibly for its directory's lock, which a request may hold until configd replies. If
//! configd dies then, that thread keeps `/dev/fuse` and the store open, so the request never fails. Only aborting the FUSE
//! connection ends both.
//!
//! The next configd does that, but systemd starts none before the process is gone or all stop timeouts have expired. So the unit
//! starts a watcher, `configd --watch PID ROOT`, in a transient unit, where a signal to configd's cgroup does not reach it. The watcher
//! polls, because the stuck thread also keeps every pipe open and every pidfd silent.

use std::{env, fs, io, path::Path, process::ExitCode, thread, time::Duration};

use nix::mount::{MsFlags, mount};
use quorate_daemon::{Root, process::is_exiting};

use super::point;
use crate::lock;

/// The first argument of a watcher. Source: `ExecStartPost` of quorate-configd.service.
const FLAG: &str = "--watch";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the watcher, if the command line selects it.
pub(crate) fn main() -> Option<ExitCode> {
    let mut args = env::args_os().skip(1);
    args.next().filter(|flag| flag == FLAG)?;
    let pid: u32 = args.next()?.to_str()?.parse().ok()?;
    let root = Root::new(args.next()?);
    match watch(&root, pid) {
        Ok(false) => {}
        Ok(true) => eprintln!("configd: aborted the mount of process {pid}, which had not exited yet"),
        Err(error) => {
            eprintln!("configd: cannot abort the mount of process {pid}: {error}");
            return Some(ExitCode::FAILURE);
        }
    }
    Some(ExitCode::SUCCESS)
}

/// Waits until a configd begins to exit, and releases it. Returns whether it had a mount left.
#[expect(clippy::disallowed_methods, reason = "the watcher has no runtime, and the kernel has no such event")]
fn watch(root: &Root, pid: u32) -> io::Result<bool> {
    while Path::new(&format!("/proc/{pid}")).exists() {
        if is_exiting(pid) {
            // The mount belongs to the last process that took the lock, which may be a pmxcfs.
            return if lock::last_holder(root) == Some(pid) { release(root, pid) } else { Ok(false) };
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(false)
}

/// Aborts the connection of the mount that an exiting configd has served, in whichever mount namespace. Returns whether it had one.
pub(crate) fn release(root: &Root, pid: u32) -> io::Result<bool> {
    let Some(device) = device(&root.mount_point(), pid) else { return Ok(false) };
    abort(&root.run_dir().join("fusectl"), &device).map(|()| true)
}

fn device(mount_point: &Path, pid: u32) -> Option<String> {
    let path = mount_point.parent()?.canonicalize().ok()?.join(mount_point.file_name()?);
    // Only a thread that has not exited lists its mounts.
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    threads
        .find_map(|thread| point::own_device(&format!("{pid}/task/{}", thread.file_name().display()), &path))
}

/// Uses a temporary mount of the FUSE control file system, which a host need not have mounted.
fn abort(control: &Path, device: &str) -> io::Result<()> {
    let connection = device.strip_prefix("0:").ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(control)?;
    mount(Some("fusectl"), control, Some("fusectl"), MsFlags::empty(), None::<&str>)?;
    let aborted = fs::write(control.join(connection).join("abort"), "1");
    point::detach(control)?;
    fs::remove_dir(control)?;
    aborted
}
