//! The task of a rolling update. It only mirrors the record, so the update continues while the task's node is down.

use std::{fs, time::Duration};

use quorate_daemon::{AtomicWrite, status};
use quorate_task::{Spec, Task};
use quorate_types::Reason;
use tonic::{Code, Status};
use update_core::{LineKind, Record, Request, State};

use super::Updates;

/// The task type.
pub(super) const TYPE: &str = "clusterupdate";
/// Holds the UPID and the sequence number of the last line in its log, for a restart.
const POSITION: &str = "logged";
const INTERVAL: Duration = Duration::from_millis(500);

impl Updates {
    /// Begins a task for the update with this ID.
    pub(super) async fn begin(&self, id: &str, user: &str) -> Task {
        let notify = Some(Default::default());
        self.recorder.begin(Spec { resume_key: id.to_owned(), notify, ..Spec::new(TYPE, "") }, user).await
    }

    /// Copies the lines after `logged` into the task's log, until the update ends or fails. `None` continues after a restart.
    pub(super) fn mirror(&self, task: Task, logged: Option<u64>) {
        let updates = self.clone();
        tokio::spawn(async move {
            let shutdown = &updates.node.shutdown;
            if let Some(result) = shutdown.run_until_cancelled(updates.follow(&task, logged)).await {
                task.finish(result.as_ref().copied()).await;
            }
        });
    }

    async fn follow(&self, task: &Task, logged: Option<u64>) -> Result<(), Status> {
        let (upid, path) = (task.upid().to_string(), self.jobs.directory().join(POSITION));
        let stored = || fs::read_to_string(&path).ok()?.strip_prefix(&upid)?.parse().ok();
        let mut logged = logged.or_else(stored).unwrap_or(0);
        let interrupted = |message: &str| status::plain(Code::Aborted, Reason::TaskInterrupted, message);
        let cancellation = task.cancellation();
        loop {
            match self.latest().await {
                Ok(Some((record, _))) if record.task == upid => {
                    if record.last_sequence() > logged {
                        copy(&record, logged, task);
                        logged = record.last_sequence();
                        // Losing it only repeats lines.
                        let _ = AtomicWrite::new()
                            .no_sync()
                            .create_parents()
                            .write(&path, format!("{upid}{logged}"));
                    }
                    match record.state {
                        State::Succeeded => return Ok(()),
                        State::Cancelled => return Err(quorate_task::cancelled()),
                        State::Failed => {
                            return Err(status::plain(Code::Aborted, Reason::UpdateFailed, record.failure));
                        }
                        State::Running | State::Pausing | State::Paused if cancellation.is_cancelled() => {
                            // Repeated until the record shows it.
                            let _ = self.request(Request::Cancel, "a stop of its task").await;
                        }
                        _ => {}
                    }
                }
                Ok(Some((record, _))) if record.id == task.resume_key() => {
                    let message =
                        format!("the rolling update failed, and was resumed as task {}", record.task);
                    return Err(status::plain(Code::Aborted, Reason::UpdateFailed, message));
                }
                Ok(_) => return Err(interrupted("the state of this rolling update was replaced or deleted")),
                Err(error) if super::is_unusable(&error) => return Err(error.into()),
                Err(_) => {}
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

fn copy(record: &Record, mut logged: u64, task: &Task) {
    for line in &record.log[record.log.partition_point(|line| line.sequence <= logged)..] {
        if line.sequence > logged + 1 {
            task.log(&format!(
                "({} lines were dropped before this node could log them)",
                line.sequence - logged - 1
            ));
        }
        logged = line.sequence;
        if line.kind == LineKind::Warning {
            task.warn(&line.text);
        } else {
            task.log(&line.text);
        }
    }
}
