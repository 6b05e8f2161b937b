//! Releases a killed configd that cannot exit.
//!
//! A cache invalidation waits uninterruptibly for its directory's lock, which a request may hold until configd replies. If
//! configd dies then, that thread keeps `/dev/fuse` and the store open, so the request never fails. Only aborting the FUSE
//! connection ends both.

use std::{fs, io, path::Path};

use nix::mount::{MsFlags, mount};
use quorate_daemon::Root;

use super::point;

/// Whether the main thread of a process has exited, although the process still exists.
pub(crate) fn is_exiting(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('Z'))
}

/// Aborts the connection of the mount that an exiting configd has served, in whichever mount namespace.
pub(crate) fn release(root: &Root, pid: u32) {
    let Some(device) = device(&root.mount_point(), pid) else { return };
    tracing::warn!(pid, "an earlier configd has not exited yet; aborting its mount");
    if let Err(error) = abort(&root.run_dir().join("fusectl"), &device) {
        tracing::warn!(pid, %error, "cannot abort the mount");
    }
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
