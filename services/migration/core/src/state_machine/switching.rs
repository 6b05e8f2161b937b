//! The switchover, from `pre-switchover` to the commit. The guest is paused, so every step has a short timeout.

use quorate_formats::migration::State;
use quorate_types::Reason;
use serde_json::Value;

use super::{
    Failure, Input, Migration, Output, Phase, Side, Timer, WriteResult, held_node, job_id, nbd_node,
};
use crate::qmp::{self, Command, Event};

/// Progress of the switchover.
#[derive(Debug, Default)]
pub(super) struct Switching {
    /// All mirror jobs have concluded.
    disks_done: bool,
    /// A script is running.
    scripted: bool,
    /// The source's QEMU has sent everything, and been acknowledged.
    source_completed: bool,
    /// The target's QEMU reports `completed`.
    target_completed: bool,
    /// The target's QEMU is paused, as requested.
    target_paused: bool,
    /// The record is in state `switching`, so a commit may be sent.
    written: bool,
}

impl Migration {
    pub(super) fn start_switching(&mut self) {
        self.set_timer(Timer::Limit, self.timings.switching + self.plan.downtime_max);
        self.set_timer(Timer::Poll, self.timings.poll_switching);
        let disks = self.plan.disks.len();
        if disks == 0 {
            return self.continue_memory();
        }
        // Cancelling a ready mirror job completes it and leaves a consistent copy.
        self.set_scripted(true);
        self.run_script(
            (0..disks).map(|index| (Side::Source, Command::JobCancel { job: job_id(index), force: false })),
        );
    }

    /// Tears down the NBD connections, then sends the remaining memory.
    fn continue_memory(&mut self) {
        if let Phase::Switching(switching) = &mut self.phase {
            switching.disks_done = true;
        }
        let disks = self.plan.disks.len();
        let mut script = Vec::new();
        for (index, disk) in self.plan.disks.iter().enumerate() {
            script.push((Side::Source, Command::JobDismiss { job: job_id(index) }));
            if disk.is_sent {
                script.push((Side::Source, Command::BlockdevDel { name: held_node(index) }));
            }
            script.push((Side::Source, Command::BlockdevDel { name: nbd_node(index) }));
        }
        if disks > 0 {
            // QEMU would let the guest run with the export still there.
            script.push((Side::Target, Command::NbdStop));
        }
        script.push((Side::Source, Command::Continue));
        self.set_scripted(true);
        self.run_script(script);
    }

    fn set_scripted(&mut self, scripted: bool) {
        if let Phase::Switching(switching) = &mut self.phase {
            switching.scripted = scripted;
        }
    }

    pub(super) fn handle_switching_input(&mut self, input: Input) {
        let disks_done = matches!(&self.phase, Phase::Switching(switching) if switching.disks_done);
        // The disk connections are expected to close now.
        let expected = disks_done && matches!(input, Input::TunnelBroken(super::Channel::Disks, _));
        // The memory connection closes after the last byte; QEMU's status decides whether that was a failure.
        let ending = matches!(input, Input::TunnelBroken(super::Channel::Memory, _));
        if expected || ending {
            return;
        }
        if self.source_died_after_sending(&input) {
            return self.commit_if_complete();
        }
        if let Some(failure) = Self::fatal_input(&input) {
            return self.fail(failure);
        }
        match input {
            Input::Reply { side, command, result } => self.handle_switching_reply(side, &command, result),
            Input::Event { side, event } => self.handle_switching_event(side, &event),
            Input::RecordWritten(State::Switching, Ok(())) => {
                if let Phase::Switching(switching) = &mut self.phase {
                    switching.written = true;
                }
                self.commit_if_complete();
            }
            Input::RecordWritten(State::Switching, Err(why)) => self.fail(Failure::not_written(&why)),
            _ => {}
        }
    }

    /// Whether the source's QEMU died after `migrate-continue`. If all memory arrived, the target reports `completed` and
    /// the guest survives; otherwise the target's QEMU exits or the switchover times out.
    fn source_died_after_sending(&mut self, input: &Input) -> bool {
        let is_sent = self.script.is_empty();
        let Phase::Switching(switching) = &mut self.phase else { return false };
        let died = matches!(input, Input::QemuLost { side: Side::Source, .. });
        let is_over = died && switching.disks_done && is_sent;
        switching.source_completed |= is_over;
        is_over
    }

    fn handle_switching_reply(&mut self, side: Side, command: &Command, result: Result<Value, String>) {
        match self.script_reply(side, command, &result) {
            Some(Err(failure)) => return self.fail(failure),
            Some(Ok(finished)) => {
                if finished {
                    self.set_scripted(false);
                    self.poll_switching();
                }
                return;
            }
            None => {}
        }
        let Ok(answer) = result else { return };
        match (side, command) {
            (Side::Source, Command::QueryJobs) => self.check_jobs_concluded(&answer),
            (_, Command::QueryMigrate) => self.check_migration_completed(side, &answer),
            (Side::Target, Command::QueryStatus) => self.check_target_paused(&qmp::status_of(&answer)),
            _ => {}
        }
    }

    fn handle_switching_event(&mut self, side: Side, event: &Event) {
        match event {
            Event::JobConcluded(_) => self.qmp(Side::Source, Command::QueryJobs),
            Event::Migration(status) if matches!(status.as_str(), "completed" | "failed" | "cancelled") => {
                self.query_migration(side);
            }
            _ => {}
        }
    }

