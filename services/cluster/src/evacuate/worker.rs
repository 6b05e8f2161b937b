//! Migrates one guest to the first of its targets that accepts it.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use quorate_formats::ha::Sid;
use quorate_proto::{
    cluster::v1::evacuation_event::{self, Event, Migrated, Migrating},
    ha::v1::{
        CommandRequest, GetStatusRequest,
        command_request::{Command, Move},
    },
    migration::v1::{
        CancelRequest, ListRequest, MigrateResponse, Migration, Progress, WatchRequest, migrate_response,
    },
};
use quorate_types::Reason;
use tonic::Code;

use super::{
    clients::{Clients, Principal},
    events,
    ha_move::{HaMove, Next},
    options::Options,
    placement::Placement,
};
use crate::{
    error::{Error, Result},
    procedure::Context,
};

/// Interval between status queries.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for migrationd to recover a migration that was interrupted together with clusterd.
const REATTACH_TIMEOUT: Duration = Duration::from_secs(300);
const HA_IGNORES_OPTIONS: &str = "the HA manager migrates this guest with the settings of datacenter.cfg; --migration_network and --bwlimit are ignored";
const CONNECTION_LOST: &str =
    "lost the connection to the migration; 'qm migrations' shows whether it is still running";

/// The final state of one guest.
#[derive(Debug)]
pub(super) enum Outcome {
    Migrated(Migrated),
    /// Its planned target has rejected the guest; another node may accept it.
    Rejected(Placement),
    /// The guest is not known to have left; one sentence per reason.
    Remaining(Vec<String>),
}

/// The failure of one attempt.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The guest is still on the source, and another target may accept it.
    Rejected(String),
    /// The migration was cancelled, or may still be running. No other target is tried.
    Final(String),
}

/// Migrates the guests of one evacuation.
#[derive(Clone)]
pub(super) struct Worker {
    pub(super) clients: Clients,
    pub(super) context: Context,
    pub(super) options: Options,
    pub(super) principal: Principal,
    /// Running migrations are followed, but none is started.
    pub(super) is_stale: bool,
}

