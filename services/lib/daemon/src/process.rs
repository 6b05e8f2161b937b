//! Detects a process that has begun to exit, which `wait` does not report while one of its threads is stuck in the kernel.

use std::fs;

/// Task flags for an exit and for a fatal signal. Source: Linux, `include/linux/sched.h`.
const PF_EXITING: u64 = 0x4;
const PF_SIGNALED: u64 = 0x400;

/// Whether a process still exists, but its main thread will never run again.
///
/// After a signal that dumps core, such as the SIGABRT of systemd's watchdog, that thread is not a zombie: it waits for all others.
#[must_use]
pub fn is_exiting(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| has_exit_flag(&stat))
}

/// The fields follow the name, which may contain anything. Source: proc_pid_stat(5).
fn has_exit_flag(stat: &str) -> bool {
    let flags = stat.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(6)?.parse::<u64>().ok());
    flags.is_some_and(|flags| flags & (PF_EXITING | PF_SIGNALED) != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_exiting_after_sigkill_and_while_it_waits_to_dump_core() {
        let stat = |state: char, flags: u64| format!("7 (a) Z (b) {state} 1 7 7 0 -1 {flags} 90 0");
        assert!(has_exit_flag(&stat('Z', 0x0040_854c)));
        assert!(has_exit_flag(&stat('D', 0x0040_0740)));
        assert!(!has_exit_flag(&stat('D', 0x0040_0140)));
        assert!(!has_exit_flag(&stat('T', 0x0040_0140)));
    }

    #[test]
    fn a_running_or_missing_process_is_not_exiting() {
        assert!(!is_exiting(std::process::id()));
        assert!(!is_exiting(u32::MAX));
    }
}
