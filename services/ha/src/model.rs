//! The inputs of the placement engine: the mirror, the members, and the reports of the nodes in the status store.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use ha_core::model::{Facts, GuestFacts, Inputs, NodeFacts};
use placement_core::{HostCpu, Memory, Node, Usage};
use prost::Message as _;
use quorate_client::Event;
use quorate_daemon::{
    client::{DEADLINE, deadline},
    clock, status,
};
use quorate_proto::{
    config::v1::FetchRequest,
    usage::v1::{GuestResource, Report, storage_resource},
};
use quorate_types::Reason;
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::{
    cluster::Cluster,
    error::Result,
    mirror::{self, Snapshot},
    store::Store,
};

/// The interval at which guestd publishes its report.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The interval while a member has not reported, for at most [`POLL_INTERVAL`] after a change of the members.
const EAGER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A report expires after this many seconds. The margin is for clock skew.
const REPORT_LIFETIME: u64 = 120;
/// The most pages of a report that are read.
const PAGES_MAX: u32 = 256;
/// After this many seconds, a guest is taken to use the memory that it is going to use.
const SETTLED_AFTER: u64 = 300;
/// After this many seconds, the host has been sampled with the guest on it.
const MEASURED_AFTER: u64 = 12;
/// How long a request waits for the mirror.
const MIRROR_WAIT: Duration = Duration::from_secs(5);
/// How long it waits if it cannot tell whether the mirror is behind.
const BLIND_WAIT: Duration = Duration::from_millis(100);

/// The source of [`View`]s; cheap to clone.
#[derive(Clone)]
pub(crate) struct Models {
    /// Polled only while there are HA resources; [`Self::fresh`] updates it too.
    pub(crate) facts: watch::Receiver<Arc<Facts>>,
    shared: Arc<Shared>,
}

struct Shared {
    name: String,
    store: Store,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    /// The store version up to which the snapshot has all changes.
    mirrored: watch::Receiver<u64>,
    clusters: watch::Receiver<Arc<Cluster>>,
    facts: watch::Sender<Arc<Facts>>,
    /// When the last fetch of the reports began. Locked during a fetch.
    fetched: Mutex<Option<Instant>>,
}

/// All inputs at one moment.
#[derive(Clone)]
pub(crate) struct View {
    pub(crate) snapshot: Arc<Snapshot>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) inputs: Inputs,
}

impl View {
    /// Linear in the number of guests; not for the async threads.
    pub(crate) fn model(&self) -> placement_core::Cluster {
        self.inputs.model(&self.snapshot.files, &self.cluster.nodes, &self.cluster.members)
    }
}

impl Models {
    pub(crate) fn new(
        name: String,
        store: Store,
        snapshots: watch::Receiver<Arc<Snapshot>>,
        mirrored: watch::Receiver<u64>,
        clusters: watch::Receiver<Arc<Cluster>>,
    ) -> Self {
        let (facts, receiver) = watch::channel(Arc::default());
        let shared = Shared { name, store, snapshots, mirrored, clusters, facts, fetched: Mutex::default() };
        Self { facts: receiver, shared: Arc::new(shared) }
    }

    /// The inputs as they are, without waiting.
    pub(crate) fn view(&self) -> View {
        let snapshot = self.shared.snapshots.borrow().clone();
        let cluster = self.cluster();
        let inventory = snapshot.inventory.in_cluster(cluster.replication);
        View { snapshot, cluster, inputs: Inputs { inventory, facts: self.facts.borrow().clone() } }
    }

    /// The inputs with every write and report that this node had before the call.
    pub(crate) async fn fresh(&self) -> Result<View> {
        self.wait_until_ready().await?;
        self.fetch_facts().await;
        Ok(self.view())
    }

    /// Like [`Self::fresh`], but accepts the reports of the last poll.
    pub(crate) async fn recent(&self) -> Result<View> {
        self.wait_until_ready().await?;
        let fetched = *self.shared.fetched.lock().await;
        let view = self.view();
        if fetched
            .is_some_and(|began| is_reusable(&view.inputs.facts, began.elapsed(), &view.cluster.members))
        {
            return Ok(view);
        }
        self.fetch_facts().await;
        Ok(self.view())
    }

