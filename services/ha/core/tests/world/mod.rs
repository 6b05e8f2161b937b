//! Three nodes with agents, managers, guards and guests, under fault injection.
//!
//! Time advances in steps of 100 ms. Each node's clock has an offset, and drifts by up to 0.5%. Writes are delayed, rejected or lost, or
//! their responses are; replicas lag; daemons stall for up to 40 s; nodes lose power or are partitioned. Guards react as late as allowed.

mod node;
mod rng;
mod store;

use std::{collections::BTreeMap, time::Duration};

use ha_core::{
    Edit, LocalLease, Sid,
    agent::{Output, WriteResult},
    local_lease::Verdict,
    manager::{COMMANDS, ClusterView},
    status::Mode,
    times,
};

use node::{Event, Node, Qemu};
use rng::Rng;
use store::Store;

/// The simulated time per step.
pub(crate) const STEP: Duration = Duration::from_millis(100);
/// Steps with faults: 100 s.
const FAULT_STEPS: u32 = 1000;
/// Steps without faults, after which every guest must run.
const RECOVERY_STEPS: u32 = 600;
/// The number of nodes.
const NODES: usize = 3;
/// 100 never runs on hp3, nor beside 101 and 102, which run together.
const RULES: &str = "node-affinity: only\n\tresources vm:100\n\tnodes hp1,hp2\n\tstrict 1\n\n\
                     resource-affinity: apart\n\tresources vm:100,vm:101\n\taffinity negative\n\n\
                     resource-affinity: together\n\tresources vm:101,ct:102\n\taffinity positive\n";

/// A deliberate bug in the protocol or its environment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InjectedBug {
    /// The manager takes over a few seconds too early.
    EarlyTakeover,
    /// A lease is counted from when it was acknowledged.
    CountedFromAck,
    /// Guards keep a long lease after a shorter one was published.
    ShorteningIgnored,
    /// Transactions ignore the expected versions.
    Unconditional,
    /// Guards do nothing.
    NoGuards,
    /// An agent's lease covers guests that have no guard.
    CoversUnguarded,
    /// A guest that was started under an earlier lease keeps running under a new one.
    NoEpochs,
}

impl InjectedBug {
    /// The bugs that only a rare interleaving exposes.
    pub(crate) const SUBTLE: [Self; 5] = [
        Self::Unconditional,
        Self::CoversUnguarded,
        Self::NoEpochs,
        Self::ShorteningIgnored,
        Self::CountedFromAck,
    ];
}

/// The simulated cluster.
pub(crate) struct World {
    rng: Rng,
    injected_bug: Option<InjectedBug>,
    now: Duration,
    store: Store,
    nodes: Vec<Node>,
    is_verbose: bool,
    /// [`RULES`] apply, and nodes enter and leave maintenance.
    has_rules: bool,
    /// guestd takes about half a minute to arm the guard of a running guest.
    arms_late: bool,
}

fn sid(vmid: u32) -> Sid {
    vmid.to_string().parse().expect("a valid VMID")
}

impl World {
    /// A cluster with two HA VMs, an HA container, and a running VM without HA.
    pub(crate) fn new(seed: u64, injected_bug: Option<InjectedBug>) -> Self {
        let mut rng = Rng::new(seed);
        let mut store = Store::default();
        store.write("ha/resources.cfg", "vm: 100\n\nvm: 101\n\tmax_relocate 9\n\nct: 102\n\tgroup g\n");
        store.write("ha/groups.cfg", "group: g\n\tnodes hp2:1\n");
        for (vmid, node) in [(100, "hp1"), (101, "hp2"), (102, "hp3"), (103, "hp1")] {
            let folder = if vmid == 102 { "lxc" } else { "qemu-server" };
            store.write(&format!("nodes/{node}/{folder}/{vmid}.conf"), "cores: 1\n");
        }
        store.write("priv/lease/103", "node: hp1\nsince: 1\n");
        let mut nodes: Vec<Node> = (1..=NODES).map(|number| Node::new(number, &mut rng)).collect();
        nodes[0].processes.insert(sid(103), Qemu::new(None));
        let is_verbose = std::env::var_os("HA_SEED").is_some();
        Self {
            rng,
            injected_bug,
            now: Duration::from_secs(100),
            store,
            nodes,
            is_verbose,
            has_rules: false,
            arms_late: seed.is_multiple_of(4),
        }
    }

