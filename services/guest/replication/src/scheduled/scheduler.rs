//! Starts what the jobs of this node's guests need: runs, removals, and the rollback after a takeover.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use guest_core::schedule::next_after;
use guestd_registry::Registry;
use jiff::tz::TimeZone;
use quorate_client::Transaction;
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::{
    paths::REPLICATION_CFG,
    replication::{
        self, Config, Job, JobId, Mode, Removal,
        scheduled::{JobState, Record},
    },
};
use quorate_types::Vmid;
use replication_core::scheduled::timing;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{
    attempt::{self, Work},
    busy,
    owner::settle_takeover,
    record, removal,
};
use crate::{
    Replication, Result,
    error::warn,
    store::{self, Read},
};

/// The longest pause between two rounds. It bounds how late a new disk or a change of the clock is noticed.
const INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a failed round, and while a due job waits.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The pause after a change, which merges a burst of them into one round.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// The pause after a failed rollback. A start tries it at once.
const ROLLBACK_RETRY: Duration = Duration::from_secs(5);
/// How long the daemon's exit waits for a run, which may have to thaw its guest.
const EXIT_WAIT: Duration = Duration::from_secs(5);

/// The run or removal of a guest.
struct Active {
    id: JobId,
    is_run: bool,
    cancel: CancellationToken,
    task: JoinHandle<()>,
}

struct Scheduler {
    replication: Arc<Replication>,
    active: BTreeMap<Vmid, Active>,
    /// The last rollback of each guest that needs one, and its start.
    rollbacks: BTreeMap<Vmid, (JoinHandle<()>, Instant)>,
    /// The synchronous jobs whose snapshots from the scheduled mode are deleted.
    converted: BTreeSet<JobId>,
    has_jobs: bool,
}

/// Runs the scheduled jobs until `shutdown`.
pub(crate) async fn run(replication: &Arc<Replication>, shutdown: &CancellationToken) {
    let mut files = replication
        .registry
        .store
        .watch([REPLICATION_CFG.to_owned(), replication::directory(Mode::Scheduled)]);
    let mut changes = replication.registry.changes.subscribe();
    let mut scheduler = Scheduler {
        replication: replication.clone(),
        active: BTreeMap::new(),
        rollbacks: BTreeMap::new(),
        converted: BTreeSet::new(),
        has_jobs: false,
    };
    let rounds = async {
        loop {
            changes = changes.resubscribe();
            let pause = scheduler.round().await.unwrap_or_else(|error| {
                tracing::debug!(error = chain(&error), "cannot schedule the replication jobs; will retry");
                RETRY_DELAY
            });
            tokio::select! {
                () = tokio::time::sleep(pause) => continue,
                () = replication.scheduled.wake.notified() => {}
                _ = files.next() => {}
                _ = changes.recv(), if scheduler.has_jobs => {}
            }
            tokio::time::sleep(DEBOUNCE).await;
        }
    };
    shutdown.run_until_cancelled(rounds).await;
    scheduler.active.values().for_each(|active| active.cancel.cancel());
    let tasks = futures_util::future::join_all(scheduler.active.into_values().map(|active| active.task));
    let _ = tokio::time::timeout(EXIT_WAIT, tasks).await;
}

/// A guest's valid scheduled jobs.
fn jobs_of(config: &Config, vmid: Vmid) -> Vec<Job> {
    config.jobs().into_iter().filter(|job| job.id.vmid == vmid && job.mode == Mode::Scheduled).collect()
}

/// A guest's valid scheduled jobs in this node's copy of `replication.cfg`. A malformed file has none.
pub(super) async fn parsable_jobs_of(registry: &Registry, vmid: Vmid) -> Result<Vec<Job>> {
    let definitions = store::definitions(registry, vmid).await?.into_iter().flatten();
    Ok(definitions.filter_map(|it| it.job.ok()).filter(|job| job.mode == Mode::Scheduled).collect())
}

/// Gives each new job a state, unless it has no target or that of another job.
pub(super) fn add_states(record: &mut Record, jobs: &[Job]) {
    for job in jobs {
        if let Some(target) = job.target_from(&record.source)
            && !record.jobs.values().any(|state| state.target == target)
        {
            record.jobs.entry(job.id.number).or_insert_with(|| JobState::new(target));
        }
    }
}

