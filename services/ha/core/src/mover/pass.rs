//! The working state of a round or request, and the outcome of operations.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use placement_core::{Cluster, Mode, NodeState, Outcome, Planner};
use quorate_formats::ha::maintenance::{Maintenance, Operation, PATH, Progress, Purpose, State};
use quorate_types::Vmid;

use super::{CallState, View, rebalance::COOLDOWN};
use crate::{Edit, Moment, Sid, resources::RequestedState, status::Service};

/// After a call has failed, the files get this long to show that it had an effect nevertheless.
const FAILURE_WAIT: Duration = Duration::from_secs(2);
/// The same after a call has succeeded, or if it is unknown whether it was made.
const EFFECT_WAIT: Duration = Duration::from_secs(10);
/// Characters of a cause that are stored.
const CAUSE_MAX: usize = 400;

/// A guest as the files show it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Guest<'a> {
    pub(super) node: &'a str,
    pub(super) is_running: bool,
    pub(super) lock: Option<&'a str>,
    pub(super) is_migrating: bool,
    /// Its requested state, if HA manages it.
    pub(super) wanted: Option<RequestedState>,
    /// The manager's record, if HA manages it.
    pub(super) service: Option<&'a Service>,
}

impl<'a> Guest<'a> {
    pub(super) fn is_ha(&self) -> bool {
        self.wanted.is_some()
    }

    /// Whether it runs, and HA is not about to stop it.
    pub(super) fn is_up(&self) -> bool {
        self.is_running && self.wanted.is_none_or(|wanted| wanted == RequestedState::Started)
    }

    /// Whether it runs, or HA is about to start it, as after a crash of its node.
    pub(super) fn is_active(&self) -> bool {
        let has_failed = self.service.is_some_and(|service| service.state == crate::status::State::Error);
        self.is_running || (self.wanted == Some(RequestedState::Started) && !has_failed)
    }

    /// The node to which the HA manager is moving it.
    pub(super) fn ha_target(&self) -> Option<&'a str> {
        self.service?.target.as_deref().filter(|target| *target != self.node)
    }
}

impl<'a> View<'a> {
    /// The cluster as the planner sees it. The cost is linear in the number of guests.
    #[must_use]
    pub fn model(&self) -> Cluster {
        self.inputs.model(self.files, self.nodes, self.members)
    }

    pub(super) fn guest(&self, vmid: u32) -> Option<Guest<'a>> {
        let (stored, sid) = (self.inputs.inventory.guest(vmid)?, Sid::from(Vmid::try_from(vmid).ok()?));
        let wanted = self.files.resources().get(&sid).map(|resource| resource.wanted);
        let wanted = wanted.filter(|wanted| *wanted != RequestedState::Ignored);
        let service = wanted.and(self.files.manager().service_status.get(&sid));
        let is_migrating = stored.migrating_to.is_some() || stored.lock == Some("migrate");
        Some(Guest {
            node: stored.node,
            is_migrating,
            is_running: stored.is_running,
            lock: stored.lock,
            wanted,
            service,
        })
    }

    /// Once an operation has ended: whether it had its effect, and its error. What counts is where the guest is: a call may fail
    /// although its migration continues.
    pub(super) fn outcome(
        &self,
        now: Moment,
        guest: &Guest<'_>,
        operation: &Operation,
        call: &CallState,
    ) -> Option<(bool, Option<String>)> {
        let is_done = match operation.purpose {
            Purpose::Stop => !guest.is_running,
            Purpose::Start => guest.is_up(),
            Purpose::Drain | Purpose::Return | Purpose::Rebalance => guest.node != operation.from,
        };
        let has_waited = |since: Moment, wait| now.saturating_sub(since) >= wait;
        let error = match call {
            _ if is_done && !self.members.contains(&operation.from) => None,
            CallState::Running | CallState::Ended(None, _) => return None,
            CallState::Ended(_, result) if is_done => result.clone().err(),
            CallState::Inherited(_) if is_done => None,
            _ if guest.is_migrating || guest.ha_target().is_some() => return None,
            CallState::Ended(Some(at), Err(error)) if has_waited(*at, FAILURE_WAIT) => Some(error.clone()),
            CallState::Ended(Some(at), Ok(())) if has_waited(*at, EFFECT_WAIT) => {
                Some("the call succeeded, but had no lasting effect".to_owned())
            }
            CallState::Inherited(since) if has_waited(*since, EFFECT_WAIT) => None,
            CallState::Ended(..) | CallState::Inherited(_) => return None,
        };
        Some((is_done, error))
    }

    /// The guests of a node.
    pub(super) fn guests_on(&self, node: &str) -> Vec<(u32, Guest<'a>)> {
        let stored = self.inputs.inventory.guests().filter(|guest| guest.node == node);
        stored.filter_map(|guest| Some((guest.vmid, self.guest(guest.vmid)?))).collect()
    }
}