    /// The same cluster under [`RULES`].
    pub(crate) fn with_rules(seed: u64) -> Self {
        let mut world = Self { has_rules: true, ..Self::new(seed, None) };
        world.store.write("ha/rules.cfg", RULES);
        world
    }

    /// Queues a command for the manager.
    fn command(&mut self, line: &str) {
        self.trace(|| line.to_owned());
        let text = format!("{}{line}\n", self.store.files().text(COMMANDS));
        self.store.write(COMMANDS, &text);
    }

    /// Ends all maintenance, waits out the backoff of failed migrations, and checks the rules.
    fn check_rules(&mut self) -> Result<(), String> {
        for number in 1..=NODES {
            self.command(&format!("disable-node-maintenance hp{number}"));
        }
        self.pass(Duration::from_secs(90))?;
        let [first, second, third] = [100, 101, 102].map(|vmid| self.runs(sid(vmid)));
        let services = &self.store.files().manager().service_status;
        if first != second
            && second == third
            && services.values().all(|service| service.maintenance_node.is_none())
        {
            return Ok(());
        }
        Err(format!("the placement violates the rules: {services:?}"))
    }

    fn trace(&self, what: impl FnOnce() -> String) {
        if self.is_verbose {
            println!("{:>7.1} {}", self.now.as_secs_f64(), what());
        }
    }

    /// Runs the scenario. An error names the violated invariant.
    pub(crate) fn run(mut self) -> Result<(), String> {
        for _ in 0..FAULT_STEPS {
            self.inject_fault();
            self.step(true)?;
        }
        for node in &mut self.nodes {
            node.heal(self.now);
        }
        self.rng.is_fault_free = true;
        self.trace(|| "all faults are healed".to_owned());
        for _ in 0..RECOVERY_STEPS {
            self.step(false)?;
        }
        if self.has_rules {
            self.check_rules()?;
        }
        for sid in self.store.files().resources().keys().copied() {
            let hosts = self.runs(sid);
            if hosts.len() != 1 {
                let status = self.store.files().text("ha/manager_status").to_owned();
                return Err(format!("{sid} does not run after the faults: {status}"));
            }
        }
        Ok(())
    }

    /// The agent of `hp1` is stopped and returns without quorum, with the slowest clock against the fastest. Its guest must stay there,
    /// also after the long lease has ended.
    pub(crate) fn run_isolated_stop(mut self) -> Result<(), String> {
        self.rng.is_fault_free = true;
        for (node, rate) in self.nodes.iter_mut().zip([0.995, 1.005, 1.005]) {
            node.rate = rate;
        }
        self.pass(Duration::from_secs(20))?;
        self.nodes[0].agent.set_mode(Mode::Restart);
        self.pass(Duration::from_secs(3))?;
        self.nodes[0].cut_until = Duration::MAX;
        self.nodes[0].restart_agent(self.now);

        self.pass(times::RESTART - Duration::from_secs(10))?;
        let during = self.runs(sid(100)).join(" ");
        self.pass(Duration::from_secs(30))?;
        match (during.as_str(), &self.runs(sid(100))[..]) {
            ("hp1", ["hp1"]) => Ok(()),
            places => Err(format!("during and after the lease, vm:100 is on {places:?}")),
        }
    }

