//! The manager (Proxmox VE's CRM): places guests, fences nodes whose lease has expired, and recovers their guests.
//!
//! Every node runs one and calls [`Manager::round`] on each change and at [`Manager::next_deadline`]; only the master acts.
//! It remembers when it first observed each file version. All other state is in the config store, so a new master continues
//! immediately, without restarting a takeover.
//!
//! Planning visits every service, so a round skips it if the last plan changed nothing and its inputs are the same.

mod command;
mod health;
mod model;
mod placement;
mod replicas;
mod request;
mod service;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use command::{Command, PATH as COMMANDS};
pub use health::{Absent, Health, Timing};
use health::{Outage, Readmission, Split};
pub(crate) use placement::CANNOT_LEAVE;
use placement::Need;
use quorate_formats::ha::Disarm;
use quorate_types::Vmid;
pub use request::{MoveRequest, Rejection};
pub(crate) use service::{AWAITS_EXPIRY, AWAITS_TURN, MIGRATION_TO, recovery_command};

use crate::{
    files::{Edit, Files},
    heartbeat,
    model::Inputs,
    resources::RequestedState,
    sid::Sid,
    status::{self, AgentState, AgentStatus, ManagerStatus, MountProtection, NodeState, Service, State},
    times::{GRACE, IDLE_TIMEOUT, MANAGER_HEARTBEAT, MANAGER_TIMEOUT, Moment, RESTART, takeover},
};

/// After a failed migration, the manager does not migrate that guest on its own for this long.
const MIGRATION_BACKOFF: Duration = Duration::from_secs(60);
/// The most edits that a round returns: the config store's limit for one transaction.
pub const EDITS_MAX: usize = 256;

/// The inputs of a round besides the files.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    /// The current cluster members.
    pub members: BTreeSet<String>,
    /// All configured nodes. Empty means the members and the nodes that have an agent.
    pub nodes: BTreeSet<String>,
    /// The nodes that the ring hears, but keeps out.
    pub quarantined: BTreeSet<String>,
    /// Whether non-members can be quorate.
    pub absent: Absent,
    /// With `two_node`, the other node if it is a member, but its replica is not known to be in the config store's group.
    pub unsynced_peer: Option<String>,
    /// The guests' needs and the nodes' equipment, for the placement engine.
    pub inputs: Inputs,
    /// Unix time, for display only.
    pub clock: u64,
}

impl ClusterView {
    /// The lock in a container's config; `None` for a VM, whose migration checks its lock.
    fn container_lock(&self, sid: Sid) -> Option<&str> {
        self.inputs.inventory.guest(sid.vmid())?.lock.filter(|_| sid.is_container())
    }

    /// The lock that forbids a requested move. Unless it is live, the move would stop the guest or remove the lock under its task.
    fn lock_against_move(&self, sid: Sid, is_live: bool) -> Option<&str> {
        let lock = self.inputs.inventory.guest(sid.vmid())?.lock;
        // The lock of a VM's previous migration outlasts its commit.
        self.container_lock(sid).or(lock.filter(|lock| !is_live && *lock != "migrate"))
    }
}

/// When a file version was first observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Observation {
    version: u64,
    since: Moment,
    /// Whether the file's writer may have had a copy of its own since.
    split: Split,
    /// No write of the file has been observed, so a merge before this manager's start may have restored it.
    is_first: bool,
    readmission: Readmission,
    /// The file's timestamp, which only the agent changes; 0 if it is unknown.
    timestamp: u64,
    /// How long before `since` that timestamp was first observed.
    timestamp_age: Duration,
}

impl Observation {
    const fn new(version: u64, since: Moment) -> Self {
        Self {
            version,
            since,
            split: Split::None,
            is_first: false,
            readmission: Readmission::new(Duration::ZERO),
            timestamp: 0,
            timestamp_age: Duration::ZERO,
        }
    }
}

/// The manager of one node.
#[derive(Debug, Clone)]
pub struct Manager {
    name: String,
    agents: BTreeMap<String, Observation>,
    master: Observation,
    writable_since: Option<Moment>,
    outage: Outage,
    /// The latest [`Timing::recovery`].
    recovery: Duration,
    /// Both nodes of a cluster with `two_node` are members.
    is_whole_pair: bool,
    /// Guests that are in their [`MIGRATION_BACKOFF`], and until when.
    failed_migrations: BTreeMap<Sid, Moment>,
    /// Consecutive migrations of a container that have failed after its shutdown.
    restart_failures: BTreeMap<Sid, u32>,
    /// The nodes to which a guest's migration has failed since its node entered maintenance, the latest last.
    failed_targets: BTreeMap<Sid, Vec<String>>,
    /// The inputs of the last plan, if it changed nothing.
    settled: Option<PlanInputs>,
    /// Why the last round has chosen its nodes.
    decisions: Vec<String>,
}

