//! The shutdown policy: the agent's mode while its host goes down, and the progress of `shutdown_policy=migrate`.
//!
//! Under that policy the agent first publishes `leaving`, which the manager treats as maintenance. It keeps executing
//! commands until [`evacuation`] reports the end, and only then enters its [`mode`].

use std::time::Duration;

use quorate_formats::datacenter::ShutdownPolicy;

use crate::{
    files::Files,
    manager::CANNOT_LEAVE,
    status::{Mode, NodeState, State},
    times::MANAGER_TIMEOUT,
};

/// How long a shutdown waits for a manager to react.
pub const NOTICE_TIMEOUT: Duration = MANAGER_TIMEOUT.saturating_mul(2);
/// How long a shutdown waits for migrations. It must end within `TimeoutStopSec` of quorate-had.service.
pub const EVACUATION_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The progress of a leaving node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evacuation {
    /// No manager has reacted yet.
    Unnoticed,
    /// Guests are moving.
    Moving,
    /// Every running guest has left or cannot leave.
    Finished,
}

/// The agent's mode while its host reboots or powers off.
#[must_use]
pub fn mode(policy: ShutdownPolicy, is_reboot: bool) -> Mode {
    match policy {
        ShutdownPolicy::Freeze => Mode::Reboot,
        ShutdownPolicy::Conditional if is_reboot => Mode::Reboot,
        ShutdownPolicy::Conditional | ShutdownPolicy::Failover | ShutdownPolicy::Migrate => Mode::Shutdown,
    }
}

/// The progress of a node whose agent has published `leaving`.
#[must_use]
pub fn evacuation(files: &Files, node: &str) -> Evacuation {
    // No manager moves a guest then.
    if files.disarm().is_some() {
        return Evacuation::Finished;
    }
    let manager = files.manager();
    let mut local = manager
        .service_status
        .iter()
        .filter(|(_, service)| service.node == node || service.target.as_deref() == Some(node));
    let is_noticed = manager.node_status.get(node) == Some(&NodeState::Maintenance);
    let is_moving = local.any(|(sid, service)| match service.state {
        State::Migrate | State::Relocate => true,
        // A failed migration is retried; only a guest that fits nowhere is given up.
        State::Started => {
            files.lease_holder(*sid).is_some() && (!is_noticed || !service.reason.starts_with(CANNOT_LEAVE))
        }
        _ => false,
    });
    match (is_moving, is_noticed) {
        (false, _) => Evacuation::Finished,
        (true, true) => Evacuation::Moving,
        (true, false) => Evacuation::Unnoticed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn by_default_guests_wait_for_a_reboot_and_fail_over_on_power_off() {
        let modes = |policy| [true, false].map(|is_reboot| mode(policy, is_reboot));
        assert_eq!(modes(ShutdownPolicy::Conditional), [Mode::Reboot, Mode::Shutdown]);
        assert_eq!(modes(ShutdownPolicy::Freeze), [Mode::Reboot; 2]);
        assert_eq!(modes(ShutdownPolicy::Failover), [Mode::Shutdown; 2]);
        assert_eq!(modes(ShutdownPolicy::Migrate), [Mode::Shutdown; 2]);
    }
}
