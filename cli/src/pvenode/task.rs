//! `pvenode task`: lists, shows, follows and cancels tasks.

use clap::{Subcommand, ValueEnum};
use prost_types::Timestamp;
use quorate_daemon::status::{code_name, error_named};
use quorate_proto::task::v1::{self as api, TaskOutcome, TaskState};
use serde_json::{Value, json};
use tonic::Code;

use crate::{
    client::Client,
    error::Error,
    output::{Output, bordered, printable, table_of, time_cell, warn},
    task::{tasks, watch},
};

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// List tasks, newest first.
    List(List),
    /// Show the state of a task.
    Status {
        /// ID of the task
        upid: String,
    },
    /// Print the log of a task.
    Log {
        /// ID of the task
        upid: String,
        /// Number of lines to skip
        #[arg(long, value_name = "COUNT", default_value_t = 0)]
        start: u32,
        /// Keep printing until the task ends, and fail if it fails. Ctrl-C does not cancel the task
        #[arg(long, short = 'f')]
        follow: bool,
    },
    /// Request that a task stops at its next safe point.
    Stop {
        /// ID of the task
        upid: String,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct List {
    /// Which tasks to list
    #[arg(long, value_enum, default_value = "archive")]
    source: Source,
    /// List the tasks of all nodes
    #[arg(long)]
    all_nodes: bool,
    /// Only tasks that failed or had warnings
    #[arg(long)]
    errors: bool,
    /// Only tasks with one of these results, separated by commas
    #[arg(long, value_enum, value_delimiter = ',', value_name = "RESULTS")]
    statusfilter: Vec<Ending>,
    /// Only tasks of this type, such as vzdump
    #[arg(long, value_name = "TYPE")]
    typefilter: Option<String>,
    /// Only tasks whose user contains this text
    #[arg(long, value_name = "USER")]
    userfilter: Option<String>,
    /// Only tasks of this guest
    #[arg(long, value_parser = clap::value_parser!(u32).range(100..))]
    vmid: Option<u32>,
    /// Only tasks that started at or after this Unix time
    #[arg(long, value_name = "SECONDS")]
    since: Option<i64>,
    /// Only tasks that started at or before this Unix time
    #[arg(long, value_name = "SECONDS")]
    until: Option<i64>,
    /// Number of tasks to skip
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    start: u32,
    /// Maximum number of tasks; 0 for all
    #[arg(long, value_name = "COUNT", default_value_t = 50)]
    limit: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Source {
    /// Finished tasks
    Archive,
    /// Running tasks
    Active,
    /// Both
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Ending {
    Ok,
    Warning,
    Error,
}

impl Action {
    pub(super) async fn run(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        match self {
            Self::List(list) => list.run(client, out).await,
            Self::Status { upid } => {
                let response = tasks(client).get_task(client.request(api::GetTaskRequest { upid })).await;
                let task = response?.into_inner().task.unwrap_or_default();
                let document = status(&task);
                out.answer(&document, || table_of(&document))
            }
            Self::Log { upid, start, follow: true } => follow(client, upid, start, out).await,
            Self::Log { upid, start, follow: false } => {
                let request = client.request(api::ReadTaskLogRequest { upid, start, limit: 0 });
                let lines = tasks(client).read_task_log(request).await?.into_inner().lines;
                let document: Vec<Value> = lines.iter().map(log_line).collect();
                out.answer(&document, || {
                    lines.iter().map(|line| format!("{}\n", printable(&line.text))).collect()
                })
            }
            Self::Stop { upid } => {
                let request = client.request(api::StopTaskRequest { upid: upid.clone() });
                tasks(client).stop_task(request).await?;
                out.answer(&json!({ "upid": upid }), String::new)
            }
        }
    }
}

fn log_line(line: &api::LogLine) -> Value {
    json!({ "n": line.number, "t": line.text })
}

/// The exit status, or `RUNNING`.
fn result(task: &api::Task) -> &str {
    if task.state() == TaskState::Running { "RUNNING" } else { &task.exit_status }
}

/// A task as `list -o json` prints it. The keys are those of Proxmox VE.
fn listed(task: &api::Task) -> Value {
    let mut document = json!({
        "upid": task.upid, "node": task.node, "type": task.r#type, "id": task.id, "user": task.user, "pid": task.pid,
        "pstart": task.pstart, "starttime": task.start_time.unwrap_or_default().seconds, "status": result(task),
    });
    if let Some(end) = task.end_time {
        document["endtime"] = end.seconds.into();
    }
    document
}

/// A task as `status` prints it.
fn status(task: &api::Task) -> Value {
    let mut document = listed(task);
    document["status"] = if task.end_time.is_some() { "stopped" } else { "running" }.into();
    if task.end_time.is_some() {
        document["exitstatus"] = task.exit_status.clone().into();
    }
    if !task.error_reason.is_empty() {
        document["reason"] = task.error_reason.clone().into();
    }
    if task.done_bytes > 0 || task.total_bytes > 0 {
        document["done_bytes"] = task.done_bytes.into();
        document["total_bytes"] = task.total_bytes.into();
    }
    document
}

impl List {
    /// The outcomes that pass all filters.
    fn outcomes(&self) -> Vec<i32> {
        let endings = [
            (Ending::Ok, TaskOutcome::Ok),
            (Ending::Warning, TaskOutcome::Warning),
            (Ending::Error, TaskOutcome::Error),
        ];
        let finished = endings.into_iter().filter(|(ending, _)| {
            self.source != Source::Active
                && !(self.errors && *ending == Ending::Ok)
                && (self.statusfilter.is_empty() || self.statusfilter.contains(ending))
        });
        let has_running = self.source != Source::Archive && !self.errors && self.statusfilter.is_empty();
        finished
            .map(|(_, outcome)| outcome)
            .chain(has_running.then_some(TaskOutcome::Running))
            .map(i32::from)
            .collect()
    }

    async fn run(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        let time = |seconds| Timestamp { seconds, nanos: 0 };
        let wanted = if self.limit == 0 { u32::MAX } else { self.start.saturating_add(self.limit) };
        let mut request = api::ListTasksRequest {
            outcomes: self.outcomes(),
            all_nodes: self.all_nodes,
            vmid: self.vmid.unwrap_or_default(),
            r#type: self.typefilter.unwrap_or_default(),
            user: self.userfilter.unwrap_or_default(),
            since: self.since.map(time),
            until: self.until.map(time),
            page_size: wanted,
            page_token: String::new(),
        };
        let (mut all, mut missing) = (Vec::new(), std::collections::BTreeMap::new());
        // To the API, no outcomes mean all.
        while !request.outcomes.is_empty() && all.len() < wanted as usize {
            let response =
                tasks(client).list_tasks(client.with_new_deadline().request(request.clone())).await;
            let page = response?.into_inner();
            all.extend(page.tasks);
            missing.extend(page.unreachable_nodes.into_iter().map(|one| (one.node, one.message)));
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                break;
            }
        }
        for (node, cause) in missing {
            warn(format!("the tasks of node '{node}' are missing: {cause}"));
        }
        let all: Vec<api::Task> = all.into_iter().take(wanted as usize).skip(self.start as usize).collect();
        out.answer(&all.iter().map(listed).collect::<Vec<_>>(), || {
            let row = |task: &api::Task| {
                let (start, end) = (time_cell(task.start_time), time_cell(task.end_time));
                let cells =
                    [task.upid.as_str(), &task.r#type, &task.id, &task.user, &start, &end, result(task)];
                cells.map(|cell| printable(cell).into_owned()).to_vec()
            };
            let header = ["UPID", "Type", "ID", "User", "Starttime", "Endtime", "Status"];
            bordered(&header, all.iter().map(row))
        })
    }
}

/// Prints a task's log until the task ends, also across a restart of a gateway.
pub(super) async fn follow(
    client: &Client,
    upid: String,
    start: u32,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let print = |line: &api::LogLine| out.line(&log_line(line), || printable(&line.text).into_owned());
    let task = watch(client, api::WatchTaskRequest { upid, start }, false, print).await?;
    if task.state() == TaskState::Succeeded {
        return Ok(());
    }
    let code = Code::from(task.error_code);
    let reason = if task.error_reason.is_empty() { code_name(code) } else { &task.error_reason };
    Err(error_named(code, reason, task.exit_status).into())
}
