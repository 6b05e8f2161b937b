//! Where each guest is, and the resulting load of each node.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    Cluster, Guest, Node, NodeState, Scheduler, Usage,
    affinity::{Bundle, NodeRule},
};

/// Stands in for a node that only a guest names.
static UNKNOWN_NODE: Node = Node {
    state: NodeState::Offline,
    memory: None,
    cpus: 0,
    host_usage: Usage { cpus: 0.0, memory: 0 },
    storages: None,
    unmounted_storages: BTreeSet::new(),
    free_space: BTreeMap::new(),
    bridges: None,
    cpu: None,
    lacks_qemu: false,
    lacks_lxc: false,
};

/// A cluster, and the changes that its user has made to it. Creating or cloning one is linear in the number of guests.
/// Changes to unknown guests and nodes have no effect.
#[derive(Debug, Clone)]
pub struct Planner<'a> {
    pub(crate) cluster: &'a Cluster,
    /// Sorted by name.
    pub(crate) hosts: Vec<Host<'a>>,
    /// Sorted by VMID.
    pub(crate) spots: Vec<Spot<'a>>,
    /// For each bundle that has active guests: how many of them each node holds or is about to receive.
    presence: BTreeMap<usize, BTreeMap<usize, Presence>>,
}

/// A node and its load.
#[derive(Debug, Clone)]
pub(crate) struct Host<'a> {
    pub(crate) name: &'a str,
    pub(crate) node: &'a Node,
    pub(crate) state: NodeState,
    /// The memory and CPUs that loads are relative to. An unknown size is the mean of the known ones.
    size: (f64, f64),
    /// Configured memory of the active guests, also of those that are arriving or leaving.
    committed: i64,
    /// The part of `committed` that no measurement reflects yet.
    unsettled: i64,
    /// Configured memory of all guests that stay or arrive, stopped ones included.
    pub(crate) assigned: i64,
    /// The active HA guests that stay or arrive.
    pub(crate) ha_guests: i64,
    /// The sum of [`Spot::weight`] of the active guests that stay or arrive.
    weight: (i64, i64),
}

/// A guest and its place.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Spot<'a> {
    pub(crate) vmid: u32,
    pub(crate) guest: &'a Guest,
    pub(crate) bundle: Option<usize>,
    /// Its memory in bytes and its CPUs in thousandths, as the scheduler counts them.
    pub(crate) weight: (i64, i64),
    pub(crate) node: usize,
    pub(crate) target: Option<usize>,
    pub(crate) is_active: bool,
    is_settled: bool,
}

/// The active guests of a bundle on one node.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Presence {
    /// Those that stay or arrive.
    pub(crate) staying: i64,
    pub(crate) leaving: i64,
}

impl Spot<'_> {
    /// Where it is once its move has ended.
    pub(crate) fn destination(&self) -> usize {
        self.target.unwrap_or(self.node)
    }

    pub(crate) fn memory(&self) -> i64 {
        signed(self.guest.needs.memory)
    }

    /// Its memory without the part that it can spare. A container cannot spare what it uses.
    pub(crate) fn least_memory(&self) -> i64 {
        let used = self.guest.usage.filter(|_| self.guest.needs.is_container).map_or(0, |usage| usage.memory);
        (self.memory() - signed(self.guest.needs.spare_memory)).max(signed(used)).min(self.memory())
    }
}

impl Host<'_> {
    /// `None` if unknown.
    pub(crate) fn free_memory(&self) -> Option<i64> {
        let memory = self.node.memory?;
        let measured = memory.measured_free.map_or(0, |free| signed(free) - self.unsettled);
        Some((signed(memory.capacity) - self.committed).max(measured).max(0))
    }

    /// What guests of this weight add to its load. Memory counts twice, since it cannot be shared in time.
    pub(crate) fn share(&self, (memory, cpus): (i64, i64)) -> f64 {
        (2.0 * memory as f64 / self.size.0 + cpus as f64 / self.size.1) / 3.0
    }

    /// 1 if memory and CPUs are both full.
    pub(crate) fn load(&self) -> f64 {
        self.share(self.weight)
    }
}

/// Bytes as a number that can be added and subtracted without overflow.
fn signed(bytes: u64) -> i64 {
    bytes.min(1 << 48) as i64
}

