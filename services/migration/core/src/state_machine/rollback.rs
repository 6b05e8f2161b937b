//! Rollback: abort the migration, stop the target's QEMU and resume the guest on the source.
//!
//! It reconciles: each round queries the actual state and performs the missing steps. So it can start in any phase, or after
//! a restart with nothing but the record.

use std::time::Duration;

use quorate_formats::migration::State;
use quorate_types::Reason;
use serde_json::Value;

use super::{Failure, Input, Migration, Outcome, Output, Owner, Phase, Side, Timer, WriteResult, nbd_node};
use crate::qmp::{self, Command};

/// How long the clients of a migration wait for the source's QEMU in a rollback.
const PATIENCE: Duration = Duration::from_secs(120);

/// Progress of the rollback.
#[derive(Debug)]
pub(super) struct RollingBack {
    failure: Failure,
    since: std::time::Instant,
    /// The abort was applied; a commit is impossible.
    aborted: bool,
    /// An abort awaits its result. Further ones would queue behind it on a slow node, until each of them times out.
    aborting: bool,
    /// The target's QEMU is confirmed stopped.
    target_stopped: bool,
    /// An attempt to stop the target is under way.
    stopping: bool,
    /// The source's QEMU has no migration, jobs or NBD nodes left, or has exited.
    source_clean: bool,
    /// Until the abort is applied, guestd may still start the jobs of [`Output::Send`].
    may_get_jobs: bool,
    /// The targets of those jobs, which must be deleted before the NBD nodes below them.
    placeholders: Vec<String>,
    /// The guest is back in its previous run state, or its process has exited.
    guest_restored: bool,
    /// A paused guest was resumed, because only `cont` leaves `postmigrate`, or reactivates disks before QEMU 10.0.
    /// It is paused again afterwards.
    resumed_for_disks: bool,
    /// The source's QEMU has confirmed that it can write to the disks of a paused guest.
    disks_active: bool,
    /// The last error in restoring the guest that was reported.
    reported: Option<String>,
}

impl Migration {
    /// Starts the rollback. Valid only before the commit.
    pub(super) fn fail(&mut self, failure: Failure) {
        tracing::warn!(
            vmid = self.plan.vmid,
            reason = failure.reason.as_str(),
            message = failure.message,
            "rolling back the migration"
        );
        let (online, since) = (self.plan.online, self.now);
        let state = RollingBack {
            failure,
            since,
            aborted: false,
            aborting: false,
            target_stopped: false,
            stopping: false,
            // An offline migration has no QEMU to clean up.
            source_clean: !online,
            may_get_jobs: online && self.plan.sends_snapshots && self.state() == State::Preparing,
            placeholders: self.plan.trackers().map(|(_, _, node)| node).collect(),
            guest_restored: !online,
            resumed_for_disks: false,
            disks_active: false,
            reported: None,
        };
        self.enter(Phase::RollingBack(state));
        self.output(Output::CloseTunnel);
        self.request_abort();
        self.advance_rollback();
    }

    /// The result for the clients once the source's QEMU has held up the rollback for too long. The abort was applied, so the result
    /// cannot change. The rollback continues, because a QEMU that recovers may have left the guest paused.
    #[must_use]
    pub fn overdue_failure(&self) -> Option<Failure> {
        let Phase::RollingBack(rollback) = &self.phase else { return None };
        (rollback.aborted && self.now.saturating_duration_since(rollback.since) >= PATIENCE).then(|| {
            let (cause, vmid, seconds) = (&rollback.failure.message, self.plan.vmid, PATIENCE.as_secs());
            let message = format!(
                "{cause}; the QEMU of VM {vmid} has not completed the rollback within {seconds} s, which continues in the \
                 background; check the VM's storage, or stop the VM"
            );
            Failure::new(rollback.failure.reason, message)
        })
    }

