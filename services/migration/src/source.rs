//! Source side of a migration: one driver task per migration runs the state machine.

mod executor;
mod follower;
mod pending;
mod qmp_links;
pub(crate) mod replica;
pub(crate) mod snapshots;
mod volumes;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use migration_core::{
    Input, Migration, MigrationId, Outcome, Output, Side, Timings,
    qmp::{self, Command},
};
use parking_lot::Mutex;
use quorate_client::Priority;
use quorate_daemon::trace_context;
use quorate_formats::migration::{Record, State};
use quorate_proto::migration::v1::{self as proto, MigrateResponse, migrate_response::Event};
use tokio::sync::mpsc;
use tracing::{Instrument as _, Span};

use self::executor::Executor;
use crate::{
    Node,
    events::{EventPublisher, EventStream, RecentResults},
    preflight::{self, Preflight},
    records::StoredRecord,
};

/// Capacity of the driver's input channel. QMP events come in short bursts.
const INPUTS_MAX: usize = 256;

/// A migration that runs, or waits for its replica.
#[derive(Clone)]
struct Handle {
    publisher: EventPublisher,
    inputs: mpsc::Sender<Input>,
}

/// The events and the inputs of a migration.
struct Channels {
    publisher: EventPublisher,
    sender: mpsc::Sender<Input>,
    inputs: mpsc::Receiver<Input>,
}

impl Channels {
    /// Lists a migration as active, until [`ActiveMigrations::end`], and subscribes to its events.
    fn open(node: &Node, vmid: u32, id: String) -> (Self, EventStream) {
        let (sender, inputs) = mpsc::channel(INPUTS_MAX);
        let publisher = EventPublisher::new(id, node.name.clone());
        let events = publisher.subscribe();
        node.active
            .handles
            .lock()
            .insert(vmid, Handle { publisher: publisher.clone(), inputs: sender.clone() });
        (Self { publisher, sender, inputs }, events)
    }
}

/// A migration in preflight.
struct Reserved {
    id: String,
    is_cancelled: bool,
}

/// This node's outgoing migrations, by VMID.
#[derive(Default)]
pub(crate) struct ActiveMigrations {
    handles: Mutex<BTreeMap<u32, Handle>>,
    /// Migrations in preflight: they have a record but no driver yet.
    reserved: Mutex<BTreeMap<u32, Reserved>>,
    results: RecentResults,
}

/// Reserves a guest during preflight, until dropped.
pub(crate) struct Reservation<'a>(&'a ActiveMigrations, u32);

impl Reservation<'_> {
    /// Whether a cancel arrived during preflight.
    pub(crate) fn is_cancelled(&self) -> bool {
        let reserved = self.0.reserved.lock();
        reserved.get(&self.1).is_some_and(|entry| entry.is_cancelled)
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.reserved.lock().remove(&self.1);
    }
}

impl ActiveMigrations {
    /// Reserves a guest; `None` if it is already being migrated.
    pub(crate) fn reserve(&self, vmid: u32, id: &MigrationId) -> Option<Reservation<'_>> {
        let mut reserved = self.reserved.lock();
        if self.handles.lock().contains_key(&vmid) || reserved.contains_key(&vmid) {
            return None;
        }
        reserved.insert(vmid, Reserved { id: id.to_string(), is_cancelled: false });
        Some(Reservation(self, vmid))
    }

    /// Requests cancellation; returns the migration ID.
    pub(crate) async fn cancel(&self, vmid: u32) -> Option<String> {
        let handle = {
            let mut reserved = self.reserved.lock();
            let Some(handle) = self.handles.lock().get(&vmid).cloned() else {
                let entry = reserved.get_mut(&vmid)?;
                entry.is_cancelled = true;
                return Some(entry.id.clone());
            };
            handle
        };
        let _ = handle.inputs.send(Input::Cancel).await;
        Some(handle.publisher.id)
    }

    /// Publishes a migration's result, once it is no longer listed.
    fn end(&self, vmid: u32, publisher: &EventPublisher, ended: proto::Ended) {
        let ended = Event::Ended(ended);
        self.results.push(publisher.response(ended.clone()));
        self.handles.lock().remove(&vmid);
        publisher.publish(ended);
    }

    /// Subscribes to the guest's migration. An empty `id` matches any.
    pub(crate) fn subscribe(&self, vmid: u32, id: &str) -> Option<EventStream> {
        let publisher = self.handles.lock().get(&vmid)?.publisher.clone();
        (id.is_empty() || publisher.id == id).then(|| publisher.subscribe())
    }

    /// The number of running migrations, and their longest time without progress.
    pub(crate) fn count(&self) -> (usize, Duration) {
        let handles = self.handles.lock();
        let idle = handles.values().map(|handle| handle.publisher.idle()).max().unwrap_or_default();
        (handles.len(), idle)
    }

    /// The guests whose migration has made no progress for this long.
    pub(crate) fn idle_for(&self, time: Duration) -> Vec<u32> {
        self.handles
            .lock()
            .iter()
            .filter(|(_, handle)| handle.publisher.idle() >= time)
            .map(|(vmid, _)| *vmid)
            .collect()
    }

    /// The result of a recent migration.
    pub(crate) fn result_of(&self, id: &str) -> Option<MigrateResponse> {
        self.results.get(id)
    }

    /// Whether the guest has a migration in preflight or running.
    pub(crate) fn has(&self, vmid: u32) -> bool {
        let reserved = self.reserved.lock();
        reserved.contains_key(&vmid) || self.handles.lock().contains_key(&vmid)
    }
}

