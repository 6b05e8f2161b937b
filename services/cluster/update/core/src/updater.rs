//! The decisions of one node.

use std::time::Duration;

use crate::{Facts, Job, LineKind, Maintenance, Node, Reboot, Record, State, Step, record::clean};

/// How long an obstacle may last before a node is drained, unless the node timeout is shorter.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a drain or return may go without a guest arriving, and a resync without a replica becoming current.
const MOVE_TIMEOUT: Duration = Duration::from_secs(2 * 3600);
/// Added to the node timeout while a ring member runs its update command, which may stop its daemons for that long.
const COMMAND_GRACE: Duration = Duration::from_secs(3600);
/// A wait is recorded once it has lasted this long, and changes to it at most this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Which of a node's commands a job runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    /// The update command.
    Update,
    /// The reboot command.
    Reboot,
}

/// What the driver must do. All but `Write` concern its own node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Replace the record if it still has the version that was read. A failure needs no handling.
    Write(Box<Record>),
    /// Enable maintenance, and pass the result to [`Updater::called`].
    Drain,
    /// Disable maintenance, and pass the result to [`Updater::called`].
    Return,
    /// Start a job, unless one with this ID has ever started.
    Launch {
        /// Its ID.
        job: String,
        /// Its command.
        kind: JobKind,
    },
}

/// One node's part in rolling updates. It holds only timers and results of calls, so nothing of it is persisted.
#[derive(Debug, Clone)]
pub struct Updater {
    name: String,
    /// The update and round to which `memory` belongs.
    round: (String, u64),
    memory: Memory,
}

#[derive(Debug, Clone, Default)]
struct Memory {
    /// The current wait and its start.
    wait: Option<(Wait, Duration)>,
    /// When a wait was last recorded.
    reported: Duration,
    /// The result of the last `Drain` or `Return`.
    call: Option<Result<(), String>>,
}

/// A reason to wait. The timeout restarts when it changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wait {
    Check,
    Node,
    Boot,
    Command,
    Guests(usize),
    Package(u64),
    Replicas(usize),
}

/// The outcome of looking at a step. Changes to the record are made in place.
enum Next {
    Nothing,
    Act(Action),
    Wait(Wait, String),
}

