//! Checks the properties P13 to P19 and P22.3 of `integration/model/simulator/README.md`, and records the steps that commits to the config store show.
//!
//! The checks read only the modelled hosts and the committed files. None calls the placement engine or any other core.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ha_core::{
    Sid,
    status::{AgentState, State},
};
use update_core::{Job, JobKind};

use super::{
    layout::{Guest, Rule},
    store::Mirror,
    task::{index, name},
    world::World,
};
use crate::{checker::Violation, event::SimTime};

/// The longest time without a writable node that an orderly stop of one node may cause.
const HANDOVER_MAX: Duration = Duration::from_secs(3);

/// The history that the checks need.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The node on which each guest last ran.
    ran_on: BTreeMap<Sid, usize>,
    /// The guests that need not return to their original node, because of a failover or a user's request.
    pub(super) displaced: BTreeSet<Sid>,
    /// The guests whose original node a negative partner has taken.
    kept_away: BTreeSet<Sid>,
    /// The nodes whose guestd has hung.
    pub(super) hung: BTreeSet<usize>,
    /// The guests whose latest migration such a guestd began after the maintenance had ended.
    late: BTreeSet<Sid>,
    /// The nodes whose update command has run. Resuming a failed update removes its current node.
    has_run: BTreeSet<usize>,
    /// The nodes whose update command has succeeded.
    pub(super) updated: BTreeSet<usize>,
    /// The faults in progress must not restart a VM.
    pub(super) keeps_vms: bool,
    /// The faults in progress must not suspend or kill any guest.
    pub(super) exempts_all: bool,
    /// The faults in progress must not suspend or kill any guest of this node.
    pub(super) spared: Option<usize>,
    /// This node's lease has expired under an override.
    pub(super) expired_under_override: Option<usize>,
}

impl World {
    pub(super) fn fail(&mut self, checker: &'static str, property: &'static str, what: String) {
        self.cluster.report(Violation { checker, property, what });
    }

    /// A guest has begun to execute on a node.
    pub(super) fn observe_run(&mut self, node: usize, guest: Guest) {
        let (sid, here, host) = (guest.sid, name(node), &self.hosts[node]);
        if let Some(other) =
            (0..self.hosts.len()).find(|other| *other != node && self.hosts[*other].executes(sid))
        {
            return self.fail(
                "guests",
                "P13 no guest runs twice",
                format!("{sid} runs on {here} and {}", name(other)),
            );
        }
        let breaks = |rule: &&Rule| match rule {
            Rule::Only(only, nodes) => *only == sid && !nodes.contains(&node),
            Rule::Apart(pair) => pair.contains(&sid) && pair.iter().all(|one| host.executes(*one)),
            // The pair cannot move atomically, so this is checked at the end.
            Rule::Together(_) => false,
        };
        if let Some(rule) = self.layout.rules.iter().find(breaks) {
            return self.fail(
                "placement",
                "P14.1 no strict rule is broken",
                format!("{sid} on {here} breaks {rule:?}"),
            );
        }
        let used: u64 = self
            .layout
            .guests
            .iter()
            .filter(|other| host.executes(other.sid))
            .map(|other| other.memory)
            .sum();
        let (capacity, has_moved) = (
            self.layout.capacities[node],
            self.ledger.ran_on.insert(sid, node).is_some_and(|last| last != node),
        );
        self.tally.moves += u64::from(has_moved);
        if has_moved && used > capacity {
            self.fail(
                "placement",
                "P14.2 no node is overcommitted",
                format!("with {sid}, {here} runs {used} of {capacity} GiB"),
            );
        }
    }

    fn has_run_elsewhere(&self, node: usize, sid: Sid) -> bool {
        self.ledger.ran_on.get(&sid).is_some_and(|last| *last != node)
    }

