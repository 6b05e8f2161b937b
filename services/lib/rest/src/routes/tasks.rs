//! Tasks: lists, status, logs and cancellation.

use std::time::{Duration, Instant};

use prost_types::Timestamp;
use quorate_proto::task::v1::{
    GetTaskRequest, ListTasksRequest, ReadTaskLogRequest, StopTaskRequest, Task, TaskOutcome, TaskState,
    task_service_client::TaskServiceClient,
};
use quorate_types::Reason;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::{
    Channel, Context, Error, MESSAGE_MAX, Param, Result, Route,
    reply::object,
    wording::{self, Subject},
};

/// The default of `limit`.
const LIMIT: u32 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn routes() -> Vec<Route> {
    let range = || {
        let limit = Param::integer("limit").min(0).describe("Default: 50; 0 for all.");
        [Param::integer("start").min(0).describe("Entries to skip."), limit]
    };
    vec![
        Route::get("/cluster/tasks", "List the recent and running tasks of all nodes.", recent),
        Route::get("/nodes/{node}/tasks", "List the tasks of a node, newest first.", list)
            .params(range())
            .params([
                Param::vmid("vmid"),
                Param::string("typefilter"),
                Param::string("userfilter"),
                Param::list("statusfilter").describe("Any of ok, warning, error and unknown."),
                Param::boolean("errors").describe("Omit tasks that ended with OK."),
                Param::integer("since"),
                Param::integer("until"),
                Param::choice("source", &["archive", "active", "all"])
                    .describe("Default: archive (finished tasks)."),
            ]),
        Route::get("/nodes/{node}/tasks/{upid}/status", "Get the status of a task.", status),
        Route::get("/nodes/{node}/tasks/{upid}/log", "Read the log of a task.", log).params(range()),
        Route::delete("/nodes/{node}/tasks/{upid}", "Cancel a task.", stop),
    ]
}

fn client(channel: Channel) -> TaskServiceClient<Channel> {
    TaskServiceClient::new(channel).max_decoding_message_size(MESSAGE_MAX)
}

fn about_upid(status: Status) -> Error {
    match status.code() {
        Code::NotFound => Error::param("upid", "no such task"),
        _ => status.into(),
    }
}

/// The exit status, in the words that clients match; `None` while the task runs.
fn exit_status(task: &Task) -> Option<String> {
    if task.state() == TaskState::Running {
        return None;
    }
    let (action, is_container) = match task.r#type.split_at_checked(2) {
        Some(("qm", action)) => (action, false),
        Some(("vz", action)) if action != "dump" => (action, true),
        _ => return Some(task.exit_status.clone()),
    };
    let reason = Reason::from_code(&task.error_reason).filter(|reason| match reason {
        Reason::GuestRunning => matches!(action, "start" | "destroy"),
        // The task does not record the VMID and the node that are meant.
        Reason::GuestExists => false,
        _ => true,
    });
    let subject = Subject { node: &task.node, vmid: &task.id, is_container, is_destroy: action == "destroy" };
    let known = reason.and_then(|reason| wording::of_guest(reason, &task.exit_status, &subject));
    Some(known.unwrap_or_else(|| task.exit_status.clone()))
}

fn describe(task: &Task, status: Option<&str>, exit_status: Option<&str>) -> Value {
    object(json!({
        "upid": task.upid,
        "node": task.node,
        "type": task.r#type,
        "id": task.id,
        "user": task.user,
        "pid": task.pid,
        "pstart": task.pstart,
        "starttime": task.start_time.map(|time| time.seconds),
        "endtime": task.end_time.map(|time| time.seconds),
        "status": status,
        "exitstatus": exit_status,
    }))
}

async fn recent(c: Context) -> Result<Value> {
    let request = ListTasksRequest { all_nodes: true, ..Default::default() };
    let tasks = client(c.local()).list_tasks(request).await?.into_inner().tasks;
    Ok(tasks.iter().map(|task| describe(task, exit_status(task).as_deref(), None)).collect())
}

/// The outcomes that pass all filters.
fn outcomes(c: &Context) -> Result<Vec<i32>> {
    let statuses = c.list("statusfilter");
    if statuses.iter().any(|status| !["ok", "warning", "error", "unknown"].contains(&status.as_str())) {
        return Err(Error::param("statusfilter", "expected any of 'ok, warning, error, unknown'"));
    }
    let source = c.str("source").unwrap_or("archive");
    let passes = |(outcome, name): &(TaskOutcome, &str)| {
        let hidden_by = if *outcome == TaskOutcome::Running { "archive" } else { "active" };
        let is_named = statuses.is_empty() || statuses.iter().any(|status| status == name);
        source != hidden_by && is_named && !(c.flag("errors") && *outcome == TaskOutcome::Ok)
    };
    let all = [
        (TaskOutcome::Running, "unknown"),
        (TaskOutcome::Ok, "ok"),
        (TaskOutcome::Warning, "warning"),
        (TaskOutcome::Error, "error"),
    ];
    Ok(all.into_iter().filter(passes).map(|(outcome, _)| outcome.into()).collect())
}