/// Stores the states of the new jobs of one of this node's guests, and returns its record.
pub(super) async fn store_states(registry: &Registry, vmid: Vmid, jobs: &[Job]) -> Result<Record> {
    let stored = record::read_or_new(registry, vmid, Read::Local).await?;
    let mut record = stored.value.clone();
    if record.source == registry.node {
        add_states(&mut record, jobs);
    }
    if record == stored.value {
        return Ok(record);
    }
    // The write requires that the guest and its jobs are unchanged, so that it cannot recreate the record of a deleted one.
    let (loaded, file) = (registry.load_config(vmid).await?, store::jobs(registry, Read::Local).await?);
    let mut transaction = Transaction::default();
    transaction.check(registry.config_path(loaded.kind, vmid), loaded.version);
    transaction.check(REPLICATION_CFG, file.version);
    if jobs_of(&file.value, vmid) == jobs
        && record::write(registry, vmid, &record, stored.version, transaction).await?
    {
        return Ok(record);
    }
    Err(busy(vmid, "its jobs have just changed"))
}

impl Scheduler {
    /// Starts what is due, and returns the pause until the next round.
    async fn round(&mut self) -> Result<Duration> {
        let registry = &self.replication.registry.clone();
        self.active.retain(|_, active| !active.task.is_finished());
        let mut file = store::jobs(registry, Read::Local).await?;
        let all = file.value.jobs();
        let mut vmids = store::recorded_guests(registry, Mode::Scheduled).await?;
        vmids.extend(all.iter().map(|job| job.id.vmid));
        if !vmids.is_empty() {
            let own = registry
                .placements()
                .await?
                .into_iter()
                .filter(|(_, placement)| placement.node == registry.node);
            vmids = own.map(|(vmid, _)| vmid).filter(|vmid| vmids.contains(vmid)).collect();
        }
        self.has_jobs = !vmids.is_empty();
        let is_own =
            |id: JobId, job: &Job| job.id == id && job.mode == Mode::Scheduled && vmids.contains(&id.vmid);
        for active in self.active.values().filter(|active| active.is_run) {
            if !all.iter().any(|job| is_own(active.id, job) && job.is_active()) {
                active.cancel.cancel();
            }
        }
        self.drop_snapshots_of_converted(&all, &vmids);
        self.rollbacks.retain(|_, (task, began)| !task.is_finished() || began.elapsed() < ROLLBACK_RETRY);
        if self.has_jobs && !registry.store.is_writable().await {
            return Ok(RETRY_DELAY);
        }
        let (mut works, mut is_followed, mut is_settled) = (BTreeMap::new(), false, true);
        for &vmid in &vmids {
            let jobs: Vec<Job> =
                all.iter().filter(|job| job.id.vmid == vmid && is_own(job.id, job)).cloned().collect();
            match self.review(vmid, &jobs, &mut file.value, &mut is_followed).await {
                Ok(found) => works.extend(found),
                Err(error) => {
                    is_settled = false;
                    let blocked = |job: &Job| (job.id, (None, Work::Blocked(chain(&error))));
                    works.extend(jobs.iter().map(blocked));
                }
            }
        }
        if is_followed {
            let mut transaction = Transaction::default();
            transaction.put(REPLICATION_CFG, file.value.to_string(), Some(file.version));
            is_settled &= store::try_commit(registry, transaction).await?;
        }
        let next = self.start(works);
        let pause = next
            .map_or(INTERVAL, |next| Duration::from_secs(next.saturating_sub(now())).max(RETRY_DELAY / 2));
        Ok(pause.min(if is_settled && self.rollbacks.is_empty() { INTERVAL } else { RETRY_DELAY }))
    }

