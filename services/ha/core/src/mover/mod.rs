//! The mover: drains nodes in maintenance, brings their guests back, evacuates nodes, and rebalances.
//!
//! Except for evacuations, its state is in `ha/maintenance.json`.
//! Each round compares that file with where the guests are, so it continues after
//! any crash. Every node runs a mover, but only the file's *driver* acts; another node takes over when the driver leaves or
//! neglects its work. An operation is committed to the file before it is called, which reserves its target. The HA manager
//! moves the HA guests of a node in maintenance; the mover only reports on them.
//!
//! | file | contents |
//! |---|---|
//! | `request.rs` | enabling and disabling maintenance |
//! | `pass.rs` | the working state of a round or request; the outcome of operations |
//! | `nodes.rs` | the next step for each guest of a node |
//! | `legacy.rs` | keeps the HA manager's set of nodes in maintenance in step |
//! | `rebalance.rs` | rebalancing, on request and continuous |
//! | `evacuation.rs` | evacuations |

mod evacuation;
mod legacy;
mod nodes;
mod pass;
mod rebalance;
mod request;

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use evacuation::{Evacuation, Failure, Step};
use quorate_formats::ha::maintenance::{Maintenance, Operation, PATH, Purpose};
pub use rebalance::{
    apply_rebalancing, cancel_rebalancing, check_rebalancing, migrations_of, propose_rebalancing,
};
pub use request::{Enable, Enabled, Rejection, Unplaced, disable, enable, parse, read};

use crate::{
    Moment,
    files::{Edit, Files},
    model::Inputs,
};
use pass::Pass;

/// The driver rewrites the file this often while operations are in progress.
const HEARTBEAT: Duration = Duration::from_secs(10);
/// Other nodes begin to check the driver's work when the file has been unchanged for this long.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval of those checks. A node takes over when two in a row find work.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The interval of the driver's rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The same while it waits for nothing.
const QUIET_INTERVAL: Duration = Duration::from_secs(3);

/// The inputs of a round or request.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// The HA files.
    pub files: &'a Files,
    /// All guests, and the facts about the nodes.
    pub inputs: &'a Inputs,
    /// The nodes of the cluster.
    pub nodes: &'a BTreeSet<String>,
    /// Those that are online.
    pub members: &'a BTreeSet<String>,
    /// Unix time. A wrong clock can only shorten a delay or cooldown, or double it.
    pub clock: u64,
}

/// What a round has decided.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Round {
    /// One transaction. Its result need not be reported: a later round reads it.
    pub edits: Vec<Edit>,
    /// Lines for the cluster log, if the transaction commits.
    pub log: Vec<String>,
    /// Calls to make in any case. Each must be answered by [`Mover::finished`].
    pub calls: Vec<Call>,
}

/// A call to the daemons of a guest's node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The guest.
    pub vmid: u32,
    /// What to do with it.
    pub action: Action,
    /// Whether it must be handed to HA.
    pub is_ha: bool,
    /// Who asked for it; empty if nobody did.
    pub user: String,
}

/// What a call does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Migrates the guest to this node.
    Migrate(String),
    /// Shuts it down.
    Shutdown,
    /// Starts it.
    Start,
}

/// What this node knows about the call for an operation.
#[derive(Debug, Clone)]
enum CallState {
    Running,
    /// It ended, and a round first saw that at this time.
    Ended(Option<Moment>, Result<(), String>),
    /// An earlier driver may have made it.
    Inherited(Moment),
}

/// The mover of one node.
#[derive(Debug, Clone)]
pub struct Mover {
    name: String,
    /// The file's version, and when it was first seen.
    seen: Option<(u64, Moment)>,
    /// Before this time, only a change of the file calls for a round.
    next_round: Moment,
    /// The last check found work that the driver has not done.
    suspects_driver: bool,
    /// The operations that rounds have added to this version of the file.
    proposed: BTreeMap<u32, Operation>,
    calls: BTreeMap<u32, CallState>,
    trigger: rebalance::Trigger,
}

