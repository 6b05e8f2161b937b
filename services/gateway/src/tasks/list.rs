//! `ListTasks`. A page token is the [name](Upid::name) of the page's last task. Names sort by start time on every node, so the
//! same token continues the list of each.

use std::{cmp::Reverse, collections::BTreeMap, io, sync::Arc, time::Duration};

use futures_util::future::join_all;
use parking_lot::Mutex;
use quorate_daemon::{client::deadline, status::invalid_field};
use quorate_formats::access::Privilege;
use quorate_proto::{
    quorum::v1::{GetStatusRequest, quorum_node::State, quorum_service_client::QuorumServiceClient},
    task::v1::{ListTasksRequest, ListTasksResponse, Task, TaskOutcome, UnreachableNode},
};
use quorate_task::{Record, Store, Upid};
use quorate_types::NodeName;
use tonic::Status;

use super::{Tasks, is_visible, read, remote};
use crate::auth::Caller;

const PAGE_DEFAULT: u32 = 500;
const PAGE_MAX: u32 = 5000;
/// Timeout for listing another node's tasks.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The records of finished tasks, which never change, by name.
#[derive(Default)]
pub(super) struct Cache(Mutex<BTreeMap<String, Arc<Record>>>);

impl Cache {
    /// All readable records with their names, newest first.
    pub(super) fn records(&self, store: &Store) -> io::Result<Vec<(String, Arc<Record>)>> {
        let names = store.names()?;
        let mut finished = self.0.lock();
        finished.retain(|name, _| names.contains(name));
        let with_record = |name: String| {
            if let Some(record) = finished.get(&name) {
                return Some((name, record.clone()));
            }
            let record =
                store.read(&name).inspect_err(|error| tracing::debug!(name, %error, "unreadable task"));
            let record = Arc::new(record.ok()??);
            if record.outcome() != TaskOutcome::Running {
                finished.insert(name.clone(), record.clone());
            }
            Some((name, record))
        };
        Ok(names.into_iter().rev().filter_map(with_record).collect())
    }
}

/// `filter.user` is in lower case.
fn matches(filter: &ListTasksRequest, record: &Record) -> bool {
    let (upid, start) = (&record.upid, record.upid.start.cast_signed());
    (filter.vmid == 0 || upid.id.parse() == Ok(filter.vmid))
        && (filter.r#type.is_empty() || upid.kind == filter.r#type)
        && (filter.user.is_empty() || upid.user.to_lowercase().contains(&filter.user))
        && (filter.outcomes.is_empty() || filter.outcomes.contains(&record.outcome().into()))
        && filter.since.is_none_or(|since| start >= since.seconds)
        && filter.until.is_none_or(|until| start <= until.seconds)
}

fn name_of(task: &Task) -> String {
    task.upid.parse::<Upid>().map(|upid| upid.name()).unwrap_or_default()
}

/// One node's page, from its matching records.
fn page(records: &[(String, Arc<Record>)], request: &ListTasksRequest) -> ListTasksResponse {
    let token = &request.page_token;
    let rest = &records[records.partition_point(|(name, _)| !token.is_empty() && name >= token)..];
    let page = &rest[..rest.len().min(request.page_size as usize)];
    let last = page.last().filter(|_| page.len() < rest.len());
    ListTasksResponse {
        tasks: page.iter().map(|(_, record)| record.to_api()).collect(),
        next_page_token: last.map(|(name, _)| name.clone()).unwrap_or_default(),
        total: records.len().try_into().unwrap_or(u32::MAX),
        unreachable_nodes: Vec::new(),
    }
}

/// The page of the whole cluster, from the pages of its nodes.
fn merge(pages: Vec<(NodeName, Result<ListTasksResponse, String>)>, page_size: usize) -> ListTasksResponse {
    let (mut all, mut has_more) = (ListTasksResponse::default(), false);
    for (node, page) in pages {
        match page {
            Ok(page) => {
                has_more |= !page.next_page_token.is_empty();
                all.total = all.total.saturating_add(page.total);
                all.tasks.extend(page.tasks);
            }
            Err(message) => all.unreachable_nodes.push(UnreachableNode { node: node.to_string(), message }),
        }
    }
    all.tasks.sort_by_cached_key(|task| Reverse(name_of(task)));
    has_more |= all.tasks.len() > page_size;
    all.tasks.truncate(page_size);
    all.next_page_token = all.tasks.last().filter(|_| has_more).map(name_of).unwrap_or_default();
    all
}

impl Tasks {
    pub(super) async fn list(
        &self,
        caller: Caller,
        mut request: ListTasksRequest,
    ) -> Result<ListTasksResponse, Status> {
        let token = request.page_token.as_bytes();
        if !token.is_empty()
            && (token.len() != 26 || !token.iter().all(|c| c.is_ascii_hexdigit() || *c == b'-'))
        {
            return Err(invalid_field("page_token", "expected the next_page_token of an earlier response"));
        }
        if request.outcomes.iter().any(|outcome| *outcome == 0 || TaskOutcome::try_from(*outcome).is_err()) {
            return Err(invalid_field("outcomes", "expected RUNNING, OK, WARNING or ERROR"));
        }
        request.page_size =
            if request.page_size == 0 { PAGE_DEFAULT } else { request.page_size.min(PAGE_MAX) };
        request.user = request.user.to_lowercase();
        if !std::mem::take(&mut request.all_nodes) {
            return self.list_local(caller, request).await;
        }
        let (here, mut pages) = tokio::join!(
            self.list_local(caller.clone(), request.clone()),
            self.list_remote(&caller, &request)
        );
        pages.push((self.node.name.clone(), here.map_err(|status| status.message().to_owned())));
        Ok(merge(pages, request.page_size as usize))
    }

    async fn list_local(
        &self,
        caller: Caller,
        request: ListTasksRequest,
    ) -> Result<ListTasksResponse, Status> {
        let (cache, is_auditor) = (self.cache.clone(), caller.has(&self.path(), Privilege::SysAudit));
        read(&self.store, move |store| {
            let mut records = cache.records(store)?;
            records
                .retain(|(_, record)| is_visible(&caller, is_auditor, record) && matches(&request, record));
            Ok(page(&records, &request))
        })
        .await
    }

    async fn list_remote(
        &self,
        caller: &Caller,
        request: &ListTasksRequest,
    ) -> Vec<(NodeName, Result<ListTasksResponse, String>)> {
        let nodes = self.members.conf().await.map(|conf| conf.nodes).unwrap_or_default();
        let mut quorum = QuorumServiceClient::new(self.node.daemons.channel("quorumd"));
        let status = quorum.get_status(deadline(GetStatusRequest {}, NODE_TIMEOUT)).await.ok();
        let known = status.and_then(|status| status.into_inner().status).unwrap_or_default().nodes;
        let mut calls = Vec::new();
        for node in nodes.into_iter().map(|node| node.name).filter(|node| *node != self.node.name) {
            let is_offline =
                known.iter().any(|one| one.name == node.as_str() && one.state() != State::Member);
            let (mut client, request) = (remote::client(&self.peers, node.clone(), caller), request.clone());
            calls.push(async move {
                if is_offline {
                    return (node, Err("it is offline".to_owned()));
                }
                let page = match tokio::time::timeout(NODE_TIMEOUT, client.list_tasks(request)).await {
                    Ok(Ok(page)) => Ok(page.into_inner()),
                    Ok(Err(status)) => Err(status.message().to_owned()),
                    Err(_) => Err("it does not respond".to_owned()),
                };
                (node, page)
            });
        }
        join_all(calls).await
    }
}
