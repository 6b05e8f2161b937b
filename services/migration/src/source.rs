//! The migrations of which this node is the source: each has a driver that owns its machine.

mod links;
mod steps;
mod volumes;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use migration_core::{
    Input, Migration, MigrationId, Outcome, Output, Record, Side, State, Timings,
    qmp::{self, Command},
};
use quorate_daemon::trace_context;
use quorate_proto::migration::v1::{self as proto, MigrateResponse, migrate_response::Event};
use tokio::sync::mpsc;
use tracing::{Instrument as _, Span};

use self::steps::Steps;
use crate::{
    Node,
    begin::{self, Begun},
    records::Kept,
    told::{Ends, Told, Voice},
};

/// Answers that may wait for the driver: QEMU's events come in bursts of a few.
const INPUTS_MAX: usize = 256;

/// One that is under way.
#[derive(Clone)]
struct Handle {
    voice: Voice,
    inputs: mpsc::Sender<Input>,
}

/// One that is being checked.
struct Checked {
    id: String,
    is_cancelled: bool,
}

/// Those that are under way, by guest.
#[derive(Default)]
pub(crate) struct Running {
    handles: Mutex<BTreeMap<u32, Handle>>,
    /// Guests whose migration is being checked: there is a record already, and no driver yet.
    beginning: Mutex<BTreeMap<u32, Checked>>,
    ends: Ends,
}

/// A guest whose migration is being checked, until this is dropped.
pub(crate) struct Beginning<'a>(&'a Running, u32);

impl Beginning<'_> {
    /// Whether it was asked to end while it had no driver.
    pub(crate) fn is_cancelled(&self) -> bool {
        let beginning = self.0.beginning.lock().unwrap_or_else(PoisonError::into_inner);
        beginning.get(&self.1).is_some_and(|checked| checked.is_cancelled)
    }
}

impl Drop for Beginning<'_> {
    fn drop(&mut self) {
        self.0.beginning.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.1);
    }
}

impl Running {
    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<u32, Handle>> {
        self.handles.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a guest for a migration that begins; `None` if it has one.
    pub(crate) fn begin(&self, vmid: u32, id: &MigrationId) -> Option<Beginning<'_>> {
        let mut beginning = self.beginning.lock().unwrap_or_else(PoisonError::into_inner);
        if self.lock().contains_key(&vmid) || beginning.contains_key(&vmid) {
            return None;
        }
        beginning.insert(vmid, Checked { id: id.to_string(), is_cancelled: false });
        Some(Beginning(self, vmid))
    }

    /// Asks one to end; gives its id.
    pub(crate) async fn cancel(&self, vmid: u32) -> Option<String> {
        let handle = {
            let mut beginning = self.beginning.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(handle) = self.lock().get(&vmid).cloned() else {
                let checked = beginning.get_mut(&vmid)?;
                checked.is_cancelled = true;
                return Some(checked.id.clone());
            };
            handle
        };
        let _ = handle.inputs.send(Input::Cancel).await;
        Some(handle.voice.id)
    }

    /// Follows the guest's migration, if it is the one that is meant: any, or that with this id.
    pub(crate) fn follow(&self, vmid: u32, id: &str) -> Option<Told> {
        let handle = self.lock().get(&vmid).cloned();
        handle.filter(|handle| id.is_empty() || handle.voice.id == id).map(|handle| handle.voice.follow())
    }

    /// How many there are, and for how long the most stuck one has got no further.
    pub(crate) fn count(&self) -> (usize, Duration) {
        let handles = self.lock();
        let idle = handles.values().map(|handle| handle.voice.idle()).max().unwrap_or_default();
        (handles.len(), idle)
    }

    /// How a migration ended, if it was one of the last.
    pub(crate) fn end_of(&self, id: &str) -> Option<MigrateResponse> {
        self.ends.of(id)
    }

    /// Whether this daemon has one under way for the guest.
    pub(crate) fn has(&self, vmid: u32) -> bool {
        let beginning = self.beginning.lock().unwrap_or_else(PoisonError::into_inner);
        beginning.contains_key(&vmid) || self.lock().contains_key(&vmid)
    }
}

