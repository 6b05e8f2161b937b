//! Assembles the placement engine's [`Cluster`] from the config store's files and from what the nodes report.

mod inventory;
mod replication;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use placement_core::{Affinity, Cluster, GroupUse, Guest, Memory, Node, NodeState, Scheduler, Usage};
use quorate_formats::{
    ha::maintenance::{self, Maintenance},
    storage::Storage,
    syntax::property,
};
use quorate_types::{GuestKind, Vmid};

pub use self::{
    inventory::{GuestState, Inventory, MIGRATIONS},
    replication::Promotion,
};
use crate::{
    Files, Sid,
    resources::RequestedState,
    status::{Mode, State},
};

/// The nodes' reports about themselves. The default is empty.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Facts {
    /// By name. A node without a recent report is missing.
    pub nodes: BTreeMap<String, NodeFacts>,
}

/// The report of one node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeFacts {
    /// Its equipment and load. The state and the storages are not read from here.
    pub node: Node,
    /// The storages that do not respond on it.
    pub offline_storages: BTreeSet<String>,
    /// Whether it sees volumes in each shared directory, if it knows.
    pub has_volumes: BTreeMap<String, bool>,
    /// The guests that run on it, by VMID.
    pub guests: BTreeMap<u32, GuestFacts>,
    /// It is not done starting its `onboot` guests.
    pub is_booting: bool,
}

/// The report on a running guest.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct GuestFacts {
    /// Its measured load.
    pub usage: Usage,
    /// It has run for so long that the node's measured free memory reflects it.
    pub is_settled: bool,
    /// The node's memory was measured after its process began. That settles a guest that arrived with its memory.
    pub is_measured: bool,
}

/// The inputs of the model besides the HA [`Files`]. Cheap to clone, and to compare with a clone.
#[derive(Debug, Clone, Default)]
pub struct Inputs {
    /// All guests and the cluster-wide settings.
    pub inventory: Inventory,
    /// The nodes' reports.
    pub facts: Arc<Facts>,
}

impl PartialEq for Inputs {
    fn eq(&self, other: &Self) -> bool {
        self.inventory == other.inventory
            && (Arc::ptr_eq(&self.facts, &other.facts) || self.facts == other.facts)
    }
}

/// The active rules and groups in a cluster with these nodes.
#[must_use]
pub fn affinity(files: &Files, nodes: &BTreeSet<String>) -> Affinity {
    let mut members: BTreeMap<&str, BTreeSet<u32>> = BTreeMap::new();
    for (sid, resource) in files.resources() {
        if let Some(group) = &resource.group {
            members.entry(group).or_default().insert(sid.vmid());
        }
    }
    let group = |(name, guests): (&str, BTreeSet<u32>)| {
        Some(GroupUse { name: name.to_owned(), group: files.groups().get(name)?, guests })
    };
    let groups: Vec<GroupUse> = members.into_iter().filter_map(group).collect();
    Affinity::new(files.rules(), &groups, nodes)
}

/// Whether a node's agent has announced a shutdown. Without resources, agents do not update their files.
fn is_going_down(files: &Files, node: &str) -> bool {
    let agent = files.agent(node).filter(|_| !files.resources().is_empty());
    agent.is_some_and(|(agent, _)| agent.leaving || matches!(agent.mode, Mode::Reboot | Mode::Shutdown))
}

/// Whether maintenance has shut a guest down and is to start it again.
#[must_use]
pub fn awaits_restart(files: &Files, vmid: u32) -> bool {
    let maintenance = Maintenance::parse(files.text(maintenance::PATH)).unwrap_or_default();
    maintenance.nodes.values().any(|node| node.restart.contains(&vmid))
}

impl Inputs {
    /// The cluster with these `nodes`, of which `members` are online. Linear in the number of guests.
    #[must_use]
    pub fn model(&self, files: &Files, nodes: &BTreeSet<String>, members: &BTreeSet<String>) -> Cluster {
        self.assemble(files, nodes, members, true)
    }

    /// The [model](Self::model) for failover plans, which place only active guests. It omits the stopped guests that have no
    /// effect on them.
    #[must_use]
    pub fn failover_model(
        &self,
        files: &Files,
        nodes: &BTreeSet<String>,
        members: &BTreeSet<String>,
    ) -> Cluster {
        self.assemble(files, nodes, members, false)
    }

