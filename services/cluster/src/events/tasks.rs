//! Reports the tasks of this node that ask for a notification: requested backups and rolling updates.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::SystemTime,
};

use events_core::{
    TICK,
    results::{self, Task},
};
use quorate_daemon::{clock, tick};
use quorate_proto::task::v1::TaskOutcome;
use quorate_task::{Record, Store};
use quorate_types::Reason;

use super::stored::{Results, Stored};
use crate::LocalNode;

/// The lines of a task's log that a message includes.
const LOG_LINES: usize = 100;
/// Without a state file, a task that ended more seconds ago counts as reported.
const RECENT: u64 = 600;

/// The task directory, by task name.
#[derive(Default)]
struct Index {
    results: Results,
    /// The tasks that need not be read again.
    examined: BTreeSet<String>,
    pending: BTreeMap<String, Task>,
    /// The directory's time at the last two scans. One more scan finds a change within the resolution of that time.
    modified: [Option<SystemTime>; 2],
    /// Tasks that ended before this Unix time count as reported.
    horizon: u64,
}

pub(super) async fn run(node: &LocalNode) {
    let mut stored = Stored::<Results>::open(node, "tasks.json");
    let mut index = match stored.value.clone() {
        Some(results) => Index { results, ..Index::default() },
        None => Index { horizon: clock::now().saturating_sub(RECENT), ..Index::default() },
    };
    loop {
        let store = Store::new(&node.root);
        let scan = tokio::task::spawn_blocking(move || {
            if let Err(error) = index.scan(&store) {
                tracing::debug!(%error, "cannot list the tasks; will retry");
            }
            index
        });
        let Ok(scanned) = scan.await else { return };
        index = scanned;
        let backups = index.pending.values_mut().filter(|task| task.kind == "vzdump");
        let backups = backups.map(|task| &mut task.settings).collect();
        super::add_defaults(node, backups).await;
        for report in results::of_tasks(node.name.as_str(), index.pending.values(), clock::now()) {
            if let Some(message) = report.message {
                super::send(node, message).await;
            }
            let covered = index.pending.iter().filter(|(_, task)| report.covers.contains(&task.upid));
            index.results.reported.extend(covered.map(|(name, _)| name.clone()));
        }
        index.pending.retain(|name, _| !index.results.reported.contains(name));
        stored.set(&index.results).await;
        tick(TICK).await;
    }
}

impl Index {
    /// Reads the new tasks, if one has ended or a result waits for its series.
    fn scan(&mut self, store: &Store) -> io::Result<()> {
        let modified = store.finished_modified();
        if self.modified == [modified; 2] && self.pending.values().all(|task| task.ended.is_none()) {
            return Ok(());
        }
        let names = store.names()?;
        self.modified = [self.modified[1], modified];
        self.results.reported.retain(|name| names.contains(name));
        self.examined.retain(|name| names.contains(name));
        self.pending.retain(|name, _| names.contains(name));
        for name in &(&names - &self.examined) - &self.results.reported {
            let Ok(Some(record)) = store.read(&name) else { continue };
            let task = convert(store, &record);
            if task.as_ref().is_none_or(|task| task.ended.is_some()) {
                self.examined.insert(name.clone());
            }
            match task {
                Some(Task { ended: Some(ended), .. }) if ended < self.horizon => {
                    _ = self.results.reported.insert(name)
                }
                Some(task) => _ = self.pending.insert(name, task),
                None => {}
            }
        }
        self.horizon = 0;
        Ok(())
    }
}

fn convert(store: &Store, record: &Record) -> Option<Task> {
    let (settings, task) = (record.notify.clone()?, record.to_api());
    let log = task.end_time.and_then(|_| store.log(record).ok()).unwrap_or_default();
    Some(Task {
        upid: task.upid,
        kind: task.r#type,
        guest: task.id,
        user: task.user,
        settings,
        ended: task.end_time.map(|time| time.seconds.unsigned_abs()),
        failed: record.outcome() == TaskOutcome::Error,
        cancelled: Reason::TaskCancelled.is(&task.error_reason),
        status: task.exit_status,
        // The output of a hook script or an update command may contain credentials.
        log: quorate_system::report::scrub(&log[log.len().saturating_sub(LOG_LINES)..].join("\n")),
    })
}
