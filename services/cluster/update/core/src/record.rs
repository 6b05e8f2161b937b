//! The stored state of a rolling update. `transition` changes it, and `log` maintains its log.

mod guests;
mod log;
mod transition;

use std::fmt;

use quorate_state::Format;
use serde::{Deserialize, Serialize, de::Error as _};

pub use guests::Guests;
pub(crate) use log::clean;
pub use log::{Line, LineKind};
pub use transition::{Rejected, Request};

/// The record's path in the config store.
pub const PATH: &str = "priv/quorate/update.json";

/// When a node reboots after its update command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reboot {
    /// If a reboot is required.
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

/// A package file that the nodes install.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Package {
    /// Its file name; only displayed.
    pub name: String,
    /// Its SHA-256 checksum, which identifies it.
    pub sha256: String,
    /// Its size in bytes.
    pub size: u64,
}

impl Package {
    /// Whether a text is a SHA-256 checksum in lowercase hex, and so safe as a file name.
    #[must_use]
    pub fn is_checksum(text: &str) -> bool {
        text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    }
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
    /// Whether the nodes are executing steps.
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

/// The progress of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Not started.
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
    /// The package to install. A record with one has format 2, because release 0.2.1 would update its node without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub package: Option<Package>,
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
    /// The operator has cancelled it. This persists across a failure, so that a resume only completes the cancellation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancelled: bool,
    /// The current node's boot ID when it decided to reboot.
    pub boot: String,
    /// How much of the current job's output is in the log, in the driver's unit.
    pub output_offset: u64,
    /// The condition that the current step waits for.
    pub waiting_for: String,
    /// In the state `Failed`: the cause, the state of the node, and the remedy.
    pub failure: String,
    /// The guests that have run. Release 0.2.0 drops this when it writes the record.
    #[serde(default, skip_serializing_if = "Guests::is_empty")]
    pub guests: Guests,
    /// The latest lines of the log.
    pub log: Vec<Line>,
}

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
            package: None,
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
            guests: Guests::default(),
            log: Vec::new(),
        };
        record.info(&format!("rolling update of {}, started by {user}", nodes.join(", ")));
        record.next_node();
        record
    }

    /// The same update, which installs a package.
    #[must_use]
    pub fn with_package(mut self, package: Package) -> Self {
        self.info(&format!("installing {}, SHA-256 {}", package.name, package.sha256));
        Self { package: Some(package), ..self }
    }

    /// Parses the stored form.
    ///
    /// # Errors
    /// If it is damaged or from a newer release.
    pub fn parse(content: &[u8]) -> Result<Self, quorate_state::Error> {
        let record: Self = Format::V2.parse(PATH, content)?;
        let in_turn = record.nodes.iter().filter(|node| node.is_in_turn()).count();
        let fault = if record.id.is_empty() || !record.id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            "invalid id"
        } else if record.package.as_ref().is_some_and(|package| !Package::is_checksum(&package.sha256)) {
            "invalid checksum"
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
        let format = if self.package.is_some() { Format::V2 } else { Format::V1 };
        serde_json::to_vec(&format.marked(self)).unwrap_or_default()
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

    pub(crate) fn current_mut(&mut self) -> Option<&mut Node> {
        self.nodes.iter_mut().find(|node| node.is_in_turn())
    }
}

impl Node {
    fn is_in_turn(&self) -> bool {
        (Step::Check..=Step::Return).contains(&self.step)
    }
}