    /// A guard has suspended or resumed a running guest.
    pub(super) fn observe_suspension(&mut self, node: usize, sid: Sid, is_suspended: bool) {
        let what = format!("{sid} on {}", name(node));
        if is_suspended && (self.ledger.exempts_all || self.layout.guest(sid.vmid()).is_pinned) {
            self.fail("guests", "P18.4 an exempt guest keeps running", what);
        } else if is_suspended && self.ledger.spared == Some(node) {
            self.fail("guests", "P22.3 the healthy node keeps its guests", what);
        } else if !is_suspended && self.has_run_elsewhere(node, sid) {
            self.fail("guests", "P18.2 a copy that was taken over never resumes", what);
        }
    }

    /// Fencing has killed a running or suspended guest.
    pub(super) fn observe_kill(&mut self, node: usize, sid: Sid) {
        self.observe_suspension(node, sid, true);
        let holds =
            [&self.latest, &self.hosts[node].mirror].iter().all(|mirror| mirror.holder(sid) == Some(node));
        // A node under an override cannot know what the absent nodes have done.
        let is_overridden = self.cluster.is_overridden(self.hosts[node].id)
            || self.ledger.expired_under_override == Some(node);
        if holds && self.layout.guest(sid.vmid()).is_suspendable && !is_overridden {
            self.fail(
                "guests",
                "P18.1 a suspendable guest dies only if it was taken over",
                format!("{sid} on {}", name(node)),
            );
        }
    }

    /// A guest boots. Drains and returns migrate VMs live.
    pub(super) fn observe_start(&mut self, sid: Sid) {
        if self.layout.guest(sid.vmid()).is_suspendable && self.ledger.keeps_vms {
            self.fail(
                "guests",
                "P18.3 an outage of all links restarts no suspendable guest",
                format!("{sid} boots"),
            );
        }
        if !sid.is_container() && self.steps.is_some() && self.tally.faults == 0 {
            self.fail("update", "P15.5 without a fault, no VM restarts", format!("{sid} does"));
        }
    }

    /// The update starts a command, based on facts collected since `observed`.
    pub(super) fn observe_launch(&mut self, node: usize, kind: JobKind, observed: SimTime) {
        let (here, count) = (name(node), self.hosts.len());
        let what = |problem: String| format!("the {kind:?} command of {here} starts although {problem}");
        let others = || self.hosts.iter().enumerate().filter(|(other, _)| *other != node);
        let left =
            others().filter(|(_, host)| host.absent_since.is_none_or(|since| since >= observed)).count();
        let busy = others().find(|(_, host)| host.jobs.values().any(|job| *job == Job::Running));
        let guests = &self.hosts[node].boot.guests;
        let running = guests.iter().find(|(_, process)| process.is_running() && process.since < observed);
        if let Some((other, _)) = busy {
            self.fail(
                "update",
                "P15.1 at most one node is out",
                what(format!("one runs on {}", name(other))),
            );
        } else if left <= count / 2 {
            self.fail(
                "update",
                "P15.2 the update never costs quorum",
                what(format!("only {left} of {count} nodes remain")),
            );
        } else if let Some((sid, _)) = running {
            self.fail(
                "update",
                "P15.3 a command runs only on a drained node",
                what(format!("{sid} runs there")),
            );
        } else if kind == JobKind::Update
            && (!self.ledger.has_run.insert(node) || self.ledger.updated.contains(&node))
        {
            self.fail(
                "update",
                "P15.4 no command is repeated silently",
                what("it has run before".to_owned()),
            );
        }
    }

    pub(super) fn has_address(&self, node: usize) -> bool {
        self.clock(node) < self.hosts[node].boot.address_until
    }

    fn holders(&self) -> Vec<String> {
        (0..self.hosts.len()).filter(|node| self.has_address(*node)).map(name).collect()
    }

    /// A node has installed or refreshed the floating address.
    pub(super) fn observe_address(&mut self) {
        let holders = self.holders();
        if holders.len() > 1 {
            self.fail("address", "P16 no two nodes hold the address", format!("{holders:?} have it"));
        }
    }

