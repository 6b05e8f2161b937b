//! The cluster as the planner sees it. Memory is in bytes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_formats::guest::references::Reference;

use crate::{Affinity, Disk, Needs, Replicas};

/// The inputs of all decisions.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Cluster {
    /// The nodes, by name. A node that only a guest names counts as offline.
    pub nodes: BTreeMap<String, Node>,
    /// All guests, by VMID.
    pub guests: BTreeMap<u32, Guest>,
    /// The storages whose volumes all nodes see.
    pub shared_storages: BTreeSet<String>,
    /// The rules and groups in force.
    pub affinity: Arc<Affinity>,
    /// How load is compared.
    pub scheduler: Scheduler,
}

impl Cluster {
    /// Whether a guest has volumes that the other nodes do not see.
    #[must_use]
    pub fn has_local_volumes(&self, vmid: u32) -> bool {
        self.guests.get(&vmid).is_some_and(|guest| guest.needs.disks.iter().any(|disk| self.is_local(disk)))
    }

    /// Whether HA copies a guest's local volumes when it moves it. That needs the guestd of its node, which reports the memory.
    #[must_use]
    pub fn ha_copies_volumes(&self, vmid: u32) -> bool {
        let node = self.guests.get(&vmid).and_then(|guest| self.nodes.get(&guest.node));
        node.is_some_and(|node| node.memory.is_some()) && self.has_local_volumes(vmid)
    }

    pub(crate) fn is_local(&self, disk: &Disk) -> bool {
        !disk.is_everywhere && !self.shared_storages.contains(&disk.storage)
    }

    /// Whether a node that recovers a guest can read one of its volumes where it is.
    #[must_use]
    pub fn is_readable(&self, volume: &Reference, node: &str) -> bool {
        let storages = self.nodes.get(node).and_then(|node| node.storages.as_ref());
        volume.storage().is_some_and(|storage| {
            (volume.is_shared || self.shared_storages.contains(storage))
                && storages.is_none_or(|all| all.contains(storage))
        })
    }
}

/// How load is compared: `crs: ha=` in datacenter.cfg.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Scheduler {
    /// For an HA guest, the number of active HA guests, then as `Static`. Other guests and rebalancing use `Static`.
    #[default]
    Basic,
    /// The configured memory and vCPUs of the active guests.
    Static,
    /// The measured memory and CPU use of guests and hosts.
    Dynamic,
}

/// A node. The default is an available node about which nothing is known.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Node {
    /// Whether it takes guests.
    pub state: NodeState,
    /// Its memory; `None` if unknown.
    pub memory: Option<Memory>,
    /// Its logical CPUs; 0 if unknown.
    pub cpus: u32,
    /// What the host uses besides its guests. Only [`Scheduler::Dynamic`] reads it.
    pub host_usage: Usage,
    /// The storages that are enabled for it and not known to be offline; `None` if unknown.
    pub storages: Option<BTreeSet<String>>,
    /// The shared directories that are empty here and have volumes on another node. That is no proof, so it excludes nothing.
    pub unmounted_storages: BTreeSet<String>,
    /// The free space of each local storage for which it is known.
    pub free_space: BTreeMap<String, u64>,
    /// Its bridges; `None` if unknown.
    pub bridges: Option<BTreeSet<String>>,
    /// Its CPU; `None` if unknown, or if it emulates the CPUs of VMs.
    pub cpu: Option<HostCpu>,
    /// It has no QEMU.
    pub lacks_qemu: bool,
    /// It has no LXC.
    pub lacks_lxc: bool,
}

/// Whether a node takes guests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NodeState {
    /// It does.
    #[default]
    Available,
    /// Its guests are to leave it.
    Maintenance,
    /// It keeps its guests but takes no new ones, as while its HA agent restarts.
    NotReady,
    /// It does not respond.
    Offline,
}

/// The memory of a node. Its free memory is the larger of two figures: `capacity` less the configured memory of its active
/// guests, and `measured_free` less what its active guests that are not [settled](Guest::is_settled) have yet to use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    /// What the configured memory of its active guests may add up to.
    pub capacity: u64,
    /// What it has available now, less its reserve; `None` counts configured memory alone.
    pub measured_free: Option<u64>,
}

/// The CPU of a node that runs VMs with KVM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostCpu {
    /// The vendor, such as `GenuineIntel`.
    pub vendor: String,
    /// The instruction set extensions, as /proc/cpuinfo names them.
    pub flags: BTreeSet<String>,
    /// The named CPU models that it cannot run, as a VM's config spells them. `x86-64-v*` follow from `flags`.
    pub unusable_models: BTreeSet<String>,
}

/// A measured load.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Usage {
    /// Busy CPUs, such as 1.5.
    pub cpus: f64,
    /// Memory in use.
    pub memory: u64,
}

/// A VM or container.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Guest {
    /// The node that has its config.
    pub node: String,
    /// The node to which it is being moved. Until it has arrived, it counts on both.
    pub target: Option<String>,
    /// It runs, or is about to.
    pub is_active: bool,
    /// It has run on its node for so long that the node's measured free memory reflects it.
    pub is_settled: bool,
    /// HA manages it. It is recovered, and started on another node, only where its disks or their replicas are.
    pub is_ha: bool,
    /// It stays on a permitted node when one of a higher priority is available: `failback 0` or its group's `nofailback`.
    pub no_failback: bool,
    /// What it requires of a node.
    pub needs: Arc<Needs>,
    /// The copies of its local volumes, if it needs any and has a replication job.
    pub replicas: Option<Replicas>,
    /// Its measured load; `None` counts its configured size.
    pub usage: Option<Usage>,
}
