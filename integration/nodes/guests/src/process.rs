//! The state of a guest's processes, read from its run directory and `/proc`, so that it needs no daemon.

use std::{fs, path::PathBuf};

use playground::Node;

/// A file in a guest's run directory.
#[must_use]
pub fn run_file(node: &Node, vmid: &str, name: &str) -> PathBuf {
    node.root().run_dir().join("guests").join(vmid).join(name)
}

/// The PID in a file of a guest's run directory.
#[must_use]
pub fn pid_in(node: &Node, vmid: &str, name: &str) -> Option<i32> {
    fs::read_to_string(run_file(node, vmid, name)).ok()?.trim().parse().ok()
}

/// The states of a process's threads, without those that are exiting or have been killed. Source: proc(5).
#[must_use]
pub fn thread_states(pid: i32) -> String {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let stats = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    let states: String = stats.filter_map(|stat| stat.rsplit_once(") ")?.1.chars().next()).collect();
    // SIGKILL wakes stopped threads, and stays in this mask until the process is gone.
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let pending =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("ShdPnd:\t")?, 16).ok());
    let is_dead = pending.is_none_or(|mask| mask & (1 << 8) != 0) || status.contains("Threads:\t0");
    if is_dead { String::new() } else { states.replace(['Z', 'X'], "") }
}

/// Whether a VM has a QEMU on this node with a thread that is not stopped.
#[must_use]
pub fn can_run(node: &Node, vmid: &str) -> bool {
    pid_in(node, vmid, "pid").is_some_and(|pid| thread_states(pid).contains(|state| state != 'T'))
}