    /// Checks that a fault-free update leaves a writable node.
    pub(super) fn observe_tick(&mut self) {
        let is_lost = self
            .hosts
            .iter()
            .all(|host| host.absent_since.is_some_and(|since| self.now() > since + HANDOVER_MAX));
        if is_lost && self.steps.is_some() && self.tally.faults == 0 {
            self.fail(
                "update",
                "P15.2 the update never costs quorum",
                "no node is writable, without any fault".to_owned(),
            );
        }
    }

    /// `World::latest` has advanced from `before`.
    pub(super) fn observe_commit(&mut self, before: &Mirror) {
        let after = self.latest.clone();
        self.observe_ha(before, &after);
        for (node, now) in after.maintenance.nodes.iter().filter(|_| after.maintenance != before.maintenance)
        {
            let old = before.maintenance.nodes.get(node);
            if old.is_none_or(|old| old.phase != now.phase) {
                self.step(format!("maintenance of {node}: {}", now.phase.word()));
            }
            if old.is_none_or(|old| old.guests != now.guests) {
                let guests = now
                    .guests
                    .iter()
                    .map(|(vmid, it)| format!("{vmid} {:?} {} {}", it.state, it.target, it.cause));
                self.note(index(node), &format!("maintenance: {}", guests.collect::<Vec<_>>().join("; ")));
            }
        }
        for node in
            before.maintenance.nodes.keys().filter(|node| !after.maintenance.nodes.contains_key(*node))
        {
            self.step(format!("maintenance of {node}: ended"));
        }
        let Some(record) = &after.update else { return };
        if after.maintenance.enabled().count() > 1 {
            let out: Vec<_> = after.maintenance.enabled().collect();
            self.fail("update", "P15.1 at most one node is out", format!("{out:?} are in maintenance"));
        }
        let old = before.update.as_deref();
        for line in
            record.log.iter().filter(|line| line.sequence > old.map_or(0, update_core::Record::last_sequence))
        {
            self.cluster.note(None, &format!("update: {}", line.text));
        }
        for (place, node) in record.nodes.iter().enumerate() {
            if old.map_or(update_core::Step::Pending, |old| old.nodes[place].step) != node.step {
                self.step(format!("update of {}: {:?}", node.name, node.step));
            }
        }
        let has_failed = |record: &update_core::Record| record.state == update_core::State::Failed;
        if let Some(node) =
            old.filter(|old| has_failed(old) && !has_failed(record)).and_then(|old| old.current())
        {
            self.ledger.has_run.remove(&index(&node.name));
        }
    }

    fn observe_ha(&mut self, before: &Mirror, after: &Mirror) {
        for node in after.files.agents() {
            let is_fenced = |mirror: &Mirror| {
                mirror.files.agent(node).is_some_and(|(agent, _)| agent.state == AgentState::Fenced)
            };
            if is_fenced(after) && !is_fenced(before) {
                self.tally.fences += 1;
                self.step(format!("{node} fenced"));
            }
        }
        for (sid, service) in &after.files.manager().service_status {
            let old = before.files.manager().service_status.get(sid);
            if old.is_none_or(|old| (old.state, &old.node) != (service.state, &service.node)) {
                self.step(format!("{sid} is {:?} on {}", service.state, service.node));
            }
            if old.is_none_or(|old| old.reason != service.reason) && !service.reason.is_empty() {
                self.cluster.note(None, &format!("manager: {sid}: {}", service.reason));
            }
            if matches!(service.state, State::Fence | State::Recovery | State::Freeze) {
                self.ledger.displaced.insert(*sid);
            }
        }
        for guest in self.layout.guests.clone() {
            if let (Some(old), Some(new)) = (before.owner(guest.sid), after.owner(guest.sid))
                && old != new
            {
                self.step(format!("{} moved from {} to {}", guest.sid, name(old), name(new)));
                let is_apart = |other: &&Guest| {
                    let names_both = |pair: &[Sid; 2]| pair.contains(&guest.sid) && pair.contains(&other.sid);
                    other.sid != guest.sid
                        && self
                            .layout
                            .rules
                            .iter()
                            .any(|rule| matches!(rule, Rule::Apart(pair) if names_both(pair)))
                };
                // The rule now keeps these guests off their own node.
                let kept_away = self.layout.guests.iter().filter(is_apart).filter(|other| other.node == new);
                let kept_away: Vec<Sid> = kept_away.map(|other| other.sid).collect();
                self.ledger.kept_away.extend(kept_away);
                self.ledger.displaced.extend(self.ledger.late.take(&guest.sid));
            }
        }
    }