impl Worker {
    /// Whether no further migration may start.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stale || self.context.is_cancelled()
    }

    pub(super) async fn migrate(&self, placement: &Placement) -> Outcome {
        let vmid = placement.vmid;
        if self.context.is_resumed() {
            match self.reattach(vmid).await {
                Ok(Some(migrated)) => return Outcome::Migrated(migrated),
                Ok(None) => {}
                Err(reason) => return Outcome::Remaining(vec![reason]),
            }
        }
        let (mut reasons, mut may_fall_back) =
            (placement.rejections.clone(), placement.rejections.is_empty());
        for target in placement.targets.iter().take_while(|_| !self.is_stopping()) {
            self.publish(Event::Migrating(Migrating { vmid, target: target.clone() }));
            let attempt = if placement.is_ha {
                self.migrate_with_ha(vmid, target).await
            } else {
                self.attempt(vmid, target).await
            };
            match attempt {
                Ok(migrated) => return Outcome::Migrated(migrated),
                Err(Failure::Rejected(reason)) => reasons.push(reason),
                Err(Failure::Final(reason)) => {
                    reasons.push(reason);
                    may_fall_back = false;
                    break;
                }
            }
        }
        // An obstacle on the source is reported once for every target.
        reasons.dedup();
        if reasons.is_empty() {
            reasons.push("the migration was not started".to_owned());
        } else if may_fall_back {
            return Outcome::Rejected(Placement { rejections: reasons, ..placement.clone() });
        }
        Outcome::Remaining(reasons)
    }

    async fn attempt(&self, vmid: u32, target: &str) -> Result<Migrated, Failure> {
        let request = self.principal.request(self.options.migrate_request(vmid, target));
        let started = self.cancellable(vmid, self.clients.migrations().migrate(request)).await;
        match started.map_err(|status| self.clients.explain("migrationd", status)) {
            // A cancellation that migrationd received before it knew of the migration is repeated here.
            Ok(responses) => {
                self.cancellable(vmid, self.follow(vmid, target, responses.into_inner().err_into())).await
            }
            Err(error) if error.is(Reason::HaManaged) => self.migrate_with_ha(vmid, target).await,
            Err(error) if error.is(Reason::MigrationCancelled) => Err(Failure::Final(one_line(&error))),
            Err(error) => Err(Failure::Rejected(one_line(&error))),
        }
    }

    /// After a restart, finds out what became of a guest, and follows its migration if one is running. `None` means that the
    /// guest is still on the node; the error is the reason why it must not be tried again.
    async fn reattach(&self, vmid: u32) -> Result<Option<Migrated>, String> {
        let started = Instant::now();
        loop {
            let reason = match self.try_reattach(vmid).await {
                Ok(result) => return result,
                Err(error) => one_line(&error),
            };
            if started.elapsed() > REATTACH_TIMEOUT || self.is_stopping() {
                return Err(reason);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// One attempt of [`Self::reattach`]; the outer error is worth retrying.
    async fn try_reattach(&self, vmid: u32) -> Result<Result<Option<Migrated>, String>> {
        let mut migrations = self.clients.migrations();
        let running = migrations.list(self.principal.unary(ListRequest {})).await?.into_inner().migrations;
        let is_ours = |migration: &Migration| migration.vmid == vmid && migration.source == self.options.node;
        if let Some(Migration { migration_id, source, target, .. }) = running.into_iter().find(is_ours) {
            let watched = async {
                let request = self.principal.request(WatchRequest { vmid, migration_id, source });
                let responses = migrations.watch(request).await?.into_inner();
                let responses = responses.map_ok(|response| response.told.unwrap_or_default()).err_into();
                Ok::<_, Error>(self.follow(vmid, &target, responses).await)
            };
            match self.cancellable(vmid, watched).await? {
                Ok(migrated) => return Ok(Ok(Some(migrated))),
                Err(Failure::Final(reason)) => return Ok(Err(reason)),
                Err(Failure::Rejected(_)) => {}
            }
        }
        // The owner is read second: without a running migration it no longer changes.
        let guest = self.clients.store.guests().await?.into_iter().find(|guest| guest.vmid == vmid);
        let elsewhere = guest.filter(|guest| guest.node != self.options.node);
        Ok(Ok(elsewhere.map(|guest| Migrated { vmid, target: guest.node, ..Migrated::default() })))
    }

    /// Publishes the progress of a migration until it ends.
    async fn follow(
        &self,
        vmid: u32,
        target: &str,
        mut responses: impl Stream<Item = Result<MigrateResponse>> + Unpin,
    ) -> Result<Migrated, Failure> {
        let (mut last_state, mut last_percent) = (String::new(), 0);
        while let Some(response) = responses.next().await {
            let event = match response {
                Ok(response) => response.event,
                Err(error) if matches!(error.code(), Code::Unavailable | Code::Unknown | Code::Cancelled) => {
                    break;
                }
                Err(error) => return Err(Failure::Rejected(one_line(&error))),
            };
            match event {
                Some(migrate_response::Event::Progress(progress)) => {
                    let (percent, state) = (percent(&progress), progress.state);
                    // At most ten events per phase, because many guests share one event stream.
                    if state != last_state || percent >= last_percent + 10 {
                        (last_state, last_percent) = (state.clone(), percent);
                        self.publish(Event::Progress(evacuation_event::Progress { vmid, state, percent }));
                    }
                }
                Some(migrate_response::Event::Ended(ended)) if ended.moved => {
                    return Ok(Migrated {
                        vmid,
                        target: target.to_owned(),
                        downtime_ms: Some(ended.downtime_ms),
                        duration_ms: ended.duration_ms,
                        problems: ended.problems,
                    });
                }
                Some(migrate_response::Event::Ended(ended))
                    if Reason::MigrationCancelled.is(&ended.reason) =>
                {
                    return Err(Failure::Final(ended.message));
                }
                Some(migrate_response::Event::Ended(ended)) => return Err(Failure::Rejected(ended.message)),
                Some(migrate_response::Event::Message(_)) | None => {}
            }
        }
        Err(Failure::Final(CONNECTION_LOST.to_owned()))
    }

    /// Awaits a step of a migration. If the evacuation is cancelled, asks migrationd to abort it, and keeps waiting.
    async fn cancellable<T>(&self, vmid: u32, step: impl Future<Output = T>) -> T {
        let mut step = pin!(step);
        let cancel = async {
            self.context.cancelled().await;
            // This fails if the migration has ended or is already committed; the step reports that.
            let _ = self.clients.migrations().cancel(self.principal.unary(CancelRequest { vmid })).await;
        };
        tokio::select! {
            result = &mut step => result,
            () = cancel => step.await,
        }
    }

    /// Asks the HA manager to migrate a guest that it manages, and polls its status.
    async fn migrate_with_ha(&self, vmid: u32, target: &str) -> Result<Migrated, Failure> {
        if !self.options.migration_network.is_empty() || self.options.bytes_per_second.is_some() {
            self.context.warn(format!("{vmid}: {HA_IGNORES_OPTIONS}"));
        }
        let (started, sid) = (Instant::now(), vmid.to_string());
        let describe = |status| one_line(&self.clients.explain("had", status));
        let command = Some(Command::Migrate(Move { sid: sid.clone(), node: target.to_owned() }));
        let response = self.clients.ha().command(self.principal.request(CommandRequest { command })).await;
        let mut ha_move = HaMove::new(&sid, target);
        let along = response.iter().flat_map(|response| &response.get_ref().comigrated);
        for partner in
            along.filter(|sid| sid.parse::<Sid>().is_ok_and(|sid| !self.options.selects(sid.vmid())))
        {
            self.context.warn(format!("{vmid}: a positive affinity rule also moves {partner}"));
        }
        if let Err(rejection) = response {
            // An affinity rule may have taken it along with another guest.
            let status = self.clients.ha().get_status(self.principal.unary(GetStatusRequest {})).await;
            if !status.is_ok_and(|status| ha_move.is_under_way(status.get_ref())) {
                return Err(Failure::Rejected(describe(rejection)));
            }
        }
        while !self.context.is_cancelled() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let status = self.clients.ha().get_status(self.principal.unary(GetStatusRequest {})).await;
            let status = status.map_err(|status| Failure::Final(describe(status)))?.into_inner();
            match ha_move.observe(&status, started.elapsed())? {
                Next::Arrived => {
                    let duration_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
                    return Ok(Migrated {
                        vmid,
                        target: target.to_owned(),
                        duration_ms,
                        ..Migrated::default()
                    });
                }
                Next::Probe if self.is_migrating(vmid).await => ha_move.saw_migration(started.elapsed()),
                Next::Probe | Next::Wait => {}
            }
        }
        // The request to the manager cannot be withdrawn, but a migration that it has started can be aborted.
        let _ = self.clients.migrations().cancel(self.principal.unary(CancelRequest { vmid })).await;
        Err(Failure::Final("the HA manager has the request and may still migrate the guest".to_owned()))
    }

    /// Whether a migrationd is running a migration of the guest. A record in the config store does not prove that: it
    /// outlives its daemon.
    async fn is_migrating(&self, vmid: u32) -> bool {
        let request = self.principal.unary(WatchRequest { vmid, ..WatchRequest::default() });
        self.clients.migrations().watch(request).await.is_ok()
    }

    fn publish(&self, event: Event) {
        events::publish(&self.context, &self.options.node, event);
    }
}

/// The share of memory and disks that has been copied.
fn percent(progress: &Progress) -> u64 {
    let done = progress.memory_total.saturating_sub(progress.memory_remaining) + progress.disk_done;
    let total = progress.memory_total + progress.disk_total;
    done.saturating_mul(100).checked_div(total).unwrap_or(0).min(100)
}

fn one_line(error: &Error) -> String {
    error.message().lines().map(str::trim).collect::<Vec<_>>().join(" ")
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
            one_line(&Error::internal("guest 100 cannot move:\n  a\n  b")),
            "guest 100 cannot move: a b"
        );
    }
}
