//! Enabling and disabling maintenance. A request returns one transaction, which already contains the node's new status.

use std::{cell::OnceCell, collections::BTreeSet};

use placement_core::{Cluster, Explanation, NodeState, Plan};
use quorate_formats::ha::{
    Disarm,
    maintenance::{Maintenance, PATH, State},
};
use quorate_state::Newer;

use super::{
    View,
    nodes::ATTEMPTS,
    pass::{Pass, set_cause},
};
use crate::{Edit, Files, manager::MIGRATION_TO, status::MANAGER};

/// Guests that a rejection explains.
const EXPLAINED_MAX: usize = 5;

/// Why a request is rejected. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// A file is from a newer release.
    #[error(transparent)]
    Newer(Newer),
    /// The file is damaged.
    #[error("{PATH} is damaged: {0}; restore it from its history, or delete it")]
    Damaged(String),
    /// There is no such node.
    #[error("node '{0}' is not in this cluster; 'pvecm nodes' lists the nodes")]
    UnknownNode(String),
    /// A guest has no place.
    #[error("{0}")]
    Infeasible(String),
    /// The state of the cluster rules out a rebalancing.
    #[error("cannot rebalance now: {0}")]
    Unavailable(String),
}

/// What happens to running guests that fit on no other node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unplaced {
    /// The request is rejected.
    Reject,
    /// They keep running.
    Leave,
    /// They are shut down, and started afterwards.
    ShutDown,
    /// They block the drain until there is room.
    Unchecked,
}

/// A request to enable maintenance.
#[derive(Debug, Clone, Copy)]
pub struct Enable<'a> {
    /// The node.
    pub node: &'a str,
    /// Who asks.
    pub user: &'a str,
    /// The node that serves the request, and so becomes the driver; empty leaves that to any node.
    pub via: &'a str,
    /// What happens to guests that fit nowhere.
    pub unplaced: Unplaced,
    /// Guests that cannot migrate, for causes that the planner does not know. They are left or shut down if `unplaced` says so.
    pub immovable: &'a [u32],
}

/// An accepted request to enable maintenance.
#[derive(Debug, Clone)]
pub struct Enabled {
    /// The transaction.
    pub edits: Vec<Edit>,
    /// Where the running guests are expected to go.
    pub plan: Plan,
    /// The node is in maintenance already.
    pub was_enabled: bool,
    /// The stopped guests, which stay.
    pub stopped: Vec<u32>,
}

/// Reads the mover's file.
///
/// # Errors
/// It is damaged, or it or the manager's file is from a newer release.
pub fn read(files: &Files) -> Result<Maintenance, Rejection> {
    if let Some(newer) = files.newer().find(|newer| newer.file == MANAGER) {
        return Err(Rejection::Newer(newer.clone()));
    }
    parse(files.text(PATH))
}

/// Parses the text of the mover's file.
///
/// # Errors
/// It is damaged or from a newer release.
pub fn parse(text: &str) -> Result<Maintenance, Rejection> {
    Maintenance::parse(text).map_err(|error| match error {
        quorate_state::Error::Newer(newer) => Rejection::Newer(newer),
        quorate_state::Error::Invalid(error) => Rejection::Damaged(error.to_string()),
    })
}

/// Begins a request. Its node becomes the driver if no call would be lost, since it is known to work.
pub(super) fn begin<'a>(
    view: &View<'a>,
    model: &'a OnceCell<Cluster>,
    via: &str,
) -> Result<Pass<'a>, Rejection> {
    let mut pass = Pass::new(*view, model, read(view.files)?);
    pass.adopt_legacy_requests();
    if pass.file.operations.is_empty() {
        via.clone_into(&mut pass.file.driver);
    }
    Ok(pass)
}

