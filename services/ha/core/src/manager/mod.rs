//! The manager (Proxmox VE's CRM): places guests, fences nodes whose lease has expired, and recovers their guests.
//!
//! Every node runs one and calls [`Manager::round`] on each change and periodically; only the master acts. Its only memory
//! is when it first observed each file version. All other state is in the config store, so a new master continues
//! immediately, without restarting a takeover.

mod command;
mod health;
mod placement;
mod service;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use command::{Command, PATH as COMMANDS};
pub use health::Health;

use crate::{
    files::{Edit, Files},
    sid::Sid,
    status::{self, AgentState, ManagerStatus, NodeState, Service, State},
    times::{MANAGER_HEARTBEAT, MANAGER_TIMEOUT, Moment},
};

/// After a failed migration, the manager does not migrate that guest on its own for this long.
const MIGRATION_BACKOFF: Duration = Duration::from_secs(60);

/// The inputs of a round besides the files.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    /// The current cluster members.
    pub members: BTreeSet<String>,
    /// The nodes that can access a guest's disks. No entry means all nodes.
    pub usable: BTreeMap<Sid, BTreeSet<String>>,
    /// Unix time, for display only.
    pub clock: u64,
}

/// When a file version was first observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Observation {
    version: u64,
    since: Moment,
}

/// The manager of one node.
#[derive(Debug, Clone)]
pub struct Manager {
    name: String,
    agents: BTreeMap<String, Observation>,
    master: Observation,
    writable_since: Option<Moment>,
    failed_migrations: BTreeMap<Sid, Moment>,
}

/// The working state of one round.
struct Round<'a> {
    manager: &'a mut Manager,
    now: Moment,
    files: &'a Files,
    cluster: &'a ClusterView,
    /// The next content of `ha/manager_status`.
    new: ManagerStatus,
    edits: Vec<Edit>,
}

impl Manager {
    /// Creates a manager without observations.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            agents: BTreeMap::new(),
            master: Observation { version: 0, since: Duration::ZERO },
            writable_since: None,
            failed_migrations: BTreeMap::new(),
        }
    }

    /// Reports that the config store is not writable, so that no agent can renew its lease.
    pub fn store_not_writable(&mut self) {
        self.writable_since = None;
    }

    /// The health of every node that has an agent.
    pub fn node_health(
        &mut self,
        now: Moment,
        files: &Files,
        cluster: &ClusterView,
    ) -> BTreeMap<String, Health> {
        self.observe(now, files);
        let round = Round { manager: self, now, files, cluster, new: files.manager(), edits: Vec::new() };
        files.agents().map(|node| (node.to_owned(), round.health(node))).collect()
    }

    /// Runs one round and returns its edits, to be applied in one transaction. Empty if nothing changes or this node is not
    /// the master.
    ///
    /// `now` must be sampled after the files were read, so that observed ages are lower bounds. The transaction's result
    /// need not be reported: the next round reads it.
    pub fn round(&mut self, now: Moment, files: &Files, cluster: &ClusterView) -> Vec<Edit> {
        self.observe(now, files);
        // A decision based on a misread file could run a guest twice. A newer node's manager takes over.
        if files.newer().next().is_some() {
            return Vec::new();
        }
        let old = files.manager();
        let resources = files.resources().all();
        let has_work = !resources.is_empty() || !old.service_status.is_empty();
        if !has_work {
            // Agents are idle without resources, so they get a grace period when the first one appears.
            self.writable_since = None;
        }
        if !has_work || !self.is_acting_master(now, &old, cluster) {
            return Vec::new();
        }
        let new = ManagerStatus { master_node: self.name.clone(), ..old.clone() };
        let mut round = Round { manager: self, now, files, cluster, new, edits: Vec::new() };
        round.apply_commands();
        round.update_nodes();
        round.update_services(&resources);
        let (mut new, mut edits) = (round.new, round.edits);
        let age = now.saturating_sub(self.master.since);
        if new == old && edits.is_empty() && age < MANAGER_HEARTBEAT {
            return Vec::new();
        }
        new.timestamp = cluster.clock;
        let text = status::print(&new);
        edits.insert(
            0,
            Edit::Put { path: status::MANAGER.into(), text, expected: files.version(status::MANAGER) },
        );
        edits
    }

    /// Records when each file version was first observed.
    fn observe(&mut self, now: Moment, files: &Files) {
        self.writable_since.get_or_insert(now);
        self.agents.retain(|node, _| files.0.contains_key(&status::agent_path(node)));
        for node in files.agents() {
            let version = files.version(&status::agent_path(node));
            let seen = self.agents.entry(node.to_owned()).or_insert(Observation { version, since: now });
            if seen.version != version {
                *seen = Observation { version, since: now };
            }
        }
        let version = files.version(status::MANAGER);
        if self.master.version != version || self.master.since.is_zero() {
            self.master = Observation { version, since: now };
        }
    }

    /// Whether this node acts as master: it already is, or the master has left or is unresponsive. Two masters are safe.
    fn is_acting_master(&self, now: Moment, old: &ManagerStatus, cluster: &ClusterView) -> bool {
        if !cluster.members.contains(&self.name) {
            return false;
        }
        let silent = now.saturating_sub(self.master.since) >= MANAGER_TIMEOUT;
        let is_master = old.master_node == self.name;
        let master_is_there = cluster.members.contains(&old.master_node);
        // The first member succeeds a master that has left, which avoids a race.
        is_master || silent || (!master_is_there && cluster.members.first() == Some(&self.name))
    }
}

