//! The procedure that evacuates a node.
//!
//! The journal holds the queue and the outcomes, but not the migrations in progress. migrationd records those in the config
//! store, so after a restart each queued guest is first looked up there.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use prost_types::Any;
use quorate_proto::{
    cluster::v1::{
        EvacuationResult,
        evacuation_event::{Event, Remaining},
    },
    ha::v1::Plan,
    migration::v1::ListRequest,
};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::{
    clients::{Clients, Principal},
    events,
    options::Options,
    placement::{self, Placement},
    worker::{Outcome, Worker},
};
use crate::{
    error::{Error, Result},
    procedure::{self, Context, Procedure},
};

/// Passes over the node's guests. Later ones pick up guests that arrived during the evacuation.
pub(super) const ROUNDS: u32 = 3;
/// Interval at which the state is saved while migrations run, so that a long one does not count as an interruption.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The journaled state of an evacuation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Evacuation {
    pub(super) options: Options,
    principal: Principal,
    /// Number of rounds started.
    rounds: u32,
    /// Guests of the current round that have no outcome yet, in the order in which they start.
    queue: Vec<Placement>,
    /// Guests that their planned targets have rejected. Once the queue is empty, they try the other nodes one at a time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    rejected: Vec<Placement>,
    migrated: Vec<u32>,
    /// Guests that could not be migrated, with the reasons.
    remaining: Vec<(u32, Vec<String>)>,
    /// Set if the request has expired during an interruption; no further migration is started.
    is_stale: bool,
}

impl Evacuation {
    pub(super) fn new(options: Options, principal: Principal) -> Self {
        let (queue, rejected, migrated, remaining) = Default::default();
        Self { options, principal, rounds: 0, queue, rejected, migrated, remaining, is_stale: false }
    }

    /// Starts a round: queues the node's guests that have no outcome yet. Returns whether there were any.
    async fn start_round(&mut self, clients: &Clients, context: &Context) -> Result<bool> {
        let remaining = self.remaining.iter().map(|(vmid, _)| vmid);
        let staying = self.migrated.iter().chain(remaining).copied().collect();
        let plan = placement::plan(clients, &self.options, staying).await?;
        if self.rounds == 0 {
            self.warn_of_absent_guests(clients, context).await?;
            self.check_plan(clients, context, &plan).await?;
        }
        self.rounds += 1;
        for (vmid, reason) in plan.unplaced.iter().map(placement::obstacle) {
            self.leave(context, vmid, vec![reason]);
        }
        self.queue.clear();
        for planned in plan.moves {
            let is_ha = planned.guest.as_ref().is_some_and(|guest| guest.ha);
            // The HA manager would copy the disks.
            let obstacles = if is_ha && planned.local_volumes && self.options.without_local_disks {
                placement::check(clients, &self.principal, &self.options, &planned).await
            } else {
                Vec::new()
            };
            let placement = Placement::from(planned);
            if obstacles.is_empty() {
                self.queue.push(placement);
            } else {
                self.leave(context, placement.vmid, obstacles);
            }
        }
        Ok(!self.queue.is_empty())
    }

    async fn warn_of_absent_guests(&self, clients: &Clients, context: &Context) -> Result<()> {
        for guest in clients.store.guests().await? {
            if self.options.vmids.contains(&guest.vmid) && guest.node != self.options.node {
                context.warn(format!("{}: skipped, because it is on node '{}'", guest.vmid, guest.node));
            }
        }
        Ok(())
    }

    /// Fails if a guest prevents the whole evacuation.
    async fn check_plan(&self, clients: &Clients, context: &Context, plan: &Plan) -> Result<()> {
        let options = &self.options;
        let unplaced = plan.unplaced.iter().filter(|guest| options.is_blocked_by(guest));
        let mut blockers: Vec<(u32, String)> = unplaced.map(placement::obstacle).collect();
        for planned in &plan.moves {
            if !options.strict || context.is_cancelled() {
                break;
            }
            let vmid = planned.guest.as_ref().map_or(0, |guest| guest.vmid);
            let obstacles = placement::check(clients, &self.principal, options, planned).await;
            blockers.extend((!obstacles.is_empty()).then(|| (vmid, obstacles.join("; "))));
        }
        if blockers.is_empty() {
            return Ok(());
        }
        let (problem, next) = if options.strict {
            ("cannot move", "fix the causes, or use the option 'partial' to migrate the other guests")
        } else {
            (
                "have no target",
                "free memory or change the HA rules; to migrate the other guests, add --partial",
            )
        };
        let (node, count) = (&options.node, blockers.len());
        let message = format!("{count} guest(s) of node '{node}' {problem}; no guest was migrated");
        let lines = blockers.iter().map(|(vmid, reason)| format!("{vmid}: {reason}")).collect();
        Err(Error::with_lines(
            Code::FailedPrecondition,
            Reason::GuestsLeft,
            message,
            lines,
            Some(next.to_owned()),
        ))
    }

