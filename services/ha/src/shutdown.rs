//! The shutdown policy: what happens to this node's HA guests when the daemon stops.
//!
//! If only the daemon stops, as in an upgrade, the guests keep running under an extended lease. If the host shuts down, they are
//! stopped first, and `ha: shutdown_policy=` in datacenter.cfg decides whether they are recovered elsewhere.
//! Source: datacenter.cfg(5).

use std::time::Duration;

use ha_core::{Files, status::Mode};
use quorate_daemon::{HostPower, host_power};
use quorate_formats::{
    datacenter::{DatacenterConfig, ShutdownPolicy},
    paths,
};

use crate::store::Store;

/// Time to publish the new mode.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(6);
/// Time for the guests to shut down.
const GUEST_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(100);

/// The agent's mode while the daemon stops, and how long stopping may take.
pub(crate) async fn plan(files: &Files, store: &Store) -> (Mode, Duration) {
    let power = host_power::planned().await;
    if power == HostPower::Stays || files.resources().is_empty() {
        return (Mode::Restart, ANNOUNCE_TIMEOUT);
    }
    let datacenter_cfg = store.text(paths::DATACENTER_CFG).await.unwrap_or_default();
    (mode(power, &datacenter_cfg), GUEST_SHUTDOWN_TIMEOUT)
}

fn mode(power: HostPower, datacenter_cfg: &str) -> Mode {
    match (DatacenterConfig::parse(datacenter_cfg).shutdown_policy(), power) {
        (_, HostPower::Stays) => Mode::Restart,
        (ShutdownPolicy::Freeze, _) => Mode::Reboot,
        (ShutdownPolicy::Failover | ShutdownPolicy::Migrate, _) => Mode::Shutdown,
        (ShutdownPolicy::Conditional, HostPower::Reboots) => Mode::Reboot,
        (ShutdownPolicy::Conditional, HostPower::GoesOff) => Mode::Shutdown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn by_default_guests_wait_for_a_reboot_and_fail_over_on_power_off() {
        assert_eq!(mode(HostPower::Reboots, "keyboard: de\n"), Mode::Reboot);
        assert_eq!(mode(HostPower::GoesOff, "keyboard: de\n"), Mode::Shutdown);
    }

    #[test]
    fn the_shutdown_policy_overrides_the_default_however_it_is_typed() {
        assert_eq!(mode(HostPower::Reboots, "ha: shutdown_policy=failover\n"), Mode::Shutdown);
        for text in [
            "ha: shutdown_policy=freeze",
            "\u{feff}ha: shutdown_policy=freeze\r\n",
            " ha: shutdown_policy=freeze\n",
            "ha: shutdown_policy=failover\nha: shutdown_policy=freeze\n",
        ] {
            assert_eq!(mode(HostPower::GoesOff, text), Mode::Reboot, "{text}");
        }
    }
}
