//! Runs the steps of one pull as a task, repeats those that fail, and resumes the unfinished pulls after a restart.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use guestd_registry::{Error as GuestError, task::ProgressSink};
use pull_core::{Fault, Goal, Phase, Run, Step};
use quorate_daemon::telemetry::chain;
use quorate_proto::guest::v1::{TaskEvent, task_event::Event};
use quorate_task::{ROOT, Spec};
use quorate_types::{Reason, Vmid};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::{
    Error, Pulls, Result,
    record::{self, Stored},
    source::Shutdown,
    steps::Executor,
    transfer::Hashes,
};

/// The first pause before a step is repeated. It doubles up to the second value.
const PAUSES: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(8));
/// An attempt that has lasted this long has made progress, so its failure counts as the first.
const PROGRESS: Duration = Duration::from_secs(60);

/// The work on one guest.
pub(crate) struct Job {
    pub(crate) vmid: Vmid,
    pub(crate) goal: Goal,
    /// How an undo stops the guest.
    pub(crate) shutdown: Option<Shutdown>,
    /// The hashes of its copies that are known.
    pub(crate) hashes: Hashes,
    pub(crate) notes: Vec<String>,
    pub(crate) send: Arc<Listener>,
}

type Listener = dyn Fn(TaskEvent) + Send + Sync;

/// The jobs that get each guest's events: the one that runs, and those that wait for it.
#[derive(Default)]
pub(crate) struct Listeners(parking_lot::Mutex<Vec<(Vmid, Weak<Listener>, CancellationToken)>>);

impl Listeners {
    /// Returns the token that [`Self::cancel`] sets.
    fn add(&self, vmid: Vmid, listener: &Arc<Listener>) -> CancellationToken {
        let (mut all, cancelled) = (self.0.lock(), CancellationToken::new());
        all.retain(|(_, other, _)| other.strong_count() > 0);
        all.push((vmid, Arc::downgrade(listener), cancelled.clone()));
        cancelled
    }

    /// Keeps the jobs that follow a cancelled pull from beginning it again.
    fn cancel(&self, vmid: Vmid) {
        let all = self.0.lock();
        all.iter().filter(|(of, ..)| *of == vmid).for_each(|(.., cancelled)| cancelled.cancel());
    }

    fn send(&self, vmid: Vmid, event: &TaskEvent) {
        let all = self.0.lock();
        let present = all.iter().filter(|(of, ..)| *of == vmid).filter_map(|(_, one, _)| one.upgrade());
        present.for_each(|listener| listener(event.clone()));
    }
}

impl Job {
    pub(crate) fn new(vmid: Vmid, goal: Goal) -> Self {
        Self { vmid, goal, shutdown: None, hashes: Hashes::new(), notes: Vec::new(), send: Arc::new(drop) }
    }
}

impl Pulls {
    /// Completes this node's unfinished pulls.
    pub async fn resume(self: Arc<Self>) {
        let records = loop {
            match record::all(&self.registry).await {
                Ok(records) => break records,
                Err(error) if error.fault().is_some() => sleep(Duration::from_secs(1)).await,
                Err(error) => {
                    tracing::error!(error = chain(&error), "cannot resume the unfinished pulls");
                    break Vec::new();
                }
            }
        };
        let is_due = |Stored { record, .. }: &Stored| {
            record.node == self.registry.node && Run::new(Goal::Resume, record.phase).step().is_some()
        };
        let jobs = records.into_iter().filter(is_due).map(|stored| Job::new(stored.vmid, Goal::Resume));
        join_all(jobs.map(|job| self.drive(job, ROOT))).await;
    }

