//! `WatchResources`. While anybody watches, one task follows the counters of configd's `.version` and keeps a [`State`]. Each
//! watch sends the difference between the state that it last sent and the latest, so a slow client skips states and queues nothing.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures_util::{Stream, stream};
use quorate_daemon::client::{DEADLINE, deadline};
use quorate_formats::paths::USER_CFG;
use quorate_proto::{
    config::v1::GetGeneratedRequest,
    usage::v1::{
        GuestResource, ListResourcesRequest, ListResourcesResponse, NodeResource, PoolResource, ResourceType,
        StorageResource, WatchResourcesResponse,
    },
};
use serde_json::Value;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout_at},
};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::Monitor;

/// Interval at which the counters are read.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Everything is read again at this interval, because reports also expire.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The longest silence of a watch.
const HEARTBEAT: Duration = Duration::from_secs(10);
/// The most resources and removals in one message.
const MESSAGE_ENTRIES: usize = 1000;
/// If more nodes than this have new reports, one listing of all is cheaper than one for each.
const NODE_LISTINGS_MAX: usize = 4;

/// Resources by key. One that has not changed keeps its allocation.
type Table<K, T> = BTreeMap<K, Arc<T>>;

/// All resources at one time.
#[derive(Clone, Default)]
struct State {
    /// Changes with `user.cfg`.
    access: [Option<u64>; 2],
    guests: Table<u32, GuestResource>,
    nodes: Table<String, NodeResource>,
    storages: Table<(String, String), StorageResource>,
    pools: Table<String, PoolResource>,
}

fn merge<K: Ord, T: PartialEq>(into: &mut Table<K, T>, old: &Table<K, T>, listed: Vec<T>, key: fn(&T) -> K) {
    for resource in listed {
        let key = key(&resource);
        let same = old.get(&key).filter(|old| ***old == resource).cloned();
        into.insert(key, same.unwrap_or_else(|| Arc::new(resource)));
    }
}

fn changed<'a, K: Ord, T: Clone>(old: &'a Table<K, T>, new: &'a Table<K, T>) -> impl Iterator<Item = T> + 'a {
    let changed = new.iter().filter(|(key, new)| old.get(*key).is_none_or(|old| !Arc::ptr_eq(old, new)));
    changed.map(|(_, resource)| T::clone(resource))
}

fn removed<'a, K: Ord + Clone, T>(
    old: &'a Table<K, T>,
    new: &'a Table<K, T>,
) -> impl Iterator<Item = K> + 'a {
    old.keys().filter(|key| !new.contains_key(*key)).cloned()
}

/// Messages of at most [`MESSAGE_ENTRIES`] entries.
#[derive(Default)]
struct Messages {
    all: VecDeque<WatchResourcesResponse>,
    entries: usize,
}

impl Messages {
    fn add<T>(
        &mut self,
        items: impl Iterator<Item = T>,
        field: fn(&mut WatchResourcesResponse) -> &mut Vec<T>,
    ) {
        for item in items {
            let index = self.entries / MESSAGE_ENTRIES;
            self.all.resize_with(index + 1, Default::default);
            field(&mut self.all[index]).push(item);
            self.entries += 1;
        }
    }
}

impl State {
    /// Adds or replaces the listed resources.
    fn merge(&mut self, old: &Self, listed: ListResourcesResponse) {
        merge(&mut self.guests, &old.guests, listed.guests, |guest| guest.vmid);
        merge(&mut self.nodes, &old.nodes, listed.nodes, |node| node.name.clone());
        merge(&mut self.storages, &old.storages, listed.storages, |one| (one.node.clone(), one.name.clone()));
        merge(&mut self.pools, &old.pools, listed.pools, |pool| pool.name.clone());
    }

    /// The messages for a client that has `sent`; none if nothing has changed.
    ///
    /// The gateway filters each message by the caller's current permissions. After a change of those, only a new snapshot gives the
    /// client what it has gained, and takes away what it has lost.
    fn since(&self, sent: Option<&Self>) -> VecDeque<WatchResourcesResponse> {
        let (sent, empty) = (sent.filter(|sent| sent.access == self.access), Self::default());
        let (old, mut messages) = (sent.unwrap_or(&empty), Messages::default());
        let storage = |(node, name)| StorageResource { node, name, ..StorageResource::default() };
        messages.add(changed(&old.nodes, &self.nodes), |message| &mut message.nodes);
        messages.add(changed(&old.pools, &self.pools), |message| &mut message.pools);
        messages.add(changed(&old.storages, &self.storages), |message| &mut message.storages);
        messages.add(changed(&old.guests, &self.guests), |message| &mut message.guests);
        messages.add(removed(&old.guests, &self.guests), |message| &mut message.removed_guests);
        messages.add(removed(&old.storages, &self.storages).map(storage), |message| {
            &mut message.removed_storages
        });
        messages.add(removed(&old.pools, &self.pools), |message| &mut message.removed_pools);
        messages.add(removed(&old.nodes, &self.nodes), |message| &mut message.removed_nodes);
        let mut all = messages.all;
        if sent.is_none() {
            let count = all.len().max(1);
            all.resize_with(count, Default::default);
            all[0].snapshot_start = true;
            all[count - 1].snapshot_end = true;
        }
        all
    }
}