    /// Returns the next work of each of a guest's jobs, with its time. Makes the jobs in `file` follow the record.
    async fn review(
        &mut self,
        vmid: Vmid,
        jobs: &[Job],
        file: &mut Config,
        is_followed: &mut bool,
    ) -> Result<BTreeMap<JobId, (Option<u64>, Work)>> {
        let registry = &self.replication.registry.clone();
        let record = store_states(registry, vmid, jobs).await?;
        let is_moved = record.source != registry.node;
        // A configuration that was moved by hand can be moved back until the guest is started here.
        let needs_rollback = if is_moved { registry.is_running(vmid) } else { record.rollback.is_some() };
        if needs_rollback {
            self.roll_back(vmid);
        }
        let mut works = BTreeMap::new();
        for id in record.jobs.keys().map(|&number| JobId { vmid, number }).filter(|id| !file.contains(*id)) {
            works.insert(id, (Some(0), Work::Remove(Removal::Local)));
        }
        if jobs.is_empty() {
            return Ok(works);
        }
        let required =
            store::selection(registry, vmid, &registry.load_config(vmid).await?.config).await?.required();
        let zone = TimeZone::system();
        for job in jobs {
            let state = record.jobs.get(&job.id.number).filter(|_| !is_moved);
            *is_followed |= state.is_some_and(|state| file.follow(job.id, &registry.node, &state.target));
            let next_event =
                |time: u64| u64::try_from(next_after(&job.schedule, time.try_into().ok()?, &zone)?).ok();
            let work = match (job.removal, state) {
                (Some(removal), _) => (Some(0), Work::Remove(removal)),
                _ if job.is_disabled => continue,
                (None, Some(state)) => {
                    let (target, bytes_per_second) = (state.target.clone(), job.bytes_per_second);
                    (timing::due(state, &required, now(), next_event), Work::Run { target, bytes_per_second })
                }
                (None, None) if is_moved => {
                    let cause = format!(
                        "the guest's configuration was moved here from node '{}'; start the guest to reverse the job, or \
                         move it back",
                        record.source
                    );
                    (None, Work::Blocked(cause))
                }
                (None, None) => {
                    let cause =
                        "its target is this node or that of another job; delete it and create it anew";
                    (None, Work::Blocked(cause.to_owned()))
                }
            };
            works.insert(job.id, work);
        }
        Ok(works)
    }

    /// Starts the jobs that are due, and returns when the next one is.
    fn start(&mut self, mut works: BTreeMap<JobId, (Option<u64>, Work)>) -> Option<u64> {
        let (state, time, mut due) = (&self.replication.scheduled, now(), Vec::new());
        let mut statuses = state.jobs.lock();
        statuses.retain(|id, status| {
            std::mem::take(&mut status.is_new) || works.contains_key(id) || status.is_running
        });
        for (id, (scheduled, work)) in &works {
            let status = statuses.entry(*id).or_default();
            status.due = status.review(*scheduled, work, time);
            due.extend(status.due.map(|due| (due, *id)));
        }
        drop(statuses);
        for id in timing::select(due.clone(), &self.active.keys().copied().collect(), time) {
            if let Some(turn) = state.turns.try_claim(id.vmid)
                && let Some((_, work)) = works.remove(&id)
            {
                let (is_run, cancel) = (matches!(work, Work::Run { .. }), turn.cancel.clone());
                let task = tokio::spawn(attempt::run(self.replication.clone(), turn, id, work));
                self.active.insert(id.vmid, Active { id, is_run, cancel, task });
            }
        }
        // The end of an attempt brings about the next round by itself.
        let has_room = self.active.len() < timing::CONCURRENCY;
        let waiting = due.into_iter().filter(|(_, id)| has_room && !self.active.contains_key(&id.vmid));
        waiting.map(|(due, _)| due).min()
    }

    /// Completes the takeover of a guest that may not be started for a while.
    fn roll_back(&mut self, vmid: Vmid) {
        let replication = self.replication.clone();
        let work = async move {
            let _guest_lock = replication.registry.lock_guest(vmid).await;
            if let Err(error) = settle_takeover(&replication, vmid).await {
                warn(vmid, &error, "cannot complete a takeover; will retry");
            }
        };
        self.rollbacks.entry(vmid).or_insert_with(|| (tokio::spawn(work), Instant::now()));
    }

    /// Deletes, on both its nodes, the snapshots of a job that has become synchronous.
    fn drop_snapshots_of_converted(&mut self, jobs: &[Job], own: &BTreeSet<Vmid>) {
        let is_here = |job: &&Job| own.contains(&job.id.vmid) || job.target == self.replication.registry.node;
        let found: BTreeSet<JobId> =
            jobs.iter().filter(|job| job.mode == Mode::Sync).filter(is_here).map(|job| job.id).collect();
        for &id in found.difference(&self.converted) {
            let replication = self.replication.clone();
            tokio::spawn(async move {
                let _turn = replication.scheduled.turns.claim(id.vmid).await;
                if let Err(error) =
                    removal::delete_snapshots(&replication.registry, id, &BTreeSet::new()).await
                {
                    tracing::warn!(%id, error = chain(&error), "cannot delete the snapshots of a former scheduled job");
                }
            });
        }
        self.converted = found;
    }
}