    /// Runs a job as a recorded task once the guest has no other, and returns the guest's downtime.
    pub(crate) async fn drive(&self, job: Job, user: &str) -> Result<Duration, Status> {
        let (turn, _listening) = (self.guest_turns.of(job.vmid), job.send.clone());
        let cancelled = self.listeners.add(job.vmid, &job.send);
        if turn.try_lock().is_err() {
            (job.send)(TaskEvent { event: Some(Event::Message("its pull is in progress".to_owned())) });
        }
        let _turn = turn.lock().await;
        if job.goal == Goal::Pull && cancelled.is_cancelled() {
            return Err(Error::from(GuestError::Cancelled(job.vmid.get())).into());
        }
        let kind = if job.goal == Goal::Undo { "pullundo" } else { "pull" };
        let recorded = self.registry.recorder.begin(Spec::new(kind, job.vmid), user).await;
        // guestd does not wait for a pull when it stops, because the next one resumes it.
        let result = match self.shutdown.run_until_cancelled(recorded.scope(Box::pin(self.run(job)))).await {
            Some(result) => result.map_err(Status::from),
            None => Err(Status::unavailable("guestd is stopping; the pull continues after its restart")),
        };
        recorded.finish(result.as_ref().map(drop)).await;
        result
    }

    async fn run(&self, Job { vmid, goal, shutdown, hashes, notes, .. }: Job) -> Result<Duration> {
        let listeners = self.listeners.clone();
        let progress = ProgressSink::new(move |event| listeners.send(vmid, &event));
        let Some(stored) = record::load(&self.registry, vmid).await? else {
            return check_end(vmid, goal, Phase::Gone).map(|()| Duration::ZERO);
        };
        let (mut run, ssh) = (Run::new(goal, stored.record.phase), stored.record.ssh()?);
        if run.step().is_none() {
            return Ok(Duration::ZERO);
        }
        let task = self.host.begin(vmid, progress.clone())?;
        notes.into_iter().for_each(|note| progress.log(note));
        // One guest at a time has the link, so that no copy prolongs a downtime. A guest that is down does not wait.
        let link = self.link_turns.of(ssh.host().to_owned());
        let _link = match (goal, run.phase()) {
            (Goal::Pull | Goal::Resume, Phase::Copying | Phase::Paused) => {
                task.cancelled.run_until_cancelled(link.lock()).await
            }
            _ => None,
        };
        let mut executor = Executor {
            registry: &self.registry,
            host: &*self.host,
            source: stored.record.platform.source(ssh),
            task: &task,
            progress: &progress,
            shutdown: shutdown.unwrap_or(stored.record.shutdown),
            stored,
            hashes,
            down_since: None,
            laps: Vec::new(),
            downtime: Duration::ZERO,
        };
        let mut failures = Vec::new();
        while let Some(step) = run.step() {
            let result = executor.persist(&run, step).await;
            let phase = executor.reload().await?;
            match result {
                Ok(()) => run.succeeded(phase),
                Err(error) => failures.extend(run.failed(phase).then_some(error)),
            }
        }
        let Some(first) = failures.first() else {
            return check_end(vmid, goal, run.phase()).map(|()| executor.downtime);
        };
        if task.cancelled.is_cancelled() {
            self.listeners.cancel(vmid);
        }
        let causes = Vec::from_iter(failures.iter().map(|error| chain(error))).join("; then: ");
        let message = format!("guest {vmid}: {causes}. {}", whereabouts(run.phase()));
        Err(Error::Rejected { reason: first.classify().1, message })
    }
}

impl Executor<'_> {
    /// Executes a step, and repeats it for as long as the core allows.
    async fn persist(&mut self, run: &Run, step: Step) -> Result<()> {
        let (mut since, mut pause, mut last) = (None, PAUSES.0, String::new());
        loop {
            let is_cancelled = self.task.cancelled.is_cancelled();
            if is_cancelled && run.is_cancellable() {
                return Err(GuestError::Cancelled(self.stored.vmid.get()).into());
            }
            let began = Instant::now();
            let Err(error) = Box::pin(self.execute(step)).await else { return Ok(()) };
            if began.elapsed() > PROGRESS && matches!(step, Step::Copy | Step::CopyRest) {
                (since, pause) = (None, PAUSES.0);
            }
            let waited = since.get_or_insert_with(Instant::now).elapsed();
            let may_repeat = error.fault().is_some_and(|fault| waited < run.patience(fault));
            // A write can take effect although it has failed.
            if !may_repeat || is_cancelled || self.reload().await? != run.phase() {
                return Err(error);
            }
            if last != chain(&error) {
                last = chain(&error);
                self.progress.log(format!("{last}; retrying"));
            }
            self.task.cancelled.run_until_cancelled(sleep(pause)).await;
            pause = PAUSES.1.min(pause * 2);
        }
    }

    /// Reads the latest record, and waits for quorum if necessary. Without the stored phase, no step is safe.
    async fn reload(&mut self) -> Result<Phase> {
        loop {
            match record::load(self.registry, self.stored.vmid).await {
                Ok(Some(stored)) if stored.record.id == self.stored.record.id => {
                    self.stored = stored;
                    return Ok(self.stored.record.phase);
                }
                Ok(_) => return Ok(Phase::Gone),
                Err(error) if error.fault().is_some() => sleep(PAUSES.0).await,
                Err(error) => return Err(error),
            }
        }
    }
}