impl Mover {
    /// Creates the mover of a node.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            seen: None,
            next_round: Moment::ZERO,
            suspects_driver: false,
            proposed: BTreeMap::new(),
            calls: BTreeMap::new(),
            trigger: rebalance::Trigger::default(),
        }
    }

    /// Whether a round is worth collecting its inputs. `file` is the content of [`PATH`] in `view`.
    #[must_use]
    pub fn is_due(&self, now: Moment, view: &View<'_>, file: &Maintenance) -> bool {
        let is_new = self.seen.is_none_or(|(version, _)| version != view.files.version(PATH));
        (is_new || now >= self.next_round) && !is_idle(view, file)
    }

    /// Reports the result of a call.
    pub fn finished(&mut self, vmid: u32, result: Result<(), String>) {
        self.calls.insert(vmid, CallState::Ended(None, result));
        self.next_round = Moment::ZERO;
    }

    /// Runs one round. The config store must be writable, and the view current. An unreadable file stops all work.
    pub fn round(&mut self, now: Moment, view: &View<'_>) -> Round {
        let Ok(old) = read(view.files) else { return Round::default() };
        let is_driver = old.driver == self.name;
        let calls = self.update_calls(now, view, &old);
        let version = view.files.version(PATH);
        if self.seen.is_none_or(|(seen, _)| seen != version) {
            (self.seen, self.suspects_driver) = (Some((version, now)), false);
            self.proposed.clear();
        }
        let age = now.saturating_sub(self.seen.map_or(now, |(_, since)| since));
        let is_checking = !is_driver && view.members.contains(&old.driver);
        if is_checking && age < DRIVER_TIMEOUT {
            self.next_round = now + QUIET_INTERVAL;
            return Round::default();
        }
        if is_idle(view, &old) || (is_checking && now < self.next_round) {
            return Round { calls, ..Round::default() };
        }

        let model = OnceCell::new();
        let mut pass = Pass::new(*view, &model, old.clone());
        pass.adopt_legacy_requests();
        if is_driver {
            pass.settle(now, &self.calls);
        }
        let running = self.calls.iter().filter(|(_, call)| matches!(call, CallState::Running));
        pass.busy = running.map(|(vmid, _)| *vmid).collect();
        pass.may_launch = true;
        pass.update_nodes();
        self.trigger.sample(now, &mut pass);
        pass.update_rebalancing();

        let needs_beat = !old.operations.is_empty() && (!is_driver || age >= HEARTBEAT);
        pass.file.beat += u64::from(needs_beat);
        let has_work = pass.file != old || pass.is_legacy_stale();
        let is_waiting = !pass.file.operations.is_empty()
            || pass
                .file
                .nodes
                .values()
                .flat_map(|node| node.guests.values())
                .any(|guest| guest.state.is_pending());
        let interval = if has_work || is_waiting { ROUND_INTERVAL } else { QUIET_INTERVAL };
        self.next_round = now + if is_checking { CHECK_INTERVAL } else { interval };
        let was_suspected = std::mem::replace(&mut self.suspects_driver, has_work);
        self.proposed.append(&mut pass.launched.clone());
        if !has_work || (is_checking && !was_suspected) {
            return Round { calls, ..Round::default() };
        }
        self.name.clone_into(&mut pass.file.driver);
        let log = std::mem::take(&mut pass.log);
        Round { edits: pass.into_edits(), log, calls }
    }

    /// Matches the calls with the file's operations, and returns those that are to be made now.
    fn update_calls(&mut self, now: Moment, view: &View<'_>, file: &Maintenance) -> Vec<Call> {
        let is_driver = file.driver == self.name;
        self.calls.retain(|vmid, call| {
            matches!(call, CallState::Running) || (is_driver && file.operations.contains_key(vmid))
        });
        let mut calls = Vec::new();
        for (vmid, operation) in file.operations.iter().filter(|_| is_driver) {
            let is_own = self.proposed.get(vmid) == Some(operation);
            // A shutdown shows no sign of being in progress, and is harmless to repeat.
            let is_due = match self.calls.get_mut(vmid) {
                Some(CallState::Running) => false,
                Some(CallState::Ended(seen, _)) => {
                    seen.get_or_insert(now);
                    is_own
                }
                Some(CallState::Inherited(_)) => is_own,
                None => is_own || operation.purpose == Purpose::Stop,
            };
            if is_due {
                self.proposed.remove(vmid);
                self.calls.insert(*vmid, CallState::Running);
                calls.push(call(view, file, *vmid, operation));
            }
            self.calls.entry(*vmid).or_insert(CallState::Inherited(now));
        }
        calls
    }
}

/// Whether there is nothing to do, whatever the guests do.
fn is_idle(view: &View<'_>, file: &Maintenance) -> bool {
    file.nodes.is_empty()
        && file.operations.is_empty()
        && !file.rebalancing.as_ref().is_some_and(|run| run.is_running())
        && !legacy::is_stale(view.files, file)
        && view.inputs.inventory.datacenter().auto_rebalance().is_none()
}

fn call(view: &View<'_>, file: &Maintenance, vmid: u32, operation: &Operation) -> Call {
    let user = match operation.purpose {
        Purpose::Drain | Purpose::Stop => file.nodes.get(&operation.from).map(|node| &node.user),
        Purpose::Return | Purpose::Start => file.nodes.get(&operation.to).map(|node| &node.user),
        Purpose::Rebalance => file.rebalancing.as_ref().map(|run| &run.user),
    };
    let action = match operation.purpose {
        Purpose::Stop => Action::Shutdown,
        Purpose::Start => Action::Start,
        Purpose::Drain | Purpose::Return | Purpose::Rebalance => Action::Migrate(operation.to.clone()),
    };
    let is_ha = view.guest(vmid).is_some_and(|guest| guest.is_ha());
    Call { vmid, action, is_ha, user: user.cloned().unwrap_or_default() }
}

#[cfg(test)]
mod tests;