/// What the driver owns.
struct Driver {
    node: Arc<Node>,
    machine: Migration,
    steps: Steps,
    inputs: mpsc::Receiver<Input>,
    voice: Voice,
    started: Instant,
    /// The state that was told last, and its span: what is done in it belongs there.
    state: Option<State>,
    phase: Span,
    /// Bytes of memory and disks that were told last.
    sent: (u64, u64),
}

/// Starts a driver, and follows it.
pub(crate) fn start(node: Arc<Node>, begun: Begun) -> Told {
    let mut timings = Timings::default();
    // A container shuts down while everything is prepared.
    timings.prepare += begun.shut_down.unwrap_or_default();
    let machine = Migration::new(Instant::now(), begun.plan.clone(), timings);
    let kept = begun.kept.clone();
    spawn(node, machine, kept, Some(begun))
}

fn spawn(node: Arc<Node>, machine: Migration, kept: Kept, begun: Option<Begun>) -> Told {
    let record = &kept.record;
    let (sender, inputs) = mpsc::channel(INPUTS_MAX);
    let (vmid, id) = (record.vmid, record.id.clone());
    let voice = Voice::new(id.clone(), node.name.clone());
    let told = voice.follow();
    let span = tracing::info_span!("migration", vmid, id, source = record.source, target = record.target);
    if begun.is_none() {
        // Taken up after a restart: it goes on in the trace in which it began.
        trace_context::set_remote_parent(&span, &record.traceparent);
    }
    node.running.lock().insert(vmid, Handle { voice: voice.clone(), inputs: sender.clone() });
    let steps = Steps::new(node.clone(), sender, voice.clone(), kept, begun);
    let (started, phase) = (Instant::now(), Span::none());
    let driver = Driver { node, machine, steps, inputs, voice, started, state: None, phase, sent: (0, 0) };
    tokio::spawn(driver.run().instrument(span));
    told
}

impl Driver {
    async fn run(mut self) {
        let vmid = self.machine.plan().vmid;
        loop {
            while let Some(output) = self.machine.poll_output() {
                if let Output::Ended(outcome) = output {
                    self.steps.forget(&outcome).await;
                    self.node.metrics.ended(&outcome, self.started.elapsed());
                    let ended = Event::Ended(self.end(outcome));
                    self.node.running.ends.note(self.voice.says(ended.clone()));
                    self.node.running.lock().remove(&vmid);
                    self.voice.tell(ended);
                    return;
                }
                let phase = self.phase_of(&output);
                phase.in_scope(|| self.perform(output));
            }
            let due =
                self.machine.poll_timeout().unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
            tokio::select! {
                input = self.inputs.recv() => {
                    let Some(input) = input else { return };
                    self.note(&input);
                    if is_stopped(&input) {
                        self.steps.lift_limit();
                    }
                    self.machine.handle_input(Instant::now(), input);
                }
                () = tokio::time::sleep_until(due.into()) => self.machine.handle_timeout(Instant::now()),
            }
        }
    }

    /// The span of what is being done: a new one with each state.
    fn phase_of(&mut self, output: &Output) -> Span {
        if let Output::Progress(progress) = output
            && self.state != Some(progress.state)
        {
            let name = format!("migration.{}", progress.state.as_str());
            self.phase = tracing::info_span!("migration.phase", otel.name = name);
        }
        self.phase.clone()
    }

    fn note(&self, input: &Input) {
        if !matches!(input, Input::Reply { command: Command::QueryMigrate | Command::QueryJobs, .. }) {
            tracing::debug!(?input, "input");
        }
    }

    fn perform(&mut self, output: Output) {
        match output {
            Output::Prepare => self.steps.prepare(),
            Output::Copy => self.steps.copy(),
            Output::Write(state) => self.steps.write(state),
            Output::Qmp { side: Side::Source, command } => {
                let undoing = self.machine.state() == State::Aborting;
                self.steps.to_source(command, undoing);
            }
            Output::Qmp { side: Side::Target, command } => self.steps.to_target(command),
            Output::CloseTunnel => self.steps.close_tunnel(),
            Output::Commit => self.steps.commit(),
            Output::Void => self.steps.void(),
            Output::AskOwner => self.steps.ask_owner(),
            Output::StopTarget => self.steps.stop_target(),
            Output::ResumeTarget => self.steps.resume_target(),
            Output::ReleaseSource { with_disks } => self.steps.release_source(with_disks),
            // With the end, which follows.
            Output::Forget | Output::Ended(_) => {}
            Output::Progress(progress) => self.tell_progress(&progress),
        }
    }