    pub(super) fn handle_rollback_input(&mut self, input: Input) {
        if let Phase::Recovering { state } = self.phase {
            return self.handle_recovery_input(state, input);
        }
        let Phase::RollingBack(rollback) = &mut self.phase else { return };
        rollback.aborting &= !matches!(input, Input::Abort(_));
        match input {
            Input::Abort(WriteResult::Done) | Input::Owner(Ok(Owner::SourceAborted)) => {
                rollback.aborted = true;
                if std::mem::take(&mut rollback.may_get_jobs) {
                    rollback.source_clean = false;
                    rollback.placeholders = self.plan.trackers().map(|(_, _, node)| node).collect();
                }
                self.advance_rollback();
            }
            Input::Abort(WriteResult::Mismatch) => self.output(Output::QueryOwner),
            // The commit was applied, but its response was lost.
            Input::Owner(Ok(Owner::Target)) => self.begin_committed(),
            Input::Owner(Ok(Owner::Source)) => self.request_abort(),
            Input::Owner(Ok(Owner::Other)) => self.ownership_lost(),
            Input::TargetStopped(result) => {
                rollback.stopping = false;
                rollback.target_stopped |= result.is_ok();
                if result.is_ok() {
                    self.advance_rollback();
                }
            }
            Input::QemuLost { side: Side::Source, .. } => {
                (rollback.source_clean, rollback.guest_restored) = (true, true);
                self.advance_rollback();
            }
            Input::Reply { side: Side::Source, command, result } => {
                self.handle_source_reply(&command, &result)
            }
            _ => {}
        }
        if matches!(self.phase, Phase::RollingBack(_)) {
            self.schedule_retry();
        }
    }

    /// After a restart during the switchover, the owner decides the direction.
    fn handle_recovery_input(&mut self, state: State, input: Input) {
        match input {
            Input::Owner(Ok(Owner::Target)) => self.begin_committed(),
            Input::Owner(Ok(Owner::Other)) => self.ownership_lost(),
            Input::Owner(Ok(Owner::Source | Owner::SourceAborted)) => {
                let why = format!("migrationd was restarted during migration phase '{}'", state.as_str());
                self.fail(Failure::new(Reason::MigrationInterrupted, why));
            }
            Input::Owner(Err(_)) => self.set_timer(Timer::Retry, self.timings.retry),
            _ => {}
        }
    }

    fn request_abort(&mut self) {
        if let Phase::RollingBack(rollback) = &mut self.phase
            && !rollback.aborted
            && !std::mem::replace(&mut rollback.aborting, true)
        {
            self.output(Output::Abort);
        }
    }

    fn schedule_retry(&mut self) {
        if !self.timers.contains_key(&Timer::Retry) {
            self.set_timer(Timer::Retry, self.timings.retry);
        }
    }

    pub(super) fn retry_rollback(&mut self) {
        self.request_abort();
        self.advance_rollback();
        if matches!(self.phase, Phase::RollingBack(_)) {
            self.schedule_retry();
        }
    }

    /// No commit was sent, or the abort was applied.
    fn commit_impossible(&self) -> bool {
        matches!(&self.phase, Phase::RollingBack(rollback) if rollback.aborted || !self.commit_sent)
    }

    /// Performs the missing steps.
    fn advance_rollback(&mut self) {
        let commit_impossible = self.commit_impossible();
        let Phase::RollingBack(rollback) = &mut self.phase else { return };
        let grace_expired = self.now.saturating_duration_since(rollback.since) >= self.timings.grace;
        let (stop, query) = (
            commit_impossible && !rollback.target_stopped && !rollback.stopping,
            !rollback.source_clean || !rollback.guest_restored,
        );
        rollback.stopping |= stop;
        if rollback.aborted
            && rollback.source_clean
            && rollback.guest_restored
            && (rollback.target_stopped || grace_expired)
        {
            let failure = rollback.failure.clone();
            return self.end(Outcome::Failed(failure));
        }
        if stop {
            self.output(Output::StopTarget);
        }
        if query {
            self.qmp(Side::Source, Command::QueryMigrate);
        }
    }

    /// Cleans up the source's QEMU in order: migration, block jobs, run state.
    fn handle_source_reply(&mut self, command: &Command, result: &Result<Value, String>) {
        if let (Command::Activate | Command::Cont | Command::Stop, Err(error)) = (command, result)
            && !qmp::is_unknown_command(error)
        {
            return self.report_restore_error(command, error);
        }
        if let (Command::BlockdevDel { name }, Phase::RollingBack(rollback)) = (command, &mut self.phase)
            && rollback.placeholders.pop_if(|last| last == name).is_some()
        {
            return self.qmp(Side::Source, Command::QueryJobs);
        }
        if *command == Command::Activate {
            return self.handle_activation(result);
        }
        let Ok(answer) = result else { return };
        match command {
            Command::QueryMigrate => {
                let status = qmp::migrate_info(answer).status;
                if matches!(status.as_str(), "setup" | "active" | "pre-switchover" | "device" | "wait-unplug")
                {
                    self.qmp(Side::Source, Command::Cancel);
                } else if status != "cancelling" {
                    self.qmp(Side::Source, Command::QueryJobs);
                }
            }
            Command::QueryJobs => self.cancel_jobs(answer),
            Command::QueryStatus => self.resume_source(&qmp::status_of(answer)),
            // Query again immediately: the guest may be paused.
            Command::Cancel => self.qmp(Side::Source, Command::QueryMigrate),
            Command::JobDismiss { .. } => self.qmp(Side::Source, Command::QueryJobs),
            Command::Cont | Command::Stop => self.qmp(Side::Source, Command::QueryStatus),
            _ => {}
        }
    }