impl Updater {
    /// The updater of the node with this name, after a start of its daemon.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), round: (String::new(), 0), memory: Memory::default() }
    }

    /// The record cannot be read. Time without quorum does not count against any node.
    pub fn disconnected(&mut self) {
        self.memory.wait = None;
    }

    /// The result of [`Action::Drain`] or [`Action::Return`]. A failed call is repeated until the step times out.
    /// Also the error of an [`Action::Launch`] that could not even record its failure, which fails the update.
    pub fn called(&mut self, result: Result<(), String>) {
        self.memory.call = Some(result);
    }

    /// Decides what to do now. `now` is the time on a monotonic clock.
    pub fn step(&mut self, now: Duration, record: &Record, facts: &Facts) -> Option<Action> {
        if (&self.round.0, self.round.1) != (&record.id, record.round) || !record.state.is_active() {
            (self.round, self.memory) = ((record.id.clone(), record.round), Memory::default());
        }
        let node = record
            .current()
            .filter(|_| record.state.is_active() && facts.members.contains_key(&self.name))?;
        let mut next = record.clone();
        let outcome = if node.name == self.name {
            self.coordinate(&mut next, node, facts)
        } else {
            watch(&mut next, node, facts)
        };
        let mut action = None;
        match outcome {
            Next::Wait(wait, what) => {
                self.wait(now, &mut next, wait, &what, node.name == self.name);
                // A failed call is retried while its timeout runs.
                action = match (node.step, &self.memory.call) {
                    (Step::Drain, Some(Err(_))) => Some(Action::Drain),
                    (Step::Return, Some(Err(_))) => Some(Action::Return),
                    _ => None,
                };
            }
            Next::Act(act) => action = Some(act),
            Next::Nothing => {
                self.memory.wait = None;
                if node.name == self.name {
                    next.waiting_for.clear();
                }
            }
        }
        if next == *record { action } else { Some(Action::Write(Box::new(next))) }
    }

    fn wait(&mut self, now: Duration, next: &mut Record, wait: Wait, what: &str, is_own_turn: bool) {
        let since = self.memory.wait.filter(|(known, _)| *known == wait).map_or(now, |(_, since)| since);
        self.memory.wait = Some((wait, since));
        let node_timeout = Duration::from_secs(next.options.node_timeout);
        let timeout = match wait {
            Wait::Check => node_timeout.min(CHECK_TIMEOUT),
            Wait::Node | Wait::Boot | Wait::Package(_) => node_timeout,
            Wait::Command => node_timeout.saturating_add(COMMAND_GRACE),
            Wait::Guests(_) | Wait::Replicas(_) => node_timeout.max(MOVE_TIMEOUT),
        };
        let (waited, what) = (now.saturating_sub(since), clean(what));
        if waited >= timeout {
            return next.fail(&format!("timed out after {} s: {what}", timeout.as_secs()));
        }
        // Watching nodes may disagree on the cause, and must not overwrite each other.
        let is_news = if is_own_turn { next.waiting_for != what } else { next.waiting_for.is_empty() };
        if is_news && now >= since.max(self.memory.reported) + REPORT_INTERVAL {
            self.memory.reported = now;
            next.note(LineKind::Info, &format!("waiting: {what}"));
            next.waiting_for = what;
        }
    }

    fn coordinate(&self, next: &mut Record, node: &Node, facts: &Facts) -> Next {
        match node.step {
            Step::Check => check(next, node, facts),
            Step::Drain => self.drain(next, facts),
            Step::Command | Step::Reboot => match &self.memory.call {
                Some(Err(error)) => {
                    next.fail(error);
                    Next::Nothing
                }
                _ => job(next, node, facts),
            },
            Step::Wait => {
                let problems = facts.problems_of(&node.name);
                if !problems.is_empty() {
                    return Next::Wait(Wait::Node, problems.join("; "));
                }
                if let Some(wait) = wait_for_replicas(next, &facts.local.resyncing) {
                    return wait;
                }
                let text = if node.was_in_maintenance {
                    "healthy and in sync"
                } else {
                    "healthy and in sync; bringing its guests back"
                };
                next.enter(Step::Return, text);
                Next::Nothing
            }
            Step::Return => self.bring_back(next, node, facts),
            Step::Pending | Step::Done | Step::Skipped => Next::Nothing,
        }
    }

    /// The mode is trusted only after a call in this round has succeeded: an earlier one may still have been in flight.
    fn call_first(&self, action: Action) -> Option<Next> {
        match &self.memory.call {
            None => Some(Next::Act(action)),
            Some(Err(error)) => Some(Next::Wait(Wait::Check, error.clone())),
            Some(Ok(())) => None,
        }
    }

    fn drain(&self, next: &mut Record, facts: &Facts) -> Next {
        if next.state == State::Cancelling {
            next.enter(Step::Return, "not updating it");
            return Next::Nothing;
        }
        if let Some(call) = self.call_first(Action::Drain) {
            return call;
        }
        match &facts.local.maintenance {
            Maintenance::Drained => next.enter(Step::Command, "drained; running the update command"),
            Maintenance::Draining(left) => {
                return Next::Wait(Wait::Guests(*left), format!("{} still to leave", guests(*left)));
            }
            Maintenance::DrainFailed(why) => {
                return Next::Wait(Wait::Check, format!("the drain is stuck: {why}"));
            }
            Maintenance::Unknown(why) => return Next::Wait(Wait::Node, why.clone()),
            Maintenance::Off | Maintenance::Returning(_) | Maintenance::ReturnFailed(_) => {
                return Next::Wait(Wait::Check, "maintenance was disabled during the drain".to_owned());
            }
        }
        Next::Nothing
    }

    fn bring_back(&self, next: &mut Record, node: &Node, facts: &Facts) -> Next {
        if node.was_in_maintenance {
            next.note(LineKind::Info, "stays in maintenance, as it was before");
            next.finish_node();
            return Next::Nothing;
        }
        if let Some(call) = self.call_first(Action::Return) {
            return call;
        }
        match &facts.local.maintenance {
            Maintenance::Off => {
                next.note(LineKind::Info, "back in service");
                next.finish_node();
                Next::Nothing
            }
            Maintenance::Returning(left) => {
                Next::Wait(Wait::Guests(*left), format!("{} still to come back", guests(*left)))
            }
            Maintenance::ReturnFailed(why) => {
                Next::Wait(Wait::Check, format!("a guest cannot come back: {why}"))
            }
            Maintenance::Unknown(why) => Next::Wait(Wait::Node, why.clone()),
            Maintenance::Draining(_) | Maintenance::DrainFailed(_) | Maintenance::Drained => {
                Next::Wait(Wait::Check, "maintenance was enabled again".to_owned())
            }
        }
    }
}