    async fn wait_until_ready(&self) -> Result<()> {
        let ready = async {
            let mut clusters = self.shared.clusters.clone();
            let _ = clusters
                .wait_for(|cluster| !cluster.nodes.is_empty() || (cluster.writable && !cluster.in_cluster))
                .await;
            self.wait_for_mirror().await;
        };
        if timeout(MIRROR_WAIT, ready).await.is_err() {
            let message = "had has not read the config store and the members yet; retry in a moment";
            let node = [("node", self.shared.name.as_str())];
            return Err(status::error(Code::Unavailable, Reason::PlacementUnavailable, message, node).into());
        }
        Ok(())
    }

    /// A standalone node is a cluster of its own.
    fn cluster(&self) -> Arc<Cluster> {
        let mut cluster = self.shared.clusters.borrow().clone();
        if !cluster.in_cluster {
            let cluster = Arc::make_mut(&mut cluster);
            cluster.nodes = BTreeSet::from([self.shared.name.clone()]);
            cluster.members = cluster.nodes.clone();
        }
        cluster
    }

    /// Waits until the mirror has all changes that the local replica has now.
    async fn wait_for_mirror(&self) {
        let (mut snapshots, mut mirrored) = (self.shared.snapshots.clone(), self.shared.mirrored.clone());
        let _ = snapshots.wait_for(|snapshot| snapshot.is_current).await;
        // The first message of a second watch has what the mirror has yet to show.
        let version = *mirrored.borrow_and_update();
        let mut changes = self.shared.store.client.watch_after(mirror::PREFIXES, version);
        loop {
            match changes.next().await {
                Event::Connected => {}
                Event::Message(batch) if !batch.resync => {
                    let last = batch.changes.last().map_or(0, |change| change.version);
                    let _ = mirrored.wait_for(|version| *version >= last).await;
                    return;
                }
                // The store's log no longer reaches back to the last change that concerned the mirror.
                Event::Message(_) | Event::Disconnected(_) => {
                    let _ = timeout(BLIND_WAIT, mirrored.changed()).await;
                    return;
                }
            }
        }
    }

    /// Reads the reports of all members. Concurrent callers share a fetch. If configd does not respond, nothing is known.
    async fn fetch_facts(&self) {
        let asked = Instant::now();
        let mut fetched = self.shared.fetched.lock().await;
        if fetched.is_some_and(|began| began > asked) {
            return;
        }
        let (began, members) = (Instant::now(), self.cluster().members.clone());
        let reports = join_all(members.iter().map(|node| self.report(node)).collect::<Vec<_>>()).await;
        let known =
            members.into_iter().zip(reports).filter_map(|(node, report)| Some((node, node_facts(report?)?)));
        let facts = Arc::new(Facts { nodes: known.collect() });
        self.shared.facts.send_if_modified(|old| std::mem::replace(old, facts.clone()) != facts);
        *fetched = Some(began);
    }

    /// A node's report, in one piece, unless it has expired.
    async fn report(&self, node: &str) -> Option<Report> {
        let mut report = self.page(node, 0).await?;
        let time = u64::try_from(report.time?.seconds).ok()?;
        for page in 1..=report.guest_pages.min(PAGES_MAX) {
            report.guests.extend(self.page(node, page).await.unwrap_or_default().guests);
        }
        (time.saturating_add(REPORT_LIFETIME) >= clock::now()).then_some(report)
    }

    async fn page(&self, node: &str, page: u32) -> Option<Report> {
        let node = if node == self.shared.name { String::new() } else { node.to_owned() };
        let request = deadline(FetchRequest { key: format!("usage/{page}"), node }, DEADLINE);
        let response = self.shared.store.client.status_client().fetch(request).await;
        Report::decode(response.ok()?.into_inner().value).ok()
    }