    /// Reports each new cause once. The retries have no limit, because the VM is unusable until the cause is gone.
    fn report_restore_error(&mut self, command: &Command, error: &str) {
        let Phase::RollingBack(rollback) = &mut self.phase else { return };
        if rollback.reported.replace(error.to_owned()).as_deref() == Some(error) {
            return;
        }
        let message = format!(
            "the rollback waits until the source QEMU accepts {}: {error}; remove the cause, or stop the VM",
            command.name()
        );
        tracing::warn!(vmid = self.plan.vmid, "{message}");
        self.output(Output::Notice(message));
    }

    /// QEMU releases its disks in the switchover, and cannot take them back on its own while the target's QEMU locks them.
    fn handle_activation(&mut self, result: &Result<Value, String>) {
        let has_switched = self.paused_at.is_some() || self.commit_sent;
        let Phase::RollingBack(rollback) = &mut self.phase else { return };
        match result {
            Err(_) if has_switched && !rollback.disks_active => {
                rollback.resumed_for_disks = true;
                self.qmp(Side::Source, Command::Cont);
            }
            _ => {
                rollback.disks_active = true;
                self.qmp(Side::Source, Command::QueryStatus);
            }
        }
    }

    fn cancel_jobs(&mut self, answer: &Value) {
        let jobs: Vec<_> = qmp::jobs(answer).into_iter().filter(|job| job.id.starts_with("mig")).collect();
        if jobs.is_empty() {
            if let Phase::RollingBack(RollingBack { placeholders, .. }) = &self.phase
                && let Some(name) = placeholders.last().cloned()
            {
                return self.qmp(Side::Source, Command::BlockdevDel { name });
            }
            // QEMU rejects this if the node does not exist, which is fine.
            for index in 0..self.plan.disks.len() {
                self.qmp(Side::Source, Command::BlockdevDel { name: nbd_node(index) });
            }
            if let Phase::RollingBack(rollback) = &mut self.phase {
                rollback.source_clean = true;
            }
            return self.qmp(Side::Source, Command::QueryStatus);
        }
        for job in jobs {
            match job.status.as_str() {
                "concluded" => self.qmp(Side::Source, Command::JobDismiss { job: job.id }),
                "aborting" | "null" | "undefined" => {}
                _ => {
                    self.yank();
                    self.qmp(Side::Source, Command::JobCancel { job: job.id, force: true });
                }
            }
        }
    }

    /// Resumes only once a commit is impossible, and preferably after the target's QEMU has stopped.
    fn resume_source(&mut self, status: &str) {
        let commit_impossible = self.commit_impossible();
        let stays_paused = self.plan.paused;
        let Phase::RollingBack(rollback) = &mut self.phase else { return };
        let grace_expired = self.now.saturating_duration_since(rollback.since) >= self.timings.grace;
        let is_free = commit_impossible && (rollback.target_stopped || grace_expired);
        rollback.disks_active |= status == "running" && rollback.resumed_for_disks;
        match status {
            "running" if stays_paused && rollback.resumed_for_disks => self.qmp(Side::Source, Command::Stop),
            "running" => rollback.guest_restored = true,
            "paused" | "prelaunch" if stays_paused => {
                rollback.guest_restored = rollback.disks_active;
                if is_free && !rollback.disks_active {
                    self.qmp(Side::Source, Command::Activate);
                }
            }
            "paused" | "postmigrate" | "finish-migrate" if is_free => {
                rollback.resumed_for_disks = true;
                self.qmp(Side::Source, Command::Cont);
            }
            "paused" | "postmigrate" | "finish-migrate" => {}
            // Shut down, or in a run state unrelated to the migration.
            _ => rollback.guest_restored = commit_impossible,
        }
        self.finish_if_rolled_back();
    }

    fn finish_if_rolled_back(&mut self) {
        let Phase::RollingBack(rollback) = &self.phase else { return };
        if rollback.source_clean && rollback.guest_restored && rollback.aborted {
            self.advance_rollback();
        }
    }
}
