//! Stopping a process, and verifying that it has stopped. Sources: proc(5), and `kernel/signal.c` of Linux.

use std::{fs, io, os::fd::OwnedFd, path::Path};

pub(crate) use quorate_open_images::{present, proc_dir};
use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal},
};

/// The flag of a thread that is exiting and never returns to user space. Source: `include/linux/sched.h`.
const PF_EXITING: u64 = 0x4;

/// The PID in a PID file.
pub(crate) fn read_pid(file: &Path) -> io::Result<Option<Pid>> {
    let number = present(fs::read_to_string(file))?.and_then(|text| text.trim().parse().ok());
    Ok(number.filter(|number| *number > 0).and_then(Pid::from_raw))
}

/// Whether the command line of a process or thread has this argument, which rules out a reused PID.
pub(crate) fn has_argument(pid: Pid, mark: &str) -> io::Result<bool> {
    let command = present(fs::read(proc_dir(pid).join("cmdline")))?.unwrap_or_default();
    Ok(command.split(|byte| *byte == 0).any(|word| word == mark.as_bytes()))
}

/// The threads that have not begun to exit, each with its state.
///
/// A large QEMU takes seconds to free its memory after a kill, and is dead all the same. Conversely, its main thread may be a
/// zombie while another one is stuck in a write.
pub(crate) fn live_threads(pid: Pid) -> io::Result<Vec<(Pid, char)>> {
    let mut threads = Vec::new();
    for entry in present(fs::read_dir(proc_dir(pid).join("task")))?.into_iter().flatten() {
        let Some(entry) = present(entry)? else { break };
        let stat = present(fs::read(entry.path().join("stat")))?.unwrap_or_default();
        let id = entry.file_name().to_string_lossy().parse().ok().and_then(Pid::from_raw);
        threads.extend(id.zip(live_state(&String::from_utf8_lossy(&stat))));
    }
    Ok(threads)
}

/// The state in a thread's `stat`, unless it is exiting. The fields follow the name, which may contain anything.
fn live_state(stat: &str) -> Option<char> {
    let (_, fields) = stat.rsplit_once(") ")?;
    let flags: u64 = fields.split(' ').nth(6)?.parse().ok()?;
    fields.chars().next().filter(|_| flags & PF_EXITING == 0)
}

/// The progress of a SIGSTOP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    /// No thread has stopped.
    Running,
    /// One thread has stopped, so no other returns to user space. Some are still in a system call.
    Stopping,
    /// All threads have stopped or are exiting.
    Stopped,
}

impl Activity {
    pub(crate) fn of(threads: &[(Pid, char)]) -> Self {
        match threads.iter().filter(|(_, state)| *state == 'T').count() {
            stopped if stopped == threads.len() => Self::Stopped,
            0 => Self::Running,
            _ => Self::Stopping,
        }
    }
}

/// A process, held by a pidfd.
pub(crate) struct Process {
    pub(crate) pid: Pid,
    pub(crate) descriptor: OwnedFd,
}

impl Process {
    /// Opens the process of a PID file and then verifies its identity; `None` if it is not running.
    pub(crate) fn open(file: &Path, mark: &str) -> io::Result<Option<Self>> {
        let Some(pid) = read_pid(file)? else { return Ok(None) };
        let descriptor = match pidfd_open(pid, PidfdFlags::empty()) {
            // The number is free, or by now that of a thread.
            Err(Errno::SRCH | Errno::NOENT | Errno::INVAL) => return Ok(None),
            opened => opened?,
        };
        Ok(has_argument(pid, mark)?.then_some(Self { pid, descriptor }))
    }

    pub(crate) fn signal(&self, signal: Signal) {
        // It may have exited.
        let _ = pidfd_send_signal(&self.descriptor, signal);
    }

    /// Sends SIGSTOP unless one has taken effect, and returns the activity before that.
    pub(crate) fn stop(&self) -> Activity {
        let threads = live_threads(self.pid);
        let activity = threads.as_deref().map_or(Activity::Running, Activity::of);
        if activity == Activity::Running {
            // The kernel wakes one thread to stop the others, by default the main one. If that waits for a dead storage, the
            // vCPUs keep running. So the signal is addressed to an idle thread; in QEMU, the first is that of RCU.
            let idle = threads.into_iter().flatten().find(|(id, state)| *id != self.pid && *state == 'S');
            if idle.is_none_or(|(id, _)| kill_process(id, Signal::STOP).is_err()) {
                self.signal(Signal::STOP);
            }
        }
        activity
    }

    /// Whether it would handle a SIGTERM if it continued.
    pub(crate) fn has_pending_sigterm(&self) -> bool {
        let status = fs::read_to_string(proc_dir(self.pid).join("status")).unwrap_or_default();
        let mask =
            status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("ShdPnd:\t")?, 16).ok());
        mask.is_some_and(|mask| mask & (1 << (Signal::TERM.as_raw() - 1)) != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_is_exiting_is_dead_in_any_state() {
        for state in ['R', 'D', 'S', 'T'] {
            let stat = |flags: u64| format!("7 (CPU 0) (x) {state} 1 6 6 0 -1 {flags} 512 0 0 0\n");
            assert_eq!(live_state(&stat(0x40_0140)), Some(state));
            assert_eq!(live_state(&stat(0x40_054c)), None, "{state}");
        }
        assert_eq!(live_state(""), None);
        assert_eq!(live_state(&fs::read_to_string("/proc/thread-self/stat").unwrap()), Some('R'));
    }

    #[test]
    fn a_process_has_stopped_only_with_its_last_thread() {
        let of =
            |states: &str| Activity::of(&states.chars().map(|state| (Pid::INIT, state)).collect::<Vec<_>>());
        assert_eq!(["DSt", "DT", "TT"].map(of), [Activity::Running, Activity::Stopping, Activity::Stopped]);
    }

    #[test]
    fn an_unreadable_entry_is_not_an_absent_one() {
        let is_absent = |errno: Errno| present::<()>(Err(errno.into())).is_ok();
        assert!([Errno::NOENT, Errno::SRCH].into_iter().all(is_absent));
        assert!(![Errno::NOMEM, Errno::MFILE, Errno::ACCESS].into_iter().any(is_absent));
    }
}