    /// `hp1` is lost while its agent restarts, with the slowest clock against the fastest. Its guest must stay there during the
    /// extension of the lease, and run elsewhere afterwards.
    pub(crate) fn run_lost_restart(mut self) -> Result<(), String> {
        self.rng.is_fault_free = true;
        for (node, rate) in self.nodes.iter_mut().zip([0.995, 1.005, 1.005]) {
            node.rate = rate;
        }
        self.pass(Duration::from_secs(20))?;
        self.nodes[0].announce_restart(true);
        self.pass(Duration::from_secs(3))?;
        self.nodes[0].cut_until = Duration::MAX;
        self.nodes[0].restart_agent(self.now);

        self.pass(times::RESTART_EXTENSION)?;
        let during = self.runs(sid(100)).join(" ");
        self.pass(Duration::from_secs(30))?;
        match (during.as_str(), &self.runs(sid(100))[..]) {
            ("hp1", ["hp2" | "hp3"]) => Ok(()),
            places => Err(format!("during and after the lease, vm:100 is on {places:?}")),
        }
    }

    fn pass(&mut self, time: Duration) -> Result<(), String> {
        (0..time.as_millis() / STEP.as_millis()).try_for_each(|_| self.step(false))
    }

    fn runs(&self, sid: Sid) -> Vec<&str> {
        let runs = |node: &&Node| node.processes.get(&sid).is_some_and(|process| !process.is_suspended);
        self.nodes.iter().filter(runs).map(|node| node.name.as_str()).collect()
    }

    /// Injects a random fault or configuration change in some steps.
    fn inject_fault(&mut self) {
        if self.has_rules && self.rng.one_in(60) {
            let verbs =
                ["enable-node-maintenance", "disable-node-maintenance", "migrate vm:100", "relocate vm:101"];
            let line = format!("{} hp{}", verbs[self.rng.below(verbs.len())], 1 + self.rng.below(NODES));
            self.command(&line);
        }
        if !self.rng.one_in(40) {
            return;
        }
        let index = self.rng.below(NODES);
        let until = self.now + Duration::from_millis(self.rng.below(40_000) as u64);
        let what = self.rng.below(8);
        let node = &mut self.nodes[index];
        let event = match what {
            0 => {
                node.crash(until);
                "loses power"
            }
            1 | 2 => {
                node.cut_until = until;
                "is cut off"
            }
            3 | 4 => {
                node.agent_stalled_until = until;
                "its agent stalls"
            }
            5 => {
                node.restart_agent(self.now);
                "its agent is killed"
            }
            6 => {
                node.announce_restart(!until.as_secs().is_multiple_of(3));
                "its agent announces a restart"
            }
            _ => {
                let text = self.store.files().text("ha/resources.cfg").to_owned();
                let text = match text.strip_suffix("\n\nvm: 103\n") {
                    Some(without) => format!("{without}\n"),
                    None => format!("{text}\nvm: 103\n"),
                };
                self.store.write("ha/resources.cfg", &text);
                "103 is added to or removed from HA"
            }
        };
        let name = self.nodes[index].name.clone();
        self.trace(|| format!("{name} {event} until {:.1}", until.as_secs_f64()));
    }

    /// Whether a node and those that it reaches are a majority.
    fn is_quorate(&self, index: usize) -> bool {
        let reaches = |node: &Node| node.is_up(self.now) && node.cut_until <= self.now;
        reaches(&self.nodes[index]) && self.nodes.iter().filter(|node| reaches(node)).count() * 2 > NODES
    }

    fn step(&mut self, has_faults: bool) -> Result<(), String> {
        self.now += STEP;
        for index in 0..NODES {
            if !self.nodes[index].is_up(self.now) {
                continue;
            }
            self.guards(index);
            self.run_events(index, has_faults);
            if self.is_quorate(index) && !self.rng.one_in(4) {
                self.nodes[index].replica = self.store.files().clone();
            }
            self.reconcile_guests(index);
            if self.nodes[index].agent_stalled_until <= self.now && self.rng.one_in(3) {
                self.round(index);
            }
        }
        if self.has_rules && self.runs(sid(100)).contains(&"hp3") {
            return Err(format!("at {:.1} vm:100 is outside its strict rule", self.now.as_secs_f64()));
        }
        for vmid in 100..=103 {
            let found = self.runs(sid(vmid));
            if found.len() > 1 {
                return Err(format!(
                    "at {:.1} vm:{vmid} runs on {}",
                    self.now.as_secs_f64(),
                    found.join(" and ")
                ));
            }
        }
        Ok(())
    }