    fn tell_progress(&mut self, progress: &migration_core::Progress) {
        let (memory, disks) = (progress.ram.transferred, progress.disk_done);
        let (told_memory, told_disks) = std::mem::replace(&mut self.sent, (memory, disks));
        self.node.metrics.sent(memory.saturating_sub(told_memory), disks.saturating_sub(told_disks));
        let elapsed_ms = millis(self.started.elapsed());
        if self.state != Some(progress.state) {
            self.state = Some(progress.state);
            let message = format!("{} (after {elapsed_ms} ms)", progress.state.as_str());
            self.voice.tell(Event::Message(message));
        }
        self.voice.tell(Event::Progress(proto::Progress {
            state: progress.state.as_str().to_owned(),
            memory_transferred: progress.ram.transferred,
            memory_remaining: progress.ram.remaining,
            memory_total: progress.ram.total,
            disk_done: progress.disk_done,
            disk_total: progress.disk_total,
            bytes_per_second: progress.per_second,
            dirty_bytes_per_second: progress.ram.dirty_pages_rate.saturating_mul(progress.ram.page_size),
            expected_downtime_ms: progress.expected_downtime_ms,
            remaining_ms: progress.remaining.map(millis),
            elapsed_ms,
        }));
    }

    fn end(&self, outcome: Outcome) -> proto::Ended {
        let duration_ms = millis(self.started.elapsed());
        match outcome {
            Outcome::Moved { downtime_ms, transferred, problems } => {
                let downtime_ms = downtime_ms.max(millis(self.steps.was_off()));
                tracing::info!(downtime_ms, duration_ms, transferred, ?problems, "moved");
                proto::Ended {
                    moved: true,
                    downtime_ms,
                    duration_ms,
                    memory_transferred: transferred,
                    problems,
                    ..proto::Ended::default()
                }
            }
            Outcome::Stayed(failure) => {
                tracing::warn!(reason = failure.reason, message = failure.message, duration_ms, "not moved");
                let (reason, message) = (failure.reason.to_owned(), failure.message);
                proto::Ended { moved: false, reason, message, duration_ms, ..proto::Ended::default() }
            }
        }
    }
}

/// The guest is stopped from now on.
fn is_stopped(input: &Input) -> bool {
    let Input::Event { side: Side::Source, event: qmp::Event::Migration(status) } = input else {
        return false;
    };
    status == "pre-switchover"
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Takes up a migration that a daemon before this one left. False if its record makes no sense.
pub(crate) fn recover(node: &Arc<Node>, record: Record) -> bool {
    let Some(plan) = begin::plan_of(&record) else { return false };
    tracing::warn!(vmid = record.vmid, state = record.state.as_str(), "takes up what was left behind");
    let machine = Migration::recover(Instant::now(), plan, Timings::default(), record.state);
    drop(spawn(node.clone(), machine, Kept::found(record), None));
    true
}

/// Reads an event of QEMU.
fn event(name: &str, data: &str) -> Option<qmp::Event> {
    qmp::Event::read(name, &serde_json::from_str(data).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_that_is_being_checked_keeps_out_a_second_and_can_be_cancelled() {
        let (running, id) = (Running::default(), begin::new_id(100));
        let first = running.begin(100, &id).unwrap();
        assert!(running.begin(100, &begin::new_id(100)).is_none());
        assert!(running.has(100) && !first.is_cancelled());
        assert_eq!(running.cancel(100).await, Some(id.to_string()));
        assert!(first.is_cancelled());
        drop(first);
        assert_eq!(running.cancel(100).await, None);
        assert!(!running.begin(100, &id).unwrap().is_cancelled());
    }
}
