//! A migration as a task: its log, its cancellation, and its result after a restart of migrationd.

use std::{sync::Arc, time::Duration};

use prost::{Message as _, bytes::Bytes};
use quorate_daemon::status::error_named;
use quorate_formats::migration::Record;
use quorate_proto::migration::v1::{MigrateRequest, MigrateResponse, migrate_response::Event};
use quorate_task::{Methods, Spec, Style, Task};
use tokio_stream::StreamExt as _;
use tonic::{Code, Status};

use crate::{Node, error::Result, events::EventStream, records, source};

/// Interval at which a cancellation is retried until the migration has begun.
const CANCEL_INTERVAL: Duration = Duration::from_millis(100);

/// The table of long methods.
pub(crate) struct LongMethods(pub(crate) Arc<Node>);

fn vmid_of(task: &Task) -> u32 {
    task.upid().id.parse().unwrap_or_default()
}

#[tonic::async_trait]
impl Methods for LongMethods {
    fn style(&self, method: &str) -> Option<Style> {
        (method == "MigrationService/Migrate").then_some(Style::Detached)
    }

    /// `None` for another node's guest: the call is forwarded, and becomes a task there.
    async fn describe(&self, _: &str, request: Bytes) -> Option<Spec> {
        let MigrateRequest { vmid, target, .. } = MigrateRequest::decode(request).ok()?;
        let guest = self.0.local.store.guest(vmid).await.ok()?.filter(|guest| guest.node == self.0.name)?;
        Some(Spec {
            summary: format!("migrating guest {vmid} from node '{}' to node '{target}'", guest.node),
            resume_key: vmid.to_string(),
            ..Spec::new(if guest.r#type == "lxc" { "vzmigrate" } else { "qmigrate" }, vmid)
        })
    }

    fn observe(&self, _: &str, task: &Task, response: Bytes) -> Result<(), Status> {
        record(task, MigrateResponse::decode(response).unwrap_or_default())
    }

    async fn cancel(&self, task: &Task) {
        while self.0.active.cancel(vmid_of(task)).await.is_none() {
            tokio::time::sleep(CANCEL_INTERVAL).await;
        }
    }
}

/// Logs an event, and returns the failure that it reports.
fn record(task: &Task, response: MigrateResponse) -> Result<(), Status> {
    match response.event {
        Some(Event::Message(message)) => task.log(&message),
        Some(Event::Progress(progress)) => {
            let memory = progress.memory_total.saturating_sub(progress.memory_remaining);
            task.progress(progress.disk_done + memory, progress.disk_total + progress.memory_total);
        }
        Some(Event::Ended(ended)) if ended.moved => {
            ended.problems.iter().for_each(|problem| task.warn(problem));
            task.log(&format!(
                "migration finished in {} ms (downtime {} ms)",
                ended.duration_ms, ended.downtime_ms
            ));
        }
        Some(Event::Ended(ended)) => {
            let message = format!("{}; the guest remains on the source node", ended.message);
            return Err(error_named(Code::Aborted, &ended.reason, message));
        }
        None => {}
    }
    Ok(())
}

/// Takes the guest's tasks that the previous run left unfinished.
fn take_interrupted(node: &Node, vmid: u32) -> Vec<Task> {
    let mut all = node.interrupted.lock();
    all.extract_if(.., |task| vmid_of(task) == vmid).collect()
}

/// Recovers an interrupted migration within its task. Returns `false` if the record is invalid.
pub(crate) async fn resume(node: &Arc<Node>, stored: Record) -> bool {
    let tasks = take_interrupted(node, stored.vmid);
    let user = tasks.last().map_or(quorate_task::ROOT, |task| &task.upid().user).to_owned();
    let events = quorate_task::as_user(user, async { source::recover(node, stored) }).await;
    let is_valid = events.is_some();
    tokio::spawn(follow(tasks, events.unwrap_or_else(|| Box::pin(tokio_stream::empty()))));
    is_valid
}

/// Recovery either completes or rolls back, so there is nothing left to cancel.
async fn follow(tasks: Vec<Task>, mut events: EventStream) {
    tasks.iter().for_each(|task| task.log("recovering after a restart of migrationd"));
    let mut result = Err(Status::internal("the migration cannot be recovered; see the log of migrationd"));
    while let Some(Ok(response)) = events.next().await {
        for task in &tasks {
            result = record(task, response.clone());
        }
    }
    for task in tasks {
        task.finish(result.as_ref().copied()).await;
    }
}

/// Ends the interrupted tasks whose migration has no record to recover from.
pub(crate) async fn end_orphans(node: &Node) -> Result<()> {
    let vmids: Vec<u32> = node.interrupted.lock().iter().map(vmid_of).collect();
    for vmid in vmids {
        let record = records::get_linearizable(&node.local.store, vmid).await?;
        if record.is_some_and(|record| record.source == node.name) {
            continue;
        }
        let guest = node.local.store.guest(vmid).await?;
        let place = guest
            .map_or_else(|| "no longer exists".to_owned(), |guest| format!("is on node '{}'", guest.node));
        for task in take_interrupted(node, vmid) {
            task.finish(Err(&node.recorder.interrupted(&format!("guest {vmid} {place}")))).await;
        }
    }
    Ok(())
}
