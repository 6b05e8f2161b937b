//! Finds guarded guests that are alive although their lease has ended, from guestd's run directories and `/proc` alone.

use std::{
    fs,
    path::{Path, PathBuf},
};

use quorate_formats::{
    guest::runtime::RuntimeFiles,
    ha::local_lease::{LocalLease, Moment},
};

/// The flag of a thread that is exiting and never returns to user space. Source: `include/linux/sched.h`.
const PF_EXITING: u64 = 0x4;

/// The search, which costs nothing while the lease is valid.
pub(super) struct Survivors {
    guests: PathBuf,
    /// No guest of another epoch is alive. None can appear, since its guard would not arm.
    clean_epoch: Option<u64>,
}

impl Survivors {
    pub(super) fn new(run_dir: &Path) -> Self {
        Self { guests: run_dir.join("guests"), clean_epoch: None }
    }

    /// The VMID of one such guest.
    pub(super) fn find(&mut self, lease: &LocalLease, now: Moment) -> Option<String> {
        if self.clean_epoch.is_some_and(|epoch| !lease.left_in(epoch, now).is_zero()) {
            return None;
        }
        let survivor = fs::read_dir(&self.guests).into_iter().flatten().flatten().find(|entry| {
            let directory = entry.path();
            let files = RuntimeFiles(&directory);
            let has_ended = |epoch| lease.left_in(epoch, now).is_zero();
            number(&files.guard_epoch()).is_some_and(has_ended)
                && (is_alive(&files) || crate::container::may_write(&directory))
        });
        self.clean_epoch = survivor.is_none().then_some(lease.epoch);
        survivor.map(|entry| entry.file_name().to_string_lossy().into_owned())
    }
}

fn number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Whether any thread of the guest's QEMU has not begun to exit.
///
/// A large QEMU takes seconds to free its memory after a kill, and is dead all the same. Conversely, its main thread may be a
/// zombie while another one is stuck in a write.
fn is_alive(files: &RuntimeFiles<'_>) -> bool {
    let Some(pid) = number(&files.pid()) else { return false };
    let mark = files.mark();
    fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten().any(|thread| {
        let read = |name| fs::read(thread.path().join(name)).unwrap_or_default();
        // The command line rules out a reused PID.
        is_live_thread(&String::from_utf8_lossy(&read("stat")))
            && read("cmdline").split(|byte| *byte == 0).any(|word| word == mark.as_bytes())
    })
}

/// Interprets a thread's `stat`. The flags are the seventh field after the name, which may contain anything. Source: proc(5).
fn is_live_thread(stat: &str) -> bool {
    let flags = stat.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(6)?.parse::<u64>().ok());
    flags.is_some_and(|flags| flags & PF_EXITING == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_is_exiting_is_dead_in_any_state() {
        for state in ["R", "D", "S", "T"] {
            let stat = |flags: u64| format!("7 (CPU 0) (x) {state} 1 6 6 0 -1 {flags} 512 0 0 0\n");
            assert!(is_live_thread(&stat(0x40_0140)), "{state}");
            assert!(!is_live_thread(&stat(0x40_054c)), "{state}");
        }
        assert!(!is_live_thread(""));
        assert!(is_live_thread(&fs::read_to_string("/proc/thread-self/stat").unwrap()));
    }
}
