//! The manager: decides where guests run, and takes over those of nodes that have lost their lease.
//!
//! The daemon of every node has one and calls [`Manager::round`] whenever a file has changed, and now and then; one of them acts. It
//! remembers nothing but since when it has seen what: all else stands in the tree. So another one goes on at once where the last
//! one has ended, and a takeover does not begin anew.

mod command;
mod health;
mod place;
mod service;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use command::{Command, PATH as COMMANDS};
pub use health::Health;

use crate::{
    sid::Sid,
    status::{self, AgentState, ManagerStatus, NodeState, Service, State},
    times::{BEAT, MANAGER_SILENT, Moment},
    tree::{Edit, Files},
};

/// After a move that failed: no other of the same guest by the manager's own will.
const PAUSE: Duration = Duration::from_secs(60);

/// What a node sees beside the files.
#[derive(Debug, Clone, Default)]
pub struct Around {
    /// Nodes in the ring.
    pub members: BTreeSet<String>,
    /// Where a guest finds its disks; a guest that is missing here finds them everywhere.
    pub usable: BTreeMap<Sid, BTreeSet<String>>,
    /// Seconds since 1970, for people.
    pub clock: u64,
}

/// Since when a version of a file has been seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    version: u64,
    since: Moment,
}

/// The manager of one node.
#[derive(Debug, Clone)]
pub struct Manager {
    name: String,
    agents: BTreeMap<String, Seen>,
    master: Seen,
    writable_since: Option<Moment>,
    paused: BTreeMap<Sid, Moment>,
}

/// What one round works on.
struct Round<'a> {
    manager: &'a mut Manager,
    now: Moment,
    files: &'a Files,
    around: &'a Around,
    /// The manager's file as it will be.
    new: ManagerStatus,
    edits: Vec<Edit>,
}

impl Manager {
    /// The manager of a node, which has seen nothing.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            agents: BTreeMap::new(),
            master: Seen { version: 0, since: Duration::ZERO },
            writable_since: None,
            paused: BTreeMap::new(),
        }
    }

    /// The tree cannot be written: no agent can renew its lease now.
    pub fn cannot_write(&mut self) {
        self.writable_since = None;
    }

    /// How all nodes are that have an agent.
    pub fn healths(&mut self, now: Moment, files: &Files, around: &Around) -> BTreeMap<String, Health> {
        self.see(now, files);
        let round = Round { manager: self, now, files, around, new: files.manager(), edits: Vec::new() };
        files.agents().map(|node| (node.to_owned(), round.health(node))).collect()
    }

    /// Looks at the files, and gives what is to be changed, in one transaction. Empty: nothing, or it is not this node's turn.
    ///
    /// `now` must be taken after the files were read: what is counted from it must have begun before. Whether the transaction
    /// succeeds does not matter here: the next round sees.
    pub fn round(&mut self, now: Moment, files: &Files, around: &Around) -> Vec<Edit> {
        self.see(now, files);
        // A decision based on a misread file could run a guest twice. A newer node's manager takes over.
        if files.newer().next().is_some() {
            return Vec::new();
        }
        let old = files.manager();
        let resources = files.resources().all();
        let has_work = !resources.is_empty() || !old.service_status.is_empty();
        if !has_work {
            // Agents say nothing then: they need time to begin.
            self.writable_since = None;
        }
        if !has_work || !self.may_decide(now, &old, around) {
            return Vec::new();
        }
        let new = ManagerStatus { master_node: self.name.clone(), ..old.clone() };
        let mut round = Round { manager: self, now, files, around, new, edits: Vec::new() };
        round.commands();
        round.nodes();
        round.services(&resources);
        let (mut new, mut edits) = (round.new, round.edits);
        let age = now.saturating_sub(self.master.since);
        if new == old && edits.is_empty() && age < BEAT {
            return Vec::new();
        }
        new.timestamp = around.clock;
        let text = status::print(&new);
        edits.insert(
            0,
            Edit::Put { path: status::MANAGER.into(), text, expected: files.version(status::MANAGER) },
        );
        edits
    }

    /// Remembers since when each version is there.
    fn see(&mut self, now: Moment, files: &Files) {
        self.writable_since.get_or_insert(now);
        self.agents.retain(|node, _| files.0.contains_key(&status::agent_path(node)));
        for node in files.agents() {
            let version = files.version(&status::agent_path(node));
            let seen = self.agents.entry(node.to_owned()).or_insert(Seen { version, since: now });
            if seen.version != version {
                *seen = Seen { version, since: now };
            }
        }
        let version = files.version(status::MANAGER);
        if self.master.version != version || self.master.since.is_zero() {
            self.master = Seen { version, since: now };
        }
    }

    /// Whether this node decides: it did, or who did is gone or silent. Two that believe it are no danger.
    fn may_decide(&self, now: Moment, old: &ManagerStatus, around: &Around) -> bool {
        if !around.members.contains(&self.name) {
            return false;
        }
        let silent = now.saturating_sub(self.master.since) >= MANAGER_SILENT;
        let is_master = old.master_node == self.name;
        let master_is_there = around.members.contains(&old.master_node);
        // The first member succeeds who is gone: the others need not try.
        is_master || silent || (!master_is_there && around.members.first() == Some(&self.name))
    }
}

impl Round<'_> {
    /// Judges all nodes; takes the lease of those whose time is over.
    fn nodes(&mut self) {
        let services = self.new.service_status.values().map(|service| service.node.clone());
        let known = self.files.agents().map(str::to_owned).chain(services);
        let nodes: BTreeSet<String> = known.chain(self.around.members.iter().cloned()).collect();
        self.new.node_status.clear();
        for node in nodes {
            let health = self.health(&node);
            if health == Health::Expired {
                self.fence(&node);
            }
            let state = match health {
                _ if self.new.maintenance.contains(&node) => NodeState::Maintenance,
                Health::Online | Health::Frozen => NodeState::Online,
                Health::Silent | Health::Waking => NodeState::Unknown,
                Health::Expired | Health::Fenced => NodeState::Fence,
            };
            self.new.node_status.insert(node, state);
        }
    }

    /// Writes an agent's file in the version whose lease has ended: if the agent was faster, nothing of this round happens;
    /// if not, its next renewal is refused.
    fn fence(&mut self, node: &str) {
        let Some((mut agent, expected)) = self.files.agent(node) else { return };
        agent.state = AgentState::Fenced;
        let path = status::agent_path(node);
        self.edits.push(Edit::Put { path, text: status::print(&agent), expected });
    }

    /// Decides about all guests.
    fn services(&mut self, resources: &BTreeMap<Sid, crate::resources::Resource>) {
        self.new.service_status.retain(|sid, _| resources.contains_key(sid));
        for (sid, resource) in resources {
            let known = self.new.service_status.get(sid).cloned();
            let mut service = known.unwrap_or_else(|| Service {
                node: self.files.place(*sid).unwrap_or_default().to_owned(),
                state: State::Stopped,
                ..Service::default()
            });
            self.decide(*sid, resource, &mut service);
            service.has_run &=
                !matches!(service.state, State::RequestStop | State::Stopped | State::Ignored | State::Error);
            self.new.service_status.insert(*sid, service);
        }
    }

    /// A new order for the guest's agent.
    fn order(&mut self, service: &mut Service, state: State, target: Option<String>) {
        self.new.last_uid += 1;
        service.uid = self.new.last_uid.to_string();
        service.state = state;
        service.target = target;
        service.reason.clear();
    }
}

#[cfg(test)]
mod tests;
