//! The state machine's inputs, outputs, phases and timers.
//!
//! `transfer.rs` covers preparation, mirroring and precopy, with `backlog.rs` and `convergence.rs` checking for progress.
//! `switching.rs` covers the switchover up to the commit, `committed.rs` the rest. `rollback.rs` undoes an uncommitted
//! migration.

mod backlog;
mod committed;
mod convergence;
mod rollback;
mod switching;
mod transfer;

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use quorate_formats::migration::State;
use quorate_types::Reason;
use serde_json::Value;

use self::{
    backlog::{Backlog, WriteThrottle},
    committed::Committed,
    convergence::Convergence,
    rollback::RollingBack,
    switching::Switching,
};
use crate::{
    plan::Plan,
    qmp::{Command, Event, Ram},
    rate::{Estimator, RateMeter},
};

/// One of the two QEMUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// The QEMU that runs the guest.
    Source,
    /// The incoming QEMU.
    Target,
}

/// A connection between the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Channel {
    /// The guest's memory.
    Memory,
    /// The guest's disks.
    Disks,
}

/// The cause of a failed migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The reason code.
    pub reason: Reason,
    /// The message for the user.
    pub message: String,
}

impl Failure {
    /// Creates a failure.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }

    fn not_written(why: &str) -> Self {
        let message = format!("cannot write the migration record to the config store: {why}");
        Self::new(Reason::RecordNotWritten, message)
    }
}

/// The guest's owner according to the config store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// The source, and this migration may still be committed.
    Source,
    /// The source, and this migration was aborted.
    SourceAborted,
    /// The target.
    Target,
    /// The guest was reassigned, for example by HA. The source must not run it.
    Other,
}

/// The result of [`Output::ResumeTarget`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResumeResult {
    /// The guest was resumed.
    Done,
    /// The target's QEMU died; the guest is stopped.
    ProcessDied,
    /// The request failed or its outcome is unknown.
    Failed(String),
}

/// The Unix sockets between the QEMUs and the tunnel.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sockets {
    /// The source's QEMU sends memory to this socket.
    pub source_memory: String,
    /// The source's QEMU reaches the target's NBD server through this socket.
    pub source_disks: String,
    /// The target's QEMU receives memory on this socket.
    pub target_memory: String,
    /// The target's NBD server listens on this socket.
    pub target_disks: String,
    /// The `getfd` name, if both QEMUs get the TCP connection by fd passing instead of using the memory sockets.
    pub passed_fd: Option<String>,
    /// Use multifd for memory. Never combined with `passed_fd`.
    pub multifd: bool,
}

/// The result of a successful [`Output::Prepare`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ready {
    /// The sockets, at both ends of the tunnel.
    pub sockets: Sockets,
    /// The target's block node names, by config key.
    pub nodes: BTreeMap<String, String>,
}

/// The result of a commit or an abort.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteResult {
    /// The write was applied.
    Done,
    /// The write can never succeed: the config no longer carries this migration's ID.
    Mismatch,
    /// Commit only: the source could not flush a shared disk, and sent no transaction. A retry cannot restore the data.
    DiskFailed(String),
    /// The write failed or its outcome is unknown.
    Failed(String),
}

