//! What becomes of this node's guests when the daemon is to stop.
//!
//! A daemon that is stopped alone, as by an upgrade, will be back: guests go on, under guards with more patience. When the machine is
//! switched off its guests are first; `ha: shutdown_policy=` in datacenter.cfg says what then. Source: datacenter.cfg(5).

use std::time::Duration;

use ha_core::{Files, status::Mode};
use quorate_daemon::{HostPower, host_power};

use crate::tree::Tree;

/// Time to tell the others.
const TELL: Duration = Duration::from_secs(6);
/// Time for guests to switch themselves off.
const GUESTS: Duration = Duration::from_secs(100);

/// What this node's guests are to do, and how much time there is for it.
pub(crate) async fn decide(files: &Files, tree: &Tree) -> (Mode, Duration) {
    let power = host_power::planned().await;
    if power == HostPower::Stays || files.resources().all().is_empty() {
        return (Mode::Restart, TELL);
    }
    let datacenter = tree.read("datacenter.cfg").await.ok().flatten();
    let mode = mode(power, policy(datacenter.as_ref().map_or("", |file| &file.text)));
    (mode, GUESTS)
}

/// `shutdown_policy` of datacenter.cfg.
fn policy(datacenter: &str) -> &str {
    let mut lines = datacenter.trim_start_matches('\u{feff}').lines();
    let line = lines.find_map(|line| line.strip_prefix("ha:")).unwrap_or_default();
    let mut settings = line.split(',').filter_map(|setting| setting.trim().split_once('='));
    settings.find(|(key, _)| *key == "shutdown_policy").map_or("conditional", |(_, value)| value)
}

fn mode(power: HostPower, policy: &str) -> Mode {
    match (policy, power) {
        (_, HostPower::Stays) => Mode::Restart,
        ("freeze", _) => Mode::Reboot,
        ("failover" | "migrate", _) => Mode::Shutdown,
        (_, HostPower::Reboots) => Mode::Reboot,
        (_, HostPower::GoesOff) => Mode::Shutdown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_wait_for_a_reboot_and_leave_a_machine_that_goes_off() {
        let (reboot, off) = (HostPower::Reboots, HostPower::GoesOff);
        let by_default = policy("keyboard: de\n");
        assert_eq!((mode(reboot, by_default), mode(off, by_default)), (Mode::Reboot, Mode::Shutdown));
        let failover = policy("ha: shutdown_policy=failover\n");
        assert_eq!(mode(reboot, failover), Mode::Shutdown);
        assert_eq!(policy("\u{feff}ha: shutdown_policy=freeze\r\n"), "freeze");
        assert_eq!(mode(off, policy("ha: shutdown_policy=freeze")), Mode::Reboot);
    }
}
