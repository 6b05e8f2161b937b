//! The state of a run, which all tasks share.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use ha_core::{
    LocalLease, Sid,
    model::{Facts, NodeFacts},
};
use membership_core::stack::ClientId;
use placement_core::{Memory, Node};
use quorate_types::NodeId;
use quorum_core::NodeState;
use update_core::Job;

use super::{
    Tally,
    checker::Ledger,
    guestd::GuestProcess,
    host::{Process, Program, Stop, Strike},
    layout::Layout,
    store::Mirror,
    task::{Task, name},
};
use crate::{cluster::Cluster, event::SimTime, mutation::Mutation, rng::Rng};

/// A node, besides the three daemons that [`Cluster`] runs.
pub(super) struct Host {
    pub(super) id: NodeId,
    /// By [`Program`].
    pub(super) programs: [Process; 7],
    pub(super) mirror: Rc<Mirror>,
    /// The jobs of the update that have started; they are on disk.
    pub(super) jobs: BTreeMap<String, Job>,
    pub(super) boot: Boot,
    /// Since when its config store has not been writable.
    pub(super) absent_since: Option<SimTime>,
}

/// The state that a power loss clears.
#[derive(Default)]
pub(super) struct Boot {
    pub(super) guests: BTreeMap<Sid, GuestProcess>,
    /// guestd works on a guest while its token exists.
    pub(super) busy: BTreeMap<Sid, Weak<()>>,
    /// The guests that `onboot` has dealt with.
    pub(super) onboot_done: BTreeSet<Sid>,
    /// The lease file for the guards.
    pub(super) lease: LocalLease,
    /// When the kernel removes the floating address, on the node's clock.
    pub(super) address_until: Duration,
    /// clusterd's connection to the process group of the floating address.
    pub(super) group: Option<ClientId>,
    /// Set while the daemons are asked to stop.
    pub(super) stop: Option<Stop>,
    pub(super) reboot_required: bool,
}

impl Host {
    /// Whether the program's process exists, paused or not.
    pub(super) fn runs(&self, program: Program) -> bool {
        self.programs[program as usize].is_running
    }

    pub(super) fn responds(&self, program: Program) -> bool {
        self.runs(program) && !self.programs[program as usize].is_paused
    }

    /// Whether the guest executes instructions here.
    pub(super) fn executes(&self, sid: Sid) -> bool {
        self.boot.guests.get(&sid).is_some_and(GuestProcess::is_running)
    }
}

/// Everything.
pub(super) struct World {
    pub(super) cluster: Cluster,
    pub(super) rng: Rng,
    pub(super) layout: Layout,
    /// What the nodes report to the placement engine.
    pub(super) facts: Arc<Facts>,
    /// The source of `facts`: each node's capacity, and whether it is booting.
    pub(super) reported: Vec<(u64, bool)>,
    pub(super) hosts: Vec<Host>,
    /// The latest committed state of the config store.
    pub(super) latest: Rc<Mirror>,
    pub(super) ledger: Ledger,
    pub(super) tally: Tally,
    /// Tasks that have not been polled yet.
    pub(super) spawned: Vec<Task>,
    /// The distinct steps since the cluster was first ready, in order; `None` before.
    pub(super) steps: Option<Vec<String>>,
    /// A fault that waits for a step.
    pub(super) trap: Option<(String, usize, Strike)>,
    /// The chance of a random fault at each step, in parts per million.
    pub(super) ambush: u32,
    /// Faults that strike before any other task continues.
    pub(super) strikes: Vec<(usize, Strike)>,
    /// When the last fault so far ends.
    pub(super) faults_end: SimTime,
    /// The node whose update command fails once.
    pub(super) failing_command: Option<usize>,
    /// The shared storage is offline until then.
    pub(super) storage_boots_at: SimTime,
    pub(super) power_off: Option<super::shutdown::PowerOff>,
    pub(super) has_floating_address: bool,
    pub(super) is_finished: bool,
    ids: u64,
}

impl World {
    pub(super) fn new(cluster: Cluster, layout: Layout, rng: Rng) -> Self {
        let host = |id| Host {
            id,
            programs: Default::default(),
            mirror: Rc::default(),
            jobs: BTreeMap::new(),
            boot: Boot::default(),
            absent_since: None,
        };
        Self {
            hosts: cluster.setup().nodes().into_iter().map(host).collect(),
            facts: Arc::default(),
            reported: Vec::new(),
            cluster,
            rng,
            layout,
            latest: Rc::default(),
            ledger: Ledger::default(),
            tally: Tally::default(),
            spawned: Vec::new(),
            steps: None,
            trap: None,
            ambush: 0,
            strikes: Vec::new(),
            faults_end: SimTime::ZERO,
            failing_command: None,
            storage_boots_at: SimTime::ZERO,
            power_off: None,
            has_floating_address: true,
            is_finished: false,
            // Above the numbers of the connections between the three daemons.
            ids: 1 << 32,
        }
    }