fn weight(usage: Usage) -> (i64, i64) {
    (signed(usage.memory), (usage.cpus.clamp(0.0, 1e6) * 1000.0) as i64)
}

/// The mean of the positive values; `default` if there are none.
fn mean(values: impl Iterator<Item = f64>, default: f64) -> f64 {
    let (sum, count) =
        values.filter(|value| *value > 0.0).fold((0.0, 0.0), |(sum, n), it| (sum + it, n + 1.0));
    if count > 0.0 { sum / count } else { default }
}

impl<'a> Planner<'a> {
    /// Starts from the cluster as it is.
    #[must_use]
    pub fn new(cluster: &'a Cluster) -> Self {
        let is_dynamic = cluster.scheduler == Scheduler::Dynamic;
        let size = |node: &Node| {
            (node.memory.map_or(0.0, |memory| memory.capacity as f64), f64::from(node.cpus) * 1000.0)
        };
        let mean_memory = mean(cluster.nodes.values().map(|node| size(node).0), (64_u64 << 30) as f64);
        let mean_cpus = mean(cluster.nodes.values().map(|node| size(node).1), 64_000.0);
        let mut names: BTreeSet<&str> = cluster.nodes.keys().map(String::as_str).collect();
        names.extend(cluster.guests.values().map(|guest| guest.node.as_str()));
        let host = |name: &'a str| {
            let node = cluster.nodes.get(name).unwrap_or(&UNKNOWN_NODE);
            let (memory, cpus) = size(node);
            Host {
                name,
                node,
                state: node.state,
                size: (
                    if memory > 0.0 { memory } else { mean_memory },
                    if cpus > 0.0 { cpus } else { mean_cpus },
                ),
                committed: 0,
                unsettled: 0,
                assigned: 0,
                ha_guests: 0,
                weight: if is_dynamic { weight(node.host_usage) } else { (0, 0) },
            }
        };
        let hosts = names.into_iter().map(host).collect();
        let spots = Vec::with_capacity(cluster.guests.len());
        let mut planner = Self { cluster, hosts, spots, presence: BTreeMap::new() };
        for (vmid, guest) in &cluster.guests {
            let configured = Usage { cpus: guest.needs.cpus.into(), memory: guest.needs.memory };
            let node = planner.host_index(&guest.node).unwrap_or_default();
            let target = guest.target.as_deref().and_then(|name| planner.host_index(name));
            let spot = Spot {
                vmid: *vmid,
                guest,
                bundle: cluster.affinity.bundle_of(*vmid),
                weight: weight(guest.usage.filter(|_| is_dynamic).unwrap_or(configured)),
                node,
                target: target.filter(|target| *target != node),
                is_active: guest.is_active,
                is_settled: guest.is_settled,
            };
            planner.account(spot, 1);
            planner.spots.push(spot);
        }
        planner
    }

    /// Changes a node's state.
    pub fn set_state(&mut self, node: &str, state: NodeState) {
        if let Some(host) = self.host_index(node) {
            self.hosts[host].state = state;
        }
    }

    /// Changes a guest: its node, the node to which it is being moved, and whether it runs or is about to.
    pub fn set_guest(&mut self, vmid: u32, node: &str, target: Option<&str>, is_active: bool) {
        if let (Some(guest), Some(node)) = (self.spot_index(vmid), self.host_index(node)) {
            self.update(guest, node, target.and_then(|name| self.host_index(name)), is_active);
        }
    }

    /// Notes that a guest is being moved to a node. It counts on both.
    pub fn reserve(&mut self, vmid: u32, target: &str) {
        if let (Some(guest), Some(target)) = (self.spot_index(vmid), self.host_index(target)) {
            self.update(guest, self.spots[guest].node, Some(target), self.spots[guest].is_active);
        }
    }

    /// Notes that a guest is active, on its present node.
    pub fn activate(&mut self, vmid: u32) {
        if let Some(guest) = self.spot_index(vmid) {
            self.update(guest, self.spots[guest].node, self.spots[guest].target, true);
        }
    }

    /// The free memory of a node in bytes; `None` if unknown.
    #[must_use]
    pub fn free_memory(&self, node: &str) -> Option<u64> {
        self.hosts[self.host_index(node)?].free_memory().map(i64::unsigned_abs)
    }

    /// The load of a node, where 1 means that memory and CPUs are both full.
    #[must_use]
    pub fn load(&self, node: &str) -> Option<f64> {
        Some(self.hosts[self.host_index(node)?].load())
    }

    /// The cluster as it was before any change.
    #[must_use]
    pub fn cluster(&self) -> &'a Cluster {
        self.cluster
    }

    /// The other active guests that must run on the same node as this one.
    #[must_use]
    pub fn partners(&self, vmid: u32) -> Vec<u32> {
        let unit = self.spot_index(vmid).map(|guest| self.unit(guest)).unwrap_or_default();
        unit.iter().skip(1).map(|guest| self.spots[*guest].vmid).collect()
    }

    pub(crate) fn host_index(&self, name: &str) -> Option<usize> {
        self.hosts.binary_search_by_key(&name, |host| host.name).ok()
    }

    pub(crate) fn spot_index(&self, vmid: u32) -> Option<usize> {
        self.spots.binary_search_by_key(&vmid, |spot| spot.vmid).ok()
    }

    pub(crate) fn bundle(&self, guest: usize) -> Option<&'a Bundle> {
        self.spots[guest].bundle.map(|bundle| &self.cluster.affinity.bundles[bundle])
    }

    pub(crate) fn node_rule(&self, guest: usize) -> Option<&'a NodeRule> {
        self.bundle(guest)?.node_rule.map(|rule| &self.cluster.affinity.node_rules[rule])
    }

    /// The priority of a node for a guest; `None`, the lowest, if its rule does not list the node.
    pub(crate) fn priority(&self, guest: usize, host: usize) -> Option<u32> {
        self.node_rule(guest)?.nodes.get(self.hosts[host].name).copied()
    }

    /// The guest, followed by the active guests that must run with it.
    pub(crate) fn unit(&self, guest: usize) -> Vec<usize> {
        let members = self.bundle(guest).into_iter().flat_map(|bundle| &bundle.guests);
        let others = members.filter_map(|vmid| self.spot_index(*vmid));
        let others = others.filter(|other| *other != guest && self.spots[*other].is_active);
        std::iter::once(guest).chain(others).collect()
    }

    pub(crate) fn presence(&self, bundle: usize, host: usize) -> Presence {
        self.presence.get(&bundle).and_then(|hosts| hosts.get(&host)).copied().unwrap_or_default()
    }

    pub(crate) fn update(&mut self, guest: usize, node: usize, target: Option<usize>, is_active: bool) {
        let old = self.spots[guest];
        let is_settled = old.is_settled && old.is_active && old.node == node;
        let target = target.filter(|target| *target != node);
        self.replace(guest, Spot { node, target, is_active, is_settled, ..old });
    }

    pub(crate) fn replace(&mut self, guest: usize, spot: Spot<'a>) {
        self.account(self.spots[guest], -1);
        self.account(spot, 1);
        self.spots[guest] = spot;
    }

    /// Adds a guest to the loads (`sign` is 1) or takes it out (-1).
    fn account(&mut self, spot: Spot<'_>, sign: i64) {
        let memory = sign * spot.memory();
        let destination = &mut self.hosts[spot.destination()];
        destination.assigned += memory;
        if !spot.is_active {
            return;
        }
        destination.ha_guests += sign * i64::from(spot.guest.is_ha);
        destination.weight.0 += sign * spot.weight.0;
        destination.weight.1 += sign * spot.weight.1;
        for host in std::iter::once(spot.node).chain(spot.target) {
            self.hosts[host].committed += memory;
            if host != spot.node || !spot.is_settled {
                let is_measured = spot.guest.is_active && self.hosts[host].name == spot.guest.node;
                let used = spot.guest.usage.filter(|_| is_measured).map_or(0, |usage| signed(usage.memory));
                self.hosts[host].unsettled += sign * (spot.memory() - used).max(0);
            }
            if let Some(bundle) = spot.bundle {
                let presence = self.presence.entry(bundle).or_default().entry(host).or_default();
                *if host == spot.destination() { &mut presence.staying } else { &mut presence.leaving } +=
                    sign;
            }
        }
    }
}
