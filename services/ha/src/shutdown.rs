//! The shutdown policy: what happens to this node's HA guests when the daemon stops.
//!
//! If only the daemon ends, the guests keep running: under an extended lease if it [restarts](StopSignal), as in an upgrade, and
//! without a deadline if it is stopped. If the host shuts down,
//! `ha: shutdown_policy=` in datacenter.cfg decides whether they migrate, or stop and are recovered elsewhere or wait.
//! The lease is then extended to cover their shutdown, because the other hosts may be going down too and take quorum with them.
//! If the daemon has died or dies meanwhile, its service manager runs it again, only for this step.
//! During a cluster shutdown, guestd stops the guests, and they wait for their node under every policy.
//!
//! Source: datacenter.cfg(5).

use std::{sync::Arc, time::Duration};

use ha_core::{
    files::config_path,
    shutdown::{self, EVACUATION_TIMEOUT, Evacuation, NOTICE_TIMEOUT},
    status::Mode,
};
use quorate_daemon::{HostPower, Root, ServiceManager, host_power, lease_extension, tick};
use quorate_formats::{
    datacenter::{DatacenterConfig, ShutdownPolicy},
    paths,
};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::{cluster::Cluster, executor::shutdown_timeout, mirror::Snapshot, store::Store};

/// Time to publish the new mode.
pub(crate) const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(6);
/// Time on top of the guests' shutdown timeout, for the request and a forced stop.
const STOP_MARGIN: Duration = Duration::from_secs(40);
/// The bounds of [`configs_timeout`].
const CONFIGS_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const CONFIGS_TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// Interval for polling guestd's hold and the requests for a longer lease.
const HOLD_INTERVAL: Duration = Duration::from_secs(1);

/// Distinguishes a restart of the daemon from a stop that is meant to last.
///
/// Both service managers start had again after SIGTERM, and stop it with SIGINT. Source: `RestartKillSignal=` in systemd.kill(5).
pub(crate) struct StopSignal(Signal);

impl StopSignal {
    pub(crate) fn listen() -> std::io::Result<Self> {
        signal(SignalKind::terminate()).map(Self)
    }

    /// Call it once the daemon is stopping. All listeners get a signal at the same time, so this does not wait for it.
    async fn is_restart(&mut self) -> bool {
        timeout(Duration::ZERO, self.0.recv()).await.is_ok()
    }
}

/// What the policy requires of the agent before its final mode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Intent {
    /// A cluster shutdown is in progress: the agent executes no commands, and the manager leaves its guests alone.
    pub(crate) is_held: bool,
    /// The daemon restarts: see [`ha_core::Agent::set_has_successor`].
    pub(crate) has_successor: bool,
    /// The guests are to migrate.
    pub(crate) leaving: bool,
    /// The shortest lifetime of the lease.
    pub(crate) lease_min: Duration,
}

/// The inputs of the policy.
pub(crate) struct Shutdown {
    pub(crate) node: String,
    pub(crate) store: Store,
    pub(crate) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(crate) clusters: watch::Receiver<Arc<Cluster>>,
    pub(crate) root: Root,
    pub(crate) intent: watch::Sender<Intent>,
    /// The remaining lease of the daemon whose shutdown this one repeats; otherwise zero.
    pub(crate) inherited_lease: Duration,
}

impl Shutdown {
    /// Follows the hold of a cluster shutdown and the requests for a longer lease until `stop`, and then returns the result of
    /// [`Self::prepare`].
    pub(crate) async fn run(self, stop: CancellationToken, mut signal: StopSignal) -> (Mode, Duration) {
        // The result of the last successful read, and its time. It applies while reads fail.
        let mut last = (Duration::ZERO, tokio::time::Instant::now());
        while !stop.is_cancelled() {
            let is_held = host_power::is_held(&self.root);
            let lease_min = match lease_extension::requested(&self.root) {
                Ok(remaining) => {
                    last = (remaining, tokio::time::Instant::now());
                    remaining
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot read the requests for a longer lease");
                    last.0.saturating_sub(last.1.elapsed())
                }
            };
            let new = Intent { is_held, lease_min, ..Intent::default() };
            self.intent.send_if_modified(|intent| std::mem::replace(intent, new) != new);
            stop.run_until_cancelled(tick(HOLD_INTERVAL)).await;
        }
        // A hold exempts the guests for as long as it lasts.
        let has_successor = signal.is_restart().await && !host_power::is_held(&self.root);
        self.intent.send_modify(|intent| intent.has_successor = has_successor);
        self.prepare().await
    }