/// An event for the state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// Answer to [`Output::Prepare`].
    Prepared(Result<Ready, Failure>),
    /// Progress of [`Output::Send`] or [`Output::Copy`].
    Copying {
        /// Bytes that were sent.
        done: u64,
        /// Total bytes.
        total: u64,
        /// Nothing can be sent: the source is preparing a file, or the target is flushing one.
        storing: bool,
    },
    /// Answer to [`Output::Send`] or [`Output::Copy`].
    Copied(Result<(), Failure>),
    /// Answer to [`Output::WriteRecord`].
    RecordWritten(State, Result<(), String>),
    /// Answer to [`Output::Qmp`]; the error is what QEMU said.
    Reply {
        /// The responding QEMU.
        side: Side,
        /// The command.
        command: Command,
        /// QEMU's response.
        result: Result<Value, String>,
    },
    /// A QMP event.
    Event {
        /// The emitting QEMU.
        side: Side,
        /// The event.
        event: Event,
    },
    /// A QEMU exited or is permanently unreachable.
    QemuLost {
        /// The affected QEMU.
        side: Side,
        /// The cause, with QEMU's stderr.
        why: String,
    },
    /// The QMP connection to the source's QEMU was lost because guestd restarted. The guest may still run.
    QmpDisconnected(String),
    /// A tunnel connection failed.
    TunnelBroken(Channel, String),
    /// Answer to [`Output::Commit`].
    Commit(WriteResult),
    /// Answer to [`Output::Abort`].
    Abort(WriteResult),
    /// Answer to [`Output::QueryOwner`].
    Owner(Result<Owner, String>),
    /// Answer to [`Output::StopTarget`].
    TargetStopped(Result<(), String>),
    /// Answer to [`Output::ResumeTarget`].
    Resumed(ResumeResult),
    /// Answer to [`Output::ReleaseSource`]: volumes that could not be deleted, each with the reason.
    Released(Result<Vec<String>, String>),
    /// The user cancelled the migration.
    Cancel,
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Start the [trackers](Plan::trackers), and send the volumes that travel as ZFS snapshots.
    Send,
    /// Prepare the target: allocate volumes, start QEMU, open the tunnel.
    Prepare,
    /// Copy the disks' files to the target.
    Copy,
    /// Write the state to the migration record. The state's step waits for the result.
    WriteRecord(State),
    /// Send a command to a QEMU.
    Qmp {
        /// The receiving QEMU.
        side: Side,
        /// The command.
        command: Command,
    },
    /// Close all connections between the nodes.
    CloseTunnel,
    /// Make the target the owner.
    Commit,
    /// Make the commit impossible by removing the migration ID from the config.
    Abort,
    /// Read the guest's owner from the config store, linearizably.
    QueryOwner,
    /// Stop the target's QEMU and delete the copied volumes. Completes once the process has exited.
    StopTarget,
    /// Resume the guest on the target.
    ResumeTarget,
    /// Stop the source's QEMU.
    ReleaseSource {
        /// Also delete the source's copies of the disks.
        with_disks: bool,
    },
    /// Delete the migration record.
    DeleteRecord,
    /// Publish a line for the user.
    Notice(String),
    /// Publish progress.
    Progress(Progress),
    /// The final output.
    Ended(Outcome),
}

/// A progress report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// The current state.
    pub state: State,
    /// Memory statistics.
    pub ram: Ram,
    /// Bytes of disks that are copied.
    pub disk_done: u64,
    /// Total bytes of disks.
    pub disk_total: u64,
    /// Bytes of memory and disks per second.
    pub per_second: u64,
    /// QEMU's downtime estimate in milliseconds; 0 if unknown.
    pub expected_downtime_ms: u64,
    /// Estimated time to completion, if known.
    pub remaining: Option<Duration>,
}

/// The final result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The guest is on the target.
    Migrated {
        /// Time from the pause until the target resumed the guest; 0 for an offline migration.
        downtime_ms: u64,
        /// Bytes of memory that were sent.
        transferred: u64,
        /// Warnings about steps after the commit.
        problems: Vec<String>,
    },
    /// The migration was rolled back, or the guest was reassigned.
    Failed(Failure),
}

/// Timeouts and polling intervals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timings {
    /// Timeout for preparing the target.
    pub prepare: Duration,
    /// Interval of progress queries.
    pub poll: Duration,
    /// Interval of progress queries while the guest is paused.
    pub poll_switching: Duration,
    /// Time without progress before the migration is aborted.
    pub stall: Duration,
    /// Timeout of the switchover, in addition to the maximum downtime.
    pub switching: Duration,
    /// Time for which a commit is retried before the migration is aborted. It must end before the target's HA lease, 8 s into
    /// an outage: the target then kills its QEMU as soon as quorum returns.
    pub commit: Duration,
    /// Delay between retries.
    pub retry: Duration,
    /// Time that a rollback waits for the target's QEMU to be confirmed stopped.
    pub grace: Duration,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            // Longer than the deadline of each step on the target (volume allocation, QEMU start).
            prepare: Duration::from_secs(180),
            poll: Duration::from_millis(250),
            poll_switching: Duration::from_millis(10),
            stall: Duration::from_secs(30),
            switching: Duration::from_secs(10),
            commit: Duration::from_secs(5),
            retry: Duration::from_millis(300),
            grace: Duration::from_secs(5),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// Query progress.
    Poll,
    /// Check for a stalled transfer.
    Stall,
    /// The phase's deadline.
    Limit,
    /// Retry the failed step.
    Retry,
}

