//! Replaces the lost replicas of this node's VMs, as [`Planner::heal`] decides.
//!
//! The waiting times are kept in memory and advance only with quorum, so a restart of had delays a replacement and never
//! hastens one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ha_core::model::Inventory;
use placement_core::{DRAIN_DELAY, Healing, Planner, Replacement, STALL, SyncJob};
use quorate_daemon::tick;
use quorate_formats::{
    ha::maintenance::{self, Maintenance},
    paths::REPLICATION_CFG,
    replication::sync::State,
};
use quorate_proto::guest::v1::SetReplicationJobRequest;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::{Protector, set_job};
use crate::{edit, error::Result, model::View, placement::compute, store::Store};

/// The interval at which the records are examined.
const INTERVAL: Duration = Duration::from_secs(2);
/// The pause before a replica that could not be replaced is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// A replica that is not current, or whose node takes no guests.
#[derive(Debug)]
struct Wait {
    job: SyncJob,
    number: u32,
    /// Its node is online, and is not in maintenance.
    is_available: bool,
    /// Why the last attempt has failed, and when.
    failure: Option<(String, Instant)>,
}

/// Those replicas of all VMs, by VMID.
#[derive(Debug, Default)]
struct Waits(BTreeMap<u32, Wait>);

impl Waits {
    /// Takes the present records, and the nodes that are `available`. `elapsed` is the time since the last call.
    fn observe(&mut self, inventory: &Inventory, available: &BTreeSet<String>, elapsed: Duration) {
        let mut before = std::mem::take(&mut self.0);
        for (id, record) in inventory.sync_jobs() {
            let (vmid, is_available) = (id.vmid.get(), available.contains(&record.replica));
            if is_available && record.state == State::Current {
                continue;
            }
            let known = before
                .remove(&vmid)
                .filter(|it| it.job.replica == record.replica && it.is_available == is_available);
            let step = if record.state == State::Stale || !is_available { elapsed } else { Duration::ZERO };
            let (waited, failure) = known.map(|it| (it.job.waited + step, it.failure)).unwrap_or_default();
            let job = SyncJob {
                vmid,
                replica: record.replica.clone(),
                state: record.state,
                is_diverged: record.is_diverged,
                is_partial: record.is_partial,
                waited,
                is_postponed: failure.as_ref().is_some_and(|(_, time)| time.elapsed() < RETRY_DELAY),
            };
            self.0.insert(vmid, Wait { job, number: id.number, is_available, failure });
        }
    }
}

/// The driver of the healing.
pub(crate) struct Healer {
    name: String,
    store: Store,
    protector: Protector,
    waits: Waits,
}

/// Whether the view shows the cluster as its majority sees it.
fn is_reliable(view: &View) -> bool {
    let cluster = &view.cluster;
    view.snapshot.is_current && cluster.in_cluster && cluster.quorate && cluster.writable
}

/// The nodes that are online and not in maintenance.
fn available(view: &View) -> BTreeSet<String> {
    &view.cluster.members - &view.snapshot.files.manager().maintenance
}

/// The nodes whose maintenance is enabled.
fn in_maintenance(view: &View) -> BTreeSet<String> {
    let file = Maintenance::parse(view.snapshot.files.text(maintenance::PATH)).unwrap_or_default();
    file.enabled().map(str::to_owned).collect()
}

impl Healer {
    pub(crate) fn new(name: String, store: Store, protector: Protector) -> Self {
        Self { name, store, protector, waits: Waits::default() }
    }

