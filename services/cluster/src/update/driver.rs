//! The loop that every node runs: read the record, collect the facts, carry out the core's action.

use std::time::{Duration, Instant};

use prometheus_client::metrics::gauge::Gauge;
use quorate_daemon::{Daemon, client::deadline};
use quorate_proto::ha::v1::{
    DisableMaintenanceRequest, EnableMaintenanceRequest, UnplacedPolicy,
    maintenance_service_client::MaintenanceServiceClient,
};
use quorate_task::Origin;
use update_core::{Action, Facts, Job, JobKind, Local, PATH, Record, State, Step, Updater};

use super::{Updates, observe};
use crate::{daemons::WRITE, error::Result};

/// Intervals between rounds while nothing is written: in this node's turn, in another node's, and without an update.
const OWN_TURN: Duration = Duration::from_millis(500);
const OTHER_TURN: Duration = Duration::from_secs(3);
const IDLE: Duration = Duration::from_secs(60);
/// A decision on older facts is discarded: the process may have been stopped meanwhile.
const FACTS_MAX_AGE: Duration = Duration::from_secs(60);

/// The gauges of the rolling update.
#[derive(Clone, Default)]
pub(super) struct Metrics {
    running: Gauge,
    failed: Gauge,
}

impl Metrics {
    pub(super) fn register(daemon: &Daemon) -> Self {
        let metrics = Self::default();
        daemon.metrics.register(|registry| {
            let help = "1 while the nodes work on a rolling update";
            registry.register("quorate_rolling_update_running", help, metrics.running.clone());
            let help = "1 while a rolling update has stopped at a failure, or its state cannot be used";
            registry.register("quorate_rolling_update_failed", help, metrics.failed.clone());
        });
        metrics
    }

    fn set(&self, state: Option<State>) {
        self.running.set(state.is_some_and(State::is_active).into());
        self.failed.set((state == Some(State::Failed)).into());
    }
}

/// What the loop keeps between rounds.
struct Driver {
    updates: Updates,
    updater: Updater,
    boot: String,
    start: Instant,
}

impl Updates {
    /// Takes part in rolling updates until the daemon stops.
    pub async fn run(self) {
        let node = self.node.clone();
        let (updater, boot) =
            (Updater::new(node.name.as_str()), quorate_daemon::host_power::boot_id(&node.root));
        let mut driver = Driver { updates: self.clone(), updater, boot, start: Instant::now() };
        let rounds = async {
            let mut changes = node.store.watch([PATH]);
            loop {
                let interval = driver.round().await.unwrap_or_else(|error| {
                    tracing::debug!(%error, "cannot take part in the rolling update");
                    driver.updater.disconnected();
                    if super::is_unusable(&error) { IDLE } else { OTHER_TURN }
                });
                let _ = tokio::time::timeout(interval, changes.next()).await;
            }
        };
        let _: Option<()> =
            node.shutdown.run_until_cancelled(async { tokio::join!(rounds, self.copy_packages()).0 }).await;
    }
}

impl Driver {
    /// Returns the time until the next round.
    async fn round(&mut self) -> Result<Duration> {
        let Updates { node, metrics, .. } = &self.updates;
        let stored = super::stored(node).await.inspect_err(|error| {
            if super::is_unusable(error) {
                metrics.set(Some(State::Failed));
            }
        });
        let state = stored?.map(|record| record.state);
        metrics.set(state);
        if !state.is_some_and(State::is_active) {
            return Ok(IDLE);
        }
        let read_at = Instant::now();
        let Some((record, version)) = self.updates.latest().await? else { return Ok(OTHER_TURN) };
        let Some(current) = record.current() else { return Ok(OTHER_TURN) };
        let is_own_turn = current.name == node.name.as_str();
        let facts = self.facts(&record, is_own_turn).await?;
        if read_at.elapsed() < FACTS_MAX_AGE
            && let Some(action) = self.updater.step(self.start.elapsed(), &record, &facts)
        {
            self.act(action, &record, version).await?;
        }
        Ok(if is_own_turn { OWN_TURN } else { OTHER_TURN })
    }

