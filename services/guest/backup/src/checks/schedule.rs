//! Starts the checks that are due, in each round of the jobs' scheduler. A node runs one at a time, beside its backups.
//!
//! The node that first claims a shared storage checks it. Another one continues with the remaining repositories if that node fails
//! or goes offline. A missed check is made up for.

use std::{collections::BTreeMap, sync::Arc};

use guestd_registry::{Error, Registry, task::ProgressSink};
use jiff::{Timestamp, tz::TimeZone};
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    jobs::{calendar::CalendarEvent, events::next_after},
    storage::{Storage, StorageConfig, StorageKind},
};
use quorate_task::{ROOT, Spec};
use tokio::task::JoinHandle;

use super::{
    Run, TASK,
    record::{Record, directory, excerpt},
    require_intact,
};

/// The seconds after which a node repeats a check that has failed, unless the next one is due earlier.
const RETRY_DELAY: i64 = 3600;

/// This node's part in the scheduled checks.
#[derive(Default)]
pub struct Schedule {
    /// The storage that is being checked. The task returns whether it has read everything.
    running: Option<(String, JoinHandle<bool>)>,
    /// The time of each storage's last failure on this node.
    failed: BTreeMap<String, i64>,
}

fn now() -> i64 {
    Timestamp::now().as_second()
}

fn next(schedule: &CalendarEvent, time: i64) -> i64 {
    next_after(schedule, time, &TimeZone::system()).unwrap_or(i64::MAX)
}

impl Record {
    /// When the next check of all repositories is due.
    fn due(&self, schedule: &CalendarEvent) -> i64 {
        self.since.map_or(i64::MAX, |since| next(schedule, since))
    }

    /// The same, or a time in the past if a check is unfinished.
    fn wanted(&self, schedule: &CalendarEvent) -> i64 {
        if self.pending.is_empty() && self.node.is_none() { self.due(schedule) } else { 0 }
    }
}

impl Schedule {
    /// Starts a check if one is due, and returns the Unix time of the next. It needs quorum.
    pub async fn round(&mut self, registry: &Arc<Registry>) -> Option<i64> {
        let next = self.start_next(registry).await;
        next.inspect_err(|error| {
            tracing::warn!(error = chain(error), "cannot schedule the checks of backups")
        })
        .ok()?
    }

    /// Returns when the running check ends, and never if there is none. Cancel-safe.
    pub async fn ended(&mut self) {
        let Some((storage, task)) = &mut self.running else { return std::future::pending().await };
        if task.await.unwrap_or(false) {
            self.failed.remove(storage.as_str());
        } else {
            self.failed.insert(storage.clone(), now());
        }
        self.running = None;
    }

    async fn start_next(&mut self, registry: &Arc<Registry>) -> Result<Option<i64>, Error> {
        let (storages, mut deadlines) = (remove_orphans(registry).await?, Vec::new());
        self.failed.retain(|name, _| storages.get(name).is_some());
        for storage in storages.all() {
            if storage.kind() != StorageKind::Restic || !storage.is_for(&registry.node) {
                continue;
            }
            let Some(schedule) = storage.check_schedule() else { continue };
            let path = Record::path_on(storage, &registry.node);
            // The findings report a record that cannot be read.
            let Ok(mut record) = Record::read(registry, &path).await else { continue };
            // A clock that was far ahead must not postpone all checks.
            if record.since.is_none_or(|since| since > now() + RETRY_DELAY) {
                record.since = Some(now());
                Record::update(registry, &path, |latest| latest.since = record.since).await?;
            }
            let retry =
                self.failed.get(&storage.name).map(|time| next(&schedule, *time).min(time + RETRY_DELAY));
            let time = record.wanted(&schedule).max(retry.unwrap_or(0));
            if time > now() {
                deadlines.push(time);
            } else if self.running.is_none() && claim(registry, storage, &path, record).await? {
                let check = run(registry.clone(), storage.name.clone(), path, schedule);
                self.running = Some((storage.name.clone(), tokio::spawn(check)));
            }
        }
        Ok(deadlines.into_iter().min())
    }
}

/// Deletes the records of removed storages, and returns the present ones.
async fn remove_orphans(registry: &Registry) -> Result<StorageConfig, Error> {
    // In this order, the storage of each listed record is known.
    let records = registry.store.list(&directory()).await?;
    let storages = registry.storages.storage_config().await?;
    for entry in records {
        if Record::storage_of(&entry.path).is_some_and(|name| storages.get(name).is_none()) {
            // Another node may be faster, and the next round tries again.
            let _ = registry.store.delete(&entry.path, Some(entry.version)).await;
        }
    }
    Ok(storages)
}

/// Takes the check, unless another node runs it or has changed its record.
async fn claim(registry: &Registry, storage: &Storage, path: &str, seen: Record) -> Result<bool, Error> {
    if let Some(other) = seen.node.as_ref().filter(|node| **node != registry.node && storage.is_for(node))
        && registry.cluster_nodes().await?.get(other) == Some(&true)
    {
        return Ok(false);
    }
    Record::update(registry, path, |record| {
        let is_free = *record == seen;
        if is_free {
            record.node = Some(registry.node.clone());
        }
        is_free
    })
    .await
}

/// Runs a claimed check as a task, and returns whether it has read everything.
async fn run(registry: Arc<Registry>, storage: String, path: String, schedule: CalendarEvent) -> bool {
    let recorded = registry.recorder.begin(Spec::new(TASK, &storage), ROOT).await;
    let result = recorded.scope(Box::pin(read_pending(&registry, &storage, &schedule))).await;
    // A cancelled check is skipped, or the next node would continue it at once.
    let is_cancelled = recorded.cancellation().is_cancelled();
    let failure = result.as_ref().err().filter(|_| !is_cancelled).map(|error| excerpt(&chain(error)));
    let released = Record::update(&registry, &path, |record| {
        if record.node.take_if(|node| *node == registry.node).is_none() {
            return;
        }
        record.failure.clone_from(&failure);
        if failure.is_none() {
            record.pending.clear();
            record.since = Some(now());
        }
    });
    let is_complete = released.await.is_ok() && failure.is_none();
    match result.and_then(|damaged| require_intact(&storage, &damaged)) {
        Ok(()) => recorded.finish(Ok(())).await,
        Err(error) => drop(recorded.fail(error.into()).await),
    }
    is_complete
}

/// Reads all repositories if that is due, and otherwise the rest of an unfinished check. Returns the damaged ones.
async fn read_pending(
    registry: &Registry,
    storage: &str,
    schedule: &CalendarEvent,
) -> Result<Vec<String>, Error> {
    let progress = ProgressSink::new(|_| ());
    let run = Run::open(registry, storage, &progress).await?;
    let all = run.list().await?;
    let pending = Record::update(registry, &run.path, |record| {
        if record.due(schedule) <= now() {
            record.pending.clone_from(&all);
            record.since = Some(now());
        }
        record.pending.clone()
    })
    .await?;
    run.read_all(&pending, true).await
}