/// Runs the state machine of one migration.
struct Driver {
    node: Arc<Node>,
    state_machine: Migration,
    executor: Executor,
    inputs: mpsc::Receiver<Input>,
    publisher: EventPublisher,
    started: Instant,
    /// The last published state. `phase` is its tracing span.
    state: Option<State>,
    phase: Span,
    /// The last published byte counts of memory and disks.
    sent: (u64, u64),
}

/// Starts a driver and subscribes to its events.
pub(crate) fn start(node: Arc<Node>, preflight: Preflight) -> EventStream {
    let record = &preflight.stored.record;
    let (channels, events) = Channels::open(&node, record.vmid, record.id.clone());
    start_on(node, preflight, channels);
    events
}

fn start_on(node: Arc<Node>, preflight: Preflight, channels: Channels) {
    let mut timings = Timings::default();
    // Preparation includes the shutdown of a container without local volumes, and the start of the target's QEMU.
    timings.prepare += preflight.shutdown_timeout.unwrap_or_default();
    timings.prepare += quorate_formats::guest::start_timeout::extra_for_file(&preflight.facts.config);
    timings.stall += preflight.zeroing_time;
    let state_machine = Migration::new(Instant::now(), preflight.plan.clone(), timings);
    let stored = preflight.stored.clone();
    spawn(node, state_machine, stored, Some(preflight), channels);
}

fn spawn(
    node: Arc<Node>,
    state_machine: Migration,
    stored: StoredRecord,
    preflight: Option<Preflight>,
    Channels { publisher, sender, inputs }: Channels,
) {
    let record = &stored.record;
    let (vmid, id) = (record.vmid, record.id.clone());
    let route = format!("from node '{}' to node '{}'", record.source, record.target);
    let span = tracing::info_span!("migration", vmid, id, source = record.source, target = record.target);
    if preflight.is_none() {
        // A recovered migration continues its original trace.
        trace_context::set_remote_parent(&span, &record.traceparent);
    }
    let executor = Executor::new(node.clone(), sender, publisher.clone(), stored, preflight);
    let (started, phase) = (Instant::now(), Span::none());
    let driver = Driver {
        node,
        state_machine,
        executor,
        inputs,
        publisher,
        started,
        state: None,
        phase,
        sent: (0, 0),
    };
    tokio::spawn(quorate_task::as_user(quorate_task::user(), driver.run(route)).instrument(span));
}

impl Driver {
    /// `route` names the source and the target for the cluster log.
    async fn run(mut self, route: String) {
        let vmid = self.state_machine.plan().vmid;
        let mut is_overdue = false;
        loop {
            while let Some(output) = self.state_machine.poll_output() {
                if let Output::Ended(outcome) = output {
                    self.executor.clean_up(&outcome).await;
                    self.node.metrics.ended(&outcome, self.started.elapsed());
                    let ended = self.end(outcome);
                    let (priority, result) = if ended.moved {
                        (Priority::Info, "succeeded".to_owned())
                    } else {
                        (Priority::Error, format!("failed: {}", ended.message))
                    };
                    self.node.active.end(vmid, &self.publisher, ended);
                    let (node, message) =
                        (self.node.clone(), format!("guest {vmid}: migration {route} {result}"));
                    drop(self);
                    quorate_task::cluster_log(&node.local.store, crate::NAME, priority, message).await;
                    return;
                }
                let phase = self.phase_of(&output);
                phase.in_scope(|| self.execute(output));
            }
            if !is_overdue && let Some(failure) = self.state_machine.overdue_failure() {
                is_overdue = true;
                self.publisher.publish(Event::Ended(self.end(Outcome::Failed(failure))));
            }
            let due = self
                .state_machine
                .poll_timeout()
                .unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
            tokio::select! {
                input = self.inputs.recv() => {
                    let Some(input) = input else { return };
                    if !matches!(input, Input::Reply { command: Command::QueryMigrate | Command::QueryJobs, .. }) {
                        tracing::debug!(?input, "input");
                    }
                    if is_switchover(&input) {
                        self.executor.lift_limit();
                    }
                    self.state_machine.handle_input(Instant::now(), input);
                }
                () = tokio::time::sleep_until(due.into()) => self.state_machine.handle_timeout(Instant::now()),
            }
        }
    }

