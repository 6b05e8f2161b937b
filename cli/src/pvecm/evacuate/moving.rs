//! One guest on its way: to the first node that takes it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use quorate_proto::{
    ha::v1::{
        CommandRequest, GetStatusRequest,
        command_request::{Command, Move},
    },
    migration::v1::{CancelRequest, MigrateRequest, MigrateResponse, Progress, migrate_response::Event},
};
use tokio::sync::mpsc;
use tonic::{Code, Request, Status};

use super::place::Placed;
use crate::{client::Client, ha, output::remark};

/// Between two looks at what high availability does.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long high availability has to take up a request: its manager looks several times within it.
const UNSEEN: Duration = Duration::from_secs(30);
/// A request to high availability names a guest and a node, and nothing else.
const NOT_FOR_HA: &str =
    "high availability moves it as datacenter.cfg says: --migration_network and --bwlimit do not count";
/// The reason of a migration that somebody took back.
const CANCELLED: &str = "MIGRATION_CANCELLED";

/// What happens to a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Told {
    /// It is on its way.
    Going { target: String },
    /// How far it is: a state of the migration, and percent of what is copied in it.
    Progress { state: String, percent: u64 },
    /// It has arrived. High availability does not tell for how long it stood still.
    Moved { target: String, downtime_ms: Option<u64>, duration_ms: u64, problems: Vec<String> },
    /// No node takes it; why, one sentence each.
    Left { reasons: Vec<String> },
}

/// Why a guest has not arrived.
enum Why {
    /// It stays where it is, and may go to another node.
    Refused(String),
    /// Somebody wants it to stay where it is.
    Cancelled(String),
    /// It may still be on its way.
    Unknown(String),
}

/// How guests are moved.
#[derive(Debug, Clone)]
pub(super) struct How {
    pub(super) migration_network: String,
    /// Bytes per second for each; 0: no limit; `None`: as datacenter.cfg and storage.cfg say.
    pub(super) bytes_per_second: Option<u64>,
    /// Set when no more is to be begun.
    pub(super) stop: Arc<AtomicBool>,
}

impl How {
    /// What migrationd is asked for. Machines that run go on running, containers are started again, and what only this node
    /// has is copied.
    pub(super) fn request(&self, vmid: u32, target: &str) -> MigrateRequest {
        MigrateRequest {
            vmid,
            target: target.to_owned(),
            online: true,
            restart: true,
            with_local_disks: true,
            migration_network: self.migration_network.clone(),
            bytes_per_second: self.bytes_per_second,
            ..MigrateRequest::default()
        }
    }
}

/// Moves a guest to the first of its targets that takes it. The last thing told is [`Told::Moved`] or [`Told::Left`].
pub(super) async fn go(client: Client, how: How, placed: Placed, told: mpsc::Sender<(u32, Told)>) {
    let mut reasons: Vec<String> = Vec::new();
    for target in &placed.targets {
        if how.stop.load(Ordering::Relaxed) {
            break;
        }
        let _ = told.send((placed.vmid, Told::Going { target: target.clone() })).await;
        match to(&client, how.request(placed.vmid, target), &told, &how.stop).await {
            Ok(moved) => {
                let _ = told.send((placed.vmid, moved)).await;
                return;
            }
            Err(Why::Refused(reason)) => reasons.push(reason),
            Err(Why::Cancelled(reason) | Why::Unknown(reason)) => {
                reasons.push(reason);
                break;
            }
        }
    }
    // What stands in the way here stands in the way of every target.
    reasons.dedup();
    if reasons.is_empty() {
        reasons.push("it was not begun".to_owned());
    }
    let _ = told.send((placed.vmid, Told::Left { reasons })).await;
}

