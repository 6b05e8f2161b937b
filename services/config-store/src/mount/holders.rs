//! Detects whether a close is the last of its file. FUSE reports that only with the release, which is asynchronous.
//!
//! The kernel removes a descriptor from its process before it sends the flush. So a descriptor that `/proc` still shows will
//! get its own flush, and of several concurrent closes at least one finds none. A descriptor that is not visible counts as
//! closed. This module never accesses the mount.
//!
//! Sources: proc_pid_fdinfo(5), proc_tid_children(5); Linux, fs/file.c.

use std::{fs, path::PathBuf, time::Duration};

use nix::fcntl::OFlag;
use tokio::{task::spawn_blocking, time::timeout};

use super::point;

/// Maximum number of processes inspected for one close.
const PROCESSES_MAX: usize = 64;
/// Maximum number of descriptors, and of threads, inspected per process.
const ENTRIES_MAX: usize = 256;
/// Timeout of the search. A process that closes in `execve` may keep its `/proc` entry locked until it gets the reply.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether one of these processes or of their descendants is seen to have a file of this device open for writing.
pub(super) async fn is_held(device: String, ino: u64, processes: [u32; 2]) -> bool {
    let found = spawn_blocking(move || search(&device, ino, processes));
    matches!(timeout(SEARCH_TIMEOUT, found).await, Ok(Ok(true)))
}

fn search(device: &str, ino: u64, first: [u32; 2]) -> bool {
    // A process outside of configd's PID namespace has PID 0, which has no entry in /proc.
    let mut processes = first.to_vec();
    processes.dedup();
    for next in 0..PROCESSES_MAX {
        let Some(&pid) = processes.get(next) else { break };
        if holds(pid, device, ino) {
            return true;
        }
        for thread in entries(pid, "task") {
            let children = fs::read_to_string(thread.join("children")).unwrap_or_default();
            processes.extend(children.split_whitespace().filter_map(|child| child.parse::<u32>().ok()));
        }
    }
    false
}

fn holds(pid: u32, device: &str, ino: u64) -> bool {
    entries(pid, "fdinfo")
        .into_iter()
        .filter_map(|path| mount_of_writer(&fs::read_to_string(path).ok()?, ino))
        .any(|mount| point::device_of(pid, mount).as_deref() == Some(device))
}

fn entries(pid: u32, directory: &str) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(format!("/proc/{pid}/{directory}")) else { return Vec::new() };
    entries.take(ENTRIES_MAX).flatten().map(|entry| entry.path()).collect()
}

/// The id of a descriptor's mount, if it can write a file of this number.
fn mount_of_writer(fdinfo: &str, ino: u64) -> Option<u64> {
    let field = |name: &str| fdinfo.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let flags = i32::from_str_radix(field("flags:")?, 8).ok()?;
    let writes = OFlag::from_bits_truncate(flags).intersects(OFlag::O_WRONLY | OFlag::O_RDWR);
    if writes && field("ino:")?.parse::<u64>().ok()? == ino { field("mnt_id:")?.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_descriptor_that_writes_this_file_counts() {
        let fdinfo = |flags: &str| format!("pos:\t0\nflags:\t{flags}\nmnt_id:\t32\nino:\t300\n");
        assert_eq!(mount_of_writer(&fdinfo("0100001"), 300), Some(32));
        assert_eq!(mount_of_writer(&fdinfo("02100002"), 300), Some(32));
        assert_eq!(mount_of_writer(&fdinfo("0100000"), 300), None);
        assert_eq!(mount_of_writer(&fdinfo("0100001"), 30), None);
        assert_eq!(mount_of_writer("pos:\t0\nflags:\t01\nmnt_id:\t32\n", 300), None, "before Linux 5.14");
    }
}