    /// The span of the current state; each state change opens a new one.
    fn phase_of(&mut self, output: &Output) -> Span {
        if let Output::Progress(progress) = output
            && self.state != Some(progress.state)
        {
            let name = format!("migration.{}", progress.state.as_str());
            self.phase = tracing::info_span!("migration.phase", otel.name = name);
        }
        self.phase.clone()
    }

    fn execute(&mut self, output: Output) {
        match output {
            Output::Send => self.executor.send(),
            Output::Prepare => self.executor.prepare(),
            Output::Copy => self.executor.copy(),
            Output::WriteRecord(state) => self.executor.write_record(state),
            Output::Qmp { side: Side::Source, command } => {
                let rolling_back = self.state_machine.state() == State::Aborting;
                self.executor.to_source(command, rolling_back);
            }
            Output::Qmp { side: Side::Target, command } => self.executor.to_target(&command),
            Output::CloseTunnel => self.executor.close_tunnel(),
            Output::Commit => self.executor.commit(),
            Output::Abort => self.executor.abort(),
            Output::QueryOwner => self.executor.query_owner(),
            Output::StopTarget => self.executor.stop_target(),
            Output::ResumeTarget => self.executor.resume_target(),
            Output::ReleaseSource { with_disks } => self.executor.release_source(with_disks),
            // The record is deleted together with `Ended`, which follows.
            Output::DeleteRecord | Output::Ended(_) => {}
            Output::Notice(message) => self.publisher.publish(Event::Message(message)),
            Output::Progress(progress) => self.publish_progress(&progress),
        }
    }

    fn publish_progress(&mut self, progress: &migration_core::Progress) {
        let (memory, disks) = (progress.ram.transferred, progress.disk_done);
        let (previous_memory, previous_disks) = std::mem::replace(&mut self.sent, (memory, disks));
        self.node.metrics.sent(memory.saturating_sub(previous_memory), disks.saturating_sub(previous_disks));
        let elapsed_ms = millis(self.started.elapsed());
        if self.state != Some(progress.state) {
            self.state = Some(progress.state);
            let message = format!("{} (after {elapsed_ms} ms)", progress.state.as_str());
            self.publisher.publish(Event::Message(message));
        }
        self.publisher.publish(Event::Progress(proto::Progress {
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
            Outcome::Migrated { downtime_ms, transferred, problems } => {
                let downtime_ms = downtime_ms.max(millis(self.executor.restart_downtime()));
                tracing::info!(downtime_ms, duration_ms, transferred, ?problems, "migration finished");
                proto::Ended {
                    moved: true,
                    downtime_ms,
                    duration_ms,
                    memory_transferred: transferred,
                    problems,
                    ..proto::Ended::default()
                }
            }
            Outcome::Failed(failure) => {
                tracing::warn!(
                    reason = failure.reason.as_str(),
                    message = failure.message,
                    duration_ms,
                    "migration failed"
                );
                let (reason, message) = (failure.reason.into(), failure.message);
                proto::Ended { moved: false, reason, message, duration_ms, ..proto::Ended::default() }
            }
        }
    }
}

/// Whether the input reports that QEMU has paused the guest.
fn is_switchover(input: &Input) -> bool {
    let Input::Event { side: Side::Source, event: qmp::Event::Migration(status) } = input else {
        return false;
    };
    status == "pre-switchover"
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Starts a driver for a migration interrupted by a restart. Returns `None` if the record is invalid.
pub(crate) fn recover(node: &Arc<Node>, record: Record) -> Option<EventStream> {
    let plan = preflight::plan_from_record(&record).ok()?;
    tracing::warn!(vmid = record.vmid, state = record.state.as_str(), "recovering an interrupted migration");
    let state_machine = Migration::recover(Instant::now(), plan, Timings::default(), record.state);
    let (channels, events) = Channels::open(node, record.vmid, record.id.clone());
    spawn(node.clone(), state_machine, StoredRecord::existing(record), None, channels);
    Some(events)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reservation_excludes_a_second_migration_and_can_be_cancelled() {
        let (active, id) = (ActiveMigrations::default(), preflight::new_id(100));
        let first = active.reserve(100, &id).unwrap();
        assert!(active.reserve(100, &preflight::new_id(100)).is_none());
        assert!(active.has(100) && !first.is_cancelled());
        assert_eq!(active.cancel(100).await, Some(id.to_string()));
        assert!(first.is_cancelled());
        drop(first);
        assert_eq!(active.cancel(100).await, None);
        assert!(!active.reserve(100, &id).unwrap().is_cancelled());
    }
}
