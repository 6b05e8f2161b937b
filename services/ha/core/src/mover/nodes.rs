//! The next step for each guest of a node that is in maintenance, or whose maintenance has ended.
//!
//! This module tracks each node's guests and phase, and has the rules for retries. `drain` and `bring_back` launch the operations.

mod bring_back;
mod drain;

use quorate_formats::ha::maintenance::{Node, Phase, Progress, Purpose, State};

use super::pass::{Guest, Pass, stuck, unstick};
use crate::status;

/// Concurrent operations for one node, unless `max_workers` is set.
const DEFAULT_PARALLEL: usize = 2;
/// Attempts for one guest, until the request is repeated.
pub(super) const ATTEMPTS: usize = 4;
/// Seconds before the first retry; the delay then doubles.
const RETRY_DELAY: u64 = 5;
/// Seconds after which a guest without a target is blocked. A node that has just booted needs a moment to report its storages.
pub(super) const BLOCKED_TIMEOUT: u64 = 30;
/// The same for a locked guest, and for one that the HA manager does not move and reports no reason for.
const LONG_BLOCKED_TIMEOUT: u64 = 600;
/// The same for an HA guest whose move has failed: long enough for one retry by the manager.
const HA_RETRY_TIMEOUT: u64 = 90;
/// Seconds for which a shutdown whose call has failed may still take effect.
const SHUTDOWN_WAIT: u64 = 200;
/// Guests of a node whose cause is stored, which bounds the file's size.
const CAUSES_MAX: usize = 50;

/// Begins the cause of a locked guest.
const LOCKED: &str = "it is locked";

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
        stuck(progress, &format!("its node '{}' is offline", guest.node), clock, BLOCKED_TIMEOUT);
    } else if let Some(lock) = guest.lock {
        stuck(progress, &format!("{LOCKED} ({lock})"), clock, LONG_BLOCKED_TIMEOUT);
    } else {
        return true;
    }
    false
}

/// Derives an HA guest's progress from the manager's status. `is_manager_busy`: it is moving other guests.
fn follow_manager(progress: &mut Progress, guest: &Guest<'_>, is_manager_busy: bool, clock: u64) {
    let reason = guest.service.map_or("", |service| &service.reason);
    if let Some(target) = guest.ha_target() {
        // The manager retries without limit, so another attempt does not count as progress.
        if progress.state != State::Blocked {
            progress.state = State::Moving;
        }
        target.clone_into(&mut progress.target);
    } else if let Some(lock) = guest.lock {
        stuck(progress, &format!("{LOCKED} ({lock})"), clock, LONG_BLOCKED_TIMEOUT);
    } else if !reason.is_empty() {
        // The manager's next attempt gets its full time.
        if progress.cause.starts_with(LOCKED) {
            unstick(progress);
        }
        stuck(progress, reason, clock, HA_RETRY_TIMEOUT);
    } else if is_manager_busy {
        unstick(progress);
    } else {
        stuck(progress, "", clock, LONG_BLOCKED_TIMEOUT);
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

    /// Updates all nodes. Returns come first, so that a guest that can return is not placed elsewhere.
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

    /// The nodes in the order in which they reserve capacity.
    pub(super) fn by_priority(&self) -> Vec<String> {
        let mut names: Vec<String> = self.file.nodes.keys().cloned().collect();
        names.sort_by_key(|name| self.file.nodes.get(name).map(|node| (node.enabled, node.since)));
        names
    }

    /// Records the guests that have reached the target of their last attempt, even if that attempt was recorded as failed.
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

    /// Stops tracking the guests that have returned, or were moved, started or destroyed externally.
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
        own.count()
            < self.view.inputs.inventory.datacenter().parallel_migrations().unwrap_or(DEFAULT_PARALLEL)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{resources::RequestedState, status::Service};

    #[test]
    fn an_ha_guest_waits_for_its_backup_and_then_for_the_managers_retry() {
        let service = Service { reason: "migration to 'n2' failed".to_owned(), ..Service::default() };
        let mut progress = Progress::default();
        for (clock, lock, expected) in [
            (0, Some("backup"), State::Waiting),
            (LONG_BLOCKED_TIMEOUT - 1, Some("backup"), State::Waiting),
            (LONG_BLOCKED_TIMEOUT, None, State::Waiting),
            (LONG_BLOCKED_TIMEOUT + HA_RETRY_TIMEOUT, None, State::Blocked),
        ] {
            let (wanted, service) = (Some(RequestedState::Started), Some(&service));
            let guest = Guest { node: "n1", is_running: true, lock, is_migrating: false, wanted, service };
            follow_manager(&mut progress, &guest, false, clock);
            assert_eq!(progress.state, expected, "after {clock} s");
        }
    }
}
