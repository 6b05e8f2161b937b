//! An operation that copies disks. A guest has at most one, and it can be cancelled.

use std::{collections::btree_map::Entry, sync::Arc, time::Duration};

use quorate_daemon::telemetry::chain;
use quorate_proto::guest::v1::{TaskEvent, TaskProgress, task_event::Event};
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;

use super::{Operation, Steps, settle, space};
use crate::{
    Error,
    task::{ByteCounters, ProgressSink},
};

/// Interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A running task. Dropping it ends the task.
pub struct Task<S: Steps> {
    guests: Arc<S>,
    vmid: Vmid,
    /// Owns its lock and its volumes.
    pub operation: Operation,
    /// The only way to end the task early. It is a child of the recorded task's token, which `TaskService` cancels, and
    /// `CancelTask` finds it by the VMID. Dropping the task also cancels it.
    pub cancelled: CancellationToken,
    /// Receives its messages and progress.
    pub progress: ProgressSink,
    /// Updated by the copy thread.
    pub counters: Arc<ByteCounters>,
}

impl<S: Steps> Task<S> {
    /// Begins a task; [`Error::TaskRunning`] if the guest has one.
    pub fn begin(guests: &Arc<S>, vmid: Vmid, progress: ProgressSink) -> Result<Self, S::Error> {
        let cancelled = quorate_task::cancellation();
        match guests.tasks.running.lock().entry(vmid) {
            Entry::Occupied(_) => return Err(Error::TaskRunning(vmid.get()).into()),
            Entry::Vacant(free) => {
                free.insert(cancelled.clone());
            }
        }
        let operation = guests.volumes.journal.begin(vmid);
        let task =
            Self { guests: guests.clone(), vmid, operation, cancelled, progress, counters: Arc::default() };
        tokio::spawn(report(task.cancelled.child_token(), task.counters.clone(), task.progress.clone()));
        Ok(task)
    }

    /// Cancels the task when `token` is cancelled.
    pub fn cancel_with(&self, token: &CancellationToken) {
        let (token, cancelled) = (token.clone(), self.cancelled.clone());
        tokio::spawn(async move {
            cancelled.run_until_cancelled(token.cancelled()).await;
            cancelled.cancel();
        });
    }

    /// [`super::run`] with the task's operation. The caller learns of the volumes that are left.
    pub fn run<T>(
        &self,
        work: impl Future<Output = Result<T, S::Error>>,
    ) -> impl Future<Output = Result<T, S::Error>> {
        self.run_for(self, work)
    }

    /// Like [`Self::run`], for work that is cancelled through `copier`. That happens before the work fills a storage.
    pub fn run_for<T>(
        &self,
        copier: &Self,
        work: impl Future<Output = Result<T, S::Error>>,
    ) -> impl Future<Output = Result<T, S::Error>> {
        let mut work = Box::pin(work);
        async move {
            let result = tokio::select! {
                result = &mut work => result,
                shortage = space::watch_operation(&self.guests, &self.operation, || copier.counters.progress()) => {
                    copier.cancelled.cancel();
                    work.await.or(Err(shortage.into()))
                }
            };
            let kept = settle(&self.guests, &self.operation, None).await.kept;
            for (volume, error) in kept {
                let message = format!("{volume} could not be deleted: {}", chain(&error));
                self.progress.send(TaskEvent { event: Some(Event::Message(message)) });
            }
            result
        }
    }

    /// Awaits `work`, or drops it and fails with [`Error::Cancelled`] once the task is cancelled.
    pub async fn until_cancelled<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        self.cancelled.run_until_cancelled(work).await.ok_or(Error::Cancelled(self.vmid.get()))
    }

    /// Fails with [`Error::Cancelled`] if the task was cancelled.
    pub fn check_cancelled(&self) -> Result<(), S::Error> {
        if self.cancelled.is_cancelled() { Err(Error::Cancelled(self.vmid.get()).into()) } else { Ok(()) }
    }
}

impl<S: Steps> Drop for Task<S> {
    fn drop(&mut self) {
        self.cancelled.cancel();
        self.guests.tasks.running.lock().remove(&self.vmid);
    }
}

/// Reports progress periodically while it changes.
async fn report(over: CancellationToken, counters: Arc<ByteCounters>, progress: ProgressSink) {
    let mut last = TaskProgress::default();
    while over.run_until_cancelled(tokio::time::sleep(REPORT_INTERVAL)).await.is_some() {
        let now = counters.to_proto();
        if now != last {
            last = now;
            if let Some(task) = &progress.recorded {
                task.progress(now.done_bytes, now.total_bytes);
            }
            progress.send(TaskEvent { event: Some(Event::Progress(now)) });
        }
    }
}
