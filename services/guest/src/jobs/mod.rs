//! Scheduled backups: the I/O around [`guest_core::schedule`]. A node runs one scheduled backup at a time.
//!
//! | file | holds |
//! |---|---|
//! | `mod.rs` | the loop |
//! | `view.rs` | reading the jobs, the guests and their records; writing records |
//! | `attempt.rs` | one backup |
//! | `report.rs` | the cluster log and the metrics |
//! | `findings.rs` | jobs that fail or cannot run, for `pvecm doctor` |
//! | `list.rs` | `pvesm jobs` |
//! | `edit.rs` | adding, changing and deleting jobs |
//! | `one_time.rs` | a job that runs once, on request |
//! | `single.rs` | the same for one guest |

mod attempt;
pub(crate) mod edit;
mod findings;
pub(crate) mod list;
pub(crate) mod one_time;
mod report;
pub(crate) mod single;
mod view;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use guest_core::schedule::{Ending, RunId, Scheduler, Update};
use jiff::{Timestamp, tz::TimeZone};
use quorate_daemon::telemetry::chain;
use quorate_formats::paths::{JOBS_CFG, USER_CFG};
use quorate_types::Vmid;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::{
    report::Reporter,
    view::{Records, View},
};
use crate::{error::Error, guests::Guests};

pub(crate) use self::findings::JobCheck;

/// The longest pause between two rounds. It bounds how late the other nodes' results and absences are noticed.
const INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a failed round or a lost compare-and-swap, and without quorum.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The pause after a change of a guest, which merges a burst of them into one round.
const DEBOUNCE: Duration = Duration::from_millis(500);

/// The run that this node has claimed.
enum Active {
    Running(RunId, JoinHandle<Ending>),
    /// Its ending is not recorded yet.
    Ended(RunId, Ending),
}

struct Driver {
    guests: Arc<Guests>,
    scheduler: Scheduler,
    records: Records,
    reporter: Reporter,
    active: Option<Active>,
    open: attempt::OpenJobs,
    /// The end of an open job, for which the next backup waits.
    closing: Option<JoinHandle<()>>,
    has_jobs: bool,
}

/// Runs the backup jobs until `ended`. No backup starts after `stopping`.
pub(crate) async fn run(guests: Arc<Guests>, stopping: CancellationToken, ended: CancellationToken) {
    let (mut files, mut changes) = (guests.store.watch([JOBS_CFG, USER_CFG]), guests.changes.subscribe());
    let mut driver = Driver {
        scheduler: new_scheduler(&guests),
        records: Records::default(),
        reporter: Reporter::default(),
        active: None,
        open: attempt::OpenJobs::default(),
        closing: None,
        has_jobs: false,
        guests,
    };
    let rounds = async {
        loop {
            changes = changes.resubscribe();
            let round = driver.round(!stopping.is_cancelled()).await;
            let failure = round.as_ref().err().map(|error| chain(error));
            driver.reporter.note_round(&driver.guests.job_metrics, failure, Instant::now());
            driver.reporter.flush(&driver.guests).await;
            let pause = round.unwrap_or_else(|error| {
                tracing::debug!(error = chain(&error), "cannot schedule the backup jobs; will retry");
                RETRY_DELAY
            });
            let has_jobs = driver.has_jobs;
            let guest_changed = async {
                let _ = changes.recv().await;
                tokio::time::sleep(DEBOUNCE).await;
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = driver.backup_ended() => {}
                _ = files.next() => {}
                () = guest_changed, if has_jobs => {}
            }
        }
    };
    ended.run_until_cancelled(rounds).await;
}

fn new_scheduler(guests: &Guests) -> Scheduler {
    Scheduler::new(&guests.node, TimeZone::system(), Timestamp::now().as_second())
}

impl Driver {
    /// Brings the records up to date, starts the next backup if `may_start`, and returns the pause until the next round.
    async fn round(&mut self, may_start: bool) -> Result<Duration, Error> {
        let guests = self.guests.clone();
        if !guests.store.is_writable().await {
            // Without quorum, this node cannot tell for how long another one has been offline.
            self.scheduler = new_scheduler(&guests);
            return Ok(RETRY_DELAY);
        }
        self.records.refresh(&guests).await?;
        // The ending of an active run can bring in a record.
        let view = if self.records.is_empty() && self.active.is_none() {
            View::read_without_records(&guests).await?
        } else {
            View::read(&guests).await?
        };
        let jobs = view.enabled_jobs(&self.records);
        // The run of a job that was removed may still be in progress.
        self.has_jobs = !(jobs.is_empty() && self.records.is_empty());
        // The store is writable without quorumd only on a standalone node.
        let nodes = match if self.has_jobs { guests.cluster_nodes().await } else { Ok(Default::default()) } {
            // All other nodes would count as offline, and their runs as missed.
            Err(error) if guests.root.corosync_conf().exists() => return Err(error.into()),
            nodes => nodes.unwrap_or_default(),
        };
        let online: BTreeSet<String> =
            nodes.into_iter().filter_map(|(node, is_online)| is_online.then_some(node)).collect();
        self.scheduler.set_zone(TimeZone::system());
        self.scheduler.observe(Timestamp::now().as_second(), jobs, &online);
        self.reporter.note_problems(&view, online.first().is_none_or(|first| *first == guests.node));

        let mut is_settled = self.record_ending().await?;
        is_settled &= self.review(&view).await?;
        if self.active.is_none() && self.closing.is_none() {
            self.close_next(&view);
        }
        if may_start && self.active.is_none() && self.closing.is_none() {
            is_settled &= self.start_next(&view).await?;
        }
        guests.job_metrics.set(&view, &self.records);

        let next = self.scheduler.next_deadline(self.records.of(&view));
        let until = |time: i64| {
            Duration::from_millis(
                (time.saturating_mul(1000) - Timestamp::now().as_millisecond()).max(0).unsigned_abs(),
            )
        };
        Ok(next.map_or(INTERVAL, until).min(if is_settled { INTERVAL } else { RETRY_DELAY }))
    }