    pub(super) fn now(&self) -> SimTime {
        self.cluster.now()
    }

    /// A node's monotonic clock. No two are alike.
    pub(super) fn clock(&self, node: usize) -> Duration {
        self.cluster.clock(self.hosts[node].id) + Duration::from_secs(1000 * (node as u64 + 1))
    }

    pub(super) fn unix_time(&self) -> u64 {
        1_800_000_000 + self.now().as_secs()
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    pub(super) fn mutates(&self, mutation: Mutation) -> bool {
        self.cluster.setup().mutation == Some(mutation)
    }

    pub(super) fn note(&mut self, node: usize, line: &str) {
        self.cluster.note(Some(self.hosts[node].id), line);
    }

    pub(super) fn connects(&self, one: usize, other: usize) -> bool {
        self.cluster.connects(self.hosts[one].id, self.hosts[other].id)
    }

    pub(super) fn names(&self) -> BTreeSet<String> {
        (0..self.hosts.len()).map(name).collect()
    }

    /// The members of a node's ring, if it is quorate.
    pub(super) fn members(&self, node: usize) -> Option<BTreeSet<String>> {
        let status = self.cluster.quorum(self.hosts[node].id).filter(|status| status.quorate)?;
        let members = status.nodes.iter().filter(|node| node.state == NodeState::Member);
        Some(members.map(|member| name(member.node.get() as usize - 1)).collect())
    }

    /// Whether a node is quorate, and its config store in sync.
    pub(super) fn is_writable(&self, node: usize) -> bool {
        let id = self.hosts[node].id;
        self.cluster.is_writable(id) && self.cluster.quorum(id).is_some_and(|status| status.quorate)
    }

    /// Records a step of a recovery, migration or update, and springs the faults that wait for one.
    pub(super) fn step(&mut self, step: String) {
        self.cluster.note(None, &format!("STEP {step}"));
        let Some(steps) = &mut self.steps else { return };
        if let Some((_, node, strike)) = self.trap.take_if(|(wanted, ..)| *wanted == step) {
            self.strikes.push((node, strike));
        }
        if !steps.contains(&step) {
            steps.push(step);
        }
        if self.rng.chance(self.ambush) {
            let fault = Strike::draw(&mut self.rng, self.hosts.len());
            self.strikes.push(fault);
        }
    }

    /// Whether a node has yet to start `onboot` guests.
    pub(super) fn is_booting(&self, node: usize) -> bool {
        self.hosts[node].boot.onboot_done.len() < self.layout.guests.len()
    }

    /// Publishes the nodes' reports. Only configured memory counts.
    pub(super) fn report_facts(&mut self) {
        let reports: Vec<_> =
            (0..self.hosts.len()).map(|node| (self.layout.capacities[node], self.is_booting(node))).collect();
        if reports == self.reported || self.mutates(Mutation::IgnoreMemory) {
            return;
        }
        let facts = |(index, &(capacity, is_booting)): (usize, &(u64, bool))| {
            let memory = Some(Memory { capacity: capacity << 30, measured_free: None });
            let node = Node { memory, cpus: 8, ..Node::default() };
            (name(index), NodeFacts { node, is_booting, ..NodeFacts::default() })
        };
        self.facts = Arc::new(Facts { nodes: reports.iter().enumerate().map(facts).collect() });
        self.reported = reports;
    }

    /// Brings the mirrors up to date with the replicas, and shows the checkers what has been committed.
    pub(super) fn refresh(&mut self) {
        let (now, mutation) = (self.now(), self.cluster.setup().mutation);
        for node in 0..self.hosts.len() {
            let (is_writable, before) = (self.is_writable(node), self.latest.clone());
            let host = &mut self.hosts[node];
            host.absent_since = host.absent_since.or(Some(now)).filter(|_| !is_writable);
            let Some(tree) = self.cluster.view(host.id) else { continue };
            if !host.mirror.shows(tree) {
                host.mirror =
                    if before.shows(tree) { before.clone() } else { Rc::new(before.follow(tree, mutation)) };
            }
            // A replica that has just loaded its disk may show writes that were never committed.
            let mirror = host.mirror.clone();
            // A merge can lower the version.
            let has_won = || {
                self.cluster.setup().overridden.is_some()
                    && self
                        .hosts
                        .iter()
                        .all(|host| host.absent_since.is_some() || !Rc::ptr_eq(&host.mirror, &before))
            };
            if is_writable
                && (mirror.version > before.version || (!Rc::ptr_eq(&mirror, &before) && has_won()))
            {
                self.latest = mirror;
                self.observe_commit(&before);
            }
        }
    }
}
