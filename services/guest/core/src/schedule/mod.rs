//! The scheduler of backup and snapshot jobs.
//!
//! Every node runs one. They share nothing but each guest's [`Record`], which they change by compare-and-swap:
//!
//! ```text
//!            owner            owner             that node
//! event due ------> queued ----------> running -----------> succeeded, failed
//!     |               |  ^                | |
//!     |               |  +----------------+ | its guestd restarts, or the node is offline
//!     |               |    guest locked     +--------------> failed
//!     +---------------+------------------------------------> missed
//!       any node, after GRACE
//! ```
//!
//! A queued run follows its guest to another node, and a started one is never started again. Only the owner consumes an event.
//! The other nodes only report, so a wrong clock on one of them cannot suppress a backup. All times are Unix seconds.
//!
//! The driver reads the records *before* the jobs and the guests, and calls [`Scheduler::observe`], then
//! [`Scheduler::review`] for each guest, then [`Scheduler::next_run`].

pub mod snapshots;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use jiff::tz::TimeZone;
use quorate_formats::{
    jobs::{
        Definition, Job, Kind, Selection,
        record::{JobState, Outcome, Record, Run, RunResult},
    },
    users::UserConfig,
};
use quorate_types::Vmid;

pub use quorate_formats::jobs::events::next_after;

/// How late a run may be queued, and how long a node may be offline before its runs are given up. It covers a restart of guestd
/// and an HA recovery.
pub const GRACE: i64 = 300;
/// The time that owners have to adopt changed jobs, before other nodes do it for them.
const SETTLE: i64 = 60;
/// The bounds of the interval between attempts on a locked guest.
const RETRY: (i64, i64) = (2, 60);

/// The enabled jobs by ID; `None` for an invalid one, whose state is kept as it is.
pub type Jobs = BTreeMap<String, Option<Job>>;

/// The scheduler of one node.
#[derive(Debug)]
pub struct Scheduler {
    node: String,
    zone: TimeZone,
    now: i64,
    /// A guest that is new to a job gets the events after this time: that of the previous observation, or of the job's change.
    baseline: i64,
    jobs: Jobs,
    jobs_changed: i64,
    started: i64,
    last_online: BTreeMap<String, i64>,
}

/// A guest and the node that owns it.
#[derive(Debug, Clone, Copy)]
pub struct Guest<'a> {
    /// The guest.
    pub vmid: Vmid,
    /// Its owner.
    pub node: &'a str,
}

/// One run of a job for one guest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunId {
    /// Its scheduled time.
    pub event: i64,
    /// The job.
    pub job: String,
    /// The guest.
    pub vmid: Vmid,
}

/// How an attempt ended. Each variant has the archive, the snapshot or the cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    /// The archive is complete.
    Succeeded(String),
    /// The backup failed.
    Failed(String),
    /// It did not begin, because the guest is locked or has migrated.
    Blocked(String),
}

/// A change of a guest's record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Update {
    /// The new record; delete the file if it has no jobs.
    pub record: Record,
    /// The job IDs and outcomes to log once the record is written.
    pub reports: Vec<(String, Outcome)>,
}

/// The job of a definition, with the guests of its pool listed.
///
/// # Errors
/// Why it cannot run.
pub fn resolve(definition: &Definition, users: &UserConfig) -> Result<Job, String> {
    let mut job = definition.job.clone()?;
    if let Selection::Pool(name) = &job.selection {
        let members = users.pool(name).ok_or_else(|| format!("pool '{name}' does not exist in user.cfg"))?;
        let parse = |vmid: &String| {
            vmid.parse::<Vmid>().map_err(|_| format!("pool '{name}' has an invalid VMID '{vmid}'"))
        };
        job.selection = Selection::Listed(members.iter().map(parse).collect::<Result<_, _>>()?);
    }
    Ok(job)
}

/// Whether a [resolved](resolve) job covers a guest.
#[must_use]
pub fn selects(job: &Job, guest: Guest<'_>) -> bool {
    let is_listed = match &job.selection {
        Selection::Listed(vmids) => vmids.contains(&guest.vmid),
        Selection::AllExcept(vmids) => !vmids.contains(&guest.vmid),
        Selection::Pool(_) => false,
    };
    is_listed && job.node.as_ref().is_none_or(|node| node == guest.node)
}

impl Scheduler {
    /// A scheduler that starts at `now`, with `zone` as its local time.
    #[must_use]
    pub fn new(node: &str, zone: TimeZone, now: i64) -> Self {
        let (node, jobs, last_online) = (node.to_owned(), Jobs::new(), BTreeMap::new());
        Self { node, zone, now, baseline: now, jobs, jobs_changed: now, started: now, last_online }
    }

    /// Follows a change of the host's time zone.
    pub fn set_zone(&mut self, zone: TimeZone) {
        self.zone = zone;
    }

