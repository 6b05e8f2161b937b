//! `TaskService`: serves this node's tasks from the files that its daemons write, and forwards calls for other nodes' tasks.
//!
//! | file | holds |
//! |---|---|
//! | `list.rs` | filters and pages; merging the lists of all nodes |
//! | `watch.rs` | the stream of the changes on all nodes |
//! | `remote.rs` | a client of another node's service, with the caller's privileges |

mod list;
mod remote;
mod watch;

use std::{
    io,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use quorate_daemon::{
    Daemon,
    status::{self, invalid_field},
};
use quorate_formats::access::Privilege;
use quorate_proto::task::v1::{self as api, task_service_server::TaskService};
use quorate_task::{Limits, Record, Store, Upid};
use quorate_types::{NodeName, Reason};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};

use self::remote::Client;
use crate::{
    auth::{Caller, ascii_name, members::Members},
    node::LocalNode,
    proxy::remote::Peers,
};

/// Interval at which a watch looks for changes.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between prunings.
const PRUNE_INTERVAL: Duration = Duration::from_secs(300);

/// The gRPC service.
pub(crate) struct Tasks {
    node: Arc<LocalNode>,
    members: Members,
    peers: Peers,
    store: Store,
    cache: Arc<list::Cache>,
    shutdown: CancellationToken,
}

/// A task's record if it is on this node, or a client for the node that has it.
enum Location {
    Local(Box<Record>),
    Remote(Box<Client>),
}

/// Prunes this node's tasks until the daemon stops.
pub(crate) async fn prune(daemon: Daemon) {
    let store = Store::new(&daemon.root);
    let prune = async {
        loop {
            if let Err(error) = read(&store, |store| store.prune(Limits::default(), SystemTime::now())).await
            {
                tracing::warn!(error = error.message(), "cannot prune the tasks");
            }
            tokio::time::sleep(PRUNE_INTERVAL).await;
        }
    };
    daemon.shutdown.run_until_cancelled(prune).await;
}

/// Accesses the store on a thread that may block.
async fn read<T: Send + 'static>(
    store: &Store,
    access: impl FnOnce(&Store) -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let store = store.clone();
    let done = tokio::task::spawn_blocking(move || access(&store)).await;
    done.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
        let message = format!("cannot access the task files: {error}");
        status::plain(Code::Internal, Reason::TaskNotRecorded, message)
    })
}

fn caller<T>(request: &Request<T>) -> Caller {
    request.extensions().get::<Caller>().cloned().unwrap_or(Caller::Anonymous)
}

/// Whether the task is the caller's, or that of one of the caller's API tokens.
fn is_own(caller: &Caller, upid: &Upid) -> bool {
    let Caller::User { name, .. } = caller else { return false };
    is_owner(name, upid)
}

/// Whether the task is that of the user or API token `name`, or of one of that user's tokens.
pub(crate) fn is_owner(name: &str, upid: &Upid) -> bool {
    upid.user.strip_prefix(&*ascii_name(name)).is_some_and(|rest| rest.is_empty() || rest.starts_with('!'))
}

/// `is_auditor`: the caller has `Sys.Audit` on this node.
fn is_visible(caller: &Caller, is_auditor: bool, record: &Record) -> bool {
    if record.root_only {
        return matches!(caller, Caller::Local { .. } | Caller::Node { .. });
    }
    is_auditor || is_own(caller, &record.upid)
}

fn not_found(upid: &Upid) -> Status {
    status::plain(Code::NotFound, Reason::TaskNotFound, format!("no such task: {upid}"))
}

fn numbered(lines: Vec<String>, start: u32, limit: u32) -> Vec<api::LogLine> {
    let limit = if limit == 0 { usize::MAX } else { limit as usize };
    let lines = (1..).zip(lines).skip(start as usize).take(limit);
    lines.map(|(number, text)| api::LogLine { number, text }).collect()
}

impl Tasks {
    pub(crate) fn new(daemon: &Daemon, node: Arc<LocalNode>, members: Members, peers: Peers) -> Self {
        let (store, shutdown) = (Store::new(&daemon.root), daemon.shutdown.clone());
        Self { node, members, peers, store, cache: Arc::default(), shutdown }
    }

    /// This node's ACL path.
    fn path(&self) -> String {
        format!("/nodes/{}", self.node.name)
    }

    async fn find(&self, caller: &Caller, upid: &str) -> Result<Location, Status> {
        let upid = upid.parse::<Upid>().map_err(|error| invalid_field("upid", error.to_string()))?;
        // Looked up here first: the tasks of a renamed node have its old name.
        let name = upid.name();
        if let Some(record) = read(&self.store, move |store| store.read(&name)).await?
            && record.upid == upid
        {
            let is_auditor = caller.has(&self.path(), Privilege::SysAudit);
            return if is_visible(caller, is_auditor, &record) {
                Ok(Location::Local(Box::new(record)))
            } else {
                Err(not_found(&upid))
            };
        }
        match upid.node.parse::<NodeName>() {
            Ok(node) if caller.originates_here() && node != self.node.name => {
                Ok(Location::Remote(Box::new(remote::client(&self.peers, node, caller))))
            }
            _ => Err(not_found(&upid)),
        }
    }
}