/// The last result of the task; `None` while nobody watches.
type Latest = Option<Result<Arc<State>, Status>>;

/// Connects the task with the watches.
#[derive(Default)]
pub(crate) struct Feed {
    latest: watch::Sender<Latest>,
    subscribed: Notify,
}

/// The state of one watch.
struct Watch {
    latest: watch::Receiver<Latest>,
    sent: Option<Arc<State>>,
    queue: VecDeque<WatchResourcesResponse>,
}

impl Watch {
    async fn next(&mut self) -> Result<WatchResourcesResponse, Status> {
        let heartbeat = Instant::now() + HEARTBEAT;
        loop {
            if let Some(message) = self.queue.pop_front() {
                return Ok(message);
            }
            match timeout_at(heartbeat, self.latest.changed()).await {
                Ok(changed) => changed.map_err(|_| stopping())?,
                Err(_) => return Ok(WatchResourcesResponse::default()),
            }
            let latest = self.latest.borrow_and_update().clone();
            if let Some(state) = latest.transpose()? {
                self.queue = state.since(self.sent.as_deref());
                self.sent = Some(state);
            }
        }
    }
}

fn stopping() -> Status {
    Status::unavailable("guestd is stopping")
}

impl Feed {
    /// The messages of one watch. It ends with the first error.
    pub(crate) fn watch(
        &self,
        shutdown: CancellationToken,
    ) -> impl Stream<Item = Result<WatchResourcesResponse, Status>> + use<> {
        let mut latest = self.latest.subscribe();
        latest.mark_changed();
        self.subscribed.notify_one();
        let watch = Watch { latest, sent: None, queue: VecDeque::new() };
        stream::unfold(Some((watch, shutdown)), |state| async move {
            let (mut watch, shutdown) = state?;
            let next = shutdown.run_until_cancelled(watch.next()).await.unwrap_or_else(|| Err(stopping()));
            let state = next.is_ok().then_some((watch, shutdown));
            Some((next, state))
        })
    }
}

/// What a state was read from.
struct Versions {
    /// `.version` without the status store.
    files: Value,
    /// The counters of the status store, by node.
    reports: Value,
    members: BTreeMap<String, bool>,
}

impl Versions {
    async fn read(monitor: &Monitor) -> Result<Self, Status> {
        let request = deadline(GetGeneratedRequest { name: ".version".to_owned() }, DEADLINE);
        let content = monitor.node.store.status_client().get_generated(request).await?.into_inner().content;
        let mut files: Value = serde_json::from_slice(&content).unwrap_or_default();
        let reports = files.get_mut("kvstore").map(Value::take).unwrap_or_default();
        Ok(Self { files, reports, members: monitor.registry.cluster_nodes().await? })
    }

    /// The nodes with a new report; `None` if anything else has changed.
    fn reported_since(&self, old: &Self) -> Option<Vec<String>> {
        let nodes = self.members.keys().filter(|node| self.reports[*node] != old.reports[*node]);
        let nodes: Vec<String> = nodes.cloned().collect();
        // A standalone node has no members.
        let is_explained = !nodes.is_empty() || self.reports == old.reports;
        (is_explained && self.files == old.files && self.members == old.members).then_some(nodes)
    }
}

/// The task's last reading.
struct Reading {
    versions: Versions,
    state: Arc<State>,
    refreshed: Instant,
}

/// Lists what has changed since `last`. The versions are read first, so the state is never older than they are.
async fn read(monitor: &Monitor, last: Option<Reading>) -> Result<Reading, Status> {
    let versions = Versions::read(monitor).await?;
    let recent = last.as_ref().filter(|last| last.refreshed.elapsed() < REFRESH_INTERVAL);
    let reported = recent.and_then(|last| Some((versions.reported_since(&last.versions)?, last.refreshed)));
    let old = last.map(|last| last.state).unwrap_or_default();
    let (mut state, nodes, refreshed) = match reported {
        Some((nodes, refreshed)) if nodes.is_empty() => {
            return Ok(Reading { versions, state: old, refreshed });
        }
        Some((nodes, refreshed)) if nodes.len() <= NODE_LISTINGS_MAX => {
            (State::clone(&old), nodes, refreshed)
        }
        _ => {
            let access = ["starttime", USER_CFG].map(|key| versions.files[key].as_u64());
            (State { access, ..State::default() }, vec![String::new()], Instant::now())
        }
    };
    let mut types: Vec<i32> =
        vec![ResourceType::Guest.into(), ResourceType::Node.into(), ResourceType::Pool.into()];
    // An invalid storage.cfg defines no storages. The rest stays visible, so that the file can be repaired.
    types.extend(monitor.storages.storage_config().await.is_ok().then_some(i32::from(ResourceType::Storage)));
    for node in nodes {
        let request = ListResourcesRequest { types: types.clone(), node, ..ListResourcesRequest::default() };
        state.merge(&old, monitor.resources(&request).await?);
    }
    Ok(Reading { versions, state: Arc::new(state), refreshed })
}