    /// Advances to `now`, with the current jobs and the nodes that are online.
    pub fn observe(&mut self, now: i64, jobs: Jobs, online: &BTreeSet<String>) {
        if jobs != self.jobs {
            (self.jobs, self.jobs_changed) = (jobs, now);
        }
        self.baseline = self.now.max(self.jobs_changed).clamp(now - GRACE, now);
        self.now = now;
        self.last_online.extend(online.iter().chain([&self.node]).map(|node| (node.clone(), now)));
    }

    /// The enabled, valid job with this ID.
    #[must_use]
    pub fn job(&self, id: &str) -> Option<&Job> {
        self.jobs.get(id)?.as_ref()
    }

    /// Queues a guest's due runs, and reports its missed and interrupted ones. `active` is the run that this node has claimed and
    /// not yet [finished](Self::finish).
    #[must_use]
    pub fn review(&self, guest: Guest<'_>, record: &Record, active: Option<&RunId>) -> Option<Update> {
        let mut update = Update { record: record.clone(), reports: Vec::new() };
        let may_adopt = guest.node == self.node || self.now - self.jobs_changed >= SETTLE;
        let ids: BTreeSet<&String> = record.jobs.keys().chain(self.jobs.keys()).collect();
        for id in ids {
            let mut state = update.record.jobs.remove(id);
            let mut outcomes: Vec<Outcome> = Vec::new();
            if let Some(state) = &mut state {
                let is_active = active.is_some_and(|run| (run.vmid, &run.job) == (guest.vmid, id));
                let kind = self.job(id).map_or(Kind::Backup, Job::kind);
                outcomes.extend(self.end_interrupted(kind, state, is_active));
            }
            match self.jobs.get(id) {
                Some(None) => {}
                Some(Some(job)) if selects(job, guest) => {
                    if may_adopt {
                        self.adopt(job, state.get_or_insert_default());
                    }
                    if let Some(state) = state.as_mut().filter(|state| state.schedule == job.schedule_text) {
                        outcomes.extend(self.report_missed(job, guest, state));
                        outcomes.extend(self.queue(job, guest, state));
                    }
                }
                _ => state = state.filter(|state| !may_adopt || running_on(state).is_some()),
            }
            if let Some(mut state) = state {
                state.last = outcomes.last().cloned().or(state.last);
                update.record.jobs.insert(id.clone(), state);
            }
            update.reports.extend(outcomes.into_iter().map(|outcome| (id.clone(), outcome)));
        }
        (update.record != *record).then_some(update)
    }

    /// Starts following a new or changed schedule.
    fn adopt(&self, job: &Job, state: &mut JobState) {
        if state.schedule != job.schedule_text {
            state.schedule.clone_from(&job.schedule_text);
            (state.due, state.reported) = (self.next(job, self.baseline), 0);
        }
    }

    /// Ends a run that its node can no longer finish.
    fn end_interrupted(&self, kind: Kind, state: &mut JobState, is_active: bool) -> Option<Outcome> {
        let node = running_on(state)?.to_owned();
        let detail = if node == self.node && !is_active {
            format!("guestd stopped during the {kind}")
        } else if self.is_lost(&node) {
            format!("the node went offline during the {kind}")
        } else {
            return None;
        };
        let event = state.run.take()?.event;
        Some(Outcome { event, result: RunResult::Failed, node, detail })
    }

    /// Reports the queued run of an offline owner, or else the events that are too old to be queued, as one outcome.
    fn report_missed(&self, job: &Job, guest: Guest<'_>, state: &mut JobState) -> Option<Outcome> {
        if self.is_lost(guest.node)
            && let Some(queued) = state.run.take_if(|run| run.node.is_none())
        {
            // It is due again, for `repeat-missed`.
            (state.due, state.reported) = (Some(queued.event), state.reported.max(queued.event));
            let detail = format!("the node went offline before the {} started", job.kind());
            return Some(missed(queued.event, guest, &detail));
        }
        let due = state.due?;
        let event = if due > state.reported { due } else { self.next(job, state.reported)? };
        if event > self.now - GRACE {
            return None;
        }
        state.reported = self.now - GRACE;
        let detail = match &state.run {
            Some(_) => "the previous run had not finished",
            None => "the node was offline, had no quorum, or did not run its scheduler",
        };
        Some(missed(event, guest, detail))
    }

    /// Queues the latest due event of a guest of this node. Earlier ones that are not yet reported are the outcome.
    fn queue(&self, job: &Job, guest: Guest<'_>, state: &mut JobState) -> Option<Outcome> {
        if guest.node != self.node || state.run.is_some() {
            return None;
        }
        // The clock was set back, or was wrong when `due` was computed. The margin keeps a slow clock from repeating a run.
        if self.next(job, self.now + GRACE).is_some_and(|next| state.due.is_none_or(|due| next < due)) {
            (state.due, state.reported) = (self.next(job, self.now), 0);
        }
        let due = state.due.filter(|due| *due <= self.now)?;
        let first = if due > self.now - GRACE { Some(due) } else { self.next(job, self.now - GRACE) };
        let recent = std::iter::successors(first, |event| self.next(job, *event));
        let mut recent: Vec<i64> = recent.take_while(|event| *event <= self.now).collect();
        let event = recent.pop().or(job.repeats_missed.then_some(due))?;
        let skipped = recent.into_iter().find(|event| *event > state.reported);
        state.run = Some(Run { event, ..Run::default() });
        (state.due, state.reported) = (self.next(job, self.now), 0);
        skipped.map(|event| missed(event, guest, "the next run was already due"))
    }

