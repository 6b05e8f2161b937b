//! Chooses nodes with the placement engine, after the state machine has advanced every service.
//!
//! Decisions are made in the order of their urgency, and each one reserves its node: recoveries, user requests, starts,
//! maintenance, and last the rules of running guests.

use std::collections::{BTreeMap, BTreeSet};

use placement_core::{Explanation, Mode, Move, NodeState, Obstacle, Planner, Request};
use quorate_formats::{
    guest::references::Reference,
    ha::maintenance::{self, Maintenance},
    syntax::property,
};

use super::{Round, model};
use crate::{
    files::Edit,
    sid::Sid,
    status::{Service, State},
};

/// Begins each reason that holds only as long as the engine repeats it.
pub(super) const CANNOT: &str = "cannot ";

/// Begins the reason of a guest that a shutdown need not wait for.
pub(crate) const CANNOT_LEAVE: &str = "cannot leave its node, which is in maintenance";
/// Concurrent moves from one node that the manager begins on its own, unless `max_workers` is set. More would share one link,
/// and might never converge.
const DEFAULT_MOVES: usize = 4;

/// The decision that a service waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Need {
    /// It is stopped for certain, and its node is down.
    Recover,
    /// It is to start, and its node is online.
    Start,
    /// Its start failed with this message.
    Retry(String),
    /// It runs, and may have a reason to move.
    Review,
}