    /// Guards suspend or kill the guests without a lease, up to 2 s late.
    fn guards(&mut self, index: usize) {
        if self.injected_bug == Some(InjectedBug::NoGuards) {
            return;
        }
        let (now, no_epochs) = (self.now, self.injected_bug == Some(InjectedBug::NoEpochs));
        let node = &mut self.nodes[index];
        let clock = node.clock(now);
        let mut ended = Vec::new();
        for (sid, process) in &mut node.processes {
            let Some(epoch) = process.guarded else { continue };
            let epoch = if no_epochs { node.lease.epoch } else { epoch };
            let verdict = node.lease.verdict(*sid, epoch, clock);
            if matches!(verdict, Verdict::Run(_) | Verdict::Exempt) {
                (process.overdue, process.is_suspended) = (None, false);
                continue;
            }
            let since = *process.overdue.get_or_insert(now);
            if now - since >= Duration::from_secs(2) || self.rng.one_in(10) {
                process.is_suspended = true;
                ended.extend((verdict == Verdict::Kill || sid.is_container()).then_some(*sid));
            }
        }
        for sid in ended {
            node.processes.remove(&sid);
            let name = node.name.clone();
            if self.is_verbose {
                println!("{:>7.1} {name}: a guard kills {sid}", now.as_secs_f64());
            }
        }
    }

    /// guestd: releases the leases of exited guests, and arms guards for unguarded ones.
    fn reconcile_guests(&mut self, index: usize) {
        let name = self.nodes[index].name.clone();
        if self.is_quorate(index) && self.rng.one_in(10) {
            for vmid in 100..=103 {
                let path = format!("priv/lease/{vmid}");
                let ours = self.store.files().lease_holder(sid(vmid)).is_some_and(|holder| holder == name);
                let node = &self.nodes[index];
                if ours && !node.processes.contains_key(&sid(vmid)) && !node.is_starting(sid(vmid)) {
                    self.store.delete(&path);
                }
            }
        }
        let clock = self.nodes[index].clock(self.now);
        let node = &mut self.nodes[index];
        let resources = node.replica.resources();
        for (sid, process) in &mut node.processes {
            let is_needed = resources.contains_key(sid) || node.lease.guarded.contains(sid);
            if process.guarded.is_some_and(|epoch| {
                matches!(node.lease.verdict(*sid, epoch, clock), Verdict::Suspend | Verdict::Kill)
            }) {
                continue;
            }
            if !is_needed && !process.is_suspended {
                process.guarded = None;
            } else if process.guarded.is_none()
                && node.lease.left(clock) > Duration::from_secs(2)
                && (!self.arms_late || self.rng.is_fault_free || self.rng.one_in(300))
            {
                process.guarded = Some(node.lease.epoch);
            }
        }
    }