/// Keeps the latest state while anybody watches.
pub(crate) async fn follow(monitor: &Monitor) {
    let feed = &monitor.usage.feed;
    loop {
        feed.subscribed.notified().await;
        let mut last: Option<Reading> = None;
        while !feed.latest.is_closed() {
            let before = last.as_ref().map(|last| last.state.clone());
            match read(monitor, last.take()).await {
                Ok(reading) => {
                    if before.is_none_or(|before| !Arc::ptr_eq(&before, &reading.state)) {
                        feed.latest.send_replace(Some(Ok(reading.state.clone())));
                    }
                    last = Some(reading);
                }
                Err(status) => drop(feed.latest.send_replace(Some(Err(status)))),
            }
            sleep(POLL_INTERVAL).await;
        }
        feed.latest.send_replace(None);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;
    use serde_json::json;

    use super::*;

    /// The state with these guests. Only guest 100 has a name.
    fn state(old: &State, vmids: std::ops::Range<u32>, name: &str) -> State {
        let name = |vmid| if vmid == 100 { name.to_owned() } else { String::new() };
        let guests =
            vmids.map(|vmid| GuestResource { vmid, name: name(vmid), ..Default::default() }).collect();
        let mut state = State::default();
        state.merge(old, ListResourcesResponse { guests, ..Default::default() });
        state
    }

    #[test]
    fn a_snapshot_is_split_and_followed_by_changes_only() {
        let first = state(&State::default(), 100..2600, "a");
        let shape = |message: &WatchResourcesResponse| {
            (message.snapshot_start, message.guests.len(), message.snapshot_end)
        };
        let shapes = |messages: VecDeque<_>| messages.iter().map(shape).collect::<Vec<_>>();
        let snapshot = [(true, 1000, false), (false, 1000, false), (false, 500, true)];
        assert_eq!(shapes(first.since(None)), snapshot);
        assert_eq!(shapes(State::default().since(None)), [(true, 0, true)]);
        assert!(state(&first, 100..2600, "a").since(Some(&first)).is_empty());

        let changes = state(&first, 100..2599, "b").since(Some(&first));
        assert_eq!((changes[0].guests[0].name.as_str(), &changes[0].removed_guests[..]), ("b", &[2599][..]));
        assert_eq!(shapes(changes), [(false, 1, false)]);

        let other_access = State { access: [None, Some(1)], ..first.clone() };
        assert_eq!(shapes(other_access.since(Some(&first))), snapshot);
    }

    #[test]
    fn a_report_alone_needs_a_listing_of_its_node_only() {
        let versions = |guests: u32, report: u32, is_member: bool| Versions {
            files: json!({"vmlist": guests}),
            reports: json!({"a": {"usage/0": 1}, "b": {"usage/0": report}}),
            members: [("a".to_owned(), true), ("b".to_owned(), is_member)].into(),
        };
        let since = |new: Versions| new.reported_since(&versions(1, 1, true));
        assert_eq!(since(versions(1, 1, true)), Some(Vec::new()));
        assert_eq!(since(versions(1, 2, true)), Some(vec!["b".to_owned()]));
        assert_eq!(since(versions(2, 2, true)), None);
        assert_eq!(since(versions(1, 1, false)), None);
    }

    #[tokio::test]
    async fn a_slow_watch_skips_states_and_ends_with_an_error() {
        let feed = Feed::default();
        let publish =
            |name| feed.latest.send_replace(Some(Ok(Arc::new(state(&State::default(), 100..101, name)))));
        publish("a");
        let mut watch = Box::pin(feed.watch(CancellationToken::new()));
        assert!(watch.next().await.unwrap().unwrap().snapshot_end);
        publish("b");
        publish("c");
        assert_eq!(watch.next().await.unwrap().unwrap().guests[0].name, "c");
        feed.latest.send_replace(Some(Err(stopping())));
        assert!(watch.next().await.unwrap().is_err());
        assert!(watch.next().await.is_none() && feed.latest.is_closed());
    }
}