#[derive(Debug)]
enum Phase {
    Sending,
    Preparing,
    Copying,
    Mirroring {
        /// All mirrors are ready, and the next state is being recorded.
        ready: bool,
        backlog: Backlog,
        throttle: WriteThrottle,
    },
    Precopy(Convergence),
    Switching(Switching),
    Committing {
        due: Instant,
    },
    Committed(Committed),
    /// After a daemon restart: waiting to learn whether the commit happened.
    Recovering {
        state: State,
    },
    RollingBack(RollingBack),
    Ended,
}

/// The state machine of one migration, run on the source node.
#[derive(Debug)]
pub struct Migration {
    plan: Plan,
    timings: Timings,
    now: Instant,
    phase: Phase,
    timers: BTreeMap<Timer, Instant>,
    outputs: VecDeque<Output>,
    /// Commands that are sent one after the other, each when the one before has succeeded.
    script: VecDeque<(Side, Command)>,
    sockets: Sockets,
    /// A commit was sent, possibly before a restart, and may have been applied.
    commit_sent: bool,
    /// The source's QEMU was told to send memory or mirror disks.
    migrating: bool,
    ram: Ram,
    disk_done: u64,
    disk_total: u64,
    /// A file was sent completely and the target is flushing it.
    target_flushing: bool,
    meter: RateMeter,
    /// Covers the current phase only, since disks and memory progress at different rates.
    estimator: Estimator,
    expected_downtime_ms: u64,
    /// Start of the downtime.
    paused_at: Option<Instant>,
    downtime_ms: u64,
    /// Bytes transferred at the previous stall check.
    bytes_at_stall_check: u64,
    cancelled: bool,
}

impl Migration {
    /// Starts a migration. The guest must be locked and the record in state `preparing`.
    #[must_use]
    pub fn new(now: Instant, plan: Plan, timings: Timings) -> Self {
        let phase = if plan.sends_snapshots { Phase::Sending } else { Phase::Preparing };
        let mut migration = Self::in_phase(now, plan, timings, phase);
        migration.report_progress();
        if migration.plan.sends_snapshots {
            migration.set_timer(Timer::Stall, timings.stall);
            migration.output(Output::Send);
        } else {
            migration.request_prepare();
        }
        migration
    }

    /// Recovers a migration after a daemon restart: rolls forward if the target owns the guest, otherwise rolls back.
    /// `state` is the state in the record.
    #[must_use]
    pub fn recover(now: Instant, plan: Plan, timings: Timings, state: State) -> Self {
        let mut migration = Self::in_phase(now, plan, timings, Phase::Recovering { state });
        migration.migrating = true;
        migration.commit_sent = state >= State::Switching;
        if migration.commit_sent {
            migration.output(Output::QueryOwner);
        } else {
            let why = format!("migrationd was restarted during migration phase '{}'", state.as_str());
            migration.fail(Failure::new(Reason::MigrationInterrupted, why));
        }
        migration
    }

    fn in_phase(now: Instant, plan: Plan, timings: Timings, phase: Phase) -> Self {
        Self {
            plan,
            timings,
            now,
            phase,
            timers: BTreeMap::new(),
            outputs: VecDeque::new(),
            script: VecDeque::new(),
            sockets: Sockets::default(),
            commit_sent: false,
            migrating: false,
            ram: Ram::default(),
            disk_done: 0,
            disk_total: 0,
            target_flushing: false,
            meter: RateMeter::new(),
            estimator: Estimator::default(),
            expected_downtime_ms: 0,
            paused_at: None,
            downtime_ms: 0,
            bytes_at_stall_check: 0,
            cancelled: false,
        }
    }

