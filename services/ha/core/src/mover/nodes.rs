//! The next step for each guest of a node that is in maintenance, or whose maintenance has ended.

use std::collections::BTreeMap;

use placement_core::{Mode, Move, Plan};
use quorate_formats::ha::maintenance::{Node, Phase, Progress, Purpose, State};

use super::pass::{Guest, Pass, show, stuck, unstick};
use crate::status;

/// Concurrent operations for one node.
const PARALLEL: usize = 2;
/// Attempts for one guest, until the request is repeated.
pub(super) const ATTEMPTS: usize = 4;
/// Seconds before the first retry; the delay then doubles.
const RETRY_DELAY: u64 = 5;
/// Seconds after which a guest without a target is blocked. A node that has just booted needs a moment to report its storages.
pub(super) const PATIENCE: u64 = 30;
/// The same for a locked guest, and for one that the HA manager leaves alone without giving a reason.
const LONG_PATIENCE: u64 = 600;
/// The same for an HA guest whose move has failed: long enough for one retry by the manager.
const HA_PATIENCE: u64 = 90;
/// Seconds for which a stopped guest keeps its failures: a failed migration restarts a container.
const RESTART_WAIT: u64 = 15;
/// Seconds for which a shutdown whose call has failed may still take effect.
const SHUTDOWN_WAIT: u64 = 200;
/// Guests of a node whose cause is stored, which bounds the file's size.
const CAUSES_MAX: usize = 50;

/// Whether an attempt may be made now. Otherwise it sets the state.
fn may_try(progress: &mut Progress, clock: u64) -> bool {
    let failures = progress.failed.len();
    let is_over = |at: u64| clock.abs_diff(at) >= RETRY_DELAY << failures.saturating_sub(1);
    let may_try = failures < ATTEMPTS && progress.failed_at.is_none_or(is_over);
    if !may_try {
        progress.state = if failures < ATTEMPTS { State::Waiting } else { State::Blocked };
    }
    may_try
}

/// Whether a guest is free to be moved, stopped or started now. Otherwise it sets the state.
fn is_ready(progress: &mut Progress, guest: &Guest<'_>, pass: &Pass<'_>) -> bool {
    let clock = pass.view.clock;
    if !may_try(progress, clock) {
        return false;
    }
    if !pass.view.members.contains(guest.node) {
        stuck(progress, &format!("its node '{}' is offline", guest.node), clock, PATIENCE);
    } else if let Some(lock) = guest.lock {
        stuck(progress, &format!("it is locked ({lock})"), clock, LONG_PATIENCE);
    } else {
        return true;
    }
    false
}

/// Shows what the HA manager does about a guest that it is to move. `is_manager_busy`: it is moving other guests.
fn follow_manager(progress: &mut Progress, guest: &Guest<'_>, is_manager_busy: bool, clock: u64) {
    let reason = guest.service.map_or("", |service| &service.reason);
    if let Some(target) = guest.ha_target() {
        // The manager retries without limit, so another attempt does not count as progress.
        if progress.state != State::Blocked {
            progress.state = State::Moving;
        }
        target.clone_into(&mut progress.target);
    } else if !reason.is_empty() {
        stuck(progress, reason, clock, HA_PATIENCE);
    } else if is_manager_busy {
        unstick(progress);
    } else {
        stuck(progress, "", clock, LONG_PATIENCE);
        if progress.state == State::Blocked {
            "the HA manager does not move it; see 'ha-manager status'".clone_into(&mut progress.cause);
        }
    }
}

fn moved(node: &str) -> Progress {
    Progress { state: State::Moved, target: node.to_owned(), ..Progress::default() }
}