    fn assemble(
        &self,
        files: &Files,
        nodes: &BTreeSet<String>,
        members: &BTreeSet<String>,
        includes_all: bool,
    ) -> Cluster {
        let maintenance = Maintenance::parse(files.text(maintenance::PATH)).unwrap_or_default();
        let state = |name: &String| {
            if !members.contains(name) {
                NodeState::Offline
            } else if files.manager().maintenance.contains(name)
                || maintenance.enabled().any(|node| node == name)
            {
                NodeState::Maintenance
            } else if is_going_down(files, name) {
                NodeState::NotReady
            } else {
                NodeState::Available
            }
        };
        let reserved: BTreeMap<u32, &str> = maintenance.reservations().collect();
        let sticky = files.groups().sections().map(|section| section.name.as_str());
        let sticky: BTreeSet<&str> =
            sticky.filter(|name| files.groups().get(name).is_some_and(|group| group.no_failback)).collect();
        let affinity = affinity(files, nodes);
        let is_included = |it: &GuestState<'_>| {
            includes_all
                || it.is_running
                || it.starts_on_boot
                || it.migrating_to.is_some()
                || reserved.contains_key(&it.vmid)
                || affinity.names(it.vmid)
                || Vmid::try_from(it.vmid).is_ok_and(|vmid| files.resources().contains_key(&Sid::from(vmid)))
        };
        let guest =
            |it: GuestState<'_>| (it.vmid, self.guest(files, it, reserved.get(&it.vmid).copied(), &sticky));
        let guests = self.inventory.guests().filter(is_included).map(guest).collect();
        let crs = self.inventory.datacenter().get("crs").and_then(|value| property::find(value, "ha"));
        Cluster {
            nodes: nodes.union(members).map(|name| (name.clone(), self.node(name, state(name)))).collect(),
            guests,
            shared_storages: self.storages().filter(|it| it.is_shared()).map(|it| it.name.clone()).collect(),
            affinity: Arc::new(affinity),
            scheduler: match crs {
                Some("static") => Scheduler::Static,
                Some("dynamic") => Scheduler::Dynamic,
                _ => Scheduler::Basic,
            },
        }
    }

    fn storages(&self) -> impl Iterator<Item = &Storage> {
        self.inventory.storages.iter().flat_map(|storages| storages.all())
    }

    fn node(&self, name: &str, state: NodeState) -> Node {
        let facts = self.facts.nodes.get(name);
        let node = facts.map(|facts| facts.node.clone()).unwrap_or_default();
        let is_offline =
            |storage: &Storage| facts.is_some_and(|facts| facts.offline_storages.contains(&storage.name));
        let storages = self.storages().filter(|storage| storage.is_for(name) && !is_offline(storage));
        let memory = node.memory.map(|memory| match self.inventory.datacenter().memory_overcommit() {
            Some(percent) => {
                Memory { capacity: memory.capacity.saturating_mul(percent.into()) / 100, measured_free: None }
            }
            None => memory,
        });
        let is_filled_elsewhere = |storage: &str| {
            self.facts.nodes.values().any(|other| other.has_volumes.get(storage) == Some(&true))
        };
        let reported = facts.into_iter().flat_map(|facts| &facts.has_volumes);
        let unmounted_storages = reported
            .filter(|(storage, has_volumes)| !**has_volumes && is_filled_elsewhere(storage))
            .map(|(storage, _)| storage.clone())
            .collect();
        let storages = Some(storages.map(|storage| storage.name.clone()).collect());
        Node { state, memory, storages, unmounted_storages, ..node }
    }

    /// `reserved` is the target that maintenance or a rebalancing has chosen; `sticky` are the groups with `nofailback`.
    fn guest(
        &self,
        files: &Files,
        stored: GuestState<'_>,
        reserved: Option<&str>,
        sticky: &BTreeSet<&str>,
    ) -> Guest {
        let sid = Vmid::try_from(stored.vmid).ok().map(Sid::from);
        let resource = sid.and_then(|sid| files.resources().get(&sid));
        let resource = resource.filter(|resource| resource.wanted != RequestedState::Ignored);
        let service = resource.and(sid).and_then(|sid| files.manager().service_status.get(&sid));
        let is_wanted = resource.is_some_and(|resource| resource.wanted == RequestedState::Started)
            && service.is_none_or(|service| service.state != State::Error);
        // A container has no lease between its shutdown on the source and its start on the target.
        let is_in_transit = reserved.is_some()
            || stored.is_migrating_live
            || (stored.migrating_to.is_some() && stored.kind == GuestKind::Container);
        let targets = [stored.migrating_to, service.and_then(|service| service.target.as_deref()), reserved];
        let node = self.facts.nodes.get(stored.node);
        let is_booting =
            resource.is_none() && stored.starts_on_boot && node.is_some_and(|node| node.is_booting);
        let facts = node.and_then(|node| node.guests.get(&stored.vmid));
        let facts = facts.filter(|_| stored.is_running);
        Guest {
            node: stored.node.to_owned(),
            target: targets.into_iter().flatten().find(|target| *target != stored.node).map(str::to_owned),
            is_active: !stored.is_template && (stored.is_running || is_wanted || is_booting || is_in_transit),
            is_settled: facts
                .is_some_and(|facts| facts.is_settled || (facts.is_measured && stored.has_arrived_live)),
            is_ha: resource.is_some(),
            no_failback: resource.is_some_and(|it| {
                !it.failback || it.group.as_deref().is_some_and(|group| sticky.contains(group))
            }),
            needs: stored.needs.clone(),
            replicas: self.inventory.replicas(stored.vmid),
            usage: facts.map(|facts| facts.usage),
        }
    }
}