    /// Keeps the facts current for the HA manager, until shutdown.
    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let (mut snapshots, mut clusters) = (self.shared.snapshots.clone(), self.shared.clusters.clone());
        let polling = async {
            let mut changed = Instant::now();
            while snapshots.wait_for(|snapshot| !snapshot.files.resources().is_empty()).await.is_ok() {
                let members = clusters.borrow_and_update().members.len();
                self.fetch_facts().await;
                let is_incomplete = self.facts.borrow().nodes.len() < members;
                let is_eager = is_incomplete && changed.elapsed() < POLL_INTERVAL;
                let interval = if is_eager { EAGER_POLL_INTERVAL } else { POLL_INTERVAL };
                match timeout(interval, clusters.changed()).await {
                    Ok(Ok(())) => changed = Instant::now(),
                    Ok(Err(_)) => return,
                    Err(_) => {}
                }
            }
        };
        shutdown.run_until_cancelled(polling).await;
    }
}

/// Whether facts of this age are as good as a poll's, and cover exactly the members.
fn is_reusable(facts: &Facts, age: Duration, members: &BTreeSet<String>) -> bool {
    age < POLL_INTERVAL && facts.nodes.keys().eq(members)
}

fn guest_facts(guest: &GuestResource) -> Option<(u32, GuestFacts)> {
    let measured = guest.usage.filter(|usage| usage.memory_used_bytes > 0)?;
    let usage = Usage { cpus: measured.cpu * f64::from(guest.cpus), memory: measured.memory_used_bytes };
    let is_settled = measured.uptime_seconds >= SETTLED_AFTER;
    let is_measured = measured.uptime_seconds >= MEASURED_AFTER;
    Some((guest.vmid, GuestFacts { usage, is_settled, is_measured }))
}

fn node_facts(report: Report) -> Option<NodeFacts> {
    let (host, usage) = (report.host?, report.node?.usage?);
    let guests: BTreeMap<_, _> = report.guests.iter().filter_map(guest_facts).collect();
    let total = Usage { cpus: usage.cpu * f64::from(usage.cpus), memory: usage.memory_used_bytes };
    let host_usage = guests.values().fold(total, |rest, guest| Usage {
        cpus: (rest.cpus - guest.usage.cpus).max(0.0),
        memory: rest.memory.saturating_sub(guest.usage.memory),
    });
    let cpu = HostCpu {
        vendor: host.cpu_vendor,
        flags: host.cpu_flags.into_iter().collect(),
        unusable_models: host.unusable_cpu_models.into_iter().collect(),
    };
    let node = Node {
        memory: Some(Memory {
            capacity: host.memory_capacity_bytes,
            measured_free: host.memory_available_bytes,
        }),
        cpus: usage.cpus,
        host_usage,
        bridges: Some(host.interfaces.into_iter().collect())
            .filter(|names: &BTreeSet<String>| !names.is_empty()),
        cpu: host.kvm.then_some(cpu),
        free_space: (report.storages.iter().filter(|one| !one.shared && one.total_bytes > 0))
            .map(|one| (one.name.clone(), one.total_bytes.saturating_sub(one.used_bytes)))
            .collect(),
        lacks_qemu: !host.qemu,
        lacks_lxc: !host.lxc,
        ..Node::default()
    };
    let has_volumes =
        report.storages.iter().filter_map(|one| Some((one.name.clone(), one.has_volumes?))).collect();
    let offline =
        report.storages.into_iter().filter(|one| one.state() == storage_resource::State::Unavailable);
    Some(NodeFacts {
        node,
        offline_storages: offline.map(|storage| storage.name).collect(),
        has_volumes,
        guests,
        is_booting: host.booting,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_reports_of_all_members_are_reused() {
        let facts = Facts { nodes: BTreeMap::from([("hp1".to_owned(), NodeFacts::default())]) };
        let mut members = BTreeSet::from(["hp1".to_owned()]);
        assert!(is_reusable(&facts, Duration::ZERO, &members));
        assert!(!is_reusable(&facts, POLL_INTERVAL, &members));
        members.insert("hp2".to_owned());
        assert!(!is_reusable(&facts, Duration::ZERO, &members));
    }
}
