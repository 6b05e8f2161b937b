//! The stored state of a rolling update, and the operator's requests.

use std::fmt;

use quorate_state::Format;
use serde::{Deserialize, Serialize, de::Error as _};

/// The record's path in the config store.
pub const PATH: &str = "priv/quorate/update.json";

/// Size of the log in bytes, beyond which old lines are dropped.
const LOG_MAX: usize = 96 << 10;
/// Bytes that a line takes besides its text.
const LINE_OVERHEAD: usize = 48;
/// Longest line or failure, in characters.
const LINE_MAX: usize = 2000;

/// When a node reboots after its update command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reboot {
    /// If the system asks for it.
    #[default]
    IfNeeded,
    /// Always.
    Always,
    /// Never.
    Never,
}

/// Parameters of an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    /// Overrides each node's own setting.
    pub reboot: Option<Reboot>,
    /// How long a node may be unreachable or unhealthy, in seconds.
    pub node_timeout: u64,
    /// The drain shuts down guests that fit on no other node.
    pub shutdown_unplaced: bool,
}

/// State of an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// In progress.
    Running,
    /// It pauses when the current step has ended.
    Pausing,
    /// It waits to be resumed or cancelled.
    Paused,
    /// It ends when the current node is back in service.
    Cancelling,
    /// A step has failed; it waits to be resumed or cancelled.
    Failed,
    /// Cancelled; final.
    Cancelled,
    /// All nodes are done; final.
    Succeeded,
}

impl State {
    /// Whether the nodes work on the update.
    #[must_use]
    pub fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Pausing | Self::Cancelling)
    }

    /// Whether a new update may replace this one.
    #[must_use]
    pub fn is_final(self) -> bool {
        matches!(self, Self::Cancelled | Self::Succeeded)
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Running => "is running",
            Self::Pausing => "is pausing",
            Self::Paused => "is paused",
            Self::Cancelling => "is being cancelled",
            Self::Failed => "has failed",
            Self::Cancelled => "was cancelled",
            Self::Succeeded => "has finished",
        })
    }
}

/// How far the update of one node is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Its turn has not come.
    Pending,
    /// Health, quorum and capacity are checked.
    Check,
    /// Its guests are moved away.
    Drain,
    /// Its update command runs.
    Command,
    /// It reboots.
    Reboot,
    /// It must become healthy and in sync.
    Wait,
    /// Its guests are brought back.
    Return,
    /// It is updated.
    Done,
    /// It left the cluster, or the update was cancelled before its command succeeded.
    Skipped,
}

/// A node in an update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Its progress.
    pub step: Step,
    /// It was in maintenance before its turn, and stays so.
    pub was_in_maintenance: bool,
    /// Its update command has succeeded.
    pub updated: bool,
    /// It has rebooted since.
    pub rebooted: bool,
}

/// The kind of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LineKind {
    /// Progress.
    Info,
    /// A warning.
    Warning,
    /// Output of a command.
    Output,
}

/// A line of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Ascending, starting at 1.
    pub sequence: u64,
    /// Its kind.
    pub kind: LineKind,
    /// The text, without control characters.
    pub text: String,
}

/// The current or last rolling update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Unique; ASCII letters and digits.
    pub id: String,
    /// The user who started it.
    pub user: String,
    /// Unix time of its start; only displayed.
    pub started: u64,
    /// UPID of its task; only displayed.
    pub task: String,
    /// Its parameters.
    pub options: Options,
    /// Its state.
    pub state: State,
    /// The nodes, in order.
    pub nodes: Vec<Node>,
    /// Increases with each step and each resumption; timeouts run from its last change.
    pub round: u64,
    /// Increases with each command that is to run.
    pub run: u64,
    /// The operator has resumed after a failure, so a command that failed may run again.
    pub retry: bool,
    /// The operator has cancelled it. This outlasts a failure, so that a resume only completes the cancellation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancelled: bool,
    /// The boot of the current node in which it decided to reboot.
    pub boot: String,
    /// How much of the current job's output is in the log, in the driver's unit.
    pub output_offset: u64,
    /// What the current step waits for.
    pub waiting_for: String,
    /// In the state `Failed`: the cause, the state of the node, and the remedy.
    pub failure: String,
    /// The latest lines of the log.
    pub log: Vec<Line>,
}

/// A request of the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Pause before the next step.
    Pause,
    /// Continue, or retry the failed step.
    Resume,
    /// End the update.
    Cancel,
}