    /// The oldest run of this kind that this node can start now, among these guests.
    pub fn next_run<'a>(
        &self,
        kind: Kind,
        records: impl IntoIterator<Item = (Guest<'a>, &'a Record)>,
    ) -> Option<RunId> {
        let own = records.into_iter().filter(|(guest, _)| guest.node == self.node);
        let runs = own.flat_map(|(guest, record)| {
            record.jobs.iter().filter_map(move |(id, state)| {
                let run = state.run.as_ref().filter(|run| run.node.is_none() && self.may_retry(run))?;
                self.job(id).filter(|job| job.kind() == kind && selects(job, guest))?;
                Some(RunId { event: run.event, job: id.clone(), vmid: guest.vmid })
            })
        });
        runs.min()
    }

    /// Whether a run's retry time has come, or is implausibly far off.
    fn may_retry(&self, run: &Run) -> bool {
        !(self.now + 1..=self.now + RETRY.1).contains(&run.retry_at)
    }

    /// The record that must be written before a run of [`Self::next_run`] starts.
    #[must_use]
    pub fn claim(&self, record: &Record, id: &RunId) -> Record {
        let mut record = record.clone();
        if let Some(run) = record.jobs.get_mut(&id.job).and_then(|state| state.run.as_mut()) {
            run.node = Some(self.node.clone());
        }
        record
    }

    /// Records how an attempt of this node ended.
    #[must_use]
    pub fn finish(&self, record: &Record, id: &RunId, ending: Ending, now: i64) -> Update {
        let mut update = Update { record: record.clone(), reports: Vec::new() };
        let mut forgotten = JobState::default();
        let state = update.record.jobs.get_mut(&id.job).unwrap_or(&mut forgotten);
        // If this node was cut off for long, another one has already ended the run.
        let run = state.run.take_if(|run| run.event == id.event && run.node.as_ref() == Some(&self.node));
        let (result, detail) = match (ending, run) {
            (Ending::Succeeded(archive), _) => (RunResult::Succeeded, archive),
            (Ending::Failed(cause), _) => (RunResult::Failed, cause),
            (Ending::Blocked(_), None) => return update,
            (Ending::Blocked(cause), Some(run)) => {
                let since = run.blocked_since.unwrap_or(now);
                let minutes = self.job(&id.job).map_or(0, |job| job.lock_wait_minutes);
                if now - since < i64::from(minutes) * 60 {
                    let retry_at = now + ((now - since) / 4).clamp(RETRY.0, RETRY.1);
                    state.run = Some(Run { node: None, blocked_since: Some(since), retry_at, ..run });
                    return update;
                }
                (RunResult::Failed, format!("gave up after {minutes} min (lockwait): {cause}"))
            }
        };
        let outcome = Outcome { event: id.event, result, node: self.node.clone(), detail };
        state.last = Some(outcome.clone());
        if result == RunResult::Succeeded {
            state.last_success = Some(now);
        }
        update.reports.push((id.job.clone(), outcome));
        update
    }

    /// The next time at which one of this node's records needs a review, if nothing else changes.
    pub fn next_deadline<'a>(
        &self,
        records: impl IntoIterator<Item = (Guest<'a>, &'a Record)>,
    ) -> Option<i64> {
        let own = records.into_iter().filter(|(guest, _)| guest.node == self.node);
        let states = own.flat_map(|(_, record)| &record.jobs);
        let times = states.flat_map(|(id, state)| {
            let event = self
                .job(id)
                .and_then(|job| state.due.filter(|due| *due > self.now).or_else(|| self.next(job, self.now)));
            [event, state.run.as_ref().map(|run| run.retry_at)]
        });
        times.flatten().filter(|time| *time > self.now).min()
    }

    fn next(&self, job: &Job, after: i64) -> Option<i64> {
        next_after(&job.schedule, after, &self.zone)
    }

    fn is_lost(&self, node: &str) -> bool {
        self.now - self.last_online.get(node).copied().unwrap_or(self.started) >= GRACE
    }
}

/// A record with a run of a job queued outside its schedule, unless one is queued or in progress.
#[must_use]
pub fn with_extra_run(record: &Record, job: &str, now: i64) -> Record {
    let mut record = record.clone();
    record.jobs.entry(job.to_owned()).or_default().run.get_or_insert(Run { event: now, ..Run::default() });
    record
}

/// The node on which a run is in progress.
fn running_on(state: &JobState) -> Option<&str> {
    state.run.as_ref()?.node.as_deref()
}

fn missed(event: i64, guest: Guest<'_>, detail: &str) -> Outcome {
    Outcome { event, result: RunResult::Missed, node: guest.node.to_owned(), detail: detail.to_owned() }
}
