//! Drains a node in maintenance: migrates its guests, and then shuts down those selected for that.

use std::collections::BTreeMap;

use placement_core::{Mode, Move, Plan};
use quorate_formats::ha::maintenance::{Node, Progress, Purpose, State};

use super::{BLOCKED_TIMEOUT, follow_manager, is_ready, moved};
use crate::mover::pass::{Guest, Pass, show, stuck, unstick};

/// Seconds for which a stopped guest keeps its failures: a failed migration restarts a container.
const RESTART_WAIT: u64 = 15;

impl Pass<'_> {
    /// The guests that have yet to start leaving a node in maintenance.
    pub(in crate::mover) fn waiting_guests(&self, name: &str, node: &Node) -> Vec<u32> {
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
    pub(in crate::mover) fn place(&mut self, vmids: &[u32]) -> Plan {
        if vmids.is_empty() {
            return Plan::default();
        }
        let planner = self.planner();
        let plan = planner.place(vmids, Mode::Run, &[]);
        plan.moves.iter().for_each(|planned| planner.reserve(planned.vmid, &planned.to));
        plan
    }

    pub(super) fn drain(&mut self, name: &str, node: &mut Node) {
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
                let cause = "maintenance was enabled through the HA manager, which moves only HA guests";
                progress = only(State::Left, cause);
            } else if node.shut_down.contains(&vmid) || node.restart.contains(&vmid) {
                to_stop.push((vmid, guest, progress));
                continue;
            } else if guest.is_ha() {
                match unplaced.get(&vmid) {
                    Some(why) => stuck(&mut progress, &why.to_string(), clock, BLOCKED_TIMEOUT),
                    None => follow_manager(&mut progress, &guest, is_manager_busy, clock),
                }
            } else if is_ready(&mut progress, &guest, self) {
                match unplaced.get(&vmid) {
                    Some(why) => stuck(&mut progress, &why.to_string(), clock, BLOCKED_TIMEOUT),
                    None => unstick(&mut progress),
                }
                if let Some(planned) = moves.get(&vmid).filter(|_| self.has_slot(name)) {
                    let target = self.target(planned, &progress.failed);
                    self.launch(vmid, &mut progress, Purpose::Drain, name, target);
                    if target == planned.to && self.launched.contains_key(&vmid) {
                        self.log.push(planned.explanation.to_string());
                    }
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
                let timeout = if is_pending { u64::MAX } else { 0 };
                stuck(
                    &mut progress,
                    "it is shut down when the other guests have left",
                    self.view.clock,
                    timeout,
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
}
