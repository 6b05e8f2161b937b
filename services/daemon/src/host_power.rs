//! What the service manager is about to do with the machine: a daemon that is told to stop may be stopped alone, or with all others.
//!
//! Source: `systemctl list-jobs` of systemd 252; systemd.special(7) for the targets.

use std::{process::Stdio, time::Duration};

use tokio::process::Command;

/// Time for the service manager to say what it does.
const ASK: Duration = Duration::from_secs(2);

/// What becomes of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostPower {
    /// It runs on, as far as is known.
    Stays,
    /// It starts anew.
    Reboots,
    /// It is switched off.
    GoesOff,
}

/// Asks the service manager; [`HostPower::Stays`] where there is none, as in a container, or none that answers.
pub async fn planned() -> HostPower {
    let mut command = Command::new("systemctl");
    command.args(["list-jobs", "--no-legend", "--plain"]).stdin(Stdio::null()).stderr(Stdio::null());
    let output = tokio::time::timeout(ASK, command.kill_on_drop(true).output()).await;
    let output = output.ok().and_then(Result::ok);
    output.map_or(HostPower::Stays, |output| of_jobs(&String::from_utf8_lossy(&output.stdout)))
}

/// A job has a number, a unit, a type and a state.
fn of_jobs(jobs: &str) -> HostPower {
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
    fn a_machine_reboots_or_goes_off_if_that_target_is_being_started() {
        let reboots = of_jobs("12 reboot.target start waiting\n13 had.service stop running\n");
        let off = of_jobs("12 poweroff.target start waiting\n");
        let stays = of_jobs("7 x.service start running\n8 reboot.target stop waiting\n");
        assert_eq!((reboots, off, stays), (HostPower::Reboots, HostPower::GoesOff, HostPower::Stays));
    }
}