/// The state of one watch.
struct Watch {
    store: Store,
    shutdown: CancellationToken,
    upid: Upid,
    /// Lines sent so far.
    sent: u32,
    /// The record and the size of the log at the last message.
    last: Option<(Record, u64)>,
}

impl Watch {
    /// Waits for a change.
    async fn next(&mut self) -> Result<api::WatchTaskResponse, Status> {
        loop {
            let name = self.upid.name();
            let (record, bytes) =
                read(&self.store, move |store| Ok((store.read(&name)?, store.log_bytes(&name)))).await?;
            let record = record.ok_or_else(|| not_found(&self.upid))?;
            let (task, now) = (Some(record.to_api()), Some((record.clone(), bytes)));
            if now != self.last {
                self.last = now;
                let lines = numbered(read(&self.store, move |store| store.log(&record)).await?, self.sent, 0);
                self.sent = lines.last().map_or(self.sent, |line| line.number);
                return Ok(api::WatchTaskResponse { lines, task });
            }
            let slept = self.shutdown.run_until_cancelled(tokio::time::sleep(WATCH_INTERVAL)).await;
            slept.ok_or_else(|| Status::unavailable("gatewayd is stopping"))?;
        }
    }
}

#[tonic::async_trait]
impl TaskService for Tasks {
    type WatchTaskStream = BoxStream<'static, Result<api::WatchTaskResponse, Status>>;
    type WatchTasksStream = BoxStream<'static, Result<api::WatchTasksResponse, Status>>;

    async fn watch_tasks(
        &self,
        request: Request<api::WatchTasksRequest>,
    ) -> Result<Response<Self::WatchTasksStream>, Status> {
        Ok(Response::new(self.watch(caller(&request), request.into_inner())))
    }

    async fn list_tasks(
        &self,
        request: Request<api::ListTasksRequest>,
    ) -> Result<Response<api::ListTasksResponse>, Status> {
        let caller = caller(&request);
        Ok(Response::new(self.list(caller, request.into_inner()).await?))
    }

    async fn get_task(
        &self,
        request: Request<api::GetTaskRequest>,
    ) -> Result<Response<api::GetTaskResponse>, Status> {
        let (caller, request) = (caller(&request), request.into_inner());
        match self.find(&caller, &request.upid).await? {
            Location::Local(record) => {
                Ok(Response::new(api::GetTaskResponse { task: Some(record.to_api()) }))
            }
            Location::Remote(mut client) => remote::relayed(client.get_task(request).await),
        }
    }

    async fn read_task_log(
        &self,
        request: Request<api::ReadTaskLogRequest>,
    ) -> Result<Response<api::ReadTaskLogResponse>, Status> {
        let (caller, request) = (caller(&request), request.into_inner());
        let record = match self.find(&caller, &request.upid).await? {
            Location::Local(record) => *record,
            Location::Remote(mut client) => return remote::relayed(client.read_task_log(request).await),
        };
        let lines = read(&self.store, move |store| store.log(&record)).await?;
        let total = lines.len().try_into().unwrap_or(u32::MAX);
        Ok(Response::new(api::ReadTaskLogResponse {
            lines: numbered(lines, request.start, request.limit),
            total,
        }))
    }

    async fn watch_task(
        &self,
        request: Request<api::WatchTaskRequest>,
    ) -> Result<Response<Self::WatchTaskStream>, Status> {
        let (caller, request) = (caller(&request), request.into_inner());
        let upid = match self.find(&caller, &request.upid).await? {
            Location::Local(record) => record.upid,
            Location::Remote(mut client) => {
                return Ok(remote::relayed(client.watch_task(request).await)?.map(|stream| stream.boxed()));
            }
        };
        let (store, shutdown) = (self.store.clone(), self.shutdown.clone());
        let watch = Watch { store, shutdown, upid, sent: request.start, last: None };
        let messages = stream::unfold(Some(watch), |watch: Option<Watch>| async move {
            let mut watch = watch?;
            let next = watch.next().await;
            let task = next.as_ref().ok().and_then(|next| next.task.as_ref());
            let is_running = task.is_some_and(|task| task.end_time.is_none());
            Some((next, is_running.then_some(watch)))
        });
        Ok(Response::new(messages.boxed()))
    }

    async fn stop_task(
        &self,
        request: Request<api::StopTaskRequest>,
    ) -> Result<Response<api::StopTaskResponse>, Status> {
        let (caller, request) = (caller(&request), request.into_inner());
        let record = match self.find(&caller, &request.upid).await? {
            Location::Local(record) => *record,
            Location::Remote(mut client) => return remote::relayed(client.stop_task(request).await),
        };
        let is_owner = is_own(&caller, &record.upid) && !caller.permissions().is_capped();
        if !is_owner && !caller.has(&self.path(), Privilege::SysModify) {
            return Err(caller.lacks("StopTask", &self.path(), Privilege::SysModify).into());
        }
        if record.outcome() == api::TaskOutcome::Running {
            tracing::info!(upid = request.upid, caller = caller.describe(), "task cancellation requested");
            read(&self.store, move |store| store.cancel(&record.upid)).await?;
        }
        Ok(Response::new(api::StopTaskResponse {}))
    }
}
