//! Rebalancing: a queue of migrations that run one at a time, filled on request or continuously.

use std::{cell::OnceCell, collections::BTreeSet, time::Duration};

use placement_core::{Move, Rebalancing as Proposal, RebalancingOptions, Request};
use quorate_formats::ha::maintenance::{Phase, Progress, Purpose, Rebalancing, State};

use super::{
    Rejection, View,
    nodes::BLOCKED_TIMEOUT,
    pass::{Pass, show, stuck, unstick},
    request::begin,
};
use crate::{Edit, Moment};

/// Seconds for which continuous rebalancing leaves a guest alone after the mover has moved it, or has tried to.
pub(super) const COOLDOWN: u64 = 1800;
/// Seconds after any move before it measures again, so that the measurements reflect that move.
const SETTLE: u64 = 60;
/// The interval at which it measures the imbalance.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The moves that it plans ahead to judge the first one.
const LOOKAHEAD: usize = 100;
/// The imbalance at which a rebalancing on request stops.
const GOAL: f64 = 0.1;

/// Decides when continuous rebalancing moves a guest.
#[derive(Debug, Clone, Default)]
pub(super) struct Trigger {
    sampled_at: Option<Moment>,
    /// The node from which each sample since that time would have moved a guest.
    overloaded: Option<(String, Moment)>,
}

impl Trigger {
    /// Queues a move if all samples of the hold duration have called for one off the same node.
    pub(super) fn sample(&mut self, now: Moment, pass: &mut Pass<'_>) {
        let (file, clock) = (&pass.file, pass.view.clock);
        let is_calm = file.operations.is_empty()
            && file.moved_at.values().all(|at| clock.abs_diff(*at) >= SETTLE)
            && pass.check_idle().is_ok();
        let Some(settings) = pass.view.inputs.inventory.datacenter().auto_rebalance().filter(|_| is_calm)
        else {
            self.overloaded = None;
            return;
        };
        let age = self.sampled_at.map(|at| now.saturating_sub(at));
        if age.is_some_and(|age| age < SAMPLE_INTERVAL) {
            return;
        }
        self.sampled_at = Some(now);
        let cooling =
            file.moved_at.iter().filter(|(_, at)| clock.abs_diff(**at) < COOLDOWN).map(|(vmid, _)| *vmid);
        let options = RebalancingOptions {
            threshold: f64::from(settings.threshold) / 100.0,
            margin: f64::from(settings.margin) / 100.0,
            moves_max: LOOKAHEAD,
            // Only the first move is made, so it should be the best one.
            search_steps: 0,
            includes_non_ha: settings.all_guests,
            includes_containers: false,
            includes_local_disks: false,
            fixed: cooling.chain(pass.locked()).collect(),
        };
        let is_quiet = pass.model().guests.values().all(|guest| guest.target.is_none());
        let proposal = if is_quiet { pass.planner().rebalance(&options) } else { Proposal::default() };
        // A gap in the samples, as without quorum, starts the hold duration again.
        let held = self.overloaded.take().filter(|_| age.is_some_and(|age| age < 3 * SAMPLE_INTERVAL));
        let Some(Move { vmid, from, to, explanation, .. }) = proposal.moves.first() else { return };
        let since = held.filter(|(node, _)| node == from).map_or(now, |(_, since)| since);
        self.overloaded = Some((from.clone(), since));
        if now.saturating_sub(since) >= settings.hold {
            let percent = proposal.before * 100.0;
            pass.log.push(format!(
                "the imbalance is {percent:.0}%; migrating guest {vmid} from '{from}' to '{to}'"
            ));
            pass.log.push(explanation.to_string());
            let guests = std::iter::once(*vmid).chain(pass.planner().partners(*vmid));
            pass.queue("", &guests.map(|vmid| (vmid, to.clone())).collect::<Vec<_>>());
        }
    }
}