    /// Runs until shutdown.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        let healing = async {
            let mut last = Instant::now();
            loop {
                tick(INTERVAL).await;
                let elapsed = std::mem::replace(&mut last, Instant::now()).elapsed();
                let view = self.protector.models.view();
                if !is_reliable(&view) {
                    continue;
                }
                self.waits.observe(&view.inputs.inventory, &available(&view), elapsed);
                if self.waits.0.is_empty() {
                    continue;
                }
                let mut drained = in_maintenance(&view);
                if !drained.is_empty() && self.protector.may_be_updating().await {
                    drained.clear();
                }
                if self.may_be_due(&view, &drained)
                    && let Err(error) = self.round(drained).await
                {
                    tracing::warn!(reason = %error, "cannot check the replicas; will retry");
                }
            }
        };
        shutdown.run_until_cancelled(healing).await;
    }

    /// A cheap test that spares the model while no replica of this node's VMs has waited for long.
    fn may_be_due(&self, view: &View, drained: &BTreeSet<String>) -> bool {
        let inventory = &view.inputs.inventory;
        self.waits.0.values().any(|Wait { job, is_available, .. }| {
            let limit = if *is_available { STALL } else { inventory.datacenter().replica_timeout() };
            let limit = if drained.contains(&job.replica) { limit.min(DRAIN_DELAY) } else { limit };
            (job.waited >= limit || !view.cluster.nodes.contains(&job.replica))
                && !(job.is_postponed || job.is_diverged)
                && inventory.guest(job.vmid).is_some_and(|guest| guest.node == self.name)
        })
    }

    async fn round(&mut self, drained: BTreeSet<String>) -> Result<()> {
        // The view is at least as new as this digest. Of two nodes that choose the same target at once, one fails on it.
        let digest = edit::digest(&self.store.text(REPLICATION_CFG).await?);
        let view = self.protector.models.recent().await?;
        let Some(quorum) = view.cluster.replication.filter(|_| is_reliable(&view)) else { return Ok(()) };
        self.waits.observe(&view.inputs.inventory, &available(&view), Duration::ZERO);
        let jobs: Vec<SyncJob> = self.waits.0.values().map(|wait| wait.job.clone()).collect();
        // A rolling update may have ended its last node's maintenance, and then itself, since `drained` was read.
        let (node, drained) = (self.name.clone(), &drained & &in_maintenance(&view));
        let decision = compute(move || {
            let timeout = view.inputs.inventory.datacenter().replica_timeout();
            let healing = Healing {
                node: &node,
                jobs: &jobs,
                timeout,
                drained: &drained,
                is_overridden: quorum.is_overridden,
            };
            Ok(Planner::new(&view.model()).heal(&healing))
        });
        let Some(Replacement { vmid, cause, target }) = decision.await? else { return Ok(()) };
        let Some(wait) = self.waits.0.get_mut(&vmid) else { return Ok(()) };
        let request =
            SetReplicationJobRequest { vmid, number: Some(wait.number), digest, ..Default::default() };
        let obstacle = match target {
            Ok(target) => match set_job(&self.protector.guestd, request, &target).await {
                Ok(_) => {
                    log(
                        &self.store,
                        format!("the replica of guest {vmid} moves to node '{target}', because {cause}"),
                    )
                    .await;
                    return Ok(());
                }
                Err(status) if status.code() == Code::Aborted => return Ok(()),
                Err(status) => status.message().to_owned(),
            },
            Err(obstacle) => obstacle,
        };
        // The figures in a cause change all the time, and would fill the cluster log.
        let kind: String = obstacle.chars().filter(|letter| !letter.is_ascii_digit()).collect();
        if wait.failure.replace((kind.clone(), Instant::now())).is_none_or(|(earlier, _)| earlier != kind) {
            log(
                &self.store,
                format!("the replica of guest {vmid} has to move, because {cause}, but cannot: {obstacle}"),
            )
            .await;
        }
        Ok(())
    }
}

async fn log(store: &Store, line: String) {
    tracing::info!("{line}");
    store.log(line).await;
}

#[cfg(test)]
mod tests {
    use ha_core::File;
    use quorate_formats::replication::sync::{Cause, Record};

    use super::*;

    fn set(inventory: &mut Inventory, path: &str, text: &str) {
        inventory.set(path, Some(&File { text: text.into(), version: 1 }));
    }

    #[test]
    fn a_wait_counts_only_stale_time_and_begins_again_when_the_node_or_the_replica_changes() {
        let (mut inventory, mut waits) = (Inventory::default(), Waits::default());
        set(&mut inventory, "nodes/hp1/qemu-server/100.conf", "scsi0: local:100/vm-100-disk-0.raw\n");
        set(&mut inventory, "priv/lease/100", "node: hp1\nsince: 1\n");
        set(&mut inventory, REPLICATION_CFG, "local: 100-0\n\ttarget hp2\n\tmode sync\n");
        let (stale, moved) = (Record::new("hp1", "hp2", 0, 0), Record::new("hp1", "hp3", 0, 0));
        let (syncing, current) = (stale.syncing(), stale.syncing().current());
        let lost = current.stale(Cause::ReplicaLost, 1);
        let mut observe = |inventory: &Inventory, member: &str| {
            waits.observe(inventory, &["hp1", member].map(str::to_owned).into(), Duration::from_secs(1));
            waits.0.get(&100).map(|wait| wait.job.waited.as_secs())
        };
        for (step, (record, member, expected)) in [
            (&stale, "hp2", Some(0)),
            (&stale, "hp2", Some(1)),
            (&syncing, "hp2", Some(1)),
            (&stale, "hp2", Some(2)),
            (&current, "hp2", None),
            (&current, "hp3", Some(0)),
            (&current, "hp3", Some(1)),
            (&lost, "hp3", Some(2)),
            (&current, "hp2", None),
            (&lost, "hp3", Some(0)),
            (&lost, "hp3", Some(1)),
            (&lost, "hp2", Some(0)),
            (&lost, "hp2", Some(1)),
            (&moved, "hp3", Some(0)),
        ]
        .into_iter()
        .enumerate()
        {
            set(&mut inventory, "priv/quorate/replication/sync/100.json", &record.print());
            assert_eq!(observe(&inventory, member), expected, "step {step}");
        }
        let mut stopped = inventory.clone();
        stopped.set("priv/lease/100", None);
        set(&mut inventory, REPLICATION_CFG, "local: 100-0\n\ttarget hp3\n\tmode sync\n\tdisable 1\n");
        assert_eq!([observe(&stopped, "hp3"), observe(&inventory, "hp3")], [Some(1), None]);
    }
}