    async fn facts(&self, record: &Record, is_own_turn: bool) -> Result<Facts> {
        let updates = &self.updates;
        let (name, step) =
            record.current().map_or(("", Step::Pending), |node| (node.name.as_str(), node.step));
        let mut local = Local::default();
        let mut needs_all = is_own_turn && step == Step::Check;
        if is_own_turn {
            if let Some(id) = record.job() {
                let (jobs, offset) = (updates.jobs.clone(), record.output_offset);
                (local.job, local.output) =
                    clusterd_base::blocking(move || jobs.observe(&id, offset)).await?;
                needs_all = local.job == Job::NotStarted;
            }
            local.transfer = record.package.as_ref().and_then(|package| updates.transfer(package));
            // After the job, which may create the file.
            local.reboot_required = observe::needs_reboot(&updates.node.root);
            local.boot.clone_from(&self.boot);
            local.maintenance = updates.maintenance().await;
        }
        if is_own_turn && step == Step::Check {
            local.drain_obstacles = match updates.drain_plan(name).await {
                Ok(plan) if record.options.shutdown_unplaced => observe::one_way(name, &plan),
                Ok(plan) => [observe::unplaced(name, &plan), observe::one_way(name, &plan)].concat(),
                Err(why) => vec![why],
            };
            local.drain_obstacles.extend(updates.failed_guests().await);
            local.drain_obstacles.extend(updates.stale_locks(name).await);
        }
        let votes = updates.node.require_quorum("cannot continue the rolling update").await?;
        if is_own_turn && (needs_all || step == Step::Wait) {
            let mut resyncing = crate::nodes::replication::resyncing(&updates.node.store, name).await?;
            // A replica on a removed node never catches up.
            resyncing.retain(|(_, it)| votes.nodes.iter().any(|node| node.name == it.replica));
            for (vmid, copies) in resyncing {
                let replica = format!("guest {vmid} on node '{}'", copies.replica);
                local.only_copies.extend((copies.primary == name).then(|| replica.clone()));
                local.resyncing.push(replica);
            }
        }
        let responses = updates.query(&votes, (!needs_all).then_some(name)).await;
        Ok(Facts { local, ..observe::facts(&votes, &responses) })
    }

    async fn act(&mut self, action: Action, record: &Record, version: u64) -> Result<()> {
        let updates = &self.updates;
        let node = updates.node.name.to_string();
        let mut had = MaintenanceServiceClient::new(updates.node.daemons.channel("had"));
        let origin = Origin { user: record.user.clone(), is_async: false };
        match action {
            Action::Write(mut next) => {
                if (next.state, next.round) != (record.state, record.round) {
                    next.track_guests(&updates.running_guests().await?);
                }
                self.write(&next, record, version).await?;
            }
            Action::Drain => {
                let unplaced = if record.options.shutdown_unplaced {
                    UnplacedPolicy::Shutdown
                } else {
                    UnplacedPolicy::Unspecified
                };
                let request =
                    EnableMaintenanceRequest { node, unplaced: unplaced.into(), ..Default::default() };
                let result = had.enable_maintenance(origin.apply(deadline(request, observe::DRAIN))).await;
                self.updater
                    .called(result.map(drop).map_err(|status| updates.had_failed("drain the node", status)));
            }
            Action::Return => {
                let request = DisableMaintenanceRequest { node, ..Default::default() };
                let result = had.disable_maintenance(origin.apply(deadline(request, WRITE))).await;
                self.updater.called(
                    result.map(drop).map_err(|status| updates.had_failed("end the maintenance", status)),
                );
            }
            Action::Launch { job, kind } => {
                tracing::info!(job, ?kind, "starting a command of the rolling update");
                let package = record.package.as_ref().filter(|_| kind == JobKind::Update);
                if let Err(error) = updates.jobs.launch_with(&job, kind.into(), package).await {
                    let directory = updates.jobs.directory().display();
                    self.updater.called(Err(format!("cannot record the command in {directory}: {error}")));
                }
            }
        }
        Ok(())
    }

    async fn write(&self, next: &Record, previous: &Record, version: u64) -> Result<()> {
        match self.updates.node.store.compare_and_swap(PATH, next.to_bytes(), version).await {
            Err(error) if !error.is_conflict() => return Err(error.into()),
            Ok(_) if next.state == State::Failed => {
                tracing::error!(failure = next.failure, "the rolling update failed")
            }
            Ok(_) if (next.state, next.round) != (previous.state, previous.round) => {
                let current = next.current().map(|node| (&node.name, node.step));
                tracing::info!(state = ?next.state, ?current, "the rolling update advanced");
            }
            _ => {}
        }
        Ok(())
    }
}