async fn list(c: Context) -> Result<Value> {
    let start = c.uint::<u32>("start")?.unwrap_or(0);
    let limit = c.uint::<u32>("limit")?.unwrap_or(LIMIT);
    let end = if limit == 0 { u32::MAX } else { start.saturating_add(limit) };
    let time = |name| c.int(name).map(|seconds| Timestamp { seconds, nanos: 0 });
    let mut request = ListTasksRequest {
        vmid: c.vmid(),
        r#type: c.text("typefilter"),
        user: c.text("userfilter"),
        outcomes: outcomes(&c)?,
        since: time("since"),
        until: time("until"),
        page_size: end,
        ..Default::default()
    };
    if request.outcomes.is_empty() {
        c.set_total(0);
        return Ok(json!([]));
    }
    let mut tasks = Vec::new();
    loop {
        let page = client(c.channel()).list_tasks(request.clone()).await?.into_inner();
        c.set_total(page.total.into());
        tasks.extend(page.tasks);
        if page.next_page_token.is_empty() || tasks.len() >= end as usize {
            break;
        }
        request.page_token = page.next_page_token;
    }
    let entry = |task: &Task| describe(task, Some(exit_status(task).as_deref().unwrap_or("RUNNING")), None);
    Ok(tasks.iter().take(end as usize).skip(start as usize).map(entry).collect())
}

/// Null or an error if the task ends within `limit`; otherwise its UPID.
pub(super) async fn wait(c: &Context, upid: Value, limit: Duration) -> Result<Value> {
    let began = Instant::now();
    while began.elapsed() < limit {
        let request = GetTaskRequest { upid: upid.as_str().unwrap_or_default().to_owned() };
        // The task continues although it cannot be queried.
        let Ok(response) = client(c.local()).get_task(request).await else { break };
        match exit_status(&response.into_inner().task.unwrap_or_default()) {
            None => tokio::time::sleep(POLL_INTERVAL).await,
            Some(text) if text == "OK" || text.starts_with("WARNINGS: ") => return Ok(Value::Null),
            Some(text) => return Err(Error::failed(text)),
        }
    }
    Ok(upid)
}

async fn status(c: Context) -> Result<Value> {
    let response = client(c.local()).get_task(GetTaskRequest { upid: c.text("upid") }).await;
    let task = response.map_err(about_upid)?.into_inner().task.unwrap_or_default();
    let exit_status = exit_status(&task);
    let status = if exit_status.is_some() { "stopped" } else { "running" };
    Ok(describe(&task, Some(status), exit_status.as_deref()))
}

async fn log(c: Context) -> Result<Value> {
    let request = ReadTaskLogRequest {
        upid: c.text("upid"),
        start: c.uint("start")?.unwrap_or(0),
        limit: c.uint("limit")?.unwrap_or(LIMIT),
    };
    let log = client(c.local()).read_task_log(request).await.map_err(about_upid)?.into_inner();
    c.set_total(log.total.into());
    Ok(log.lines.iter().map(|line| json!({ "n": line.number, "t": line.text })).collect())
}

async fn stop(c: Context) -> Result<Value> {
    client(c.local()).stop_task(StopTaskRequest { upid: c.text("upid") }).await.map_err(about_upid)?;
    Ok(Value::Null)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exit_status_has_the_known_words_only_where_they_are_true() {
        let table = [
            ("qmstart", "GUEST_RUNNING", "VM 100 already running"),
            ("qmdestroy", "GUEST_RUNNING", "VM 100 is running - destroy failed"),
            ("vzreboot", "GUEST_STOPPED", "CT 100 not running"),
            ("qmtemplate", "GUEST_RUNNING", "own text"),
            ("vzdump", "GUEST_UNKNOWN", "own text"),
        ];
        for (kind, reason, expected) in table {
            let task = Task {
                r#type: kind.into(),
                id: "100".into(),
                state: TaskState::Failed.into(),
                error_reason: reason.into(),
                exit_status: "own text".into(),
                ..Default::default()
            };
            assert_eq!(exit_status(&task).as_deref(), Some(expected));
        }
    }
}