/// Everything that a plan depends on, besides `failed_migrations`.
#[derive(Debug, Clone)]
struct PlanInputs {
    files: Files,
    cluster: ClusterView,
    health: BTreeMap<String, Health>,
}

impl PlanInputs {
    fn is_unchanged_since(&self, earlier: &Self) -> bool {
        self.files.is_unchanged_since(&earlier.files)
            && self.cluster.members == earlier.cluster.members
            && self.cluster.nodes == earlier.cluster.nodes
            && self.cluster.absent == earlier.cluster.absent
            && self.cluster.unsynced_peer == earlier.cluster.unsynced_peer
            && self.cluster.inputs == earlier.cluster.inputs
            && self.health == earlier.health
    }
}

/// The working state of one round.
struct Round<'a> {
    manager: &'a mut Manager,
    now: Moment,
    files: &'a Files,
    cluster: &'a ClusterView,
    /// The health of the members and of all nodes that have an agent.
    health: &'a BTreeMap<String, Health>,
    /// The services that wait for a choice of node.
    needs: BTreeMap<Sid, Need>,
    /// The moves that users have requested.
    requests: Vec<MoveRequest>,
    /// The next content of `ha/manager_status`.
    new: ManagerStatus,
    edits: Vec<Edit>,
    /// The size of the guest configs in `edits`.
    config_bytes: usize,
}

