//! Lets backups, moves and other copies finish when guestd alone is stopped, as in an upgrade. It keeps serving and fencing meanwhile.

use std::time::Duration;

use quorate_daemon::{HostPower, ServiceManager, host_power};
use tokio::{
    net::UnixStream,
    time::{Instant, sleep},
};

use crate::Registry;

/// The longest wait.
const TIMEOUT: Duration = Duration::from_secs(4 * 3600);
/// Interval between checks. It is also the time that the last task gets to deliver its result.
const INTERVAL: Duration = Duration::from_secs(1);
/// The time that is requested from the service manager at each check.
const EXTENSION: Duration = Duration::from_secs(30);
/// The daemons whose units are ordered before or after guestd's. systemd starts none of them until guestd has stopped, and
/// without configd or had, the HA lease would expire during the wait.
const NEIGHBOURS: [&str; 4] = ["configd", "gatewayd", "had", "migrationd"];

/// Returns when no task has run for a moment, or when waiting would hold up more than guestd.
pub async fn wait_for_tasks(registry: &Registry, manager: &ServiceManager) {
    let (deadline, mut last) = (Instant::now() + TIMEOUT, 0);
    loop {
        let tasks = registry.tasks.count();
        if tasks + last == 0 {
            return;
        }
        let is_alone = are_neighbours_up(registry).await && host_power::planned().await == HostPower::Stays;
        if !is_alone || Instant::now() > deadline {
            return tracing::warn!(tasks, "stopping without waiting for the running tasks");
        }
        if std::mem::replace(&mut last, tasks) != tasks {
            tracing::info!(tasks, "waiting for the running tasks before stopping");
            manager.status(&format!("waiting for {tasks} tasks; see 'pvenode task list'"));
        }
        manager.needs_time(EXTENSION);
        sleep(INTERVAL).await;
    }
}

async fn are_neighbours_up(registry: &Registry) -> bool {
    for daemon in NEIGHBOURS {
        if UnixStream::connect(registry.root.socket(daemon)).await.is_err() {
            return false;
        }
    }
    true
}