/// The part of a node whose turn it is not.
fn watch(next: &mut Record, node: &Node, facts: &Facts) -> Next {
    if !facts.members.contains_key(&node.name) {
        next.note(LineKind::Warning, "skipped: it was removed or renamed; check 'pvecm maintenance status'");
        next.finish_node();
        return Next::Nothing;
    }
    // A node that responds but is not healthy may be unable to record its own failure. A running command has its own time limit.
    let problems = match facts.report(&node.name) {
        Ok(report) if report.is_busy => Vec::new(),
        _ => facts.problems_of(&node.name),
    };
    if problems.is_empty() {
        return Next::Nothing;
    }
    let wait = match node.step {
        Step::Check => Wait::Check,
        Step::Command if facts.report(&node.name) != Err(crate::OFFLINE) => Wait::Command,
        _ => Wait::Node,
    };
    Next::Wait(wait, problems.join("; "))
}

fn check(next: &mut Record, node: &Node, facts: &Facts) -> Next {
    let mut obstacles = facts.health_obstacles();
    obstacles.extend(facts.node_obstacles(&node.name, next.options.reboot));
    obstacles.extend_from_slice(&facts.local.drain_obstacles);
    let was_in_maintenance = match &facts.local.maintenance {
        Maintenance::Off | Maintenance::Returning(_) | Maintenance::ReturnFailed(_) => false,
        Maintenance::Draining(_) | Maintenance::DrainFailed(_) | Maintenance::Drained => true,
        Maintenance::Unknown(why) => {
            obstacles.push(why.clone());
            false
        }
    };
    if !obstacles.is_empty() {
        return Next::Wait(Wait::Check, obstacles.join("; "));
    }
    if let Some(wait) = wait_for_package(facts) {
        return wait;
    }
    if let Some(wait) = wait_for_replicas(next, &facts.local.resyncing) {
        return wait;
    }
    if let Some(node) = next.current_mut() {
        node.was_in_maintenance = was_in_maintenance;
    }
    next.enter(Step::Drain, "moving its guests away");
    Next::Nothing
}

/// A guest moves without a copy of its disks, and survives the failure of its node, only while its replica is current.
fn wait_for_replicas(record: &Record, replicas: &[String]) -> Option<Next> {
    let (first, others) = replicas.split_first().filter(|_| record.state != State::Cancelling)?;
    let more = if others.is_empty() { String::new() } else { format!(" (and {} more)", others.len()) };
    let what = format!(
        "the replica of {first} is not current{more}; see 'pvesr status --all', or disable its job to continue without it"
    );
    Some(Next::Wait(Wait::Replicas(others.len()), what))
}

/// The timeout restarts with every part that arrives, so a slow link does not fail the update.
fn wait_for_package(facts: &Facts) -> Option<Next> {
    let transfer = facts.local.transfer.as_ref()?;
    let what = transfer.failure.clone().unwrap_or_else(|| "the package is being copied".to_owned());
    Some(Next::Wait(Wait::Package(transfer.received), what))
}