/// The working state of a round or request.
pub(super) struct Pass<'a> {
    pub(super) view: View<'a>,
    /// The next content of the file.
    pub(super) file: Maintenance,
    /// Whether operations may be added. Only the node that will call them does that.
    pub(super) may_launch: bool,
    /// The guests for which a call of this node is still running.
    pub(super) busy: BTreeSet<u32>,
    /// The operations that were added.
    pub(super) launched: BTreeMap<u32, Operation>,
    pub(super) log: Vec<String>,
    /// The node to which the HA manager is not to bring its guests back.
    pub(super) abandoned: Option<String>,
    model: &'a OnceCell<Cluster>,
    planner: Option<Planner<'a>>,
}

impl<'a> Pass<'a> {
    pub(super) fn new(view: View<'a>, model: &'a OnceCell<Cluster>, file: Maintenance) -> Self {
        let (busy, launched, log) = Default::default();
        Self { view, file, may_launch: false, busy, launched, log, abandoned: None, model, planner: None }
    }

    /// The model, which is built on first use.
    pub(super) fn model(&self) -> &'a Cluster {
        self.model.get_or_init(|| self.view.model())
    }

    /// The planner. It takes the nodes in maintenance from [`Self::file`] when it is first used.
    pub(super) fn planner(&mut self) -> &mut Planner<'a> {
        let (model, file) = (self.model(), &self.file);
        self.planner.get_or_insert_with(|| {
            let mut planner = Planner::new(model);
            for (name, node) in model.nodes.iter().filter(|(_, node)| node.state != NodeState::Offline) {
                if file.nodes.get(name).is_some_and(|node| node.enabled) {
                    planner.set_state(name, NodeState::Maintenance);
                } else if node.state == NodeState::Maintenance {
                    planner.set_state(name, NodeState::Available);
                }
            }
            planner
        })
    }

    /// What keeps a guest from moving to a node.
    pub(super) fn obstacle(&mut self, vmid: u32, node: &str) -> Option<String> {
        let obstacles = self.planner().check(vmid, node, Mode::Run);
        (!obstacles.is_empty())
            .then(|| format!("node '{node}' cannot take it: {}", Outcome::Rejected(obstacles)))
    }

    /// Adds an operation, unless that has to wait.
    pub(super) fn launch(
        &mut self,
        vmid: u32,
        progress: &mut Progress,
        purpose: Purpose,
        from: &str,
        to: &str,
    ) {
        if !self.may_launch || self.busy.contains(&vmid) {
            return;
        }
        if from != to {
            self.planner().reserve(vmid, to);
        }
        let operation = Operation { purpose, from: from.to_owned(), to: to.to_owned() };
        show(progress, &operation);
        self.launched.insert(vmid, operation.clone());
        self.file.operations.insert(vmid, operation);
    }

    /// Removes the operations that have ended, and records their failures.
    pub(super) fn settle(&mut self, now: Moment, calls: &BTreeMap<u32, CallState>) {
        for (vmid, operation) in self.file.operations.clone() {
            let (Some(guest), Some(call)) = (self.view.guest(vmid), calls.get(&vmid)) else {
                self.file.operations.remove(&vmid);
                continue;
            };
            if let Some((is_done, error)) = self.view.outcome(now, &guest, &operation, call) {
                self.end(vmid, &operation, is_done, error);
            }
        }
    }

    fn end(&mut self, vmid: u32, operation: &Operation, is_done: bool, error: Option<String>) {
        let (Operation { purpose, from, to }, clock) = (operation, self.view.clock);
        let error = error.map(|error| error.split_whitespace().collect::<Vec<_>>().join(" "));
        self.file.operations.remove(&vmid);
        if from != to || (*purpose == Purpose::Stop && !is_done) {
            self.file.moved_at.insert(vmid, clock);
        } else {
            self.file.moved_at.remove(&vmid);
        }
        if let Some(error) = &error {
            let what = match purpose {
                Purpose::Stop => "shutdown".to_owned(),
                Purpose::Start => "start".to_owned(),
                Purpose::Drain | Purpose::Return | Purpose::Rebalance => format!("migration to '{to}'"),
            };
            self.log.push(format!(
                "guest {vmid}: {what} {}: {error}",
                if is_done { "reported" } else { "failed" }
            ));
        }
        let is_down = self.view.guest(vmid).is_some_and(|guest| !guest.is_active());
        if *purpose == Purpose::Drain && is_done && is_down && error.is_some() {
            let home = self.home(vmid, from);
            self.file.nodes.get_mut(&home).into_iter().for_each(|node| _ = node.restart.insert(vmid));
        }
        let progress = match purpose {
            Purpose::Rebalance => {
                let mut guests = self.file.rebalancing.iter_mut().flat_map(|run| &mut run.guests);
                guests.find(|(other, _)| *other == vmid).map(|(_, progress)| progress)
            }
            Purpose::Drain | Purpose::Stop => {
                self.file.nodes.get_mut(from).and_then(|node| node.guests.get_mut(&vmid))
            }
            Purpose::Return | Purpose::Start => {
                self.file.nodes.get_mut(to).and_then(|node| node.guests.get_mut(&vmid))
            }
        };
        let Some(progress) = progress else { return };
        if error.is_some() && !is_done {
            progress.failed.push(to.clone());
            progress.failed_at = Some(clock);
        }
        if error.is_some() || is_done {
            set_cause(progress, &error.unwrap_or_default());
        }
    }

    /// The node to which a guest that leaves `from` returns. One that was only visiting keeps its first home.
    pub(super) fn home(&self, vmid: u32, from: &str) -> String {
        let home = self.file.nodes.iter().find(|(_, node)| node.away.get(&vmid).is_some_and(|at| at == from));
        home.map_or(from, |(home, _)| home).to_owned()
    }

    /// The transaction that stores the result.
    pub(super) fn into_edits(mut self) -> Vec<Edit> {
        let clock = self.view.clock;
        self.file.moved_at.retain(|_, at| clock.abs_diff(*at) < COOLDOWN);
        let expected = self.view.files.version(PATH);
        let mut edits = vec![Edit::Put { path: PATH.to_owned(), text: self.file.print(), expected }];
        edits.extend(self.legacy_edits());
        edits
    }
}