/// The update's state does not allow a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the rolling update {0}")]
pub struct Rejected(pub State);

impl Record {
    /// A new update of these nodes, in this order. It may replace a record whose state [is final](State::is_final).
    #[must_use]
    pub fn new(id: &str, user: &str, nodes: &[String], options: Options) -> Self {
        let node = |name: &String| Node {
            name: name.clone(),
            step: Step::Pending,
            was_in_maintenance: false,
            updated: false,
            rebooted: false,
        };
        let mut record = Self {
            id: id.to_owned(),
            user: user.to_owned(),
            started: 0,
            task: String::new(),
            options,
            state: State::Running,
            nodes: nodes.iter().map(node).collect(),
            round: 0,
            run: 0,
            retry: false,
            cancelled: false,
            boot: String::new(),
            output_offset: 0,
            waiting_for: String::new(),
            failure: String::new(),
            log: Vec::new(),
        };
        record.info(&format!("rolling update of {}, started by {user}", nodes.join(", ")));
        record.next_node();
        record
    }

    /// Parses the stored form.
    ///
    /// # Errors
    /// If it is damaged or from a newer release.
    pub fn parse(content: &[u8]) -> Result<Self, quorate_state::Error> {
        let record: Self = Format::V1.parse(PATH, content)?;
        let in_turn = record.nodes.iter().filter(|node| node.is_in_turn()).count();
        let fault = if record.id.is_empty() || !record.id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            "invalid id"
        } else if in_turn > 1 || (in_turn == 0 && !record.state.is_final()) {
            "expected exactly one node in progress"
        } else {
            return Ok(record);
        };
        Err(serde_json::Error::custom(fault).into())
    }

    /// The stored form.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(&Format::V1.marked(self)).unwrap_or_default()
    }

    /// The node whose turn it is.
    #[must_use]
    pub fn current(&self) -> Option<&Node> {
        self.nodes.iter().find(|node| node.is_in_turn())
    }

    /// The ID of the current node's job, in the steps `Command` and `Reboot`.
    #[must_use]
    pub fn job(&self) -> Option<String> {
        matches!(self.current()?.step, Step::Command | Step::Reboot)
            .then(|| format!("{}-{}", self.id, self.run))
    }

    /// The sequence number of the last log line.
    #[must_use]
    pub fn last_sequence(&self) -> u64 {
        self.log.last().map_or(0, |line| line.sequence)
    }

    /// The record after a request, on any node. Repeating a request changes nothing.
    ///
    /// # Errors
    /// [`Rejected`].
    pub fn request(&self, request: Request, user: &str) -> Result<Self, Rejected> {
        let mut next = self.clone();
        // Nothing is under way in this step, so there is no need to wait for the node, which may be down.
        let is_idle = self.current().is_none_or(|node| node.step == Step::Check);
        match (request, self.state) {
            (Request::Pause, State::Pausing | State::Paused)
            | (Request::Resume, State::Running)
            | (Request::Cancel, State::Cancelling) => {}
            (Request::Pause, State::Running) => {
                next.info(&format!("{user} requested a pause"));
                next.state = State::Pausing;
                if is_idle {
                    next.pause();
                }
            }
            (Request::Resume, State::Pausing | State::Paused | State::Failed) => {
                next.info(&format!("resumed by {user}"));
                next.retry |= self.state == State::Failed;
                next.state = if self.cancelled { State::Cancelling } else { State::Running };
                next.round += 1;
                next.failure.clear();
            }
            (Request::Cancel, State::Running | State::Pausing | State::Paused | State::Failed) => {
                next.info(&format!("{user} requested cancellation"));
                (next.state, next.cancelled) = (State::Cancelling, true);
                next.round += 1;
                next.failure.clear();
                if is_idle {
                    next.finish_node();
                } else if self.state == State::Failed {
                    // Guests must not return to a node in an unknown state.
                    next.push(LineKind::Warning, &format!("{}; it is left as it is", self.node_state()));
                    next.end(State::Cancelled);
                }
            }
            _ => return Err(Rejected(self.state)),
        }
        Ok(next)
    }

    pub(crate) fn current_mut(&mut self) -> Option<&mut Node> {
        self.nodes.iter_mut().find(|node| node.is_in_turn())
    }

    /// Moves the current node to a step.
    pub(crate) fn enter(&mut self, step: Step, text: &str) {
        self.note(LineKind::Info, text);
        if let Some(node) = self.current_mut() {
            node.step = step;
        }
        self.new_run();
        if self.state == State::Pausing {
            self.pause();
        }
    }

    pub(crate) fn new_run(&mut self) {
        self.round += 1;
        self.run += 1;
        self.retry = false;
        self.output_offset = 0;
        self.waiting_for.clear();
    }

    /// Ends the current node's turn.
    pub(crate) fn finish_node(&mut self) {
        if let Some(node) = self.current_mut() {
            node.step = if node.updated { Step::Done } else { Step::Skipped };
        }
        self.next_node();
    }

    fn next_node(&mut self) {
        match self.nodes.iter_mut().find(|node| node.step == Step::Pending) {
            _ if self.state == State::Cancelling => self.end(State::Cancelled),
            None => self.end(State::Succeeded),
            Some(node) => {
                node.step = Step::Check;
                self.enter(Step::Check, "checking health, quorum and capacity");
            }
        }
    }

    fn end(&mut self, state: State) {
        self.state = state;
        self.waiting_for.clear();
        for node in self.nodes.iter_mut().filter(|node| node.step == Step::Pending) {
            node.step = Step::Skipped;
        }
        let done = self.nodes.iter().filter(|node| node.step == Step::Done).count();
        self.info(&format!("the rolling update {state}: {done} of {} nodes updated", self.nodes.len()));
    }

    pub(crate) fn pause(&mut self) {
        self.state = State::Paused;
        self.waiting_for.clear();
        self.info(&format!("paused; {}", self.node_state()));
    }

    pub(crate) fn fail(&mut self, cause: &str) {
        let retry = match self.current().map(|node| node.step) {
            _ if self.cancelled => "bring its guests back and complete the cancellation",
            Some(Step::Command) => "run the update command, again if it did not succeed",
            Some(Step::Reboot) => "reboot the node, unless it has rebooted by then",
            _ => "retry this step",
        };
        self.failure = format!(
            "{}; {}; fix the cause and run 'pvecm rolling-update resume' to {retry}, or \
             'pvecm rolling-update cancel' to leave the node as it is",
            clean(cause),
            self.node_state()
        );
        self.state = State::Failed;
        self.retry = false;
        self.waiting_for.clear();
        self.info(&format!("failed: {cause}"));
    }

    fn node_state(&self) -> String {
        let Some(node) = self.current() else { return "no node is in progress".to_owned() };
        let state = match (node.step, node.updated) {
            (Step::Drain, _) => {
                "is not updated, and may be in maintenance with some of its guests moved away"
            }
            (Step::Command, _) => "is in maintenance, and its update command has not completed",
            (Step::Reboot, _) => "is updated and in maintenance, and has not completed its reboot",
            (Step::Wait, true) => "is updated and in maintenance",
            (Step::Wait, false) => "is not updated, and in maintenance",
            (Step::Return, true) => "is updated, but may still be in maintenance or lack some of its guests",
            (Step::Return, false) => {
                "is not updated, and may still be in maintenance or lack some of its guests"
            }
            _ => "is unchanged",
        };
        format!("node '{}' {state}", node.name)
    }

    fn info(&mut self, text: &str) {
        self.push(LineKind::Info, text);
    }

    /// Logs a line about the current node.
    pub(crate) fn note(&mut self, kind: LineKind, text: &str) {
        let name = self.current().map_or("", |node| &node.name);
        self.push(kind, &format!("{name}{} {text}", if kind == LineKind::Output { ">" } else { ":" }));
    }

    fn push(&mut self, kind: LineKind, text: &str) {
        self.log.push(Line { sequence: self.last_sequence() + 1, kind, text: clean(text) });
        let size = |line: &Line| line.text.len() + LINE_OVERHEAD;
        let mut total: usize = self.log.iter().map(size).sum();
        while total > LOG_MAX {
            // Old output goes first, but none of the newer half, which a follower may not have read yet.
            let older = &self.log[..self.log.len() / 2];
            let index = older.iter().position(|line| line.kind == LineKind::Output).unwrap_or(0);
            total -= size(&self.log.remove(index));
        }
    }
}

impl Node {
    fn is_in_turn(&self) -> bool {
        (Step::Check..=Step::Return).contains(&self.step)
    }
}

/// One bounded line.
pub(crate) fn clean(text: &str) -> String {
    text.trim_end().chars().take(LINE_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
