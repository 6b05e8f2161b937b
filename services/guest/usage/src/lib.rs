//! Usage of this node, its guests and its storages: sampled, published cluster-wide, and kept as history.
//!
//! | file | holds |
//! |---|---|
//! | `sampler.rs` | the task that takes a sample every 10 s |
//! | `node.rs`, `counters.rs` | the kernel's counters of the host, and those of a guest's process or cgroup |
//! | `report.rs` | publishing to the status store, and reading other nodes' reports |
//! | `resources.rs` | the list of resources |
//! | `watch.rs` | the stream of its changes |
//! | `configured.rs`, `catalog.rs` | the fields that come from a guest's configuration; their cache |
//! | `history.rs` | the round-robin files |
//! | `host.rs` | what the node offers to guests |
//! | `interfaces.rs` | the node's network interfaces |
//! | `metrics.rs`, `grpc.rs` | Prometheus metrics; `UsageService` |

mod catalog;
mod configured;
mod counters;
mod grpc;
mod history;
mod host;
mod interfaces;
mod metrics;
mod node;
mod report;
mod resources;
mod sampler;
mod watch;

use std::{collections::BTreeMap, sync::Arc};

use guestd_container::Containers;
use guestd_qemu::Vms;
use guestd_volumes::{Node, Storages};
use parking_lot::Mutex;
use quorate_daemon::Daemon;
use quorate_formats::guest::VmConfig;
use quorate_proto::{
    guest::v1::Storage,
    usage::v1::{GuestResource, GuestUsage, StorageResource, storage_resource},
};
use quorate_types::{GuestKind, Vmid};
use tokio::sync::{Notify, broadcast};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::{catalog::Catalog, history::History, node::NodeSample};

pub use self::{grpc::Service, resources::maintenance};

/// The last sample of a guest that has a process.
#[derive(Debug, Clone, Default)]
struct GuestSample {
    /// The fields from its configuration.
    guest: GuestResource,
    usage: GuestUsage,
    /// CPU time since its start.
    cpu_seconds: f64,
}

/// The last samples.
#[derive(Debug)]
struct Samples {
    node: NodeSample,
    /// The fingerprint of the gateway's certificate.
    fingerprint: String,
    guests: BTreeMap<Vmid, GuestSample>,
    /// Only name, state, space and `has_volumes` are set.
    storages: Vec<StorageResource>,
}

/// This node's usage.
pub struct Usage {
    /// Shared with the metrics registry.
    samples: Arc<Mutex<Samples>>,
    history: History,
    catalog: tokio::sync::Mutex<Catalog>,
    /// Wakes the publisher after a new sample.
    sampled: Notify,
    feed: watch::Feed,
    /// `guest_memory_mib` of node.toml.
    guest_memory_mib: Option<u32>,
}

impl Usage {
    /// Takes the first sample of the node, so that there is never a time without one.
    pub fn new(daemon: &Daemon) -> Self {
        let samples = Arc::new(Mutex::new(Samples {
            node: NodeSample::take(daemon.root.as_path(), &counters::interfaces(), None),
            fingerprint: String::new(),
            guests: BTreeMap::new(),
            storages: Vec::new(),
        }));
        let collector = Box::new(metrics::Metrics(samples.clone()));
        daemon.metrics.register(|registry| registry.register_collector(collector));
        Self {
            samples,
            history: History::new(daemon.state_dir().join("history")),
            catalog: Default::default(),
            sampled: Notify::new(),
            feed: watch::Feed::default(),
            guest_memory_mib: daemon.node.guest_memory_mib,
        }
    }

    /// Publishes a report without waiting for the next sample.
    pub fn publish_now(&self) {
        self.sampled.notify_one();
    }

    /// Takes the result of a probe of this node's storages. A change of state is published at once.
    pub fn set_storages(&self, storages: &[Storage], has_volumes: &BTreeMap<String, bool>) {
        use storage_resource::State;
        let resource = |storage: &Storage| StorageResource {
            name: storage.name.clone(),
            state: if storage.active { State::Available } else { State::Unavailable }.into(),
            total_bytes: storage.total_bytes,
            used_bytes: storage.total_bytes.saturating_sub(storage.free_bytes),
            has_volumes: has_volumes.get(&storage.name).copied(),
            ..StorageResource::default()
        };
        let after: Vec<_> = storages.iter().map(resource).collect();
        let mut samples = self.samples.lock();
        let before = samples.storages.iter().map(|storage| (&storage.name, storage.state));
        if before.ne(after.iter().map(|storage| (&storage.name, storage.state))) {
            self.sampled.notify_one();
        }
        samples.storages = after;
    }
}

/// What guestd knows of its guests beyond their processes. An error is passed on to the caller unchanged.
#[tonic::async_trait]
pub trait Registry: Send + Sync {
    /// The kind and configuration of a local guest, from this node's replica.
    async fn config(&self, vmid: Vmid) -> Result<(GuestKind, VmConfig), Status>;

    /// Whether each node is online, by name; empty on a standalone node.
    async fn cluster_nodes(&self) -> Result<BTreeMap<String, bool>, Status>;

    /// Subscribes to the guests whose state or configuration changes.
    fn changes(&self) -> broadcast::Receiver<Vmid>;

    /// Whether the automatic starts after a boot are still to finish.
    fn is_booting(&self) -> bool;
}

/// A node's [`Usage`], with everything that it is read from.
pub struct Monitor {
    /// The samples and their history.
    pub usage: Arc<Usage>,
    /// This node.
    pub node: Node,
    /// Its storages.
    pub storages: Arc<Storages>,
    /// Its running VMs.
    pub vms: Arc<Vms>,
    /// Its running containers.
    pub containers: Arc<Containers>,
    /// Its guests' configurations.
    pub registry: Arc<dyn Registry>,
}

impl Monitor {
    fn running_vmids(&self) -> Vec<Vmid> {
        let vms = self.vms.all().into_iter().map(|vm| vm.vmid);
        vms.chain(self.containers.all().iter().map(|container| container.vmid)).collect()
    }
}

/// Samples, publishes and feeds the watches until `ended`.
pub async fn run(monitor: Arc<Monitor>, ended: CancellationToken) {
    let all =
        async { tokio::join!(sampler::run(&monitor), report::publish(&monitor), watch::follow(&monitor)) };
    ended.run_until_cancelled(all).await;
}