    /// A migration that a hung guestd begins only after the maintenance has ended is not undone.
    pub(super) fn observe_migration(&mut self, guest: Guest, source: usize) {
        let maintenance = &self.latest.maintenance;
        let is_tracked = maintenance.nodes.contains_key(&name(source))
            || maintenance.operations.contains_key(&guest.sid.vmid());
        if !guest.is_ha && !is_tracked && self.ledger.hung.contains(&source) {
            self.ledger.late.insert(guest.sid);
        } else {
            self.ledger.late.remove(&guest.sid);
        }
    }

    /// The first unmet condition of convergence: its property, and a description.
    pub(super) fn lacks(&self) -> Option<(&'static str, String)> {
        let latest = &self.latest;
        if let Some(node) =
            self.hosts.iter().position(|host| host.absent_since.is_some() || host.boot.stop.is_some())
        {
            return Some(("P17.1 all nodes and guests run", format!("{} is not in service", name(node))));
        }
        if let Some(record) = &latest.update {
            let is_complete = record.state == update_core::State::Succeeded
                && self.ledger.updated.len() == record.nodes.len();
            if !is_complete && record.state != update_core::State::Cancelled {
                let what = format!(
                    "the update {} at {:?}: {}{}",
                    record.state,
                    record.current(),
                    record.waiting_for,
                    record.failure
                );
                return Some(("P17.2 the update finishes", what));
            }
        }
        if !latest.maintenance.nodes.is_empty() || !latest.files.manager().maintenance.is_empty() {
            return Some(("P17.3 no node is left in maintenance", format!("{:?}", latest.maintenance.nodes)));
        }
        for Guest { sid, node, .. } in self.layout.guests.iter().copied() {
            let service = latest.files.manager().service_status.get(&sid);
            let owner = latest.owner(sid).filter(|owner| self.hosts[*owner].executes(sid));
            if owner.is_none() || service.is_some_and(|service| service.state != State::Started) {
                return Some(("P17.1 all nodes and guests run", format!("{sid} does not run: {service:?}")));
            }
            let has_displaced_partner = |rule: &Rule| matches!(rule, Rule::Apart(pair) | Rule::Together(pair) if pair.contains(&sid) && pair.iter().any(|one| self.ledger.displaced.contains(one)));
            if owner != Some(node)
                && !self.ledger.displaced.contains(&sid)
                && !self.ledger.kept_away.contains(&sid)
                && !self.layout.rules.iter().any(has_displaced_partner)
            {
                return Some(("P17.4 guests return", format!("{sid} is not on {}: {service:?}", name(node))));
            }
        }
        let is_split = |rule: &&Rule| matches!(rule, Rule::Together([one, other]) if latest.owner(*one) != latest.owner(*other));
        if let Some(rule) = self.layout.rules.iter().find(is_split) {
            return Some(("P14.1 no strict rule is broken", format!("{rule:?} is not met")));
        }
        (self.has_floating_address && self.holders().is_empty())
            .then(|| ("P17.5 a node holds the address", "none has it".to_owned()))
    }
}