impl Manager {
    /// Creates a manager without observations.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            agents: BTreeMap::new(),
            master: Observation::new(0, Duration::ZERO),
            writable_since: None,
            outage: Outage::default(),
            recovery: Duration::ZERO,
            is_whole_pair: false,
            failed_migrations: BTreeMap::new(),
            restart_failures: BTreeMap::new(),
            failed_targets: BTreeMap::new(),
            settled: None,
            decisions: Vec::new(),
        }
    }

    /// The explanations of the last round's moves and recoveries: lines for the cluster log, if its edits commit.
    pub fn take_decisions(&mut self) -> Vec<String> {
        std::mem::take(&mut self.decisions)
    }

    /// Reports that the config store is not writable, so that no agent can renew its lease.
    pub fn store_not_writable(&mut self) {
        self.writable_since = None;
    }

    /// The health of the members and of all nodes that have an agent.
    pub fn node_health(
        &mut self,
        now: Moment,
        files: &Files,
        cluster: &ClusterView,
    ) -> BTreeMap<String, Health> {
        self.observe(now, files, cluster);
        let nodes = files.agents().chain(cluster.members.iter().map(String::as_str));
        nodes.map(|node| (node.to_owned(), self.health(now, files, cluster, node))).collect()
    }

    /// The next time at which a round or a node's health may differ although no input has changed. `now` is the time of the
    /// last round.
    #[must_use]
    pub fn next_deadline(&self, now: Moment, files: &Files) -> Option<Moment> {
        let agents = self.agents.iter().flat_map(|(node, seen)| {
            let times = files.agent(node).map(|(agent, _)| (agent.first_lifetime(), agent.deferral()));
            let (lifetime, deferral) = times.unwrap_or_default();
            let expiry = takeover(lifetime) + seen.readmission.deferral;
            [
                lifetime,
                expiry,
                crate::times::deferred_takeover(deferral),
                IDLE_TIMEOUT,
                RESTART,
                takeover(RESTART),
            ]
            .map(|age| seen.since + age)
        });
        let master = [MANAGER_HEARTBEAT, MANAGER_TIMEOUT].map(|age| self.master.since + age);
        let backoffs = self.failed_migrations.values().copied();
        let grace = self.writable_since.map(|since| since + GRACE);
        agents
            .chain(master)
            .chain(backoffs)
            .chain(grace)
            .chain([self.outage.grace_end])
            .filter(|at| *at > now)
            .min()
    }

    /// Runs one round and returns its edits, to be applied in one transaction. Empty if nothing changes or this node is not
    /// the master.
    ///
    /// `now` must be sampled after the files were read, so that observed ages are lower bounds. The transaction's result
    /// need not be reported: the next round reads it.
    pub fn round(&mut self, now: Moment, files: &Files, cluster: &ClusterView) -> Vec<Edit> {
        self.decisions.clear();
        self.writable_since.get_or_insert(now);
        let health = self.node_health(now, files, cluster);
        // A decision based on a misread file could run a guest twice. A newer node's manager takes over.
        if files.newer().next().is_some() {
            return Vec::new();
        }
        let old = files.manager();
        let resources = files.resources();
        let has_work = !resources.is_empty() || !old.service_status.is_empty();
        if !has_work {
            // Agents are idle without resources, so they get a grace period when the first one appears.
            self.writable_since = None;
        }
        if !has_work || !self.is_acting_master(now, old, cluster) {
            return Vec::new();
        }
        let put =
            |text| Edit::Put { path: status::MANAGER.into(), text, expected: files.version(status::MANAGER) };
        let print = |new| status::print(&ManagerStatus { timestamp: cluster.clock, ..new });
        if let Some((new, mut edits)) =
            self.plan(now, PlanInputs { files: files.clone(), cluster: cluster.clone(), health })
        {
            edits.insert(0, put(print(new)));
            return edits;
        }
        if now.saturating_sub(self.master.since) < MANAGER_HEARTBEAT {
            return Vec::new();
        }
        let text = heartbeat::with_timestamp(files.text(status::MANAGER), cluster.clock);
        vec![put(text.unwrap_or_else(|| print(old.clone())))]
    }

    /// The next status and the edits that go with it; `None` if nothing changes.
    fn plan(&mut self, now: Moment, inputs: PlanInputs) -> Option<(ManagerStatus, Vec<Edit>)> {
        let in_backoff = self.failed_migrations.len();
        self.failed_migrations.retain(|_, until| now < *until);
        let is_settled = self.settled.take().is_some_and(|settled| inputs.is_unchanged_since(&settled));
        if !is_settled || self.failed_migrations.len() < in_backoff {
            let PlanInputs { files, cluster, health } = &inputs;
            let new = ManagerStatus { master_node: self.name.clone(), ..files.manager().clone() };
            let (needs, requests, edits) = (BTreeMap::new(), Vec::new(), Vec::new());
            let mut round = Round {
                manager: self,
                now,
                files,
                cluster,
                health,
                needs,
                requests,
                new,
                edits,
                config_bytes: 0,
            };
            match files.disarm() {
                None => {
                    round.apply_commands();
                    round.update_nodes();
                    round.update_services(files.resources());
                    round.forget_failed_targets();
                    round.place();
                }
                Some(Disarm::Freeze) => round.update_nodes(),
                Some(Disarm::Ignore) => {
                    round.update_nodes();
                    round.update_services(files.resources());
                }
            }
            if round.new != *files.manager() || !round.edits.is_empty() {
                return Some((round.new, round.edits));
            }
        }
        self.settled = Some(inputs);
        None
    }

    /// Records when each file version was first observed.
    fn observe(&mut self, now: Moment, files: &Files, cluster: &ClusterView) {
        self.outage.observe(files);
        self.agents.retain(|node, _| files.get(&status::agent_path(node)).is_some());
        for node in files.agents() {
            let path = status::agent_path(node);
            let version = files.version(&path);
            let new = || Observation { timestamp: files.timestamp(&path), ..Observation::new(version, now) };
            let seen = self.agents.entry(node.to_owned()).or_insert_with(|| Observation {
                is_first: true,
                readmission: Readmission::new(self.recovery),
                ..new()
            });
            if seen.version != version {
                let mut next =
                    Observation { readmission: seen.readmission.after_write(self.recovery), ..new() };
                if next.timestamp == seen.timestamp && next.timestamp != 0 {
                    next.timestamp_age = seen.timestamp_age + now.saturating_sub(seen.since);
                }
                *seen = next;
            }
            seen.readmission.update(self.recovery, cluster.quarantined.contains(node));
            let split = match seen.split.next(files, cluster, node) {
                Split::None if seen.is_first && self.is_whole_pair && cluster.members.contains(node) => {
                    Split::Healed
                }
                split => split,
            };
            if std::mem::replace(&mut seen.split, split) != split && split == Split::Healed {
                seen.since = now;
            }
        }
        let version = files.version(status::MANAGER);
        if self.master.version != version || self.master.since.is_zero() {
            self.master = Observation::new(version, now);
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
                Health::Online if self.is_in_maintenance(&node) => NodeState::Maintenance,
                Health::Online | Health::Frozen => NodeState::Online,
                Health::Unresponsive | Health::Contested | Health::GracePeriod => NodeState::Unknown,
                Health::Expired | Health::Fenced => NodeState::Fence,
            };
            self.new.node_status.insert(node, state);
        }
    }

    /// Fences a node by a compare-and-swap on the version whose lease has expired. If the agent renewed first, the whole
    /// transaction fails; otherwise its next renewal does.
    ///
    /// If only the usual lease has expired, the fence leaves the deferred guests out, and a second one adds them.
    fn fence(&mut self, node: &str) {
        let Some((agent, expected)) = self.files.agent(node) else { return };
        let protected = agent.protection.get(&MountProtection::Enabled);
        let is_first = agent.state != AgentState::Fenced;
        for sid in agent.guarded.iter().chain(&agent.exempt).filter(|_| is_first) {
            // With `two_node`, a merge may have discarded the lease of a running guest.
            if self.files.lease_holder(*sid) == Some(node) || self.manager.is_whole_pair {
                let fence =
                    self.new.fenced.entry(sid.vmid()).or_default().entry(node.to_owned()).or_default();
                fence.version = expected;
                fence.may_write |= protected.is_some_and(|vmids| vmids.contains(&sid.vmid()));
            }
        }
        let path = status::agent_path(node);
        // With `two_node`, another timestamp would invalidate the list of running guests.
        let timestamp = self.files.timestamp(&path);
        let is_early = agent.first_lifetime() < agent.lifetime();
        let (unfenced, guarded) = match is_first {
            true => agent.guarded.iter().copied().partition(|sid| is_early && agent.is_deferred(*sid)),
            false => (BTreeSet::new(), &agent.guarded | &agent.unfenced),
        };
        let agent = AgentStatus { state: AgentState::Fenced, timestamp, guarded, unfenced, ..agent.clone() };
        self.edits.push(Edit::Put { path, text: status::print(&agent), expected });
    }

    /// Updates all services.
    fn update_services(&mut self, resources: &BTreeMap<Sid, crate::resources::Resource>) {
        let is_listed =
            |sid: &Sid| resources.get_key_value(sid).is_some_and(|(id, _)| id.kind() == sid.kind());
        self.new.service_status.retain(|sid, _| is_listed(sid));
        self.manager.restart_failures.retain(|sid, _| is_listed(sid));
        // A snapshot that was read during a move may lack the config of a resource.
        let exists = |vmid: u32| {
            self.cluster.inputs.inventory.guest(vmid).is_some()
                || Vmid::try_from(vmid).is_ok_and(|vmid| resources.contains_key(&vmid.into()))
        };
        self.new.fenced.retain(|vmid, _| exists(*vmid));
        for (sid, resource) in resources {
            let known = self.new.service_status.get(sid).cloned();
            let mut service = known.unwrap_or_else(|| Service {
                node: self.files.owner(*sid).unwrap_or_default().to_owned(),
                state: State::Stopped,
                ..Service::default()
            });
            self.update_service(*sid, resource, &mut service);
            if matches!(service.state, State::RequestStop | State::Stopped | State::Ignored | State::Error) {
                service.has_run = false;
                // After an aborted relocation, the guest is stopped only until its next start.
                if service.state != State::Stopped || resource.wanted != RequestedState::Started {
                    service.maintenance_node = None;
                    service.avoided_nodes.clear();
                }
            }
            // A migration that was given up may still commit, so the home stays while it is in maintenance.
            service.maintenance_node.take_if(|home| {
                *home == service.node && service.target.is_none() && !self.is_in_maintenance(home)
            });
            self.new.service_status.insert(*sid, service);
        }
    }

    fn is_in_maintenance(&self, node: &str) -> bool {
        model::is_in_maintenance(self.files, &self.new, node)
    }

    /// Issues a new command to the service's agent.
    fn issue_command(&mut self, service: &mut Service, state: State, target: Option<String>) {
        self.new.last_uid += 1;
        service.uid = self.new.last_uid.to_string();
        service.state = state;
        service.target = target;
        service.offline_uid = None;
        service.reason.clear();
    }
}

#[cfg(test)]
mod tests;