    /// Queues a rejected guest for the nodes that can still take it, or gives it up.
    async fn fall_back(&mut self, worker: &Worker, mut rejected: Placement) {
        let targets = if worker.is_stopping() {
            Ok(Vec::new())
        } else {
            placement::fallbacks(&worker.clients, &self.options, &rejected).await
        };
        match targets {
            Ok(targets) if !targets.is_empty() => return self.queue.push(Placement { targets, ..rejected }),
            Ok(_) => {}
            Err(error) => rejected.rejections.push(format!("no other target was tried: {}", error.message())),
        }
        self.leave(&worker.context, rejected.vmid, rejected.rejections);
    }

    /// Records that a guest remains on the node.
    fn leave(&mut self, context: &Context, vmid: u32, reasons: Vec<String>) {
        self.remaining.push((vmid, reasons.clone()));
        events::publish(context, &self.options.node, Event::Remaining(Remaining { vmid, reasons }));
    }

    /// Waits until the daemons can migrate again, which after a reboot takes until the node has quorum.
    async fn prepare_resume(&mut self, clients: &Clients, context: &Context) {
        while !context.is_cancelled() && context.check_resumable().is_ok() {
            let request = self.principal.unary(ListRequest {});
            if clients.store.is_writable().await && clients.migrations().list(request).await.is_ok() {
                break;
            }
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
        if let Err(error) = context.check_resumable() {
            self.is_stale = true;
            context.warn(error.message());
        }
    }

    /// Runs the queued guests to their outcomes.
    async fn drain_queue(&mut self, worker: Worker) -> Result<()> {
        let context = worker.context.clone();
        // Each migration has a task, so that it is served while the journal is written. Dropping the handle aborts the task.
        let start = move |placement: Placement| {
            let worker = worker.clone();
            let mut task = tokio::task::JoinSet::new();
            task.spawn(async move { (placement.vmid, worker.migrate(&placement).await) });
            async move { task.join_all().await.remove(0) }
        };
        let mut outcomes =
            stream::iter(self.queue.clone()).map(start).buffer_unordered(self.options.max_parallel);
        loop {
            context.save(self).await?;
            let Ok(next) = tokio::time::timeout(HEARTBEAT_INTERVAL, outcomes.next()).await else { continue };
            let Some((vmid, outcome)) = next else { return Ok(()) };
            self.queue.retain(|placement| placement.vmid != vmid);
            match outcome {
                Outcome::Migrated(migrated) => {
                    self.migrated.push(vmid);
                    events::publish(&context, &self.options.node, Event::Migrated(migrated));
                }
                Outcome::Rejected(placement) => self.rejected.push(placement),
                Outcome::Remaining(reasons) => self.leave(&context, vmid, reasons),
            }
        }
    }

    fn finish(self, context: &Context) -> Result<Any> {
        let count = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
        let result =
            EvacuationResult { migrated: count(self.migrated.len()), remaining: count(self.remaining.len()) };
        let node = &self.options.node;
        events::publish(context, node, Event::Finished(result));
        if self.remaining.is_empty() {
            return Ok(procedure::pack("EvacuationResult", &result));
        }
        let message = format!("{} guest(s) could not be migrated off node '{node}'", result.remaining);
        let lines = self.remaining.iter().map(|(vmid, reasons)| format!("{vmid}: {}", reasons.join("; ")));
        let next = Some("fix the causes, then repeat the evacuation".to_owned());
        Err(Error::with_lines(Code::FailedPrecondition, Reason::GuestsLeft, message, lines.collect(), next))
    }
}

impl Procedure for Evacuation {
    const KIND: &'static str = "evacuation";
    const ROOT_ONLY: bool = false;
    type Env = Clients;

    fn description(&self) -> String {
        match self.options.vmids.len() {
            0 => format!("evacuate node '{}'", self.options.node),
            count => format!("migrate {count} guest(s) off node '{}'", self.options.node),
        }
    }

    fn locks(&self) -> Vec<String> {
        vec![format!("evacuation/{}", self.options.node)]
    }

    async fn run(mut self, clients: Clients, context: Context) -> Result<Any> {
        if context.is_resumed() {
            self.prepare_resume(&clients, &context).await;
        }
        let worker = Worker {
            clients: clients.clone(),
            context: context.clone(),
            options: self.options.clone(),
            principal: self.principal.clone(),
            is_stale: self.is_stale,
        };
        loop {
            if !self.queue.is_empty() {
                self.drain_queue(worker.clone()).await?;
            } else if let Some(rejected) = self.rejected.pop() {
                self.fall_back(&worker, rejected).await;
            } else {
                // The first round always runs, so that the outcome lists the guests that remain.
                let is_over = self.rounds >= ROUNDS || (self.rounds > 0 && worker.is_stopping());
                if is_over || !self.start_round(&clients, &context).await? {
                    break;
                }
            }
        }
        self.finish(&context)
    }
}