async fn to(
    client: &Client,
    request: MigrateRequest,
    told: &mpsc::Sender<(u32, Told)>,
    stop: &AtomicBool,
) -> Result<Told, Why> {
    let (vmid, target) = (request.vmid, request.target.clone());
    let has_options = !request.migration_network.is_empty() || request.bytes_per_second.is_some();
    let mut answers = match client.migrations().migrate(Request::new(request)).await {
        Ok(answers) => answers.into_inner(),
        Err(status) if ha::is_managed(&status) => {
            if has_options {
                remark("warning", &format!("{vmid}: {NOT_FOR_HA}"));
            }
            return through_ha(client, vmid, target, stop).await;
        }
        Err(status) if is_cancelled(&status) => return Err(Why::Cancelled(sentence(&status))),
        Err(status) => return Err(Why::Refused(sentence(&status))),
    };
    // Ctrl-C may have come before its node knew of it.
    if stop.load(Ordering::Relaxed) {
        cancel(vmid, client).await;
    }
    let mut last = (String::new(), 0);
    loop {
        let event = match answers.message().await {
            Ok(Some(MigrateResponse { event, .. })) => event,
            // Somebody on the way ended the connection.
            Err(status) if matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled) => {
                break;
            }
            Err(status) => return Err(Why::Refused(sentence(&status))),
            Ok(None) => break,
        };
        match event {
            Some(Event::Progress(progress)) => {
                let now = far(&progress);
                // Ten steps of each state: many guests share one screen.
                if now.0 != last.0 || now.1 >= last.1 + 10 {
                    last = now.clone();
                    let _ = told.send((vmid, Told::Progress { state: now.0, percent: now.1 })).await;
                }
            }
            Some(Event::Ended(ended)) if ended.moved => {
                let (downtime_ms, duration_ms) = (Some(ended.downtime_ms), ended.duration_ms);
                return Ok(Told::Moved { target, downtime_ms, duration_ms, problems: ended.problems });
            }
            Some(Event::Ended(ended)) if ended.reason == CANCELLED => {
                return Err(Why::Cancelled(ended.message));
            }
            Some(Event::Ended(ended)) => return Err(Why::Refused(ended.message)),
            Some(Event::Message(_)) | None => {}
        }
    }
    let lost = "the connection to the migration was lost; 'qm migrations' shows whether it goes on";
    Err(Why::Unknown(lost.to_owned()))
}

/// Takes a migration back. One that is over needs no end; one that is not there yet gets it when it has begun.
pub(super) async fn cancel(vmid: u32, client: &Client) {
    let client = client.with_new_deadline();
    let _ = client.migrations().cancel(client.request(CancelRequest { vmid })).await;
}

fn is_cancelled(status: &Status) -> bool {
    quorate_daemon::status::reason(status).is_some_and(|reason| reason.reason == CANCELLED)
}

/// High availability decides about the guest: it is asked for the move, and watched.
async fn through_ha(client: &Client, vmid: u32, target: String, stop: &AtomicBool) -> Result<Told, Why> {
    let (began, sid) = (Instant::now(), format!("vm:{vmid}"));
    let refused = |status: Status| Why::Refused(sentence(&status));
    let wanted = Command::Migrate(Move { sid: sid.clone(), node: target.clone() });
    client.ha().command(Request::new(CommandRequest { command: Some(wanted) })).await.map_err(refused)?;
    let mut is_going = false;
    while !stop.load(Ordering::Relaxed) {
        tokio::time::sleep(LOOK_EVERY).await;
        let status = client.ha().get_status(Request::new(GetStatusRequest {})).await;
        let services = status.map_err(|status| Why::Unknown(sentence(&status)))?.into_inner().services;
        let Some(service) = services.into_iter().find(|service| service.sid == sid) else {
            return Err(Why::Unknown("it is not under high availability any more".to_owned()));
        };
        if service.node == target {
            let duration_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
            return Ok(Told::Moved { target, downtime_ms: None, duration_ms, problems: Vec::new() });
        }
        is_going |= !service.target.is_empty();
        if service.target.is_empty() && (is_going || began.elapsed() > UNSEEN) {
            return Err(Why::Refused(format!("high availability has not moved it: {}", service.reason)));
        }
    }
    Err(Why::Unknown("high availability was asked to move it, which goes on".to_owned()))
}

/// The state, and percent of the bytes that are copied in it.
fn far(progress: &Progress) -> (String, u64) {
    let done = progress.memory_total.saturating_sub(progress.memory_remaining) + progress.disk_done;
    let total = progress.memory_total + progress.disk_total;
    (progress.state.clone(), done.saturating_mul(100).checked_div(total).unwrap_or(0).min(100))
}

/// An answer of many lines as one.
fn sentence(status: &Status) -> String {
    status.message().lines().map(str::trim).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_are_of_memory_and_disks_together() {
        let progress = Progress {
            state: "mirroring".into(),
            memory_total: 100,
            memory_remaining: 100,
            disk_total: 300,
            disk_done: 100,
            ..Progress::default()
        };
        assert_eq!(far(&progress), ("mirroring".to_owned(), 25));
        assert_eq!(far(&Progress::default()).1, 0);
    }

    #[test]
    fn a_refusal_of_many_lines_becomes_one() {
        assert_eq!(
            sentence(&Status::aborted("guest 100 cannot move:\n  a\n  b")),
            "guest 100 cannot move: a b"
        );
    }
}