impl Pass<'_> {
    /// Why no migration of a rebalancing may start.
    fn pause(&self) -> Option<String> {
        if self.view.files.disarm().is_some() {
            return Some("HA is disarmed".to_owned());
        }
        let offline = self.view.nodes.difference(self.view.members).next();
        let mut busy =
            self.file.nodes.iter().filter(|(_, node)| node.enabled || node.phase == Phase::Returning);
        let busy = busy.next().map(|(name, node)| {
            format!(
                "node '{name}' is {}",
                if node.enabled { "in maintenance" } else { "getting its guests back" }
            )
        });
        busy.or_else(|| offline.map(|name| format!("node '{name}' is offline")))
    }

    /// Whether a new rebalancing may begin.
    fn check_idle(&self) -> Result<(), Rejection> {
        let running = self.file.rebalancing.as_ref().filter(|run| run.is_running());
        let cause = self.pause().or_else(|| running.map(|_| "another rebalancing is running".to_owned()));
        cause.map_or(Ok(()), |cause| Err(Rejection::Unavailable(cause)))
    }

    fn locked(&self) -> BTreeSet<u32> {
        let guests = self.view.inputs.inventory.guests();
        guests.filter(|guest| guest.lock.is_some()).map(|guest| guest.vmid).collect()
    }

    /// The guests that a rebalancing has failed to migrate within the [`COOLDOWN`], as entries for the next run.
    fn recent_failures(&self) -> Vec<(u32, Progress)> {
        let guests = self.file.rebalancing.iter().flat_map(|run| &run.guests);
        let recent = guests.filter_map(|(vmid, guest)| {
            let at = guest.failed_at.filter(|at| self.view.clock.abs_diff(*at) < COOLDOWN)?;
            Some((*vmid, Progress { state: State::Left, failed_at: Some(at), ..Progress::default() }))
        });
        recent.collect()
    }

    fn queue(&mut self, user: &str, moves: &[(u32, String)]) -> u64 {
        let id = self.file.rebalancing.as_ref().map_or(0, |run| run.id) + 1;
        let waiting = |(vmid, target): &(u32, String)| {
            (*vmid, Progress { target: target.clone(), ..Progress::default() })
        };
        // The new run replaces the last one, so it carries the recent failures along, in the state `Left`.
        let failures = self.recent_failures().into_iter();
        let carried = failures.filter(|(vmid, _)| moves.iter().all(|(other, _)| other != vmid));
        let guests = moves.iter().map(waiting).chain(carried).collect();
        self.file.rebalancing =
            Some(Rebalancing { id, user: user.to_owned(), since: self.view.clock, guests });
        id
    }

    /// Advances the queue. A migration that fails or stays impossible ends it, since later ones may depend on it.
    pub(super) fn update_rebalancing(&mut self) {
        let Some(mut run) = self.file.rebalancing.take() else { return };
        let mut has_failed = false;
        for (vmid, progress) in run.guests.iter_mut().filter(|(_, progress)| progress.state.is_pending()) {
            if has_failed {
                (progress.state, progress.cause) =
                    (State::Blocked, "not attempted after an earlier failure".to_owned());
                continue;
            }
            self.advance(*vmid, progress);
            has_failed = progress.state == State::Blocked;
            if progress.state.is_pending() {
                break;
            }
            self.file.moved_at.insert(*vmid, self.view.clock);
        }
        self.file.rebalancing = Some(run);
    }

    fn advance(&mut self, vmid: u32, progress: &mut Progress) {
        let (clock, target) = (self.view.clock, progress.target.clone());
        let Some(guest) = self.view.guest(vmid) else {
            return stuck(progress, "it no longer exists", clock, 0);
        };
        if let Some(operation) =
            self.file.operations.get(&vmid).filter(|operation| operation.purpose == Purpose::Rebalance)
        {
            show(progress, operation);
            if !self.view.members.contains(&operation.from) {
                stuck(progress, &format!("node '{}' went offline", operation.from), clock, 0);
            }
        } else if guest.node == target {
            progress.state = State::Moved;
        } else if !progress.failed.is_empty() {
            progress.state = State::Blocked;
        } else if guest.ha_target() == Some(&*target) {
            // It follows a guest that a rule keeps it with.
            progress.state = State::Moving;
        } else if let Some(cause) = self.pause() {
            stuck(progress, &cause, clock, 0);
        } else if !guest.is_up() {
            stuck(progress, "it no longer runs", clock, 0);
        } else if guest.lock.is_some()
            || guest.ha_target().is_some()
            || self.file.operations.contains_key(&vmid)
        {
            stuck(progress, "it is locked or being moved", clock, BLOCKED_TIMEOUT);
        } else if let Some(obstacle) = self.obstacle(vmid, &target) {
            stuck(progress, &obstacle, clock, BLOCKED_TIMEOUT);
        } else {
            unstick(progress);
            self.launch(vmid, progress, Purpose::Rebalance, guest.node, &target);
        }
    }
}

