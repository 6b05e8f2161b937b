//! The procedure that evacuates a node.
//!
//! The journal holds the queue and the outcomes, but not the migrations in progress. migrationd records those in the config
//! store, so after a restart each queued guest is first looked up there.

use std::{collections::HashSet, time::Duration};

use futures_util::{StreamExt as _, stream};
use prost_types::Any;
use quorate_proto::{
    cluster::v1::{
        EvacuationResult,
        evacuation_event::{Event, Remaining},
    },
    migration::v1::ListRequest,
};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::{
    clients::{Clients, Principal},
    events,
    options::Options,
    placement::{self, Guest, Placement},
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
    migrated: Vec<u32>,
    /// Guests that could not be migrated, with the reasons.
    remaining: Vec<(u32, Vec<String>)>,
    /// Set if the request has expired during an interruption; no further migration is started.
    is_stale: bool,
}

impl Evacuation {
    pub(super) fn new(options: Options, principal: Principal) -> Self {
        let (queue, migrated, remaining) = Default::default();
        Self { options, principal, rounds: 0, queue, migrated, remaining, is_stale: false }
    }

    /// Places the node's guests that have no outcome yet.
    pub(super) async fn place(&self, clients: &Clients) -> Result<Vec<Placement>> {
        let all = clients.guests().await?;
        let remaining = self.remaining.iter().map(|(vmid, _)| vmid);
        let tried: HashSet<&u32> = self.migrated.iter().chain(remaining).collect();
        let is_new = |guest: &&Guest| guest.node == self.options.node && !tried.contains(&guest.vmid);
        let leaving: Vec<Guest> = all.iter().filter(is_new).cloned().collect();
        Ok(placement::place(&leaving, &all, &self.options.targets))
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
            let event = match outcome {
                Outcome::Migrated(migrated) => {
                    self.migrated.push(vmid);
                    Event::Migrated(migrated)
                }
                Outcome::Remaining(reasons) => {
                    self.remaining.push((vmid, reasons.clone()));
                    Event::Remaining(Remaining { vmid, reasons })
                }
            };
            events::publish(&context, &self.options.node, event);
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
        format!("evacuate node '{}'", self.options.node)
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
            if self.queue.is_empty() {
                // The first round always runs, so that the outcome lists the guests that remain.
                if self.rounds >= ROUNDS || (self.rounds > 0 && worker.is_stopping()) {
                    break;
                }
                self.queue = self.place(&clients).await?;
                self.rounds += 1;
                if self.queue.is_empty() {
                    break;
                }
            }
            self.drain_queue(worker.clone()).await?;
        }
        self.finish(&context)
    }
}
