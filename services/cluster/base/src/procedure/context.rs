//! The shared state of one procedure: its journal record, its events and its cancellation.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use prost_types::Any;
use quorate_proto::cluster::v1::procedure_event::Level;
use quorate_types::Reason;
use serde::Serialize;
use tokio::sync::{Mutex, watch};
use tonic::{Code, metadata::MetadataMap};

use super::journal::{self, End, Event, Journal, Outcome, Record};
use crate::error::{Error, Result};

/// Events kept per procedure.
const EVENTS_MAX: usize = 1000;
/// How long after its last progress an interrupted procedure may resume: enough for a reboot, but not so long that the
/// operator has moved on.
const RESUME_WINDOW: Duration = Duration::from_secs(15 * 60);

/// Returns the identity of the cluster that the node is in now.
#[derive(Clone)]
pub(super) struct ClusterIdentity(pub(super) Arc<dyn Fn() -> Option<String> + Send + Sync>);

impl std::fmt::Debug for ClusterIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0().fmt(f)
    }
}

/// A handle through which a procedure saves its progress, publishes events and learns of cancellation.
#[derive(Debug, Clone)]
pub struct Context(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    id: String,
    user: String,
    journal: Journal,
    cluster: ClusterIdentity,
    record: watch::Sender<Record>,
    /// Orders the writes of the journal file.
    writing: Mutex<()>,
    /// Whether a task is responsible for finishing the procedure.
    claimed: AtomicBool,
    /// Whether the first journal write is still pending.
    starting: AtomicBool,
    /// The response metadata that names its task.
    task: OnceLock<MetadataMap>,
}

impl Context {
    pub(super) fn new(journal: Journal, cluster: ClusterIdentity, record: Record) -> Self {
        Self(Arc::new(Shared {
            id: record.id.clone(),
            user: record.user.clone(),
            journal,
            cluster,
            record: watch::Sender::new(record),
            writing: Mutex::new(()),
            claimed: AtomicBool::new(false),
            starting: AtomicBool::new(false),
            task: OnceLock::new(),
        }))
    }