    /// The current state, as the record names it.
    #[must_use]
    pub fn state(&self) -> State {
        match &self.phase {
            Phase::Sending | Phase::Preparing | Phase::Copying => State::Preparing,
            Phase::Mirroring { .. } => State::Mirroring,
            Phase::Precopy(_) => State::Precopy,
            Phase::Switching(_) | Phase::Committing { .. } => State::Switching,
            Phase::Committed(_) | Phase::Ended => State::Committed,
            Phase::Recovering { state } => *state,
            Phase::RollingBack(_) => State::Aborting,
        }
    }

    /// The plan, including the target's block node names once known.
    #[must_use]
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The next action. On `None`, wait for an input or for [`Migration::poll_timeout`].
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When [`Migration::handle_timeout`] is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timers.values().min().copied()
    }

    /// Processes an input.
    pub fn handle_input(&mut self, now: Instant, input: Input) {
        self.now = now;
        if input == Input::Cancel && !self.cancelled {
            self.cancelled = true;
            self.cancel();
            return;
        }
        match &self.phase {
            Phase::Sending
            | Phase::Preparing
            | Phase::Copying
            | Phase::Mirroring { .. }
            | Phase::Precopy(_) => {
                self.handle_transfer_input(input);
            }
            Phase::Switching(_) => self.handle_switching_input(input),
            Phase::Committing { .. } => self.handle_commit_input(input),
            Phase::Committed(_) => self.handle_committed_input(input),
            Phase::Recovering { .. } | Phase::RollingBack(_) => self.handle_rollback_input(input),
            Phase::Ended => {}
        }
    }

    /// Fires the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        let due: Vec<Timer> =
            self.timers.iter().filter(|(_, at)| **at <= now).map(|(timer, _)| *timer).collect();
        for timer in due {
            // An earlier one may have ended the phase that this one belongs to.
            if self.timers.remove(&timer).is_some() {
                self.timeout(timer);
            }
        }
    }

    fn timeout(&mut self, timer: Timer) {
        match (&self.phase, timer) {
            (Phase::Preparing, Timer::Limit) => self.prepare_timed_out(),
            (Phase::Mirroring { .. } | Phase::Precopy(_), Timer::Poll) => self.poll_transfer(),
            (Phase::Mirroring { .. } | Phase::Precopy(_) | Phase::Sending | Phase::Copying, Timer::Stall) => {
                self.check_for_stall()
            }
            (Phase::Precopy(_), Timer::Limit) => self.check_target_flushed(),
            (Phase::Switching(_), Timer::Poll) => self.poll_switching(),
            (Phase::Switching(_), Timer::Limit) => self.switchover_timed_out(),
            (Phase::Committing { .. }, Timer::Retry) => self.retry_commit(),
            (Phase::Committed(_), Timer::Retry) => self.retry_finish(),
            (Phase::Recovering { .. }, Timer::Retry) => self.output(Output::QueryOwner),
            (Phase::RollingBack(_), Timer::Retry) => self.retry_rollback(),
            _ => {}
        }
    }

    /// Rolls back; has no effect after the commit.
    fn cancel(&mut self) {
        match self.phase {
            Phase::Committed(_) | Phase::Ended | Phase::RollingBack(_) | Phase::Recovering { .. } => {}
            _ => self.fail(Failure::new(Reason::MigrationCancelled, "the migration was cancelled")),
        }
    }

    fn output(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    fn qmp(&mut self, side: Side, command: Command) {
        self.output(Output::Qmp { side, command });
    }

    fn set_timer(&mut self, timer: Timer, after: Duration) {
        self.timers.insert(timer, self.now + after);
    }

    fn enter(&mut self, phase: Phase) {
        self.timers.clear();
        self.script.clear();
        self.estimator = Estimator::default();
        let from = self.state();
        self.phase = phase;
        tracing::info!(vmid = self.plan.vmid, migration = %self.plan.id, from = from.as_str(), to = self.state().as_str(), "migration phase changed");
        self.report_progress();
    }

    /// Updates the estimate with newly measured amounts, and reports them.
    fn report_transfer(&mut self) {
        let left = self.ram.remaining + self.disk_total.saturating_sub(self.disk_done);
        self.estimator.sample(self.now, self.ram.transferred + self.disk_done, left);
        self.report_progress();
    }

    fn report_progress(&mut self) {
        // The target's final flush, the commit and the rollback are not transfer time.
        if matches!(self.state(), State::Preparing | State::Mirroring | State::Precopy) {
            self.meter.sample(self.now, self.ram.transferred + self.disk_done);
        }
        let progress = Progress {
            state: self.state(),
            ram: self.ram,
            disk_done: self.disk_done,
            disk_total: self.disk_total,
            per_second: self.meter.per_second(),
            expected_downtime_ms: self.expected_downtime_ms,
            remaining: self.estimator.time_left(),
        };
        self.output(Output::Progress(progress));
    }

    /// Force-closes every connection on which the source's QEMU may be blocked.
    fn yank(&mut self) {
        let disks = (0..self.plan.disks.len()).map(|index| Some(nbd_node(index)));
        for node in disks.chain([None]) {
            self.qmp(Side::Source, Command::Yank { node });
        }
    }

    /// Sends the first command of a script; [`Migration::script_reply`] sends the others.
    fn run_script(&mut self, script: impl IntoIterator<Item = (Side, Command)>) {
        self.script = script.into_iter().collect();
        if let Some((side, command)) = self.script.front().cloned() {
            self.qmp(side, command);
        }
    }

    /// Advances the script. Returns `None` if the reply is not part of it, otherwise whether the script has finished.
    fn script_reply(
        &mut self,
        side: Side,
        command: &Command,
        result: &Result<Value, String>,
    ) -> Option<Result<bool, Failure>> {
        if self.script.front() != Some(&(side, command.clone())) {
            return None;
        }
        self.script.pop_front();
        if let Err(error) = result {
            let whose = if side == Side::Source { "source" } else { "target" };
            let message = format!("the {whose} QEMU rejected {}: {error}", command.name());
            return Some(Err(Failure::new(Reason::QemuRefused, message)));
        }
        if let Some((side, command)) = self.script.front().cloned() {
            self.qmp(side, command);
            return Some(Ok(false));
        }
        Some(Ok(true))
    }

    /// The failure, if the input is fatal in every phase before the commit.
    fn fatal_input(input: &Input) -> Option<Failure> {
        match input {
            Input::QemuLost { side: Side::Source, why } => {
                Some(Failure::new(Reason::SourceLost, format!("lost the source QEMU: {why}")))
            }
            Input::QemuLost { side: Side::Target, why } => {
                Some(Failure::new(Reason::TargetLost, format!("lost the target node or its QEMU: {why}")))
            }
            Input::TunnelBroken(_, why) => Some(Failure::new(
                Reason::TunnelBroken,
                format!("the migration tunnel to the target failed: {why}"),
            )),
            Input::QmpDisconnected(why) => Some(Failure::new(
                Reason::SourceDeaf,
                format!("lost the QMP connection to the source QEMU: {why}"),
            )),
            _ => None,
        }
    }

    fn end(&mut self, outcome: Outcome) {
        self.timers.clear();
        self.phase = Phase::Ended;
        self.output(Output::DeleteRecord);
        self.output(Output::Ended(outcome));
    }
}

/// ID of the mirror job for the disk at this index of the plan.
pub(crate) fn job_id(index: usize) -> String {
    format!("mig{index}")
}

/// Name of the placeholder through which the mirror job of a disk that was sent reaches its NBD client node.
pub(crate) fn held_node(index: usize) -> String {
    format!("mig-held{index}")
}

/// Name of the source's NBD client node for the disk at this index.
fn nbd_node(index: usize) -> String {
    format!("mig-remote{index}")
}