    /// Requests a lease that outlasts `delay` and then the slowest guest's shutdown. Returns the time for that shutdown.
    fn extend_lease(&self, delay: Duration) -> Duration {
        let files = self.snapshots.borrow().files.clone();
        let resources = files.resources();
        let local = resources.keys().filter(|sid| files.owner(**sid) == Some(&self.node));
        let slowest = local.map(|sid| shutdown_timeout(files.text(&config_path(&self.node, *sid)))).max();
        // A guest may still be arriving.
        let time = slowest.unwrap_or_else(|| shutdown_timeout("")) + STOP_MARGIN;
        self.intent.send_modify(|intent| intent.lease_min = delay + time);
        time
    }

    /// The agent's mode while the daemon stops, and how long stopping may take. Waits for the guests to migrate first if the
    /// policy requires it.
    async fn prepare(mut self) -> (Mode, Duration) {
        let power = host_power::planned().await;
        if power != HostPower::Stays {
            let _ = timeout(ANNOUNCE_TIMEOUT, self.snapshots.wait_for(|now| now.is_loaded)).await;
            let _ =
                timeout(configs_timeout(self.inherited_lease), self.snapshots.wait_for(|now| now.is_current))
                    .await;
        }
        if power == HostPower::Stays || self.snapshots.borrow().files.resources().is_empty() {
            return (Mode::Restart, ANNOUNCE_TIMEOUT);
        }
        let policy = match self.store.text(paths::DATACENTER_CFG).await {
            _ if host_power::is_held(&self.root) => ShutdownPolicy::Freeze,
            Ok(text) => DatacenterConfig::parse(&text).shutdown_policy(),
            Err(error) => {
                tracing::warn!(%error, "cannot read datacenter.cfg; using the last known shutdown policy");
                self.snapshots.borrow().inventory.datacenter().shutdown_policy()
            }
        };
        if policy == ShutdownPolicy::Migrate {
            // The wait ends this long after a loss of quorum.
            self.extend_lease(NOTICE_TIMEOUT);
            self.intent.send_modify(|intent| intent.leaving = true);
            tracing::info!("waiting for the HA guests to migrate");
            if let Err(cause) = self.evacuate().await {
                tracing::warn!("{cause}; the remaining HA guests are stopped");
            }
        }
        let time = self.extend_lease(Duration::ZERO);
        ServiceManager::from_env().unwrap_or_default().needs_time(time + STOP_MARGIN);
        (shutdown::mode(policy, power == HostPower::Reboots), time)
    }

    async fn evacuate(&mut self) -> Result<(), &'static str> {
        let Self { node, snapshots, clusters, .. } = self;
        let progress = |snapshot: &Arc<Snapshot>| match shutdown::evacuation(&snapshot.files, node) {
            Evacuation::Finished if is_cleaning_up(snapshot, node) => Evacuation::Moving,
            progress => progress,
        };
        let moves = async {
            let noticed =
                async { snapshots.wait_for(|now| progress(now) != Evacuation::Unnoticed).await.is_ok() };
            timeout(NOTICE_TIMEOUT, noticed)
                .await
                .map_err(|_| "no HA manager has reacted to the shutdown")?;
            let finished =
                async { snapshots.wait_for(|now| progress(now) == Evacuation::Finished).await.is_ok() };
            timeout(EVACUATION_TIMEOUT, finished).await.map(drop).map_err(|_| "the migrations have timed out")
        };
        // A short loss of quorum, as after another node's death, does not end the migrations.
        let quorum_is_lost = async {
            while clusters.wait_for(|cluster| !cluster.quorate).await.is_ok() {
                let regained = async { clusters.wait_for(|cluster| cluster.quorate).await.is_ok() };
                if timeout(NOTICE_TIMEOUT, regained).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            result = moves => result,
            () = quorum_is_lost => Err("the node has no quorum"),
        }
    }
}

/// How long to wait for the guests' configs, without which the default `down` time applies. The usual lease runs out meanwhile,
/// but one that a predecessor has extended leaves time, and must not be replaced by a shorter one.
fn configs_timeout(inherited_lease: Duration) -> Duration {
    inherited_lease.saturating_sub(STOP_MARGIN).clamp(CONFIGS_TIMEOUT_MIN, CONFIGS_TIMEOUT_MAX)
}

/// Whether a guest runs on its target while its migration has not ended. Without the source, the migration's record would stay
/// and block the next one.
fn is_cleaning_up(snapshot: &Snapshot, node: &str) -> bool {
    snapshot.files.manager().service_status.iter().any(|(sid, service)| {
        service.maintenance_node.as_deref() == Some(node)
            && snapshot
                .inventory
                .guest(sid.vmid())
                .is_some_and(|guest| guest.migrating_to == Some(guest.node))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_extended_lease_is_spent_on_waiting_for_the_configs() {
        for (lease, wait) in [(0, 2), (8, 2), (57, 17), (940, 30)] {
            assert_eq!(configs_timeout(Duration::from_secs(lease)).as_secs(), wait, "a lease of {lease} s");
        }
    }
}