impl<'a> Pass<'a> {
    /// Records a request. A repeated one keeps its user, and gives the guests a new set of attempts.
    pub(super) fn set_mode(&mut self, name: &str, enabled: bool, user: &str) -> &mut Node {
        let node = self.file.nodes.entry(name.to_owned()).or_default();
        if node.enabled != enabled {
            (node.enabled, node.user, node.since) = (enabled, user.to_owned(), self.view.clock);
            node.phase = if enabled { Phase::Draining } else { Phase::Returning };
            self.log
                .push(format!("node '{name}': maintenance {}", if enabled { "enabled" } else { "disabled" }));
        }
        if !enabled {
            node.leave.clear();
            node.shut_down.clear();
        }
        for progress in node.guests.values_mut().filter(|progress| progress.state != State::Moved) {
            *progress = Progress { target: std::mem::take(&mut progress.target), ..Progress::default() };
        }
        node
    }

    /// Updates all nodes. Returns come first, so that a guest that can go home goes nowhere else.
    pub(super) fn update_nodes(&mut self) {
        self.note_arrivals();
        for name in self.by_priority() {
            let Some(mut node) = self.file.nodes.get(&name).cloned() else { continue };
            self.forget_guests(&name, &mut node);
            if node.enabled {
                self.drain(&name, &mut node);
            } else {
                self.bring_back(&name, &mut node);
            }
            self.finish(name, node);
        }
    }

    /// The nodes in the order in which they get room.
    pub(super) fn by_priority(&self) -> Vec<String> {
        let mut names: Vec<String> = self.file.nodes.keys().cloned().collect();
        names.sort_by_key(|name| self.file.nodes.get(name).map(|node| (node.enabled, node.since)));
        names
    }

    /// Records the guests that have reached the target of their last attempt, even if that was given up for lost.
    fn note_arrivals(&mut self) {
        let mut arrivals = Vec::new();
        for (name, node) in &mut self.file.nodes {
            for (vmid, progress) in &mut node.guests {
                let is_open = progress.state != State::Moved && !self.file.operations.contains_key(vmid);
                let guest = self.view.guest(*vmid).filter(|guest| guest.node == progress.target);
                if let Some(guest) = guest.filter(|guest| is_open && guest.node != name) {
                    let cause =
                        if progress.state == State::Moving && !guest.is_ha() { &*progress.cause } else { "" };
                    *progress = Progress { cause: cause.to_owned(), ..moved(guest.node) };
                    arrivals.extend((!guest.is_ha()).then(|| (name.clone(), *vmid, guest.node)));
                }
            }
        }
        for (from, vmid, to) in arrivals {
            let home = self.home(vmid, &from);
            if let Some(node) = self.file.nodes.get_mut(&home) {
                node.away.insert(vmid, to.to_owned());
            }
        }
    }

    /// Forgets the guests that are back, and those that somebody else has moved, started or destroyed.
    fn forget_guests(&self, name: &str, node: &mut Node) {
        let (view, operations) = (self.view, &self.file.operations);
        node.away.retain(|vmid, at| {
            view.guest(*vmid)
                .is_some_and(|guest| operations.contains_key(vmid) || (guest.node == at && at != name))
        });
        let may_still_stop =
            |vmid| self.file.moved_at.get(&vmid).is_some_and(|at| view.clock.abs_diff(*at) < SHUTDOWN_WAIT);
        for vmid in node.restart.clone().into_iter().filter(|vmid| !operations.contains_key(vmid)) {
            let state = node.guests.get(&vmid).map(|progress| progress.state);
            let is_away = node.away.contains_key(&vmid);
            match view.guest(vmid).filter(|guest| guest.node == name || guest.is_ha() || is_away) {
                Some(guest) if !guest.is_running => _ = node.shut_down.remove(&vmid),
                Some(guest) if !guest.is_up() || node.shut_down.contains(&vmid) => {}
                Some(_)
                    if !node.enabled && !is_away && state != Some(State::Moving) && may_still_stop(vmid) => {}
                Some(_) | None => {
                    node.restart.remove(&vmid);
                    node.leave.extend((state == Some(State::ShutDown) && node.enabled).then_some(vmid));
                }
            }
        }
        let is_here = |vmid: &u32| {
            operations.get(vmid).is_some_and(|operation| operation.to == name)
                || view
                    .guest(*vmid)
                    .is_some_and(|guest| guest.node == name || guest.ha_target() == Some(name))
        };
        node.leave.retain(is_here);
        node.shut_down.retain(is_here);
    }

