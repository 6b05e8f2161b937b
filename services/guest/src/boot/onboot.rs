//! Starts guests after a boot, in `startup` order, once the node has quorum: those with `onboot: 1`, and those that a
//! [cluster shutdown](super::hold) has stopped. This is a `startall` task.
//!
//! A marker in `run/`, which a boot empties, records that each guest had its turn, so a restart of guestd does not start guests
//! that were stopped since. It lists the guests that still wait for a storage.

use std::{
    collections::BTreeSet,
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use guestd_registry::{awaited_storages::Offline, members::is_member};
use quorate_client::Priority;
use quorate_daemon::{Health, atomic_file, host_power, telemetry::chain};
use quorate_formats::{
    guest::{
        VmConfig,
        startup::{self, Step},
    },
    node_options::{self, NodeOptions},
};
use quorate_proto::quorum::v1::QuorumStatus;
use quorate_task::{ROOT, Spec};
use quorate_types::Vmid;
use tokio::{sync::Mutex, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    error::{Error, RegistryError},
    guests::{
        Guests,
        hold::Resume,
        onboot::{Delayed, NODES_TIMEOUT},
    },
    ops::power::{
        bulk::{datacenter, startup_of, together},
        start::{self, StartOptions},
    },
};

/// How long, in total, guests that have an `order` and wait for a storage delay the guests after them.
const ORDER_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval for probing an offline storage.
const STORAGE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval for polling the config store.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How long a start waits for the rollback of an interrupted task or migration.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Retries of a start that fails on a writable config store: quorum may have just returned.
const RETRIES: u32 = 10;

/// The marker's name in the run directory.
const MARKER_FILE: &str = "started";
/// The name under which the health service reports completion, for the rolling update. It is unknown until then: a name that
/// is not serving would make the whole daemon unhealthy.
const HEALTH_NAME: &str = "onboot";

/// Removes the marker at host shutdown: `systemctl soft-reboot` does not empty `run/`.
pub(crate) fn remove_marker(guests: &Guests) {
    guests.onboot.queue.end_boot();
    let marker = guests.run_dir().join(MARKER_FILE);
    if let Err(error) = quorate_daemon::if_found(fs::remove_file(&marker)) {
        tracing::warn!(%error, path = %marker.display(), "cannot remove the onboot marker; no guest will start after a soft reboot");
    }
}

/// Whether the onboot guests of this boot have yet to be started.
pub(crate) fn is_pending(guests: &Guests) -> bool {
    !guests.run_dir().join(MARKER_FILE).exists()
}

/// Runs until shutdown.
pub(crate) async fn run(guests: Arc<Guests>, health: &Health, shutdown: CancellationToken) {
    let work = async {
        loop {
            start_all(&guests, health).await;
            guests.hold.released().await;
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Waits until the config store is writable, and returns whether it had to wait.
async fn wait_for_quorum(guests: &Guests) -> bool {
    let mut waited = false;
    while !guests.store.is_writable().await {
        if !std::mem::replace(&mut waited, true) {
            tracing::info!("waiting for quorum before starting onboot guests");
        }
        sleep(RETRY_INTERVAL).await;
    }
    waited
}

/// Nodes that boot together have a majority, but an absent node may have run their guests under a quorum override.
async fn wait_for_nodes(guests: &Guests) {
    guests.onboot.delayed.send_replace(Delayed::All);
    wait_for_quorum(guests).await;
    if let Ok(vmids) = guests.own_vmids().await {
        guests.onboot.delayed.send_replace(Delayed::Only(vmids));
    }
    let are_absent = || async {
        let Ok(status) = guests.quorum_status().await else { return false };
        (status.total_votes < status.expected_votes && !status.nodes.iter().all(is_member))
            || guests.store.status().await.is_ok_and(|store| lacks_replica(&status, &store.members))
    };
    if are_absent().await {
        tracing::info!(within = ?NODES_TIMEOUT, "waiting for absent nodes before starting guests");
        let until = Instant::now() + NODES_TIMEOUT;
        while Instant::now() < until && are_absent().await {
            sleep(RETRY_INTERVAL).await;
        }
    }
    guests.onboot.delayed.send_replace(Delayed::None);
}

/// Whether a member of the ring is not in the config store's `group`, so that its history has not been compared.
fn lacks_replica(status: &QuorumStatus, group: &[u32]) -> bool {
    status.ring_present && status.nodes.iter().any(|node| is_member(node) && !group.contains(&node.node_id))
}

async fn start_all(guests: &Arc<Guests>, health: &Health) {
    let is_boot = is_pending(guests);
    if is_boot {
        wait_for_nodes(guests).await;
    } else {
        health.set(HEALTH_NAME, true).await;
    }
    let Some(mut resume) = guests.hold.to_resume().await else { return };
    let waiting = fs::read_to_string(guests.run_dir().join(MARKER_FILE)).unwrap_or_else(|error| {
        if error.kind() != std::io::ErrorKind::NotFound {
            tracing::error!(%error, "cannot read which onboot guests wait for a storage; start them manually");
        }
        String::new()
    });
    resume.vmids.extend(waiting.lines().filter_map(|line| line.parse::<Vmid>().ok()));
    let mut run = Run { guests, health, is_boot, resume, workers: 1, reported: Mutex::default() };
    let (steps, delay) = loop {
        match run.plan().await {
            Ok(plan) => break plan,
            Err(error) => tracing::warn!(%error, "cannot read the guest configurations; will retry"),
        }
        sleep(RETRY_INTERVAL).await;
    };
    if host_power::is_held(&guests.root) {
        return;
    }
    guests.onboot.queue.fill(steps.iter().map(|step| step.vmid));
    if guests.onboot.queue.all().is_empty() {
        return run.record_progress().await;
    }
    tracing::info!(guests = steps.len(), "starting onboot guests");
    // The guests start even if the task cannot be recorded.
    let summary = if is_boot { "the host has booted" } else { "guests are still to be started" };
    let spec = Spec { summary: summary.to_owned(), ..Spec::new("startall", "") };
    let task = guests.recorder.begin(spec, ROOT).await;
    let result = task.scope(run.execute(&steps, delay)).await;
    if result.is_err() {
        guests.onboot.queue.clear();
        run.record_progress().await;
    }
    task.finish(result.as_ref().copied()).await;
}

/// Records why a guest has not started, unless a user has started or stopped it meanwhile.
fn note_outage(guests: &Guests, vmid: Vmid, cause: &str) {
    if guests.onboot.queue.contains(vmid) && !guests.is_running(vmid) {
        guests.outages.begin(vmid, cause);
    }
}

/// Sleeps, unless the task is cancelled.
async fn pause(delay: Duration) -> Result<(), tonic::Status> {
    quorate_task::cancellation().run_until_cancelled(sleep(delay)).await.ok_or_else(quorate_task::cancelled)
}

/// The result of a guest's turn.
enum Turn {
    Started { then_wait: Duration },
    Skipped(Vmid),
    Cancelled,
    WaitsForStorage { has_order: bool },
}

/// One `startall` task.
struct Run<'a> {
    guests: &'a Arc<Guests>,
    health: &'a Health,
    is_boot: bool,
    /// The guests that start regardless of `onboot`.
    resume: Resume,
    /// How many guests start at once.
    workers: u32,
    /// The guests whose wait was logged.
    reported: Mutex<BTreeSet<Vmid>>,
}

impl Run<'_> {
    /// The guests to start, and the delay before the first.
    async fn plan(&mut self) -> Result<(Vec<Step>, Duration), Error> {
        let (guests, mut selected) = (self.guests, Vec::new());
        if !self.is_boot && self.resume.vmids.is_empty() {
            return Ok(Default::default());
        }
        wait_for_quorum(guests).await;
        self.workers = datacenter(guests).await?.parallel_starts();
        let maintenance =
            guestd_usage::maintenance(&guests.store).await?.nodes.remove(&guests.node).unwrap_or_default();
        for vmid in guests.own_vmids().await? {
            if maintenance.enabled && maintenance.restart.contains(&vmid.get()) {
                tracing::info!(vmid = vmid.get(), "the guest starts when the node's maintenance ends");
            } else if let Some(config) = self.config_if_wanted(vmid).await? {
                selected.push((vmid, startup_of(&config)));
            }
        }
        let options = guests.store.get(&node_options::path(&guests.node)).await?.filter(|_| self.is_boot);
        let delay = options.map(|file| NodeOptions::parse(&file.text()).onboot_delay());
        Ok((startup::plan(selected), delay.unwrap_or_default()))
    }

    async fn config_if_wanted(&self, vmid: Vmid) -> Result<Option<VmConfig>, Error> {
        if self.guests.fencing.state_of(vmid).await?.is_managed {
            // HA starts it, possibly on another node.
            return Ok(None);
        }
        let config = match self.guests.load_config(vmid).await {
            Ok(loaded) => loaded.config,
            Err(error) if error.is_retryable() => return Err(error.into()),
            Err(error) => {
                tracing::error!(vmid = vmid.get(), %error, "onboot start failed");
                return Ok(None);
            }
        };
        let is_wanted = self.resume.vmids.contains(&vmid) || self.is_boot && config.flag("onboot");
        Ok((is_wanted && !config.flag("template")).then_some(config))
    }

    /// Passes over the guests until none waits. Fails only if the task is cancelled.
    async fn execute(&self, steps: &[Step], mut delay: Duration) -> Result<(), tonic::Status> {
        if !delay.is_zero() {
            quorate_task::log(format!("waiting {} s ({})", delay.as_secs(), node_options::ONBOOT_DELAY));
        }
        let (guests, mut order_deadline, mut recorded) = (self.guests, None, None);
        loop {
            let (offline, mut is_complete) = (Mutex::new(Offline::default()), true);
            for group in startup::groups(steps) {
                let queued = group.iter().filter(|step| guests.onboot.queue.contains(step.vmid));
                let turns: Vec<_> = queued.map(|step| self.take_turn(*step, &offline)).collect();
                if turns.is_empty() {
                    continue;
                }
                pause(std::mem::take(&mut delay)).await?;
                for turn in together(self.workers, turns).await {
                    match turn {
                        Ok(Turn::Started { then_wait }) => delay = delay.max(then_wait),
                        Ok(Turn::Skipped(vmid)) => guests.onboot.queue.remove(vmid),
                        Ok(Turn::Cancelled) => return Err(quorate_task::cancelled()),
                        Ok(Turn::WaitsForStorage { has_order }) => {
                            let now = Instant::now();
                            is_complete &=
                                !has_order || now >= *order_deadline.get_or_insert(now + ORDER_TIMEOUT);
                        }
                        Err(error) => {
                            tracing::warn!(%error, "cannot read the guest's configuration; will retry");
                            is_complete = false;
                        }
                    }
                }
                if !is_complete {
                    break;
                }
            }
            let waiting = guests.onboot.queue.all();
            if is_complete && recorded.as_ref() != Some(&waiting) {
                self.record_progress().await;
                if waiting.is_empty() {
                    return Ok(());
                }
                recorded = Some(waiting);
            }
            delay = delay.max(STORAGE_INTERVAL);
        }
    }

    /// A guest that fails to start is a warning of the task.
    async fn take_turn(&self, step: Step, offline: &Mutex<Offline>) -> Result<Turn, Error> {
        let (guests, Step { vmid, then_wait, .. }) = (self.guests, step);
        if quorate_task::cancellation().is_cancelled() {
            return Ok(Turn::Cancelled);
        }
        let Some(config) = self.config_if_wanted(vmid).await? else { return Ok(Turn::Skipped(vmid)) };
        // A `pre-start` hook may mount the storage, so its guest gets one attempt before it waits.
        let tries_hook = config.get("hookscript").is_some() && !self.reported.lock().await.contains(&vmid);
        let mut cause = if tries_hook { None } else { offline.lock().await.check(guests, &config).await };
        if !guests.onboot.queue.contains(vmid) {
            return Ok(Turn::Skipped(vmid));
        }
        if cause.is_none() {
            quorate_task::log(format!("starting guest {vmid}"));
            let error = match Box::pin(start(guests, vmid)).await {
                Ok(true) => return Ok(Turn::Started { then_wait }),
                Ok(false) | Err(Error::Registry(RegistryError::Running(_))) => {
                    return Ok(Turn::Skipped(vmid));
                }
                Err(error) => chain(&error),
            };
            cause = offline.lock().await.check(guests, &config).await;
            if cause.is_none() {
                tracing::error!(vmid = vmid.get(), error, "onboot start failed");
                let failure = format!("failed to start at boot: {error}");
                note_outage(guests, vmid, &format!("it {failure}"));
                guests.cluster_log(Priority::Error, format!("guest {vmid} {failure}")).await;
            }
        }
        let Some(cause) = cause else { return Ok(Turn::Skipped(vmid)) };
        if self.reported.lock().await.insert(vmid) {
            let delay = format!("starts when its storage is available: {}", cause.message());
            note_outage(guests, vmid, &format!("it {delay}"));
            let message = format!("guest {vmid} {delay}");
            tracing::warn!("{message}");
            guests.cluster_log(Priority::Warning, message).await;
        }
        Ok(Turn::WaitsForStorage { has_order: startup_of(&config).order.is_some() })
    }

    /// Records that only the queued guests remain.
    async fn record_progress(&self) {
        let guests = self.guests;
        let (marker, waiting) = (guests.run_dir().join(MARKER_FILE), guests.onboot.queue.all());
        let lines: String = waiting.iter().map(|vmid| vmid.to_string() + "\n").collect();
        let marked = fs::create_dir_all(guests.run_dir()).and_then(|()| atomic_file::write(&marker, lines));
        if let Err(error) = marked {
            tracing::warn!(%error, path = %marker.display(), "cannot write the onboot marker; a restart of guestd will start onboot guests again");
        }
        guests.hold.record_resumed(&self.resume, &waiting).await;
        guests.usage.publish_now();
        self.health.set(HEALTH_NAME, true).await;
    }
}

/// Starts a guest. If a power failure interrupted its migration or backup, waits until that is rolled back and the lock
/// removed. Returns `false` if the guest has left the queue meanwhile.
async fn start(guests: &Arc<Guests>, vmid: Vmid) -> Result<bool, Error> {
    let (mut until, mut retries) = (Instant::now() + RECOVERY_TIMEOUT, 0);
    loop {
        // Checked before the start: the rollback may finish right after the start is rejected.
        let records = guests.volumes.journal.entries(Some(vmid)).await.ok();
        let is_being_undone = records.is_none_or(|all| all.iter().any(|entry| entry.record.holds_guest()));
        let guest_lock = guests.lock_guest(vmid).await;
        if !guests.onboot.queue.contains(vmid) {
            return Ok(false);
        }
        let options = StartOptions { is_restart: true, ..StartOptions::default() };
        let started = start::start_holding_lock(guests, vmid, &guest_lock, options).await;
        drop(guest_lock);
        match started {
            Err(Error::Registry(RegistryError::Locked { lock, .. }))
                if (is_being_undone || lock == "migrate") && Instant::now() < until =>
            {
                sleep(RETRY_INTERVAL).await;
            }
            Err(error) if error.is_retryable() => {
                if wait_for_quorum(guests).await {
                    // No rollback could progress without quorum.
                    until = Instant::now() + RECOVERY_TIMEOUT;
                } else if retries == RETRIES {
                    return Err(error);
                } else {
                    retries += 1;
                    sleep(RETRY_INTERVAL).await;
                }
            }
            started => return started.map(|()| true),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::{QuorumNode, quorum_node::State};

    use super::*;

    #[test]
    fn a_member_without_a_replica_is_waited_for() {
        let node =
            |node_id, state: State| QuorumNode { node_id, state: state.into(), ..QuorumNode::default() };
        let nodes = vec![node(1, State::Member), node(2, State::Member), node(3, State::Dead)];
        let status = QuorumStatus { ring_present: true, nodes, ..QuorumStatus::default() };
        assert_eq!([lacks_replica(&status, &[1]), lacks_replica(&status, &[1, 2])], [true, false]);
    }
}