    /// Returns when the running backup or hook script ends. Cancel-safe.
    async fn backup_ended(&mut self) {
        if let Some(closing) = &mut self.closing {
            let _ = closing.await;
            self.closing = None;
            return;
        }
        let Some(Active::Running(id, task)) = &mut self.active else { return std::future::pending().await };
        let ending = task.await.unwrap_or_else(|error| Ending::Failed(format!("internal error: {error}")));
        self.active = Some(Active::Ended(id.clone(), ending));
    }

    /// Records the ending of this node's run. Like the next two, it returns `false` if another node has changed a record first.
    async fn record_ending(&mut self) -> Result<bool, Error> {
        let Some(Active::Ended(id, ending)) = &self.active else { return Ok(true) };
        let (id, ending) = (id.clone(), ending.clone());
        // A claim whose outcome is unknown may not have reached the replica yet.
        if let Some(record) = self.records.read_latest(&self.guests, id.vmid).await? {
            let update = self.scheduler.finish(&record, &id, ending, Timestamp::now().as_second());
            if !self.commit(id.vmid, update).await? {
                return Ok(false);
            }
        }
        self.active = None;
        Ok(true)
    }

    async fn review(&mut self, view: &View) -> Result<bool, Error> {
        let active = self.active.as_ref().map(|(Active::Running(id, _) | Active::Ended(id, _))| id);
        let reviewed = self
            .records
            .of(view)
            .filter_map(|(guest, record)| Some((guest.vmid, self.scheduler.review(guest, record, active)?)));
        let destroyed = self
            .records
            .orphans(view)
            .map(|vmid| (vmid, Update { record: Default::default(), reports: Vec::new() }));
        let updates: Vec<(Vmid, Update)> = reviewed.chain(destroyed).collect();
        let mut is_settled = true;
        for (vmid, update) in updates {
            is_settled &= self.commit(vmid, update).await?;
        }
        Ok(is_settled)
    }

    /// Ends an open job for which no guest of this node is queued.
    fn close_next(&mut self, view: &View) {
        let is_over = |(job, event): &(String, i64)| {
            let own = self.records.of(view).filter(|(guest, _)| guest.node == self.guests.node);
            let mut runs = own.filter_map(|(_, record)| record.jobs.get(job)?.run.as_ref());
            self.scheduler.job(job).is_none() || !runs.any(|run| run.event == *event)
        };
        let over = self.open.lock().extract_if(.., |key, _| is_over(key)).next();
        self.closing =
            over.map(|((job, _), plan)| tokio::spawn(attempt::close(self.guests.clone(), job, plan)));
    }

    async fn start_next(&mut self, view: &View) -> Result<bool, Error> {
        let Some(id) = self.scheduler.next_run(self.records.of(view)) else { return Ok(true) };
        let job = view.definitions.iter().flatten().find(|job| job.id == id.job);
        let (Some(job), Some(record)) = (job, self.records.get(id.vmid)) else {
            return Ok(true);
        };
        let (settings, claimed) = (job.settings.clone(), self.scheduler.claim(record, &id));
        match self.records.write(&self.guests, id.vmid, claimed).await {
            Ok(true) => {
                tracing::info!(job = id.job, vmid = id.vmid.get(), "starting a scheduled backup");
                let attempt = attempt::run(self.guests.clone(), id.clone(), settings, self.open.clone());
                self.active = Some(Active::Running(id, tokio::spawn(attempt)));
                Ok(true)
            }
            Ok(false) => Ok(false),
            Err(error) => {
                // The claim may have been committed all the same; this puts the run back into the queue.
                self.active = Some(Active::Ended(id, Ending::Blocked(chain(&error))));
                Err(error)
            }
        }
    }

    async fn commit(&mut self, vmid: Vmid, update: Update) -> Result<bool, Error> {
        let is_written = self.records.write(&self.guests, vmid, update.record).await?;
        if is_written {
            self.reporter.note_outcomes(&self.guests.job_metrics, vmid, update.reports);
        }
        Ok(is_written)
    }
}