/// Shows an operation in a guest's status.
pub(super) fn show(progress: &mut Progress, operation: &Operation) {
    progress.stuck_since = None;
    progress.state = match operation.purpose {
        Purpose::Stop => State::Stopping,
        Purpose::Start => State::Starting,
        Purpose::Drain | Purpose::Return | Purpose::Rebalance => {
            progress.target.clone_from(&operation.to);
            State::Moving
        }
    };
}

/// Replaces a guest's cause, unless only numbers differ: a changing measurement must not rewrite the file.
pub(super) fn set_cause(progress: &mut Progress, cause: &str) {
    let cause: String = cause.chars().take(CAUSE_MAX).collect();
    let words = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
    if progress.stuck_since.is_none() || words(&cause) != words(&progress.cause) {
        progress.cause = cause;
    }
}

/// Records why a guest cannot move. It counts as blocked once that has lasted for `timeout` seconds.
pub(super) fn stuck(progress: &mut Progress, cause: &str, clock: u64, timeout: u64) {
    set_cause(progress, cause);
    let since = *progress.stuck_since.get_or_insert(clock);
    progress.state = if clock.abs_diff(since) >= timeout { State::Blocked } else { State::Waiting };
}

/// Notes that nothing keeps a guest from moving.
pub(super) fn unstick(progress: &mut Progress) {
    if progress.stuck_since.take().is_some() {
        progress.cause.clear();
    }
    progress.state = State::Waiting;
}