    /// Whether the node has a free slot for an operation.
    fn has_slot(&self, name: &str) -> bool {
        let own = self.file.operations.values().filter(|operation| match operation.purpose {
            Purpose::Drain | Purpose::Stop => operation.from == name,
            Purpose::Return | Purpose::Start => operation.to == name,
            Purpose::Rebalance => false,
        });
        own.count() < PARALLEL
    }

    /// The running HA guests that the manager has moved, or is moving, off this node and will bring back.
    fn ha_guests_away(&self, name: &str) -> Vec<(u32, Guest<'a>)> {
        let services = self.view.files.manager().service_status.iter().filter(|(_, service)| {
            service.maintenance_node.as_deref() == Some(name)
                && service.maintenance_node != self.abandoned
                && matches!(
                    service.state,
                    status::State::Started | status::State::Migrate | status::State::Relocate
                )
        });
        let guests = services.filter_map(|(sid, _)| Some((sid.vmid(), self.view.guest(sid.vmid())?)));
        guests
            .filter(|(_, guest)| guest.is_ha() && (guest.node != name || guest.ha_target().is_some()))
            .collect()
    }

    /// The guests that have yet to start leaving a node in maintenance.
    pub(super) fn waiting_guests(&self, name: &str, node: &Node) -> Vec<u32> {
        let waiting = self.view.guests_on(name).into_iter().filter(|(vmid, guest)| {
            guest.is_active()
                && guest.ha_target().is_none()
                && (guest.is_ha() || !node.ha_only)
                && !self.file.operations.contains_key(vmid)
                && ![&node.leave, &node.shut_down, &node.restart].iter().any(|set| set.contains(vmid))
        });
        waiting.map(|(vmid, _)| vmid).collect()
    }

    /// Plans to move guests, and reserves their targets for the rest of this pass.
    pub(super) fn place(&mut self, vmids: &[u32]) -> Plan {
        if vmids.is_empty() {
            return Plan::default();
        }
        let planner = self.planner();
        let plan = planner.place(vmids, Mode::Run, &[]);
        plan.moves.iter().for_each(|planned| planner.reserve(planned.vmid, &planned.to));
        plan
    }

    fn drain(&mut self, name: &str, node: &mut Node) {
        let (clock, here) = (self.view.clock, self.view.guests_on(name));
        let mut old = std::mem::take(&mut node.guests);
        let is_manager_busy = here.iter().any(|(_, guest)| guest.ha_target().is_some());
        let plan = self.place(&self.waiting_guests(name, node));
        let moves: BTreeMap<u32, &Move> = plan.moves.iter().map(|planned| (planned.vmid, planned)).collect();
        let unplaced: BTreeMap<u32, _> = plan.unplaced.iter().map(|why| (why.vmid, why)).collect();
        let mut to_stop = Vec::new();
        for (vmid, guest) in here {
            let mut progress =
                old.remove(&vmid).filter(|progress| progress.state != State::Moved).unwrap_or_default();
            let only =
                |state, cause: &str| Progress { state, cause: cause.to_owned(), ..Progress::default() };
            if let Some(operation) = self.file.operations.get(&vmid) {
                show(&mut progress, operation);
            } else if !guest.is_active() && node.restart.contains(&vmid) {
                progress = only(State::ShutDown, "");
            } else if guest.ha_target().is_some() {
                follow_manager(&mut progress, &guest, true, clock);
            } else if !guest.is_active() {
                if progress.failed_at.is_none_or(|at| clock.abs_diff(at) >= RESTART_WAIT) {
                    continue;
                }
                progress.state = State::Waiting;
            } else if node.leave.contains(&vmid) {
                progress =
                    only(State::Left, if progress.state == State::Left { &progress.cause } else { "" });
            } else if node.ha_only && !guest.is_ha() {
                let cause = "maintenance was enabled through an older release, which moves only HA guests";
                progress = only(State::Left, cause);
            } else if node.shut_down.contains(&vmid) || node.restart.contains(&vmid) {
                to_stop.push((vmid, guest, progress));
                continue;
            } else if guest.is_ha() {
                match unplaced.get(&vmid) {
                    Some(why) => stuck(&mut progress, &why.to_string(), clock, PATIENCE),
                    None => follow_manager(&mut progress, &guest, is_manager_busy, clock),
                }
            } else if is_ready(&mut progress, &guest, self) {
                match unplaced.get(&vmid) {
                    Some(why) => stuck(&mut progress, &why.to_string(), clock, PATIENCE),
                    None => unstick(&mut progress),
                }
                if let Some(planned) = moves.get(&vmid).filter(|_| self.has_slot(name)) {
                    let target = self.target(planned, &progress.failed);
                    self.launch(vmid, &mut progress, Purpose::Drain, name, target);
                }
            }
            node.guests.insert(vmid, progress);
        }
        self.list_absent(name, node, old);
        self.stop(name, node, to_stop);
    }

