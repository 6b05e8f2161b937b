//! `WatchTasks`. Each node polls its own task files; the node that a client calls merges the streams of all.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use quorate_formats::access::Privilege;
use quorate_proto::task::v1::{Task, TaskOutcome, WatchTasksRequest, WatchTasksResponse};
use quorate_task::{Record, Store};
use quorate_types::NodeName;
use tokio::{sync::mpsc, time::sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::{Tasks, is_visible, list::Cache, read, remote};
use crate::{
    auth::{Caller, members::Members},
    proxy::remote::Peers,
};

const RECENT_DEFAULT: u32 = 50;
const RECENT_MAX: u32 = 500;
/// Interval at which a node looks for changes of its tasks.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Interval at which the list of nodes is read, and at which an unreachable node is called again.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// A directory that was modified this recently may change again without getting another timestamp.
const TIMESTAMP_STEP: Duration = Duration::from_secs(1);

type Sender = mpsc::Sender<Result<WatchTasksResponse, Status>>;

/// The state of one watch of this node's tasks.
struct TaskTracker {
    caller: Caller,
    /// The running tasks as they were last sent, by name.
    running: BTreeMap<String, Task>,
    /// The names of all tasks that were seen to have ended.
    finished: BTreeSet<String>,
    /// The timestamp of the finished tasks at the last listing, if a later change is sure to alter it.
    listed: Option<SystemTime>,
}

impl TaskTracker {
    /// The running tasks and the newest finished ones. `is_auditor`: the caller has `Sys.Audit` on this node.
    fn snapshot(&mut self, records: &[(String, Arc<Record>)], is_auditor: bool, recent: u32) -> Vec<Task> {
        let (mut tasks, mut left) = (Vec::new(), recent);
        for (name, record) in records {
            let is_shown = is_visible(&self.caller, is_auditor, record);
            if record.outcome() != TaskOutcome::Running {
                self.finished.insert(name.clone());
                if is_shown && left > 0 {
                    left -= 1;
                    tasks.push(record.to_api());
                }
            } else if is_shown {
                self.running.insert(name.clone(), record.to_api());
                tasks.push(record.to_api());
            }
        }
        tasks
    }

    /// The changes since the last call. They include the tasks of all users: the router filters by the current permissions.
    fn changes(&mut self, store: &Store) -> io::Result<WatchTasksResponse> {
        let mut names: BTreeSet<String> = store.active().iter().map(|record| record.upid.name()).collect();
        names.extend(self.running.keys().cloned());
        let modified = store.finished_modified();
        if modified != self.listed {
            let is_settled = |time: &SystemTime| time.elapsed().is_ok_and(|age| age > TIMESTAMP_STEP);
            self.listed = modified.filter(is_settled);
            let all = store.names()?;
            self.finished.retain(|name| all.contains(name));
            names.extend(all);
        }
        let mut changes = WatchTasksResponse::default();
        for name in names.into_iter().rev() {
            if self.finished.contains(&name) {
                continue;
            }
            let sent = self.running.remove(&name);
            let Ok(Some(record)) = store.read(&name) else {
                changes.removed_upids.extend(sent.map(|task| task.upid));
                continue;
            };
            let task = is_visible(&self.caller, true, &record).then(|| record.to_api());
            changes.tasks.extend(task.clone().filter(|_| task != sent));
            if record.outcome() != TaskOutcome::Running {
                self.finished.insert(name);
            } else if let Some(task) = task {
                self.running.insert(name, task);
            }
        }
        Ok(changes)
    }
}

/// The sources of one watch.
struct Watch {
    node: NodeName,
    store: Store,
    cache: Arc<Cache>,
    members: Members,
    peers: Peers,
    caller: Caller,
    is_auditor: bool,
    recent: u32,
    sender: Sender,
}

/// Sends a message. If the client has gone, the watch is about to be aborted.
async fn send(sender: &Sender, node: &NodeName, message: WatchTasksResponse) {
    drop(sender.send(Ok(WatchTasksResponse { node: node.to_string(), ..message })).await);
}

impl Watch {
    /// Follows this node until its files cannot be read.
    async fn local(&self) -> Result<(), Status> {
        let (cache, is_auditor, recent) = (self.cache.clone(), self.is_auditor, self.recent);
        let caller = self.caller.clone();
        let (mut tracker, tasks) = read(&self.store, move |store| {
            let mut tracker =
                TaskTracker { caller, running: BTreeMap::new(), finished: BTreeSet::new(), listed: None };
            let tasks = tracker.snapshot(&cache.records(store)?, is_auditor, recent);
            Ok((tracker, tasks))
        })
        .await?;
        send(&self.sender, &self.node, WatchTasksResponse { snapshot: true, tasks, ..Default::default() })
            .await;
        loop {
            sleep(POLL_INTERVAL).await;
            let changes;
            (changes, tracker) =
                read(&self.store, move |store| Ok((tracker.changes(store)?, tracker))).await?;
            if changes != WatchTasksResponse::default() {
                send(&self.sender, &self.node, changes).await;
            }
        }
    }

    /// Follows the other nodes as they join and leave.
    async fn others(&self) -> Result<(), Status> {
        let mut followed = BTreeMap::new();
        loop {
            // If no configuration is available, the previous one stays in use.
            if let Some(conf) = self.members.conf().await {
                let mut left = std::mem::take(&mut followed);
                for node in conf.nodes.into_iter().map(|node| node.name).filter(|node| *node != self.node) {
                    let task = left.remove(&node).unwrap_or_else(|| {
                        let client = remote::client(&self.peers, node.clone(), &self.caller);
                        let follow = follow(client, node.clone(), self.recent, self.sender.clone());
                        AbortOnDropHandle::new(tokio::spawn(follow))
                    });
                    followed.insert(node, task);
                }
                for (node, task) in left {
                    drop(task);
                    send(&self.sender, &node, WatchTasksResponse { snapshot: true, ..Default::default() })
                        .await;
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Relays the watch of another node, and opens it again whenever it fails.
async fn follow(mut client: remote::Client, node: NodeName, recent: u32, sender: Sender) {
    let mut is_reported = false;
    loop {
        let status = match client.watch_tasks(WatchTasksRequest { all_nodes: false, recent }).await {
            Ok(response) => {
                let mut messages = response.into_inner();
                loop {
                    match messages.message().await {
                        Ok(Some(message)) => send(&sender, &node, message).await,
                        Ok(None) => break Status::unavailable("it ended the watch"),
                        Err(status) => break status,
                    }
                    is_reported = false;
                }
            }
            Err(status) => status,
        };
        if !std::mem::replace(&mut is_reported, true) {
            let unreachable = match status.code() {
                code if status.message().is_empty() => code.to_string(),
                _ => status.message().to_owned(),
            };
            send(&sender, &node, WatchTasksResponse { unreachable, ..Default::default() }).await;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

impl Tasks {
    /// The messages of one watch. Dropping them ends its polling and its calls to other nodes.
    pub(super) fn watch(
        &self,
        caller: Caller,
        request: WatchTasksRequest,
    ) -> BoxStream<'static, Result<WatchTasksResponse, Status>> {
        let (sender, receiver) = mpsc::channel(8);
        let watch = Watch {
            node: self.node.name.clone(),
            store: self.store.clone(),
            cache: self.cache.clone(),
            members: self.members.clone(),
            peers: self.peers.clone(),
            is_auditor: caller.has(&self.path(), Privilege::SysAudit),
            caller,
            recent: if request.recent == 0 { RECENT_DEFAULT } else { request.recent.min(RECENT_MAX) },
            sender,
        };
        let shutdown = self.shutdown.clone();
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let ended = tokio::select! {
                ended = watch.local() => ended,
                ended = watch.others(), if request.all_nodes => ended,
                () = shutdown.cancelled() => Err(Status::unavailable("gatewayd is stopping")),
            };
            if let Err(status) = ended {
                drop(watch.sender.send(Err(status)).await);
            }
        }));
        let next = |(mut receiver, task): (mpsc::Receiver<_>, _)| async move {
            Some((receiver.recv().await?, (receiver, task)))
        };
        stream::unfold((receiver, task), next).boxed()
    }
}