    pub(super) fn poll_switching(&mut self) {
        let Phase::Switching(switching) = &self.phase else { return };
        let (scripted, disks_done) = (switching.scripted, switching.disks_done);
        self.set_timer(Timer::Poll, self.timings.poll_switching);
        if scripted {
            return;
        }
        if disks_done {
            self.query_migration(Side::Source);
            self.query_migration(Side::Target);
        } else {
            self.qmp(Side::Source, Command::QueryJobs);
        }
    }

    fn query_migration(&mut self, side: Side) {
        self.qmp(side, Command::QueryMigrate);
        if side == Side::Target {
            self.qmp(side, Command::QueryStatus);
        }
    }

    fn check_jobs_concluded(&mut self, answer: &Value) {
        let Phase::Switching(switching) = &self.phase else { return };
        if switching.disks_done || switching.scripted {
            return;
        }
        let jobs: Vec<_> = qmp::jobs(answer).into_iter().filter(|job| job.id.starts_with("mig")).collect();
        if let Some(error) = jobs.iter().find_map(|job| job.error.as_ref()) {
            let message = format!("a disk mirror failed to complete: {error}");
            return self.fail(Failure::new(Reason::MirrorFailed, message));
        }
        let concluded = jobs.iter().filter(|job| job.status == "concluded").count();
        if concluded == self.plan.disks.len() {
            self.continue_memory();
        }
    }

    fn check_migration_completed(&mut self, side: Side, answer: &Value) {
        let info = qmp::migrate_info(answer);
        let Phase::Switching(switching) = &mut self.phase else { return };
        match info.status.as_str() {
            "completed" if side == Side::Source => {
                switching.source_completed = true;
                self.ram = info.ram;
                self.downtime_ms = self.downtime_ms.max(info.downtime);
            }
            "completed" => switching.target_completed = true,
            "failed" | "cancelled" => {
                let why = info.error_desc.unwrap_or(info.status);
                let message = format!("QEMU failed during the switchover: {why}");
                return self.fail(Failure::new(Reason::MigrationFailed, message));
            }
            _ => return,
        }
        self.commit_if_complete();
    }

    fn check_target_paused(&mut self, status: &str) {
        let Phase::Switching(switching) = &mut self.phase else { return };
        match status {
            // The status is `inmigrate` until all state has arrived.
            "paused" | "prelaunch" => {
                switching.target_paused = true;
                self.commit_if_complete();
            }
            "running" => {
                let message = "the target QEMU resumed the guest before the commit";
                self.fail(Failure::new(Reason::TargetRuns, message));
            }
            // Still transient; the next poll decides.
            _ => {}
        }
    }

    /// Both sides must report completion: the source's alone does not prove that the data arrived.
    fn commit_if_complete(&mut self) {
        let Phase::Switching(switching) = &self.phase else { return };
        let arrived = switching.target_completed && switching.target_paused;
        if switching.source_completed && arrived && switching.written {
            self.begin_commit();
        }
    }

    pub(super) fn switchover_timed_out(&mut self) {
        // QEMU may be blocked in a send and respond only to `yank`.
        self.output(Output::CloseTunnel);
        self.yank();
        let message = format!(
            "the switchover timed out with the guest paused for {} s; check the migration network",
            (self.timings.switching + self.plan.downtime_max).as_secs()
        );
        self.fail(Failure::new(Reason::SwitchoverTimeout, message));
    }

    pub(super) fn begin_commit(&mut self) {
        self.enter(Phase::Committing { due: self.now + self.timings.commit });
        self.commit_sent = true;
        self.output(Output::Commit);
    }

    pub(super) fn handle_commit_input(&mut self, input: Input) {
        match input {
            Input::Commit(WriteResult::Done) | Input::Owner(Ok(super::Owner::Target)) => {
                self.begin_committed()
            }
            // Either an earlier attempt succeeded and its response was lost, or the migration was aborted.
            Input::Commit(WriteResult::Mismatch) => self.output(Output::QueryOwner),
            Input::Commit(WriteResult::DiskFailed(why)) => self.fail(Failure::new(Reason::VolumeFailed, why)),
            Input::Commit(WriteResult::Failed(why)) => self.commit_failed(&why),
            Input::Owner(Ok(super::Owner::SourceAborted)) => {
                let message =
                    "the migration was aborted: the guest was unlocked or its config changed concurrently";
                self.fail(Failure::new(Reason::MigrationVoid, message));
            }
            Input::Owner(Ok(super::Owner::Source)) => self.output(Output::Commit),
            Input::Owner(Ok(super::Owner::Other)) => self.ownership_lost(),
            Input::Owner(Err(why)) => self.commit_failed(&why),
            // Another attempt would give up the only QEMU that is left.
            Input::QemuLost { side: Side::Target, .. } => self.phase = Phase::Committing { due: self.now },
            // The target has the complete state, so other QEMU events no longer affect the commit.
            _ => {}
        }
    }

    fn commit_failed(&mut self, why: &str) {
        let Phase::Committing { due } = self.phase else { return };
        if self.now + self.timings.retry < due {
            return self.set_timer(Timer::Retry, self.timings.retry);
        }
        let message = format!("the config store did not accept the commit in time: {why}");
        self.fail(Failure::new(Reason::CommitFailed, message));
    }

    pub(super) fn retry_commit(&mut self) {
        match self.phase {
            Phase::Committing { due } if self.now >= due => self.commit_failed("see 'pvecm status'"),
            _ => self.output(Output::Commit),
        }
    }
}