    /// Runs one round of a node's manager and agent on its replica.
    fn round(&mut self, index: usize) {
        let members = self.nodes.iter().enumerate().filter(|(other, _)| self.is_quorate(*other));
        let members = members.map(|(_, node)| node.name.clone()).collect();
        let quorate = self.is_quorate(index);
        let is_early = self.injected_bug == Some(InjectedBug::EarlyTakeover);
        let covers_unguarded = self.injected_bug == Some(InjectedBug::CoversUnguarded);
        let now = self.now;
        let node = &mut self.nodes[index];
        let clock = node.clock(now);
        if quorate {
            // Too early: its clock runs twice as fast as the others'.
            let clock = if is_early { clock * 2 } else { clock };
            let edits =
                node.manager.round(clock, &node.replica, &ClusterView { members, ..ClusterView::default() });
            if !edits.is_empty() && !node.events.iter().any(|(_, event)| matches!(event, Event::Manage(_))) {
                let at = now + self.rng.delay();
                node.events.push((at, Event::Manage(edits)));
            }
        } else {
            node.manager.store_not_writable();
        }
        let mut processes: BTreeMap<Sid, ha_core::agent::Process> = node
            .processes
            .iter()
            .map(|(sid, process)| (*sid, ha_core::agent::Process { guarded: process.guarded.is_some() }))
            .collect();
        if covers_unguarded {
            processes.values_mut().for_each(|process| process.guarded = true);
        }
        let outputs = node.agent.round(clock, &node.replica, &processes, 0);
        self.execute(index, outputs);
    }

    fn execute(&mut self, index: usize, outputs: Vec<Output>) {
        let now = self.now;
        for output in outputs {
            let name = self.nodes[index].name.clone();
            if !matches!(output, Output::PublishLease(_) | Output::Write(_)) {
                self.trace(|| format!("{name}: {output:?}"));
            }
            let at = now + self.rng.delay();
            let node = &mut self.nodes[index];
            match output {
                Output::PublishLease(lease) => {
                    let shortens = lease.until < node.lease.until;
                    if !(shortens && self.injected_bug == Some(InjectedBug::ShorteningIgnored)) {
                        node.lease = lease;
                    }
                }
                Output::Write(edit) => node.events.push((at, Event::Renew(now, edit))),
                Output::ReadLeases(mut sids) => {
                    sids.retain(|sid| self.store.files().lease_holder(*sid) == Some(&name));
                    node.events.push((at, Event::Leases(sids)));
                }
                Output::Kill(sid) => drop(node.processes.remove(&sid)),
                other => node.events.push((at, Event::Command(other))),
            }
        }
    }

    /// Processes the events that are due.
    fn run_events(&mut self, index: usize, has_faults: bool) {
        let now = self.now;
        let due: Vec<Event> = self.nodes[index].due(now);
        for event in due {
            match event {
                Event::Manage(edits) => {
                    if self.is_quorate(index) {
                        let unconditional = self.injected_bug == Some(InjectedBug::Unconditional);
                        let done = self.store.transact(&edits, unconditional);
                        let name = self.nodes[index].name.clone();
                        self.trace(|| {
                            format!(
                                "{name} manages: {done:?} {}",
                                self.store.files().text("ha/manager_status")
                            )
                        });
                    }
                }
                Event::Renew(sent, edit) => {
                    let result = if !self.is_quorate(index) {
                        WriteResult::Unknown
                    } else {
                        match self.store.transact(std::slice::from_ref(&edit), false) {
                            Some(_) if has_faults && self.rng.one_in(10) => WriteResult::Unknown,
                            Some(version) => WriteResult::Acknowledged(version),
                            None => WriteResult::Conflict,
                        }
                    };
                    let at = now + if has_faults { self.rng.long_delay() } else { self.rng.delay() };
                    self.nodes[index].events.push((at, Event::Response(sent, result)));
                }
                Event::Response(sent, result) => {
                    if self.nodes[index].agent_stalled_until > now {
                        let at = self.nodes[index].agent_stalled_until;
                        self.nodes[index].events.push((at, Event::Response(sent, result)));
                        continue;
                    }
                    let mut outputs = self.nodes[index].agent.handle_write_result(result);
                    if self.injected_bug == Some(InjectedBug::CountedFromAck) {
                        for output in &mut outputs {
                            if let Output::PublishLease(LocalLease { until, .. }) = output {
                                *until += now - sent;
                            }
                        }
                    }
                    self.execute(index, outputs);
                }
                Event::Leases(held) => {
                    let outputs = self.nodes[index].agent.handle_leases(Some(held));
                    self.execute(index, outputs);
                }
                Event::Command(output) => self.run_command(index, output, has_faults),
                Event::Launch(guest, epoch) => self.launched(index, guest, epoch),
            }
        }
    }

