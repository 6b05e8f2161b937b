//! `MoverService`: runs an evacuation for as long as its caller listens.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use futures_util::stream::{self, BoxStream};
use ha_core::{
    Sid,
    mover::{Evacuation, Failure, Step},
};
use quorate_client::unavailable::explained;
use quorate_daemon::{
    Root,
    client::{DEADLINE, daemon_channel, deadline},
    clock::since_boot,
    status::{has_reason, invalid_field},
};
use quorate_proto::{
    cluster::v1::{
        EvacuationEvent, EvacuationOptions,
        evacuation_event::{self, Event, Migrated, Migrating, Remaining},
    },
    ha::v1::{
        CommandRequest, EvacuateRequest, EvacuateResponse,
        command_request::{Command, Move},
        evacuate_response::Content,
        ha_service_client::HaServiceClient,
        mover_service_server::MoverService,
    },
    migration::v1::{CancelRequest, Ended, MigrateRequest, Progress},
};
use quorate_task::{Origin, as_user, inherit, on_behalf};
use quorate_types::Reason;
use tokio::{sync::mpsc, task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{
    calls::{Caller, Events, follow, migrate_request},
    decide,
};
use crate::model::Models;

/// The interval of rounds while no call ends.
const TICK: Duration = Duration::from_millis(500);
const HA_IGNORES_OPTIONS: &str = "the HA manager migrates this guest with the settings of datacenter.cfg; --migration_network and --bwlimit are ignored";

pub(crate) struct Evacuations {
    pub(crate) root: Root,
    pub(crate) models: Models,
    pub(crate) shutdown: CancellationToken,
}

#[tonic::async_trait]
impl MoverService for Evacuations {
    type EvacuateStream = BoxStream<'static, Result<EvacuateResponse, Status>>;

    async fn evacuate(
        &self,
        request: Request<Streaming<EvacuateRequest>>,
    ) -> Result<Response<Self::EvacuateStream>, Status> {
        let (user, mut requests) = (Origin::of(&request)?.user, request.into_inner());
        let first = requests.message().await?.unwrap_or_default();
        let options = first.options.filter(|options| options.max_parallel > 0 && !options.targets.is_empty());
        let options =
            options.ok_or_else(|| invalid_field("options", "'targets' and 'max_parallel' are required"))?;
        let moves = first.moves.into_iter().map(|planned| (planned.vmid, planned.target)).collect();
        let (node, targets) = (options.node.clone(), options.targets.clone());
        let mut evacuation = Evacuation::new(node, targets, options.max_parallel as usize, moves);
        (evacuation.is_resumed, evacuation.is_stopping) = (first.resumed, first.follow_only);

        let (responses, mut receiver) = mpsc::unbounded_channel();
        let (root, models, shutdown) = (self.root.clone(), self.models.clone(), self.shutdown.clone());
        let run =
            Run { caller: Caller::new(&root), root, options, responses, cancel: CancellationToken::new() };
        tokio::spawn(as_user(user, async move {
            let listen = async {
                let mut cancel = Some(first.cancel);
                while cancel == Some(false) {
                    cancel = requests.message().await.ok().flatten().map(|request| request.cancel);
                }
                cancel.inspect(|_| run.cancel.cancel());
                run.responses.closed().await;
            };
            tokio::select! {
                biased;
                _ = shutdown.run_until_cancelled(listen) => {}
                result = run.drive(evacuation, &models) => if let Err(error) = result {
                    let _ = run.responses.send(Err(error));
                },
            }
        }));
        Ok(Response::new(Box::pin(stream::poll_fn(move |context| receiver.poll_recv(context)))))
    }
}

/// Makes the calls of one evacuation, and reports to its caller.
#[derive(Clone)]
struct Run {
    root: Root,
    caller: Caller,
    options: EvacuationOptions,
    responses: mpsc::UnboundedSender<Result<EvacuateResponse, Status>>,
    cancel: CancellationToken,
}

impl Run {
    async fn drive(&self, mut evacuation: Evacuation, models: &Models) -> Result<(), Status> {
        let (mut calls, mut figures) = (JoinSet::new(), BTreeMap::<u32, Migrated>::new());
        // When the HA manager was asked for each of its guests. Their only figure is the time since then.
        let mut asked = BTreeMap::<u32, Instant>::new();
        loop {
            let view = models.fresh().await?;
            let is_quorate = view.cluster.quorate;
            evacuation.is_stopping |= self.cancel.is_cancelled();
            let steps;
            (steps, evacuation) =
                decide(view, move |view| (evacuation.round(since_boot(), view, is_quorate), evacuation))
                    .await?;
            for (vmid, step) in steps {
                if let Step::Migrate(target) | Step::AskManager(target) = &step {
                    self.publish(Event::Migrating(Migrating { vmid, target: target.clone() }));
                }
                let (run, is_quiet) = (self.clone(), asked.contains_key(&vmid));
                match step {
                    Step::Migrate(to) => {
                        _ = calls.spawn(inherit(async move { (vmid, run.migrate(vmid, to).await) }))
                    }
                    Step::Follow => {
                        _ = calls.spawn(inherit(async move { (vmid, run.watch(vmid, is_quiet).await) }))
                    }
                    Step::AskManager(to) => {
                        asked.insert(vmid, Instant::now());
                        calls.spawn(inherit(async move { (vmid, run.ask_manager(vmid, to).await) }));
                    }
                    Step::Remaining(reasons) => self.publish(Event::Remaining(Remaining { vmid, reasons })),
                    Step::Migrated(target) => {
                        let mut migrated =
                            Migrated { vmid, target, ..figures.remove(&vmid).unwrap_or_default() };
                        if let Some(at) = asked.get(&vmid) {
                            migrated.duration_ms = at.elapsed().as_millis().try_into().unwrap_or(u64::MAX);
                            migrated.downtime_ms = None;
                        }
                        self.publish(Event::Migrated(migrated));
                    }
                }
            }
            if evacuation.is_finished() {
                return Ok(());
            }
            tokio::select! {
                Some(joined) = calls.join_next() => {
                    let (vmid, result) = joined.map_err(|error| Status::internal(error.to_string()))?;
                    evacuation.finished(since_boot(), vmid, result.map(|it| _ = figures.insert(vmid, it)));
                }
                () = tokio::time::sleep(TICK) => {}
            }
        }
    }

    async fn migrate(&self, vmid: u32, target: String) -> Result<Migrated, Failure> {
        let request = MigrateRequest {
            with_local_disks: !self.options.without_local_disks,
            migration_network: self.options.migration_network.clone(),
            bytes_per_second: self.options.bytes_per_second,
            ..migrate_request(vmid, target, false)
        };
        let events = self.cancellable(vmid, self.caller.start(request)).await;
        let events = events.map_err(|status| failure(&explained(&self.root, "migrationd", status)))?;
        self.follow(vmid, events, false).await
    }

    async fn watch(&self, vmid: u32, is_quiet: bool) -> Result<Migrated, Failure> {
        let events = self.caller.watch(vmid).await.map_err(|_| Failure::NotFound)?;
        self.follow(vmid, events, is_quiet).await
    }

    /// Publishes the progress of a migration, and returns its figures.
    async fn follow(&self, vmid: u32, events: Events, is_quiet: bool) -> Result<Migrated, Failure> {
        let (mut last_state, mut last_percent) = (String::new(), 0);
        let report = |progress: Progress| {
            let (percent, state) = (percent(&progress), progress.state);
            // At most ten events per phase, because many guests share one event stream.
            if !is_quiet && (state != last_state || percent >= last_percent + 10) {
                (last_state, last_percent) = (state.clone(), percent);
                self.publish(Event::Progress(evacuation_event::Progress { vmid, state, percent }));
            }
        };
        // A cancellation that migrationd received before it knew of the migration is repeated here.
        match self.cancellable(vmid, follow(events, report)).await {
            Ok(Ended { moved: true, downtime_ms, duration_ms, problems, .. }) => {
                Ok(Migrated { downtime_ms: Some(downtime_ms), duration_ms, problems, ..Migrated::default() })
            }
            Ok(ended) if Reason::MigrationCancelled.is(&ended.reason) => {
                Err(Failure::Cancelled(ended.message))
            }
            Ok(ended) => Err(Failure::Rejected(ended.message)),
            Err(status) if matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled) => {
                Err(Failure::Lost(format!("lost the connection to the migration: {}", one_line(&status))))
            }
            Err(status) => Err(failure(&status)),
        }
    }

    /// Awaits a step of a migration. If the evacuation is cancelled, asks migrationd to abort it, and keeps waiting.
    async fn cancellable<T>(&self, vmid: u32, step: impl Future<Output = T>) -> T {
        let mut step = pin!(step);
        if let Some(result) = self.cancel.run_until_cancelled(&mut step).await {
            return result;
        }
        // This fails if the migration has ended or is already committed; the step reports that.
        let request = on_behalf(deadline(CancelRequest { vmid }, DEADLINE));
        let _ = self.caller.migrations.clone().cancel(request).await;
        step.await
    }

    async fn ask_manager(&self, vmid: u32, node: String) -> Result<Migrated, Failure> {
        let EvacuationOptions { migration_network, bytes_per_second, vmids, .. } = &self.options;
        if !migration_network.is_empty() || bytes_per_second.is_some() {
            self.send(Content::Warning(format!("{vmid}: {HA_IGNORES_OPTIONS}")));
        }
        let command = Some(Command::Migrate(Move { sid: vmid.to_string(), node }));
        let mut had = HaServiceClient::new(daemon_channel(&self.root, crate::NAME));
        let response = had.command(on_behalf(Request::new(CommandRequest { command }))).await;
        for partner in response.map_err(|status| failure(&status))?.into_inner().comigrated {
            if !vmids.is_empty() && partner.parse::<Sid>().is_ok_and(|sid| !vmids.contains(&sid.vmid())) {
                self.send(Content::Warning(format!("{vmid}: a positive affinity rule also moves {partner}")));
            }
        }
        Ok(Migrated::default())
    }

    fn publish(&self, event: Event) {
        self.send(Content::Event(EvacuationEvent { event: Some(event) }));
    }

    fn send(&self, content: Content) {
        // The evacuation ends when its caller has gone.
        let _ = self.responses.send(Ok(EvacuateResponse { content: Some(content) }));
    }
}

fn failure(status: &Status) -> Failure {
    let kind =
        if has_reason(status, Reason::MigrationCancelled) { Failure::Cancelled } else { Failure::Rejected };
    kind(one_line(status))
}

/// The share of memory and disks that has been copied.
fn percent(progress: &Progress) -> u64 {
    let done = progress.memory_total.saturating_sub(progress.memory_remaining) + progress.disk_done;
    let total = progress.memory_total + progress.disk_total;
    done.saturating_mul(100).checked_div(total).unwrap_or(0).min(100)
}

fn one_line(status: &Status) -> String {
    status.message().lines().map(str::trim).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_covers_memory_and_disks_together() {
        let progress = Progress {
            memory_total: 100,
            memory_remaining: 100,
            disk_total: 300,
            disk_done: 100,
            ..Progress::default()
        };
        assert_eq!(percent(&progress), 25);
        assert_eq!(percent(&Progress::default()), 0);
    }

    #[test]
    fn a_multi_line_error_becomes_one_line() {
        assert_eq!(
            one_line(&Status::internal("guest 100 cannot move:\n  a\n  b")),
            "guest 100 cannot move: a b"
        );
    }
}