/// The migrations of a run, without the entries that only record the failures of earlier runs.
#[must_use]
pub fn migrations_of(run: &Rebalancing) -> Vec<(u32, Progress)> {
    run.guests.iter().filter(|(_, guest)| guest.state != State::Left).cloned().collect()
}

/// Proposes at most `moves_max` migrations.
///
/// # Errors
/// The mover's file is unreadable.
pub fn propose_rebalancing(
    view: &View<'_>,
    containers: bool,
    moves_max: usize,
) -> Result<Proposal, Rejection> {
    let model = OnceCell::new();
    let mut pass = begin(view, &model, "")?;
    // Otherwise a guest that cannot migrate would end every attempt.
    let fixed = pass.recent_failures().into_iter().map(|(vmid, _)| vmid).chain(pass.locked()).collect();
    let options = RebalancingOptions {
        threshold: GOAL,
        moves_max,
        includes_containers: containers,
        fixed,
        ..RebalancingOptions::default()
    };
    Ok(pass.planner().rebalance(&options))
}

/// Checks that these guests can go to these targets, in this order.
///
/// # Errors
/// [`Rejection::Infeasible`] names the first that cannot.
pub fn check_rebalancing(
    view: &View<'_>,
    containers: bool,
    moves: &[(u32, String)],
) -> Result<Proposal, Rejection> {
    let model = OnceCell::new();
    let mut pass = begin(view, &model, "")?;
    let (mut proposal, mut seen) =
        (Proposal { before: pass.planner().imbalance(), ..Proposal::default() }, BTreeSet::new());
    for (vmid, to) in moves {
        let reject = |cause: &str| {
            Rejection::Infeasible(format!("cannot migrate guest {vmid}: {cause}; ask for a new proposal"))
        };
        let guest = pass
            .model()
            .guests
            .get(vmid)
            .filter(|guest| guest.is_active)
            .ok_or_else(|| reject("it does not run"))?;
        if !seen.insert(*vmid) || guest.node == *to {
            return Err(reject("it is listed twice, or is already on its target"));
        }
        if guest.needs.is_container && !containers {
            return Err(reject("it is a container, which the request does not allow to restart"));
        }
        if let Some(obstacle) = pass.obstacle(*vmid, to) {
            return Err(reject(&obstacle));
        }
        let excluded: Vec<String> = view.nodes.iter().filter(|node| *node != to).cloned().collect();
        let planner = pass.planner();
        let explanation =
            planner.explain(&Request { vmid: *vmid, excluded: &excluded, ..Request::default() });
        proposal.moves.push(Move {
            vmid: *vmid,
            from: guest.node.clone(),
            to: to.clone(),
            explanation,
            is_one_way: false,
        });
        std::iter::once(*vmid)
            .chain(planner.partners(*vmid))
            .for_each(|vmid| planner.set_guest(vmid, to, None, true));
    }
    proposal.after = pass.planner().imbalance();
    Ok(proposal)
}

/// Queues migrations. Returns the transaction and the rebalancing's ID; none and 0 if there are no migrations.
///
/// # Errors
/// [`Rejection::Unavailable`], or the mover's file is unreadable.
pub fn apply_rebalancing(
    view: &View<'_>,
    moves: &[Move],
    user: &str,
    via: &str,
) -> Result<(Vec<Edit>, u64), Rejection> {
    let model = OnceCell::new();
    let mut pass = begin(view, &model, via)?;
    pass.check_idle()?;
    if moves.is_empty() {
        return Ok((Vec::new(), 0));
    }
    let id =
        pass.queue(user, &moves.iter().map(|planned| (planned.vmid, planned.to.clone())).collect::<Vec<_>>());
    Ok((pass.into_edits(), id))
}

/// Drops the migrations that have not started. Returns the transaction and their number.
///
/// # Errors
/// The mover's file is unreadable.
pub fn cancel_rebalancing(view: &View<'_>, via: &str) -> Result<(Vec<Edit>, u32), Rejection> {
    let model = OnceCell::new();
    let (mut pass, mut dropped) = (begin(view, &model, via)?, 0);
    let guests = pass.file.rebalancing.iter_mut().flat_map(|run| &mut run.guests);
    for (_, progress) in guests.filter(|(_, progress)| progress.state == State::Waiting) {
        (progress.state, progress.cause) = (State::Blocked, "cancelled".to_owned());
        dropped += 1;
    }
    Ok((if dropped > 0 { pass.into_edits() } else { Vec::new() }, dropped))
}
