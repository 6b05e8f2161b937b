//! Detects a pending reboot or power-off, so that a daemon can distinguish a host shutdown from a stop of its own unit.
//!
//! Source: `systemctl list-jobs` of systemd 252; systemd.special(7) for the targets.

use std::{fs, io, time::Duration};

use quorate_program::Program;

use crate::{Root, ServiceManager, atomic_file};

/// How long systemd may take to list its jobs. It is busiest during a shutdown.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that remains for the daemon to stop after the slowest query.
const STOP_MARGIN: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// In `run/quorate`: the ID of the boot during which guests are on hold.
const HOLD_FILE: &str = "guests-held";

/// The host's pending power transition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostPower {
    /// No shutdown is known to be pending.
    Stays,
    /// The host is rebooting.
    Reboots,
    /// The host is powering off or halting.
    GoesOff,
}

/// Identifies this boot. A container shares the kernel but has its own init process, and nodes below a `--root` have their own supervisor.
#[must_use]
pub fn boot_id(root: &Root) -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let (kernel, init) = (read("/proc/sys/kernel/random/boot_id"), read("/proc/1/stat"));
    // Field 22, `starttime`; the third follows the name. Source: proc_pid_stat(5).
    let init = init.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(19)).unwrap_or_default();
    let supervisor = fs::metadata(root.run_dir().join("quorate-node.pid")).and_then(|file| file.modified());
    let supervisor = supervisor.ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    format!("{}/{init}/{}", kernel.trim(), supervisor.unwrap_or_default().as_nanos())
}

/// Whether a cluster shutdown blocks guest starts on this node. The hold ends with the boot.
#[must_use]
pub fn is_held(root: &Root) -> bool {
    fs::read_to_string(root.run_dir().join(HOLD_FILE)).is_ok_and(|boot| boot == boot_id(root))
}

/// Begins or ends the [hold](is_held).
///
/// # Errors
/// If its file cannot be written or removed.
pub fn set_held(root: &Root, is_held: bool) -> io::Result<()> {
    let path = root.run_dir().join(HOLD_FILE);
    if is_held { atomic_file::write(path, boot_id(root)) } else { atomic_file::remove(path) }
}

/// Queries systemd, and extends the unit's stop timeout to cover the query.
///
/// [`HostPower::Stays`] without systemd. Also, with an error in the log, if it does not respond for a minute: guests are never
/// shut down on a guess.
pub async fn planned() -> HostPower {
    // An unusable socket was reported at the daemon's start.
    let manager = ServiceManager::from_env().unwrap_or_default();
    manager.needs_time(QUERY_TIMEOUT + STOP_MARGIN);
    let command = || {
        Program::new("systemctl", "systemd")
            .args(["list-jobs", "--no-legend", "--plain"])
            .deadline(QUERY_TIMEOUT)
    };
    let is_unit = manager.is_present() && std::path::Path::new("/run/systemd/system").exists();
    tokio::time::timeout(QUERY_TIMEOUT, query(command, is_unit)).await.unwrap_or_else(|_| {
        tracing::error!(within = ?QUERY_TIMEOUT, "systemd has not listed its jobs; assuming that the host stays up");
        HostPower::Stays
    })
}

/// In a unit, a failure is retried. Elsewhere it means that there is no systemd to query.
async fn query(command: impl Fn() -> Program, is_unit: bool) -> HostPower {
    let mut logged = String::new();
    loop {
        let error = match command().run().await {
            Ok(jobs) => return parse_jobs(&jobs),
            Err(error) => error.to_string(),
        };
        if !is_unit {
            tracing::debug!(error, "no systemd to query; assuming that the host stays up");
            return HostPower::Stays;
        }
        if error != logged {
            tracing::warn!(error, "cannot query systemd for a host shutdown; retrying");
            logged = error;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Parses the output of `systemctl list-jobs`, whose columns are the job ID, unit, type and state.
fn parse_jobs(jobs: &str) -> HostPower {
    let starts = |target: &str| {
        jobs.lines().any(|line| matches!(line.split_whitespace().collect::<Vec<_>>()[..], [_, unit, "start", ..] if unit == target))
    };
    if ["reboot.target", "kexec.target", "soft-reboot.target"].into_iter().any(starts) {
        HostPower::Reboots
    } else if ["poweroff.target", "halt.target"].into_iter().any(starts) {
        HostPower::GoesOff
    } else {
        HostPower::Stays
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_job_for_a_shutdown_target_means_reboot_or_power_off() {
        let reboots = parse_jobs("12 reboot.target start waiting\n13 had.service stop running\n");
        let off = parse_jobs("12 poweroff.target start waiting\n");
        let stays = parse_jobs("7 x.service start running\n8 reboot.target stop waiting\n");
        assert_eq!((reboots, off, stays), (HostPower::Reboots, HostPower::GoesOff, HostPower::Stays));
    }

    #[tokio::test]
    async fn a_failed_query_is_retried_only_in_a_unit() {
        for (is_unit, expected) in [(true, HostPower::Reboots), (false, HostPower::Stays)] {
            let directory = tempfile::tempdir().unwrap();
            let script = r#"mkdir "$0/failed" && exit 1; echo 1 reboot.target start waiting"#;
            let command = || Program::new("sh", "dash").args(["-c", script]).arg(directory.path());
            assert_eq!(query(command, is_unit).await, expected);
        }
    }
}