impl Round<'_> {
    /// Updates the state of all nodes, and fences those whose lease has expired.
    fn update_nodes(&mut self) {
        let services = self.new.service_status.values().map(|service| service.node.clone());
        let known = self.files.agents().map(str::to_owned).chain(services);
        let nodes: BTreeSet<String> = known.chain(self.cluster.members.iter().cloned()).collect();
        self.new.node_status.clear();
        for node in nodes {
            let health = self.health(&node);
            if health == Health::Expired {
                self.fence(&node);
            }
            let state = match health {
                _ if self.new.maintenance.contains(&node) => NodeState::Maintenance,
                Health::Online | Health::Frozen => NodeState::Online,
                Health::Unresponsive | Health::GracePeriod => NodeState::Unknown,
                Health::Expired | Health::Fenced => NodeState::Fence,
            };
            self.new.node_status.insert(node, state);
        }
    }

    /// Fences a node by a compare-and-swap on the version whose lease has expired. If the agent renewed first, the whole
    /// transaction fails; otherwise its next renewal does.
    fn fence(&mut self, node: &str) {
        let Some((mut agent, expected)) = self.files.agent(node) else { return };
        agent.state = AgentState::Fenced;
        let path = status::agent_path(node);
        self.edits.push(Edit::Put { path, text: status::print(&agent), expected });
    }

    /// Updates all services.
    fn update_services(&mut self, resources: &BTreeMap<Sid, crate::resources::Resource>) {
        self.new.service_status.retain(|sid, _| resources.contains_key(sid));
        for (sid, resource) in resources {
            let known = self.new.service_status.get(sid).cloned();
            let mut service = known.unwrap_or_else(|| Service {
                node: self.files.owner(*sid).unwrap_or_default().to_owned(),
                state: State::Stopped,
                ..Service::default()
            });
            self.update_service(*sid, resource, &mut service);
            service.has_run &=
                !matches!(service.state, State::RequestStop | State::Stopped | State::Ignored | State::Error);
            self.new.service_status.insert(*sid, service);
        }
    }

    /// Issues a new command to the service's agent.
    fn issue_command(&mut self, service: &mut Service, state: State, target: Option<String>) {
        self.new.last_uid += 1;
        service.uid = self.new.last_uid.to_string();
        service.state = state;
        service.target = target;
        service.reason.clear();
    }
}

#[cfg(test)]
mod tests;
