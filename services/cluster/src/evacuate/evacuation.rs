//! The procedure that evacuates a node.
//!
//! had's mover migrates the guests. The journal holds the queue and the outcomes; after a restart of either daemon, the mover
//! gets the rest of the queue, and finds the migrations that are still running.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use prost_types::Any;
use quorate_proto::{
    cluster::v1::{
        EvacuationEvent, EvacuationResult,
        evacuation_event::{Event, Remaining},
    },
    ha::v1::{EvacuateRequest, Plan, evacuate_request::Move, evacuate_response::Content},
    migration::v1::ListRequest,
};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{
    clients::{Clients, Principal},
    events,
    options::Options,
    placement::{self, Placement},
};
use crate::{
    error::{Error, Result},
    procedure::{self, Context, Procedure},
};

/// Passes over the node's guests. Later ones pick up guests that arrived during the evacuation.
pub(super) const ROUNDS: u32 = 3;
/// Interval at which the state is saved while migrations run, so that a long one does not count as an interruption.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Failed calls to the mover after which its guests are given up.
const RECONNECTS: u32 = 300;
/// The same once the evacuation is stopping.
const RECONNECTS_TO_STOP: u32 = 8;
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
    /// More guests for the queue; only release 0.2 wrote them.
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
        let lines = blockers.iter().map(|(vmid, reason)| format!("{vmid}: {reason}"));
        Err(Error::precondition(Reason::GuestsLeft, message).with_lines(lines).with_remedy(next))
    }

    /// Whether no further migration may start.
    fn is_stopping(&self, context: &Context) -> bool {
        self.is_stale || context.is_cancelled()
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

    /// Runs the queued guests to their outcomes, also across restarts of had.
    async fn drain_queue(&mut self, clients: &Clients, context: &Context, is_resumed: bool) -> Result<()> {
        let (mut failures, mut failures_to_stop) = (0, 0);
        while !self.queue.is_empty() {
            let Err(status) = self.call_mover(clients, context, is_resumed || failures > 0).await? else {
                break;
            };
            let cause = format!("lost the connection to had: {}", clients.explain("had", status).message());
            if failures == 0 {
                context.warn(format!("{cause}; retrying"));
            }
            failures += 1;
            failures_to_stop += u32::from(self.is_stopping(context));
            if failures >= RECONNECTS || failures_to_stop >= RECONNECTS_TO_STOP {
                let reason = format!("{cause}; 'qm migrations' shows whether the guest is being migrated");
                for placement in std::mem::take(&mut self.queue) {
                    self.leave(context, placement.vmid, vec![reason.clone()]);
                }
                self.rounds = ROUNDS;
            }
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
        Ok(())
    }

    /// Hands the queue to the mover, and journals the outcomes. The inner error is that of the call.
    async fn call_mover(
        &mut self,
        clients: &Clients,
        context: &Context,
        resumed: bool,
    ) -> Result<Result<(), Status>> {
        context.save(self).await?;
        let planned =
            |it: &Placement| Move { vmid: it.vmid, target: it.targets.first().cloned().unwrap_or_default() };
        let first = EvacuateRequest {
            options: Some(self.options.for_mover()),
            moves: self.queue.iter().map(planned).collect(),
            resumed,
            follow_only: self.is_stale,
            cancel: context.is_cancelled(),
        };
        // The transport keeps the requests until they end, so they must end with this call.
        let (ended, watched) = (CancellationToken::new(), context.clone());
        let _guard = ended.clone().drop_guard();
        let cancel = stream::once(async move {
            watched.cancelled().await;
            EvacuateRequest { cancel: true, ..EvacuateRequest::default() }
        });
        let requests = stream::iter([first]).chain(cancel).take_until(ended.cancelled_owned());
        let mut responses = match clients.mover().evacuate(self.principal.request(requests)).await {
            Ok(responses) => responses.into_inner(),
            Err(status) => return Ok(Err(status)),
        };
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
        while !self.queue.is_empty() {
            let must_save = tokio::select! {
                _ = heartbeat.tick() => true,
                response = responses.message() => match response {
                    Ok(Some(response)) => self.record(context, response.content),
                    Ok(None) => return Ok(Err(Status::unavailable("it is shutting down"))),
                    Err(status) => return Ok(Err(status)),
                },
            };
            if must_save {
                context.save(self).await?;
            }
        }
        Ok(Ok(()))
    }

    /// Publishes a message of the mover. Returns whether it is a guest's outcome.
    fn record(&mut self, context: &Context, content: Option<Content>) -> bool {
        if let Some(Content::Warning(warning)) = &content {
            context.warn(warning);
        }
        let Some(Content::Event(EvacuationEvent { event: Some(event) })) = content else { return false };
        events::publish(context, &self.options.node, event.clone());
        let vmid = match event {
            Event::Migrated(migrated) => {
                self.migrated.push(migrated.vmid);
                migrated.vmid
            }
            Event::Remaining(Remaining { vmid, reasons }) => {
                self.remaining.push((vmid, reasons));
                vmid
            }
            Event::Migrating(_) | Event::Progress(_) | Event::Finished(_) => return false,
        };
        self.queue.retain(|placement| placement.vmid != vmid);
        true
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
        let next = "fix the causes, then repeat the evacuation";
        Err(Error::precondition(Reason::GuestsLeft, message).with_lines(lines).with_remedy(next))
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
            self.queue.append(&mut self.rejected);
            self.drain_queue(&clients, &context, true).await?;
        }
        // The first round always runs, so that the outcome lists the guests that remain.
        while (self.rounds == 0 || (self.rounds < ROUNDS && !self.is_stopping(&context)))
            && self.start_round(&clients, &context).await?
        {
            self.drain_queue(&clients, &context, false).await?;
        }
        self.finish(&context)
    }
}