/// Puts a node into maintenance, or plans its drain again.
///
/// # Errors
/// See [`Rejection`].
pub fn enable(view: &View<'_>, request: &Enable<'_>) -> Result<Enabled, Rejection> {
    if view.files.disarm() == Some(Disarm::Freeze) {
        return Err(Rejection::Infeasible(format!(
            "cannot drain node '{}': {}",
            request.node,
            crate::manager::Rejection::Disarmed
        )));
    }
    let (name, model) = (request.node, OnceCell::new());
    if !view.nodes.contains(name) {
        return Err(Rejection::UnknownNode(name.to_owned()));
    }
    let mut pass = begin(view, &model, request.via)?;
    let before = pass.file.clone();
    let was_enabled = before.enabled().any(|node| node == name);
    // The policy also covers the guests whose migration has failed for good.
    let guests = before.nodes.get(name).filter(|node| node.enabled).into_iter().flat_map(|node| &node.guests);
    // A blocked HA guest has a target while the manager retries.
    let has_failed_under_ha = |vmid: u32| {
        let service = view.guest(vmid).and_then(|guest| guest.service);
        service.is_some_and(|service| service.target.is_some() || service.reason.starts_with(MIGRATION_TO))
    };
    let given_up = guests.filter(|(vmid, guest)| {
        guest.failed.len() >= ATTEMPTS || (guest.state == State::Blocked && has_failed_under_ha(**vmid))
    });
    let given_up: Vec<u32> = given_up.map(|(vmid, _)| *vmid).collect();
    let node = pass.set_mode(name, true, request.user);
    node.ha_only = false;
    // A repeated request without a policy keeps the earlier choice.
    if matches!(request.unplaced, Unplaced::Leave | Unplaced::ShutDown) {
        node.leave.clear();
        node.shut_down.retain(|vmid| node.restart.contains(vmid));
    }
    match request.unplaced {
        Unplaced::Leave => node.leave.extend(request.immovable),
        Unplaced::ShutDown => node.shut_down.extend(request.immovable),
        Unplaced::Reject | Unplaced::Unchecked => {}
    }
    let (plan, mut displaced) = Pass::new(*view, &model, pass.file.clone()).plan_drains(name);
    if !displaced.is_empty() {
        let (_, anyway) = Pass::new(*view, &model, before).plan_drains(name);
        let anyway: BTreeSet<u32> = anyway.iter().map(|why| why.vmid).collect();
        displaced.retain(|why| !anyway.contains(&why.vmid));
    }
    let unplaced = plan.unplaced.iter().map(|why| why.vmid).chain(given_up);
    let node = pass.file.nodes.entry(name.to_owned()).or_default();
    match request.unplaced {
        Unplaced::Unchecked => {}
        _ if !displaced.is_empty() => {
            let remedy = "wait until the other maintenance has ended";
            return Err(infeasible(name, "another node's drain needs it", &displaced, remedy));
        }
        Unplaced::Leave => node.leave.extend(unplaced),
        Unplaced::ShutDown => node.shut_down.extend(unplaced),
        Unplaced::Reject if plan.is_complete() => {}
        Unplaced::Reject => {
            let remedy = "make room, stop such guests, or use 'pvecm maintenance enable' with \
                          --unplaced leave or --unplaced shutdown";
            return Err(infeasible(name, "not every running guest has a place", &plan.unplaced, remedy));
        }
    }
    pass.update_nodes();
    let immovable = request
        .immovable
        .iter()
        .map(|vmid| (*vmid, "the checks of a migration reject every target".to_owned()));
    for (vmid, cause) in plan.unplaced.iter().map(|why| (why.vmid, why.to_string())).chain(immovable) {
        let progress = pass.file.nodes.get_mut(name).and_then(|node| node.guests.get_mut(&vmid));
        if let Some(progress) = progress.filter(|progress| progress.state == State::Left) {
            set_cause(progress, &cause);
        }
    }
    let stopped = view.guests_on(name).into_iter().filter(|(_, guest)| !guest.is_active());
    Ok(Enabled {
        edits: pass.into_edits(),
        plan,
        was_enabled,
        stopped: stopped.map(|(vmid, _)| vmid).collect(),
    })
}

fn infeasible(node: &str, problem: &str, guests: &[Explanation], remedy: &str) -> Rejection {
    let mut lines: Vec<String> = guests.iter().take(EXPLAINED_MAX).map(Explanation::to_string).collect();
    lines.extend(
        (guests.len() > EXPLAINED_MAX)
            .then(|| format!("{} more guests fit nowhere", guests.len() - EXPLAINED_MAX)),
    );
    Rejection::Infeasible(format!(
        "cannot drain node '{node}': {problem}. {}. Nothing was changed; {remedy}",
        lines.join(". ")
    ))
}

impl Pass<'_> {
    /// Plans all drains. Returns the plan of this node, and the guests of other nodes that have no place.
    fn plan_drains(mut self, name: &str) -> (Plan, Vec<Explanation>) {
        let (mut own, mut others) = (Plan::default(), Vec::new());
        for other in self.by_priority() {
            let Some(node) = self.file.nodes.get(&other).filter(|node| node.enabled) else { continue };
            let mut vmids = self.waiting_guests(&other, node);
            // A guest that is on its way to the node has to leave it again.
            let arriving = self
                .model()
                .guests
                .iter()
                .filter(|(_, guest)| guest.is_active && guest.target.as_ref() == Some(&other));
            for (vmid, _) in arriving {
                self.planner().set_guest(*vmid, &other, None, true);
                vmids.push(*vmid);
            }
            let mut plan = self.place(&vmids);
            if other == name {
                own = plan;
            } else if self.model().nodes.get(&other).is_some_and(|node| node.state != NodeState::Offline) {
                others.append(&mut plan.unplaced);
            }
        }
        (own, others)
    }
}

/// Ends a node's maintenance, or retries the return of its guests. Returns the transaction, which is empty if there is nothing to
/// do.
///
/// # Errors
/// See [`Rejection`].
pub fn disable(
    view: &View<'_>,
    name: &str,
    user: &str,
    via: &str,
    no_return: bool,
) -> Result<Vec<Edit>, Rejection> {
    let model = OnceCell::new();
    let mut pass = begin(view, &model, via)?;
    if !pass.file.nodes.contains_key(name) {
        return if view.nodes.contains(name) {
            Ok(Vec::new())
        } else {
            Err(Rejection::UnknownNode(name.to_owned()))
        };
    }
    let node = pass.set_mode(name, false, user);
    if no_return {
        node.away.clear();
        node.guests.clear();
        pass.abandoned = Some(name.to_owned());
    }
    pass.update_nodes();
    Ok(pass.into_edits())
}