    /// The planned target; after a failure there, another one if there is any.
    fn target<'p>(&mut self, planned: &'p Move, failed: &[String]) -> &'p str {
        let mut untried =
            planned.explanation.candidates().filter(|node| !failed.iter().any(|tried| tried == node));
        untried
            .find(|node| *node == planned.to || self.obstacle(planned.vmid, node).is_none())
            .unwrap_or(&planned.to)
    }

    /// Lists the guests that have left a node in maintenance, and those that are on their way to it.
    fn list_absent(&self, name: &str, node: &mut Node, mut old: BTreeMap<u32, Progress>) {
        let ha = self.ha_guests_away(name).into_iter().map(|(vmid, guest)| (vmid, guest.node));
        for (vmid, at) in node.away.iter().map(|(vmid, at)| (*vmid, at.as_str())).chain(ha) {
            let known =
                old.remove(&vmid).filter(|progress| progress.state == State::Moved && progress.target == at);
            node.guests.entry(vmid).or_insert_with(|| known.unwrap_or_else(|| moved(at)));
        }
        for (vmid, at) in node.away.iter().filter(|(vmid, _)| node.restart.contains(vmid)) {
            let cause = format!("it has moved to '{at}', but has not started there; see 'pvecm log'");
            node.guests.insert(*vmid, Progress { state: State::Blocked, cause, ..Progress::default() });
        }
        for (vmid, operation) in &self.file.operations {
            if operation.to == name || (operation.from == name && old.contains_key(vmid)) {
                let progress =
                    node.guests.entry(*vmid).or_insert_with(|| old.remove(vmid).unwrap_or_default());
                show(progress, operation);
            }
        }
        for (vmid, progress) in old {
            let is_there = self.view.guest(vmid).is_some_and(|guest| guest.node == progress.target);
            node.guests.extend((progress.state == State::Moved && is_there).then_some((vmid, progress)));
        }
    }

    /// Shuts guests down, but only once all others have left.
    fn stop(&mut self, name: &str, node: &mut Node, guests: Vec<(u32, Guest<'_>, Progress)>) {
        let others =
            || node.guests.values().map(|progress| progress.state).filter(|state| *state != State::Stopping);
        let (is_pending, is_blocked) =
            (others().any(State::is_pending), others().any(|state| state == State::Blocked));
        for (vmid, guest, mut progress) in guests {
            if is_pending || is_blocked {
                let patience = if is_pending { u64::MAX } else { 0 };
                stuck(
                    &mut progress,
                    "it is shut down when the other guests have left",
                    self.view.clock,
                    patience,
                );
            } else if is_ready(&mut progress, &guest, self) {
                unstick(&mut progress);
                if self.has_slot(name) {
                    self.launch(vmid, &mut progress, Purpose::Stop, name, name);
                    node.restart.extend((progress.state == State::Stopping).then_some(vmid));
                }
            }
            node.guests.insert(vmid, progress);
        }
    }

    /// What keeps a guest from returning. If its temporary node has shut it down, that node starts it first.
    fn return_obstacle(&mut self, vmid: u32, from: &str, home: &str) -> Option<String> {
        if self.file.nodes.get(from).is_some_and(|node| node.restart.contains(&vmid)) {
            return Some(format!("it is shut down for the maintenance of node '{from}'"));
        }
        self.obstacle(vmid, home)
    }

    fn bring_back(&mut self, name: &str, node: &mut Node) {
        let clock = self.view.clock;
        let mut old = std::mem::take(&mut node.guests);
        old.retain(|_, progress| progress.state != State::Moved);
        // The guests that were shut down come first: they are out of service, and need the room that they had.
        let starts = node.restart.iter().filter(|vmid| !node.away.contains_key(vmid));
        for vmid in starts.chain(node.away.keys()).copied().collect::<Vec<_>>() {
            let Some(guest) = self.view.guest(vmid) else { continue };
            let (mut progress, is_start) =
                (old.remove(&vmid).unwrap_or_default(), !node.away.contains_key(&vmid));
            if is_start {
                self.planner().activate(vmid);
            }
            match self.file.operations.get(&vmid) {
                Some(operation) if operation.to == name => show(&mut progress, operation),
                Some(_) => unstick(&mut progress),
                None if is_start && guest.is_up() => {
                    stuck(&mut progress, "its shutdown may still be in progress", clock, u64::MAX)
                }
                None if !is_ready(&mut progress, &guest, self) => {}
                None => {
                    let obstacle = if is_start { None } else { self.return_obstacle(vmid, guest.node, name) };
                    if let Some(obstacle) = obstacle {
                        stuck(&mut progress, &obstacle, clock, PATIENCE);
                    } else {
                        unstick(&mut progress);
                        let (purpose, from) =
                            if is_start { (Purpose::Start, name) } else { (Purpose::Return, guest.node) };
                        if self.has_slot(name) {
                            self.launch(vmid, &mut progress, purpose, from, name);
                            // If the migration leaves it stopped, it is started.
                            node.restart.extend(
                                (progress.state == State::Moving && guest.is_running).then_some(vmid),
                            );
                        }
                    }
                }
            }
            node.guests.insert(vmid, progress);
        }
        let ha = self.ha_guests_away(name);
        let is_manager_busy = ha.iter().any(|(_, guest)| guest.ha_target().is_some());
        for (vmid, guest) in ha {
            node.guests.entry(vmid).or_insert_with(|| {
                let mut progress = old.remove(&vmid).unwrap_or_default();
                follow_manager(&mut progress, &guest, is_manager_busy, clock);
                name.clone_into(&mut progress.target);
                progress
            });
        }
        // A guest that is still leaving returns when it has arrived.
        for (vmid, mut progress) in old {
            if let Some(operation) =
                self.file.operations.get(&vmid).filter(|operation| operation.from == name)
            {
                show(&mut progress, operation);
                node.guests.insert(vmid, progress);
            }
        }
    }

    /// Derives a node's phase, and stores it.
    fn finish(&mut self, name: String, mut node: Node) {
        if !node.enabled && node.guests.is_empty() {
            self.file.nodes.remove(&name);
            return;
        }
        for (vmid, operation) in &self.file.operations {
            let is_interrupted = !self.view.members.contains(&operation.from);
            if let Some(progress) =
                node.guests.get_mut(vmid).filter(|progress| is_interrupted && progress.state.is_pending())
            {
                stuck(progress, &format!("node '{}' went offline", operation.from), self.view.clock, 0);
            }
        }
        let states = || node.guests.values().map(|progress| progress.state);
        let phase = match (states().any(State::is_pending), node.enabled) {
            (true, true) => Phase::Draining,
            (true, false) => Phase::Returning,
            (false, _) if states().any(|state| state == State::Blocked) => Phase::Blocked,
            (false, _) => Phase::Drained,
        };
        if std::mem::replace(&mut node.phase, phase) != phase {
            self.log.push(format!("node '{name}': {}", phase.word()));
        }
        let explained = node.guests.values_mut().filter(|progress| !progress.cause.is_empty());
        explained.skip(CAUSES_MAX).for_each(|progress| progress.cause.clear());
        self.file.nodes.insert(name, node);
    }
}