/// The steps `Command` and `Reboot`.
fn job(next: &mut Record, node: &Node, facts: &Facts) -> Next {
    let local = &facts.local;
    for line in &local.output.lines {
        next.note(LineKind::Output, line);
    }
    next.output_offset = next.output_offset.max(local.output.offset);
    let is_reboot = node.step == Step::Reboot;
    if is_reboot && local.boot != next.boot {
        if let Some(node) = next.current_mut() {
            node.rebooted = true;
        }
        next.enter(Step::Wait, "rebooted; waiting until it is healthy and in sync");
        return Next::Nothing;
    }
    let name = if is_reboot { "reboot" } else { "update" };
    // Consent to a rerun covers only a run that had ended when the operator gave it. It is withdrawn before any launch.
    let may_retry = std::mem::take(&mut next.retry);
    match &local.job {
        Job::NotStarted => return launch(next, node, facts),
        Job::Succeeded if !is_reboot => return after_command(next, node, facts),
        Job::Running if !is_reboot => {}
        Job::Succeeded | Job::Failed(_) | Job::Interrupted if may_retry => {
            if next.state != State::Cancelling {
                next.note(LineKind::Info, &format!("running the {name} command again"));
            }
            next.new_run();
        }
        Job::Failed(why) => next.fail(&format!("the {name} command of node '{}' {why}", node.name)),
        Job::Interrupted if !is_reboot => {
            next.fail(&format!(
                "the update command of node '{}' was interrupted, so its result is unknown",
                node.name
            ));
        }
        // The shutdown may kill the reboot command.
        Job::Running | Job::Succeeded | Job::Interrupted => {
            return Next::Wait(Wait::Boot, format!("node '{}' has not gone down for its reboot", node.name));
        }
    }
    Next::Nothing
}

/// Both commands may take the node out, and the cluster may have changed since the check.
fn launch(next: &mut Record, node: &Node, facts: &Facts) -> Next {
    match next.state {
        State::Pausing => next.pause(),
        State::Cancelling => {
            if node.step == Step::Reboot {
                next.note(LineKind::Warning, "it is updated, but its reboot was cancelled");
            }
            next.enter(Step::Wait, "waiting until it is healthy and in sync");
        }
        _ => {
            // A VM that was left on the node may have lost its replica since the check.
            if let Some(wait) = wait_for_replicas(next, &facts.local.only_copies) {
                return wait;
            }
            // A copy that was damaged since the check is fetched again.
            if let Some(wait) = wait_for_package(facts).filter(|_| node.step == Step::Command) {
                return wait;
            }
            // Its own daemons may need the reboot to work again.
            let others = facts.members.keys().filter(|name| **name != node.name);
            let mut obstacles: Vec<String> = others.flat_map(|name| facts.problems_of(name)).collect();
            obstacles.extend(facts.quorum_obstacle(&node.name));
            match &facts.local.maintenance {
                Maintenance::Drained => {}
                Maintenance::Unknown(why) => obstacles.push(why.clone()),
                _ => obstacles.push(format!("node '{0}' is no longer drained; see 'pvecm maintenance status', or enable maintenance again", node.name)),
            }
            let kind = if node.step == Step::Reboot { JobKind::Reboot } else { JobKind::Update };
            return match next.job() {
                Some(job) if obstacles.is_empty() => Next::Act(Action::Launch { job, kind }),
                _ => Next::Wait(Wait::Node, obstacles.join("; ")),
            };
        }
    }
    Next::Nothing
}

fn after_command(next: &mut Record, node: &Node, facts: &Facts) -> Next {
    let setting = match facts.report(&node.name) {
        Ok(report) => report.reboot,
        Err(why) => return Next::Wait(Wait::Node, format!("node '{}' {why}", node.name)),
    };
    if let Some(node) = next.current_mut() {
        node.updated = true;
    }
    let (policy, is_required) = (next.options.reboot.unwrap_or(setting), facts.local.reboot_required);
    if policy == Reboot::Always || (policy == Reboot::IfNeeded && is_required) {
        next.boot.clone_from(&facts.local.boot);
        next.enter(Step::Reboot, "updated; rebooting");
    } else {
        if is_required {
            next.note(LineKind::Warning, "it needs a reboot, but the reboot policy is 'never'");
        }
        next.enter(Step::Wait, "updated, without a reboot; waiting until it is healthy and in sync");
    }
    Next::Nothing
}

fn guests(count: usize) -> String {
    if count == 1 { "1 guest is".to_owned() } else { format!("{count} guests are") }
}
