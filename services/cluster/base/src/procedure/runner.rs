//! Starts, resumes and cancels procedures, and keeps their history.

use std::{
    collections::VecDeque,
    io,
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use prost_types::Any;
use quorate_daemon::caller::as_author;
use quorate_state::Newer;
use quorate_task::Recorder;
use quorate_types::Reason;
use tokio_util::sync::CancellationToken;
use tonic::{Code, metadata::MetadataMap};
use tracing::Instrument as _;

use super::{
    Context, Procedure,
    context::{ClusterIdentity, to_state},
    journal::{self, Journal, Outcome, Record},
};
use crate::error::{Error, Result};

/// Finished procedures that are kept.
pub(super) const HISTORY_MAX: usize = 50;

/// The procedures of this node.
#[derive(Debug, Clone)]
pub struct Runner(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    journal: Journal,
    cluster: ClusterIdentity,
    /// The running and the finished procedures, oldest first.
    procedures: Mutex<Vec<Context>>,
    /// A journal file that this release cannot read. It might hold any lock, so nothing may start.
    newer: Option<Newer>,
    recorder: OnceLock<Recorder>,
    shutdown: CancellationToken,
}

impl Runner {
    /// Loads the journal from `directory`. Interrupted procedures keep their locks and wait for [`Self::resume`].
    /// `shutdown` suspends all procedures until the next start.
    ///
    /// # Errors
    /// If the directory or a file in it cannot be read.
    pub fn open(directory: PathBuf, shutdown: CancellationToken) -> io::Result<Self> {
        Self::open_in_cluster(directory, shutdown, || None)
    }

    /// Like [`Self::open`]. `cluster` returns the identity of the node's current cluster; a procedure does not resume in
    /// another one.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub fn open_in_cluster(
        directory: PathBuf,
        shutdown: CancellationToken,
        cluster: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let cluster = ClusterIdentity(Arc::new(cluster));
        let journal = Journal::new(directory);
        let loaded = journal.load()?;
        let procedures =
            loaded.records.into_iter().map(|record| Context::new(journal.clone(), cluster.clone(), record));
        let procedures = Mutex::new(procedures.collect());
        let (newer, recorder) = (loaded.newer, OnceLock::new());
        Ok(Self(Arc::new(Shared { journal, cluster, procedures, newer, recorder, shutdown })))
    }

    /// Records procedures as tasks from now on, and continues the `recovered` ones. Call it once, before [`Self::resume`].
    pub fn record_tasks(&self, recorder: Recorder, recovered: Vec<quorate_task::Task>) {
        super::tasks::recover(self, self.0.recorder.get_or_init(|| recorder), recovered);
    }

    /// Journals a procedure and runs it in the background. Returns its ID.
    ///
    /// # Errors
    /// `PROCEDURE_RUNNING`, `JOURNAL_FAILED` or `STATE_FORMAT_NEWER`; the procedure has not started.
    pub async fn start<P: Procedure>(&self, procedure: P, env: P::Env, user: String) -> Result<String> {
        self.launch(procedure, env, user, None).await
    }

    /// Like [`Self::start`], with a large or secret payload that is written once and deleted when the procedure finishes.
    ///
    /// # Errors
    /// As for [`Self::start`].
    pub async fn start_with_input<P: Procedure>(
        &self,
        procedure: P,
        env: P::Env,
        user: String,
        input: Bytes,
    ) -> Result<String> {
        self.launch(procedure, env, user, Some(input)).await
    }

    async fn launch<P: Procedure>(
        &self,
        procedure: P,
        env: P::Env,
        user: String,
        input: Option<Bytes>,
    ) -> Result<String> {
        let context = self.register(&procedure, user)?;
        let runner = self.clone();
        // The launch is detached, so that a caller that disconnects now cannot leave the locks held by a procedure that never
        // runs.
        let launched = tokio::spawn(
            async move {
                let journal = &runner.0.journal;
                let id = context.id().to_owned();
                let journaled = async {
                    if let Some(input) = input {
                        journal.write_input(&id, input).await?;
                    }
                    context.update(|_| ()).await
                };
                if let Err(error) = journaled.await {
                    context.finish(Err(error.clone())).await;
                    context.set_starting(false);
                    runner.trim_history().await;
                    return Err(error);
                }
                if let Some(recorder) = runner.0.recorder.get() {
                    super::tasks::begin(&runner, recorder, &context).await;
                }
                context.set_starting(false);
                tracing::info!(procedure = id, user = context.user(), "started: {}", procedure.description());
                runner.supervise(context.clone(), procedure.run(env, context));
                Ok(id)
            }
            .in_current_span(),
        );
        launched.await.unwrap_or_else(|error| Err(Error::internal(error)))
    }

    /// Takes the procedure's locks and adds it to the list.
    fn register<P: Procedure>(&self, procedure: &P, user: String) -> Result<Context> {
        if let Some(newer) = &self.0.newer {
            return Err(Error::precondition(Reason::StateFormatNewer, newer.to_string()));
        }
        let record = Record {
            id: format!("{:016x}", rand::random::<u64>()),
            kind: P::KIND.to_owned(),
            description: procedure.description(),
            user,
            root_only: P::ROOT_ONLY,
            locks: procedure.locks(),
            started: journal::now(),
            last_active: journal::now(),
            cluster: (self.0.cluster.0)(),
            resumes: 0,
            cancel_requested: false,
            state: to_state(procedure)?,
            events: VecDeque::new(),
            end: None,
        };
        let mut procedures = self.0.procedures.lock();
        check_locks(&procedures, &record.locks)?;
        let context = Context::new(self.0.journal.clone(), self.0.cluster.clone(), record);
        context.claim();
        context.set_starting(true);
        procedures.push(context.clone());
        Ok(context)
    }

    /// Checks that no running procedure holds `lock`.
    ///
    /// # Errors
    /// `PROCEDURE_RUNNING`.
    pub fn check_unlocked(&self, lock: &str) -> Result<()> {
        check_locks(&self.0.procedures.lock(), &[lock.to_owned()])
    }

    /// Resumes the interrupted procedures of one kind. Called once per kind when clusterd starts.
    pub fn resume<P: Procedure>(&self, env: &P::Env) {
        for context in self.running_of_kind(P::KIND).into_iter().filter(Context::claim) {
            let env = env.clone();
            self.supervise(context.clone(), async move {
                context.update(|record| record.resumes += 1).await?;
                let state = context.record().state.clone();
                let procedure: P = serde_json::from_value(state).map_err(|error| {
                    journal::failed(format!("cannot resume procedure {}: {error}", context.id()))
                })?;
                tracing::info!(procedure = context.id(), "resumed: {}", procedure.description());
                context.note("resumed after a restart of clusterd");
                procedure.run(env, context).await
            });
        }
    }

    /// The running procedures of one kind: their IDs and last saved values.
    #[must_use]
    pub fn running<P: Procedure>(&self) -> Vec<(String, P)> {
        let saved = |context: Context| {
            let state = context.record().state.clone();
            Some((context.id().to_owned(), serde_json::from_value(state).ok()?))
        };
        self.running_of_kind(P::KIND).into_iter().filter_map(saved).collect()
    }

    /// The response metadata that names the task of a procedure that was just started.
    #[must_use]
    pub fn task_metadata(&self, id: &str) -> MetadataMap {
        self.find(id).ok().and_then(|context| context.task().get().cloned()).unwrap_or_default()
    }

    /// The recorder of the tasks, once [`Self::record_tasks`] has been called.
    #[must_use]
    pub fn recorder(&self) -> Option<&Recorder> {
        self.0.recorder.get()
    }

    /// Whether cancellation of a procedure has been requested.
    #[must_use]
    pub fn is_cancelled(&self, id: &str) -> bool {
        self.find(id).is_ok_and(|context| context.is_cancelled())
    }

    /// Waits for a procedure to finish and decodes its result.
    ///
    /// # Errors
    /// The procedure's error; `PROCEDURE_NOT_FOUND`; `UNAVAILABLE` if clusterd stops first.
    pub async fn wait<M: Message + Default>(&self, id: &str) -> Result<M> {
        let mut updates = self.find(id)?.subscribe();
        loop {
            let outcome = updates.borrow_and_update().end.as_ref().map(|end| end.outcome.clone());
            match outcome {
                Some(Outcome::Succeeded(result)) => {
                    let decoded = M::decode(Any::from(result).value.as_slice());
                    return decoded.map_err(|error| Error::internal(format!("invalid result: {error}")));
                }
                Some(Outcome::Failed(failure)) => return Err(failure.into()),
                None => self.changed(id, &mut updates).await?,
            }
        }
    }

    /// Waits for the next change of a record, unless clusterd stops first.
    pub(super) async fn changed(
        &self,
        id: &str,
        updates: &mut tokio::sync::watch::Receiver<Record>,
    ) -> Result<()> {
        match self.0.shutdown.run_until_cancelled(updates.changed()).await {
            Some(Ok(())) => Ok(()),
            _ => Err(Error::without_reason(
                Code::Unavailable,
                format!("clusterd is stopping; procedure {id} resumes when it restarts"),
            )),
        }
    }

    pub(super) async fn cancel(&self, context: &Context) -> Result<()> {
        if !context.is_running() {
            return Ok(());
        }
        context.update(|record| record.cancel_requested = true).await?;
        // Nothing resumes a kind that only a newer release knows; cancelling it releases its locks.
        if context.claim() {
            self.supervise(context.clone(), async { Err(Error::cancelled()) });
        }
        Ok(())
    }

    pub(super) fn find(&self, id: &str) -> Result<Context> {
        self.0
            .procedures
            .lock()
            .iter()
            .find(|context| context.id() == id)
            .cloned()
            .ok_or_else(|| not_found(id))
    }

    /// Lists the procedures, newest first. A procedure is listed only once it is journaled, so that a listed one survives a
    /// crash.
    pub(super) fn all(&self) -> Vec<Context> {
        self.0.procedures.lock().iter().rev().filter(|context| !context.is_starting()).cloned().collect()
    }

    fn running_of_kind(&self, kind: &str) -> Vec<Context> {
        let is_wanted = |context: &&Context| context.is_running() && context.record().kind == kind;
        self.0.procedures.lock().iter().filter(is_wanted).cloned().collect()
    }

    /// Runs a procedure in a task of its own, which contains a panic, and records its outcome.
    fn supervise(&self, context: Context, run: impl Future<Output = Result<Any>> + Send + 'static) {
        let (runner, shutdown) = (self.clone(), self.0.shutdown.clone());
        let run = as_author(context.user().to_owned(), run);
        let task = tokio::spawn(shutdown.run_until_cancelled_owned(run).in_current_span());
        tokio::spawn(async move {
            let result = match task.await {
                Ok(None) => return,
                // The other daemons stop at the same time; a failure that this causes is not final.
                Ok(Some(Err(_))) | Err(_) if runner.0.shutdown.is_cancelled() => return,
                Ok(Some(result)) => result,
                Err(error) => Err(Error::internal(format!("the procedure crashed: {error}"))),
            };
            match &result {
                Ok(_) => tracing::info!(procedure = context.id(), "procedure succeeded"),
                Err(error) => {
                    tracing::info!(procedure = context.id(), error = error.message(), "procedure failed")
                }
            }
            context.finish(result).await;
            runner.trim_history().await;
        });
    }

    async fn trim_history(&self) {
        let expired: Vec<String> = {
            let mut procedures = self.0.procedures.lock();
            let ended =
                |context: &Context| Some((context.record().end.as_ref()?.time, context.id().to_owned()));
            let mut finished: Vec<(u64, String)> = procedures.iter().filter_map(ended).collect();
            finished.sort_unstable();
            finished.truncate(finished.len().saturating_sub(HISTORY_MAX));
            procedures.retain(|context| finished.iter().all(|(_, id)| id != context.id()));
            finished.into_iter().map(|(_, id)| id).collect()
        };
        for id in expired {
            if let Err(error) = self.0.journal.remove(&id).await {
                tracing::warn!(error = error.message(), "cannot trim the procedure history");
            }
        }
    }
}

fn check_locks(procedures: &[Context], locks: &[String]) -> Result<()> {
    for context in procedures {
        let other = context.record();
        if other.end.is_none() && other.locks.iter().any(|lock| locks.contains(lock)) {
            let message = format!(
                "procedure {} ({}) is still running on this node; retry when it has finished",
                other.id, other.description
            );
            return Err(
                Error::new(Code::Aborted, Reason::ProcedureRunning, message).with("procedure", &other.id)
            );
        }
    }
    Ok(())
}

pub(super) fn not_found(id: &str) -> Error {
    let id: String = id.chars().take(64).collect();
    let message = format!("procedure '{id}' does not exist on this node, or is no longer in its history");
    Error::new(Code::NotFound, Reason::ProcedureNotFound, message)
}
