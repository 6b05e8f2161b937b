//! The shutdown policy: what happens to this node's HA guests when the daemon stops.
//!
//! If only the daemon stops, as in an upgrade, the guests keep running under an extended lease. If the host shuts down,
//! `ha: shutdown_policy=` in datacenter.cfg decides whether they migrate, or stop and are recovered elsewhere or wait.
//! Source: datacenter.cfg(5).

use std::{sync::Arc, time::Duration};

use ha_core::{
    shutdown::{self, EVACUATION_TIMEOUT, Evacuation, NOTICE_TIMEOUT},
    status::Mode,
};
use quorate_daemon::{HostPower, host_power};
use quorate_formats::{
    datacenter::{DatacenterConfig, ShutdownPolicy},
    paths,
};
use tokio::{sync::watch, time::timeout};

use crate::{cluster::Cluster, mirror::Snapshot, store::Store};

/// Time to publish the new mode.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(6);
/// Time for the guests to shut down.
const GUEST_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(100);

/// The inputs of the policy.
pub(crate) struct Shutdown {
    pub(crate) node: String,
    pub(crate) store: Store,
    pub(crate) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(crate) clusters: watch::Receiver<Cluster>,
    /// Makes the agent publish `leaving`.
    pub(crate) leaving: watch::Sender<bool>,
}

impl Shutdown {
    /// The agent's mode while the daemon stops, and how long stopping may take. Waits for the guests to migrate first if the
    /// policy requires it.
    pub(crate) async fn prepare(mut self) -> (Mode, Duration) {
        let power = host_power::planned().await;
        if power == HostPower::Stays || self.snapshots.borrow().files.resources().is_empty() {
            return (Mode::Restart, ANNOUNCE_TIMEOUT);
        }
        let datacenter_cfg = self.store.text(paths::DATACENTER_CFG).await.unwrap_or_default();
        let policy = DatacenterConfig::parse(&datacenter_cfg).shutdown_policy();
        if policy == ShutdownPolicy::Migrate {
            self.leaving.send_replace(true);
            tracing::info!("waiting for the HA guests to migrate");
            if let Err(cause) = self.evacuate().await {
                tracing::warn!("{cause}; the remaining HA guests are stopped");
            }
        }
        (shutdown::mode(policy, power == HostPower::Reboots), GUEST_SHUTDOWN_TIMEOUT)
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