impl Error {
    /// The kind of a failure that may end by itself.
    fn fault(&self) -> Option<Fault> {
        match self {
            Self::Unreachable { .. } => Some(Fault::Connection),
            Self::Source { .. } => Some(Fault::Command),
            // The operations of guestd return statuses, so the reason decides.
            Self::Registry(_) => match self.classify() {
                (_, Reason::StorageUnusable | Reason::StorageNotResponding, _) => Some(Fault::Command),
                (_, Reason::ImageLocked | Reason::FirewallNotInstalled, _) => Some(Fault::Command),
                (Code::Unavailable | Code::DeadlineExceeded, ..) => Some(Fault::Connection),
                (
                    _,
                    Reason::NotQuorate
                    | Reason::OutcomeUnknown
                    | Reason::Synchronising
                    | Reason::NotSynchronised,
                    _,
                ) => Some(Fault::Connection),
                _ => None,
            },
            Self::Rejected { .. } => None,
        }
    }
}

/// A pull that has waited behind an undo, or whose record was deleted, ends without a failed step and without the guest.
fn check_end(vmid: Vmid, goal: Goal, phase: Phase) -> Result<()> {
    if goal == Goal::Pull && phase != Phase::Done {
        return Err(Error::blocked(format!(
            "guest {vmid}: its pull was undone or its record was deleted meanwhile; check its state on the source"
        )));
    }
    Ok(())
}

/// Where the guest is after a failure, and what to do next.
const fn whereabouts(phase: Phase) -> &'static str {
    match phase {
        Phase::Copying | Phase::Paused => {
            "The source has the guest. Repeat the command to continue, or add '--undo' to delete the copy"
        }
        Phase::Switching | Phase::Returning | Phase::Undoing => {
            "The guest may be stopped on both sides. Repeat the command with '--undo' to give it back to the source"
        }
        Phase::Starting | Phase::Done => "The guest belongs to this cluster, and the source cannot start it",
        Phase::Discarding | Phase::Gone => "The source has the guest",
    }
}

#[cfg(test)]
mod tests {
    use quorate_daemon::status::plain;

    use super::*;

    #[test]
    fn a_status_is_retried_by_its_reason() {
        let fault = |reason| Error::from(plain(Code::FailedPrecondition, reason, "")).fault();
        assert_eq!(fault(Reason::NotQuorate), Some(Fault::Connection));
        assert_eq!(fault(Reason::StorageUnusable), Some(Fault::Command));
        assert_eq!(fault(Reason::QemuFailed), None);
    }

    #[test]
    fn a_cancellation_reaches_only_the_present_followers_of_that_guest() {
        let [one, other] = ["100", "101"].map(|text| text.parse::<Vmid>().unwrap());
        let (listeners, job) = (Listeners::default(), Job::new(one, Goal::Pull));
        let (follower, stranger) = (listeners.add(one, &job.send), listeners.add(other, &job.send));
        listeners.cancel(one);
        assert!(follower.is_cancelled() && !stranger.is_cancelled());
        assert!(!listeners.add(one, &job.send).is_cancelled());
    }

    #[test]
    fn a_pull_succeeds_only_if_the_guest_has_arrived() {
        let vmid: Vmid = "100".parse().unwrap();
        check_end(vmid, Goal::Pull, Phase::Done).unwrap();
        check_end(vmid, Goal::Undo, Phase::Gone).unwrap();
        check_end(vmid, Goal::Pull, Phase::Gone).unwrap_err();
    }
}