    /// The procedure's ID.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.0.id
    }

    /// The caller that started the procedure.
    #[must_use]
    pub fn user(&self) -> &str {
        &self.0.user
    }

    /// Whether an earlier run was interrupted.
    #[must_use]
    pub fn is_resumed(&self) -> bool {
        self.record().resumes > 0
    }

    /// Checks that an interrupted procedure is recent, and that the node is still in the same cluster. A resumed procedure
    /// calls this before it changes anything, after any wait.
    ///
    /// # Errors
    /// `PROCEDURE_CANCELLED`.
    pub fn check_resumable(&self) -> Result<()> {
        if !self.is_resumed() {
            return Ok(());
        }
        let cause = if self.record().cluster != (self.0.cluster.0)() {
            "the node has left or joined a cluster since".to_owned()
        } else if Duration::from_micros(journal::now().abs_diff(self.record().last_active)) > RESUME_WINDOW {
            format!("it made no progress for over {} minutes", RESUME_WINDOW.as_secs() / 60)
        } else {
            return Ok(());
        };
        let message = format!(
            "the interrupted procedure was not resumed: {cause}; repeat the command if it is still needed"
        );
        Err(Error::new(Code::Cancelled, Reason::ProcedureCancelled, message))
    }

    /// Waits until [`Self::check_resumable`] fails, and returns its error.
    pub async fn expired(&self) -> Error {
        loop {
            if let Err(error) = self.check_resumable() {
                return error;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Whether a client has requested cancellation.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.record().cancel_requested
    }

    /// Checks that no client has requested cancellation.
    ///
    /// # Errors
    /// `PROCEDURE_CANCELLED`.
    pub fn check_not_cancelled(&self) -> Result<()> {
        if self.is_cancelled() { Err(Error::cancelled()) } else { Ok(()) }
    }

    /// Waits until a client requests cancellation.
    pub async fn cancelled(&self) {
        // This handle keeps the sender alive, so the wait cannot fail.
        let _ = self.subscribe().wait_for(|record| record.cancel_requested).await;
    }

    /// Durably saves the value with which the procedure resumes, together with the events so far.
    ///
    /// # Errors
    /// `JOURNAL_FAILED`.
    pub async fn save(&self, state: &(impl Serialize + Sync)) -> Result<()> {
        let state = to_state(state)?;
        self.update(|record| (record.state, record.last_active) = (state, journal::now())).await
    }

    /// The payload that the procedure was started with.
    ///
    /// # Errors
    /// `JOURNAL_FAILED`.
    pub async fn input(&self) -> Result<Bytes> {
        self.0.journal.read_input(self.id()).await
    }

    /// Reports a step.
    pub fn step(&self, message: impl Into<String>) {
        self.event(Level::Step, message, None);
    }

    /// Reports additional information.
    pub fn note(&self, message: impl Into<String>) {
        self.event(Level::Note, message, None);
    }

    /// Reports a problem that does not stop the procedure.
    pub fn warn(&self, message: impl Into<String>) {
        self.event(Level::Warning, message, None);
    }

    /// Publishes an event to all watchers. It becomes durable with the next save.
    pub fn event(&self, level: Level, message: impl Into<String>, detail: Option<Any>) {
        let message = message.into();
        tracing::debug!(procedure = self.id(), "{message}");
        self.0.record.send_modify(|record| {
            // A crash loses events that watchers have already seen. Each run numbers from a higher base, so that no
            // sequence number is used twice.
            let base = u64::from(record.resumes) << 32;
            let sequence = record.events.back().map_or(0, |last| last.sequence).max(base) + 1;
            if record.events.len() >= EVENTS_MAX {
                record.events.pop_front();
            }
            let (time, level, detail) = (journal::now(), level.into(), detail.map(Into::into));
            record.events.push_back(Event { sequence, time, level, message, detail });
        });
    }

    pub(super) fn record(&self) -> watch::Ref<'_, Record> {
        self.0.record.borrow()
    }

    pub(super) fn task(&self) -> &OnceLock<MetadataMap> {
        &self.0.task
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Record> {
        self.0.record.subscribe()
    }

    pub(super) fn is_running(&self) -> bool {
        self.record().end.is_none()
    }

    pub(super) fn is_starting(&self) -> bool {
        self.0.starting.load(Ordering::SeqCst)
    }

    pub(super) fn set_starting(&self, starting: bool) {
        self.0.starting.store(starting, Ordering::SeqCst);
    }

    /// Takes responsibility for finishing the procedure; false if another task already has it.
    pub(super) fn claim(&self) -> bool {
        !self.0.claimed.swap(true, Ordering::SeqCst)
    }

    /// Changes the record and writes it to the journal.
    pub(super) async fn update(&self, change: impl FnOnce(&mut Record)) -> Result<()> {
        self.0.record.send_modify(change);
        // The write runs in a task of its own, because it must hold the lock until it completes, even if the caller is dropped.
        let this = self.clone();
        let write = tokio::spawn(async move {
            let _writing = this.0.writing.lock().await;
            let record = this.record().clone();
            this.0.journal.write(&record).await
        });
        write.await.unwrap_or_else(|error| Err(journal::failed(format!("journal write aborted: {error}"))))
    }

    /// Records the outcome. Watchers see it only after the journal has it, so a reported failure is not resumed later.
    pub(super) async fn finish(&self, result: Result<Any>) {
        let outcome = match result {
            Ok(result) => Outcome::Succeeded(result.into()),
            Err(error) => Outcome::Failed(error.into()),
        };
        let _writing = self.0.writing.lock().await;
        let mut record = self.record().clone();
        record.end = Some(End { time: journal::now(), outcome });
        record.state = serde_json::Value::Null;
        let journal = &self.0.journal;
        let mut recorded = journal.write(&record).await;
        if let Err(error) = &recorded {
            tracing::error!(procedure = self.id(), error = error.message(), "cannot record the outcome");
            // The file still says that the procedure is running. Deleting it works on a full disk too.
            recorded = journal.remove(self.id()).await;
        }
        if let Err(error) = recorded.and(journal.remove_input(self.id()).await) {
            tracing::error!(procedure = self.id(), error = error.message(), "cannot clean up the journal");
        }
        self.0.record.send_replace(record);
    }
}

pub(super) fn to_state(state: &impl Serialize) -> Result<serde_json::Value> {
    serde_json::to_value(state)
        .map_err(|error| journal::failed(format!("cannot serialize a procedure: {error}")))
}