impl Round<'_> {
    /// Makes all decisions that the round has collected.
    pub(super) fn place(&mut self) {
        let (mut needs, requests) = (std::mem::take(&mut self.needs), std::mem::take(&mut self.requests));
        if needs.is_empty() && requests.is_empty() {
            return;
        }
        let cluster = model::build(self.files, self.cluster, self.health, &self.new);
        let mut planner = Planner::new(&cluster);
        let with = |needs: &BTreeMap<Sid, Need>, need: Need| -> Vec<Sid> {
            needs.iter().filter(|(_, found)| **found == need).map(|(sid, _)| *sid).collect()
        };
        self.recover_all(&mut planner, &with(&needs, Need::Recover));
        let last_recovery = self.new.last_uid;
        for request in &requests {
            for sid in self.request_move(&mut planner, request) {
                needs.remove(&sid);
            }
        }
        for (sid, need) in &needs {
            match need {
                Need::Start => self.start(&mut planner, *sid),
                Need::Retry(message) => self.retry(&mut planner, *sid, message),
                Need::Recover | Need::Review => {}
            }
        }
        self.review_all(&mut planner, &cluster, with(&needs, Need::Review));
        if self.new.last_uid > last_recovery {
            // The mover reserves room in that file, and checks the manager's file in turn.
            let expected = self.files.version(maintenance::PATH);
            self.edits.push(Edit::Check { path: maintenance::PATH.to_owned(), expected });
        }
    }

    /// Changes a service.
    pub(super) fn change(&mut self, sid: Sid, change: impl FnOnce(&mut Self, &mut Service)) {
        if let Some((sid, mut service)) = self.new.service_status.remove_entry(&sid) {
            change(self, &mut service);
            self.new.service_status.insert(sid, service);
        }
    }

    fn set_reason(&mut self, sid: Sid, reason: String) {
        self.change(sid, |_, service| service.reason = reason);
    }

    /// Records why a guest goes to `target`, if that is the planner's choice.
    fn explain(&mut self, explanation: &Explanation, target: &str) {
        if explanation.chosen.as_deref() == Some(target) {
            self.manager.decisions.push(explanation.to_string());
        }
    }

    /// Orders a migration or a relocation. Only a running VM migrates live. A relocation moves only the config, so an offline
    /// migration replaces it if there are local volumes.
    pub(super) fn order_move(&mut self, planner: &mut Planner<'_>, sid: Sid, state: State, target: &str) {
        let is_started = self.new.service_status[&sid].state == State::Started;
        let is_live = state == State::Migrate && is_started && !sid.is_container();
        let is_offline = !is_live && planner.cluster().ha_copies_volumes(sid.vmid());
        self.order(
            planner,
            sid,
            if is_live || is_offline { State::Migrate } else { State::Relocate },
            target,
        );
        self.change(sid, |_, service| service.offline_uid = is_offline.then(|| service.uid.clone()));
    }

    fn order(&mut self, planner: &mut Planner<'_>, sid: Sid, state: State, target: &str) {
        planner.reserve(sid.vmid(), target);
        self.change(sid, |round, service| {
            round.remember_home(service);
            round.issue_command(service, state, Some(target.to_owned()));
        });
    }

    /// A guest that leaves a node in maintenance returns to the first such node.
    fn remember_home(&self, service: &mut Service) {
        if service.maintenance_node.is_none() && self.is_in_maintenance(&service.node) {
            service.maintenance_node = Some(service.node.clone());
        }
    }

    /// One plan for all guests, as in the capacity report: placed one by one, small guests could take the room of large ones.
    fn recover_all(&mut self, planner: &mut Planner<'_>, sids: &[Sid]) {
        if sids.is_empty() {
            return;
        }
        let plan = planner.place(&vmids(sids), Mode::Recover, &[]);
        for planned in plan.moves {
            let Some(sid) = model::sid_of(&self.new, planned.vmid) else { continue };
            planner.reserve(planned.vmid, &planned.to);
            let Some(resource) = self.files.resources().get(&sid) else { continue };
            let is_readable = |iso: &Reference| planner.cluster().is_readable(iso, &planned.to);
            self.change(sid, |round, service| {
                round.remember_home(service);
                round.reassign(sid, resource, service, planned.to.clone(), is_readable);
                // The transaction may have had no room for it.
                round.explain(&planned.explanation, &service.node);
            });
        }
        for explanation in plan.unplaced {
            let Some(sid) = model::sid_of(&self.new, explanation.vmid) else { continue };
            self.set_reason(sid, format!("no recovery node: {explanation}"));
        }
    }

    /// Starts a guest on its node, or relocates it first. Only a rule keeps it from starting at all.
    fn start(&mut self, planner: &mut Planner<'_>, sid: Sid) {
        let (vmid, service) = (sid.vmid(), &self.new.service_status[&sid]);
        let (node, is_requested) = (service.node.clone(), service.state == State::Stopped);
        // Maintenance would hide the other obstacles.
        let is_in_maintenance = self.is_in_maintenance(&node);
        if is_in_maintenance {
            planner.set_state(&node, NodeState::Available);
        }
        let obstacles = self.own_obstacles(planner, sid, Mode::Start);
        if is_in_maintenance {
            planner.set_state(&node, NodeState::Maintenance);
        }
        let is_forbidden = obstacles.iter().any(is_of_rule);
        let rebalances = is_requested && self.rebalances_on_start();
        let prefers_any = !self.has_group(sid) && self.files.resources()[&sid].failback;
        // A guest that resumes after its node's reboot had its room there. A relocation would remove the lock of a config.
        let chooses = is_forbidden
            || is_in_maintenance
            || (is_requested && (rebalances || prefers_any || !obstacles.is_empty()));
        let is_locked = self.cluster.inputs.inventory.guest(vmid).is_some_and(|guest| guest.lock.is_some());
        let request = Request { ignores_current: rebalances, ..Request::new(vmid, Mode::Start) };
        let chosen = if chooses && !is_locked { planner.select(&request) } else { None };
        match chosen.filter(|chosen| *chosen != node) {
            Some(target) => {
                self.explain(&planner.explain(&request), target);
                self.order(planner, sid, State::Relocate, target);
                planner.set_guest(vmid, target, None, true);
            }
            None if is_forbidden => {
                let cause = if is_locked {
                    format!("on '{node}': {}; it is moved when its lock is released", obstacles[0])
                } else {
                    format!("anywhere: {}", planner.explain(&request))
                };
                planner.set_guest(vmid, &node, None, false);
                self.change(sid, |_, service| {
                    (service.state, service.reason) = (State::Stopped, format!("{CANNOT}start {cause}"));
                });
            }
            None => {
                planner.activate(vmid);
                self.change(sid, |round, service| round.issue_command(service, State::Started, None));
            }
        }
    }

    /// Relocates a guest that failed to start, up to `max_relocate` times.
    fn retry(&mut self, planner: &mut Planner<'_>, sid: Sid, message: &str) {
        let max_relocate = self.files.resources()[&sid].max_relocate as usize;
        self.change(sid, |round, service| {
            service.failed_nodes.push(service.node.clone());
            let request =
                Request { excluded: &service.failed_nodes, ..Request::new(sid.vmid(), Mode::Start) };
            let target = planner.select(&request).filter(|_| service.failed_nodes.len() <= max_relocate);
            if let Some(target) = target {
                round.explain(&planner.explain(&request), target);
            }
            planner.set_guest(sid.vmid(), target.unwrap_or(&service.node), None, target.is_some());
            match target {
                Some(target) => round.issue_command(service, State::Relocate, Some(target.to_owned())),
                None => round.issue_command(service, State::Error, None),
            }
            message.clone_into(&mut service.reason);
        });
    }

    /// Moves running guests out of maintenance, back again, and to where their rules want them.
    fn review_all(
        &mut self,
        planner: &mut Planner<'_>,
        cluster: &placement_core::Cluster,
        running: Vec<Sid>,
    ) {
        let (leaving, staying): (Vec<Sid>, Vec<Sid>) = running.into_iter().partition(|sid| {
            let service = &self.new.service_status[sid];
            let can_return = |home: &String| planner.check(sid.vmid(), home, Mode::Run).is_empty();
            self.is_in_maintenance(&service.node)
                && !service.maintenance_node.as_ref().is_some_and(can_return)
        });
        let mut moving: BTreeMap<String, usize> = BTreeMap::new();
        for service in self.new.service_status.values().filter(|service| service.target.is_some()) {
            *moving.entry(service.node.clone()).or_default() += 1;
        }
        self.drain(planner, cluster, &leaving, &mut moving);
        // A rebalancing may have chosen a target already.
        let mut idle: BTreeSet<Sid> =
            staying.iter().copied().filter(|sid| cluster.guests[&sid.vmid()].target.is_none()).collect();
        for sid in staying {
            let partners = model::managed_partners(planner, cluster, &self.new, sid);
            // A positive set moves as a whole, once none of its guests is busy.
            if !idle.contains(&sid) || !partners.iter().all(|partner| idle.contains(partner)) {
                continue;
            }
            // A set that is half-way home continues there.
            let set = || partners.iter().chain([&sid]).map(|guest| &self.new.service_status[guest]);
            let home = set().filter_map(|service| service.maintenance_node.as_ref()).find(|home| {
                set().any(|service| service.node == **home)
                    && planner.check(sid.vmid(), home, Mode::Run).is_empty()
            });
            let home = home.and_then(|home| cluster.nodes.get_key_value(home)).map(|(name, _)| name.as_str());
            let Some(target) = home.or_else(|| self.review(planner, cluster, sid)) else { continue };
            if moving.get(&self.new.service_status[&sid].node).is_some_and(|count| *count >= self.moves_max())
            {
                continue;
            }
            let service = &self.new.service_status[&sid];
            if service.node != target {
                let (excluded, home) = (&service.avoided_nodes, service.maintenance_node.as_deref());
                let explanation =
                    planner.explain(&Request { excluded, home, ..Request::new(sid.vmid(), Mode::Run) });
                self.explain(&explanation, target);
            }
            for guest in partners.into_iter().chain([sid]) {
                let node = &self.new.service_status[&guest].node;
                if node != target {
                    *moving.entry(node.clone()).or_default() += 1;
                    idle.remove(&guest);
                    self.order_move(planner, guest, State::Migrate, target);
                }
            }
        }
    }

    /// Moves guests off nodes in maintenance. `moving` counts the moves from each node.
    ///
    /// The plan includes the guests that the mover has yet to move, as the plan that was accepted for the maintenance did.
    /// Otherwise a small HA guest could take the only room for a large one.
    fn drain(
        &mut self,
        planner: &mut Planner<'_>,
        cluster: &placement_core::Cluster,
        leaving: &[Sid],
        moving: &mut BTreeMap<String, usize>,
    ) {
        if leaving.is_empty() {
            return;
        }
        let file = Maintenance::parse(self.files.text(maintenance::PATH)).unwrap_or_default();
        let (staying, leaving): (Vec<Sid>, Vec<Sid>) = leaving.iter().partition(|sid| {
            file.nodes.get(&self.new.service_status[*sid].node).is_some_and(|node| {
                node.enabled && (node.leave.contains(&sid.vmid()) || node.shut_down.contains(&sid.vmid()))
            })
        });
        for sid in staying {
            let remedy = "repeat 'pvecm maintenance enable' with --unplaced to plan again";
            self.set_reason(sid, format!("{CANNOT_LEAVE}: it was chosen to stay; {remedy}"));
        }
        let others = cluster.guests.iter().filter(|(vmid, guest)| {
            let is_to_move = file.nodes.get(&guest.node).is_some_and(|node| {
                node.enabled
                    && !node.ha_only
                    && ![&node.leave, &node.shut_down, &node.restart].iter().any(|set| set.contains(*vmid))
            });
            is_to_move && guest.is_active && !guest.is_ha && guest.target.is_none()
        });
        let all: Vec<u32> = others.map(|(vmid, _)| *vmid).chain(vmids(&leaving)).collect();
        let plan = planner.place(&all, Mode::Run, &[]);
        let own: BTreeMap<u32, Sid> = leaving.iter().map(|sid| (sid.vmid(), *sid)).collect();
        plan.moves.iter().for_each(|planned| planner.reserve(planned.vmid, &planned.to));
        for planned in &plan.moves {
            let Some(sid) = own.get(&planned.vmid) else { continue };
            let count = moving.entry(planned.from.clone()).or_default();
            if *count < self.moves_max() {
                *count += 1;
                let target = self.drain_target(planner, *sid, planned);
                self.explain(&planned.explanation, target);
                self.order_move(planner, *sid, State::Migrate, target);
            } else if self.new.service_status[sid].reason.starts_with(CANNOT) {
                self.set_reason(*sid, String::new());
            }
        }
        for explanation in plan.unplaced {
            let Some(sid) = own.get(&explanation.vmid) else { continue };
            self.set_reason(*sid, format!("{CANNOT_LEAVE}: {explanation}"));
        }
    }

    /// The planned target, unless a migration there has failed: the planner does not know every cause, such as an older QEMU.
    /// The guest then tries each other node with room in turn.
    fn drain_target<'p>(&self, planner: &Planner<'_>, sid: Sid, planned: &'p Move) -> &'p str {
        let failed = self.manager.failed_targets.get(&sid).filter(|failed| failed.contains(&planned.to));
        let Some(failed) = failed.filter(|_| planner.partners(planned.vmid).is_empty()) else {
            return &planned.to;
        };
        let fits =
            |node: &&str| *node == planned.to || planner.check(planned.vmid, node, Mode::Run).is_empty();
        let last_failure = |node: &&str| failed.iter().position(|tried| tried == node);
        planned.explanation.candidates().filter(fits).min_by_key(last_failure).unwrap_or(&planned.to)
    }

    /// Keeps the failed targets of only those guests that have yet to leave a node in maintenance.
    pub(super) fn forget_failed_targets(&mut self) {
        let mut failed = std::mem::take(&mut self.manager.failed_targets);
        failed.retain(|sid, _| {
            self.new.service_status.get(sid).is_some_and(|it| self.is_in_maintenance(&it.node))
        });
        self.manager.failed_targets = failed;
    }

    /// The node on which a running guest belongs. Updates its reason, and forgets a home to which it will not return.
    fn review<'m>(
        &mut self,
        planner: &Planner<'m>,
        cluster: &placement_core::Cluster,
        sid: Sid,
    ) -> Option<&'m str> {
        let (vmid, service) = (sid.vmid(), &self.new.service_status[&sid]);
        let home = service.maintenance_node.as_deref();
        let request = Request { excluded: &service.avoided_nodes, home, ..Request::new(vmid, Mode::Run) };
        let mut chosen = planner.select(&request);
        let mut reason = None;
        if chosen != Some(service.node.as_str()) {
            let is_misplaced = !self.own_obstacles(planner, sid, Mode::Run).is_empty();
            let resource = &self.files.resources()[&sid];
            let group = resource.group.as_deref().and_then(|name| self.files.groups().get(name));
            // Without failback, even a restricted group leaves a running guest alone.
            let is_kept = group.is_some_and(|group| group.no_failback || !resource.failback);
            chosen = chosen.filter(|chosen| is_misplaced || !is_kept || Some(*chosen) == home);
            reason = (is_misplaced && chosen.is_none())
                .then(|| format!("{CANNOT}obey its rules: {}", planner.explain(&request)));
        }
        let mut forgets_home = false;
        if let Some(home) = home.filter(|home| chosen != Some(*home)) {
            let obstacles = planner.check(vmid, home, Mode::Run);
            forgets_home =
                obstacles.is_empty() || obstacles.iter().any(is_of_rule) || !cluster.nodes.contains_key(home);
            let obstacle = obstacles.first().filter(|it| !forgets_home && !matches!(it, Obstacle::State(_)));
            reason =
                reason.or_else(|| obstacle.map(|obstacle| format!("{CANNOT}return to '{home}': {obstacle}")));
        }
        if let (None, Some(node)) = (&reason, service.avoided_nodes.first()) {
            let better =
                planner.select(&Request::new(vmid, Mode::Run)).filter(|better| Some(*better) != chosen);
            let node = better.unwrap_or(node);
            reason = better
                .map(|_| format!("{CANNOT}move to '{node}', where its start failed; relocate it to retry"));
        }
        self.change(sid, |_, service| {
            service.maintenance_node.take_if(|_| forgets_home);
            if reason.is_some() || service.reason.starts_with(CANNOT) {
                service.reason = reason.unwrap_or_default();
            }
        });
        chosen
    }

    /// What speaks against a guest's own node. Its group does not: that only decides where the guest goes when it moves.
    fn own_obstacles(&self, planner: &Planner<'_>, sid: Sid, mode: Mode) -> Vec<Obstacle> {
        let mut obstacles = planner.check(sid.vmid(), &self.new.service_status[&sid].node, mode);
        obstacles.retain(|obstacle| !(matches!(obstacle, Obstacle::NotListed(_)) && self.has_group(sid)));
        obstacles
    }

    fn has_group(&self, sid: Sid) -> bool {
        let name = self.files.resources()[&sid].group.as_deref();
        name.is_some_and(|name| self.files.groups().get(name).is_some())
    }

    /// The most concurrent moves from one node.
    fn moves_max(&self) -> usize {
        self.cluster.inputs.inventory.datacenter().parallel_migrations().unwrap_or(DEFAULT_MOVES)
    }

    /// `crs: ha-rebalance-on-start=` in datacenter.cfg.
    fn rebalances_on_start(&self) -> bool {
        let crs = self.cluster.inputs.inventory.datacenter().get("crs").unwrap_or_default();
        property::find(crs, "ha-rebalance-on-start").and_then(property::boolean) == Some(true)
    }
}

fn vmids(sids: &[Sid]) -> Vec<u32> {
    sids.iter().map(|sid| sid.vmid()).collect()
}

fn is_of_rule(obstacle: &Obstacle) -> bool {
    matches!(obstacle, Obstacle::NotListed(_) | Obstacle::Apart { .. } | Obstacle::Together { .. })
}
