//! The store thread, which writes batches and serves reads in order.
//!
//! A sync can block indefinitely, so it never runs on the event loop. Operations that arrive meanwhile form the next batch.

use std::{path::PathBuf, sync::Arc, thread::JoinHandle};

use bytes::Bytes;
use config_store_core::{Batch, BatchId};
use tokio::sync::mpsc;

use crate::{
    archive::{self, ArchiveReason},
    error::Error,
    rocks::{Store, StoreError},
    scrub::{self, Scrubber},
};

/// An event from the store thread.
pub(crate) enum Report {
    /// The result of a batch.
    Written(BatchId, Result<(), StoreError>),
    /// A scrub found corruption.
    Damaged(String),
    /// A new store is in use; the damaged one is archived at this path.
    Rewritten { archived: PathBuf, conflict_entries: u64 },
    /// The store is closed, and the thread has ended.
    Closed(Error),
}

/// A request to the store thread.
enum Job {
    Write(Batch),
    Read(Box<dyn FnOnce(&Store) + Send>),
    Scrub,
    Rewrite(Batch, Vec<Bytes>),
}

/// The thread's handle. Dropping it waits until the queued batches are written and the store is closed, because RocksDB's
/// background threads may abort a process that exits with an open store.
pub(crate) struct StoreThread {
    jobs: mpsc::UnboundedSender<Job>,
    thread: Option<JoinHandle<()>>,
}

impl StoreThread {
    /// Starts a thread for an open store; completions go to `reports`.
    pub(crate) fn start(store: Store, reports: mpsc::UnboundedSender<Report>) -> Result<Self, Error> {
        // Bounded in practice: the replica has one batch in flight, and each reader waits for its result.
        let (jobs, queue) = mpsc::unbounded_channel::<Job>();
        let thread = std::thread::Builder::new()
            .name("store".to_owned())
            .spawn(move || {
                if let Err(error) = work(store, queue, &reports) {
                    let _ = reports.send(Report::Closed(error));
                }
            })
            .map_err(Error::Thread)?;
        Ok(Self { jobs, thread: Some(thread) })
    }

    /// A placeholder while the store is closed; it discards all jobs.
    pub(crate) fn ended() -> Self {
        let (jobs, _) = mpsc::unbounded_channel();
        Self { jobs, thread: None }
    }

    pub(crate) fn write(&self, batch: Batch) {
        // The thread ends only with this handle.
        let _ = self.jobs.send(Job::Write(batch));
    }

    /// Runs `read` between two batches. While the store is closed, it is dropped instead.
    pub(crate) fn read(&self, read: impl FnOnce(&Store) + Send + 'static) {
        let _ = self.jobs.send(Job::Read(Box::new(read)));
    }

    /// Starts a scrub now.
    pub(crate) fn scrub(&self) {
        let _ = self.jobs.send(Job::Scrub);
    }

    /// Replaces the store between two batches: see [`Store::rewrite`].
    pub(crate) fn rewrite(&self, full_batch: Batch, contents: Vec<Bytes>) {
        let _ = self.jobs.send(Job::Rewrite(full_batch, contents));
    }

    /// Waits until everything is written and the store is closed, without blocking the caller's thread.
    pub(crate) async fn close(self) {
        let _ = tokio::task::spawn_blocking(move || drop(self)).await;
    }
}

impl Drop for StoreThread {
    fn drop(&mut self) {
        // Closing the queue stops the thread.
        self.jobs = mpsc::unbounded_channel().0;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn work(
    store: Store,
    mut queue: mpsc::UnboundedReceiver<Job>,
    reports: &mpsc::UnboundedSender<Report>,
) -> Result<(), Error> {
    let with_scrubber = |store: Store| {
        let (store, reports) = (Arc::new(store), reports.clone());
        let on_damage = move |damage| drop(reports.send(Report::Damaged(damage)));
        Scrubber::start(Arc::clone(&store), on_damage).map(|scrubber| (store, scrubber))
    };
    let (mut store, mut scrubber) = with_scrubber(store)?;
    while let Some(job) = queue.blocking_recv() {
        match job {
            Job::Read(read) => read(&store),
            Job::Write(batch) => drop(reports.send(Report::Written(batch.id, store.write(&batch)))),
            Job::Scrub => scrubber.wake(),
            Job::Rewrite(full_batch, contents) => match scrub::write_staged(&store, full_batch, contents) {
                Ok(staging_path) => {
                    let path = store.path().to_owned();
                    drop((scrubber, store));
                    scrub::exchange(&path, &staging_path)?;
                    let archived = archive::archive_store(&staging_path, ArchiveReason::Damaged)?;
                    (store, scrubber) = with_scrubber(Store::open(&path)?)?;
                    let _ = reports
                        .send(Report::Rewritten { archived, conflict_entries: store.conflict_entries()? });
                }
                Err(error) => {
                    let error = quorate_daemon::telemetry::chain(&error);
                    tracing::error!(error, "cannot rewrite the store: the corrupt one stays in use");
                }
            },
        }
    }
    Ok(())
}