    /// Executes an agent's command, as guestd and migrationd do.
    fn run_command(&mut self, index: usize, output: Output, has_faults: bool) {
        let quorate = self.is_quorate(index);
        let clock = self.nodes[index].clock(self.now);
        let name = self.nodes[index].name.clone();
        let (guest, result) = match &output {
            Output::Start(guest) => {
                let lease = &self.nodes[index].lease;
                let (is_held, epoch) = (!lease.left(clock).is_zero(), lease.epoch);
                let has = self.store.files().owner(*guest) == Some(name.as_str());
                let free = self.store.files().lease_holder(*guest).is_none_or(|holder| holder == name);
                let is_off = !self.nodes[index].processes.contains_key(guest)
                    && !self.nodes[index].is_starting(*guest);
                if quorate && has && free && is_held && is_off {
                    self.store
                        .write(&format!("priv/lease/{}", guest.vmid()), &format!("node: {name}\nsince: 1\n"));
                    // A start is slow on a loaded host.
                    let most = if has_faults && self.rng.one_in(4) { 40_000 } else { 500 };
                    let at = self.now + Duration::from_millis(self.rng.below(most) as u64);
                    self.nodes[index].events.push((at, Event::Launch(*guest, epoch)));
                    return;
                }
                // A retryable rejection does not count as a failed start.
                (*guest, Ok(()))
            }
            Output::Stop(guest) => {
                self.nodes[index].processes.remove(guest);
                (*guest, Ok(()))
            }
            Output::Migrate(guest, target) => (*guest, self.migrate(index, *guest, target)),
            _ => return,
        };
        self.nodes[index].agent.handle_command_result(guest, &output, result, 3);
    }

    /// QEMU has started. Its guard is armed only in the epoch in which the start began.
    fn launched(&mut self, index: usize, guest: Sid, epoch: u64) {
        let now = self.now;
        let no_epochs = self.injected_bug == Some(InjectedBug::NoEpochs);
        let node = &mut self.nodes[index];
        let epoch = if no_epochs { node.lease.epoch } else { epoch };
        let is_armed = !node.lease.left_in(epoch, node.clock(now)).is_zero();
        if is_armed {
            node.processes.insert(guest, Qemu::new(Some(epoch)));
        }
        node.agent.handle_command_result(guest, &Output::Start(guest), Ok(()), 3);
    }

    /// Pauses the source, moves the configuration together with the lease, and resumes the target under its guard.
    fn migrate(&mut self, index: usize, guest: Sid, target: &str) -> Result<(), String> {
        let rejected = || Err("rejected".to_owned());
        let Some(to) = self.nodes.iter().position(|node| node.name == target) else { return rejected() };
        let clock = self.nodes[to].clock(self.now);
        let ready = self.is_quorate(index)
            && self.is_quorate(to)
            && self.nodes[to].lease.left(clock) > Duration::ZERO;
        let name = self.nodes[index].name.clone();
        let runs = self.runs(guest) == [&name] && !self.nodes[to].processes.contains_key(&guest);
        if !ready || !runs || self.store.files().owner(guest) != Some(name.as_str()) {
            return rejected();
        }
        let (from, to_path) =
            (ha_core::files::config_path(&name, guest), ha_core::files::config_path(target, guest));
        self.store.transact(&[Edit::Rename { from, to: to_path }], false).ok_or("conflict")?;
        self.store.write(&format!("priv/lease/{}", guest.vmid()), &format!("node: {target}\nsince: 1\n"));
        self.nodes[index].processes.remove(&guest);
        let epoch = self.nodes[to].lease.epoch;
        self.nodes[to].processes.insert(guest, Qemu::new(Some(epoch)));
        Ok(())
    }
}

/// How long an agent's lease lasts in these tests.
pub(crate) const LEASE: Duration = times::LEASE;
