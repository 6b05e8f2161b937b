//! The files `ha/manager_status` and `nodes/NODE/lrm_status`: JSON with the original's keys, and some of our own. Keys that are
//! not known stay.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Sid;
use crate::paths;

/// Where the manager's file is.
pub const MANAGER: &str = paths::HA_MANAGER_STATUS;

/// Where the file of a node's agent is.
#[must_use]
pub fn agent_path(node: &str) -> String {
    format!("nodes/{node}/lrm_status")
}

/// What a guest is in, as the manager has decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It is off.
    #[default]
    Stopped,
    /// It is to be switched off.
    RequestStop,
    /// It runs, or is to be started, on its node.
    Started,
    /// It is on its way to `target`, running.
    Migrate,
    /// It is to be switched off, and started on `target`.
    Relocate,
    /// Its node does not answer; it may still run there.
    Fence,
    /// It certainly does not run; a node is looked for.
    Recovery,
    /// Its node's agent is being restarted: everything stays as it is.
    Freeze,
    /// Nothing is done with it.
    Ignored,
    /// It could not be started anywhere. `disabled` is the way out.
    Error,
}

impl State {
    /// All of them.
    pub const ALL: [Self; 10] = [
        Self::Stopped,
        Self::RequestStop,
        Self::Started,
        Self::Migrate,
        Self::Relocate,
        Self::Fence,
        Self::Recovery,
        Self::Freeze,
        Self::Ignored,
        Self::Error,
    ];

    /// Its word in the file.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::RequestStop => "request_stop",
            Self::Started => "started",
            Self::Migrate => "migrate",
            Self::Relocate => "relocate",
            Self::Fence => "fence",
            Self::Recovery => "recovery",
            Self::Freeze => "freeze",
            Self::Ignored => "ignored",
            Self::Error => "error",
        }
    }
}

/// What the manager knows of a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The node that has it.
    pub node: String,
    /// What it is in.
    pub state: State,
    /// Number of the last order to the node's agent: the answer carries it.
    pub uid: String,
    /// Where it is to go.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Nodes on which it could not be started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_nodes: Vec<String>,
    /// It has run under HA and nobody has stopped it since: a start continues its life, even with a setting that a first start rejects.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_run: bool,
    /// Why it is not where it should be, in a sentence; empty if it is.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// What is not known here.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// What the manager thinks of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// Its agent answers.
    Online,
    /// Its guests go elsewhere, and none come.
    Maintenance,
    /// Its agent does not answer; its lease may last.
    Unknown,
    /// It has lost its lease, and its guests.
    Fence,
}

/// The manager's file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagerStatus {
    /// The node whose manager decides.
    #[serde(default)]
    pub master_node: String,
    /// When it last said so, in seconds since 1970 by its clock: for people.
    #[serde(default)]
    pub timestamp: u64,
    /// The last order's number.
    #[serde(default)]
    pub last_uid: u64,
    /// All nodes.
    #[serde(default)]
    pub node_status: BTreeMap<String, NodeState>,
    /// Nodes that an operator has put into maintenance.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub maintenance: BTreeSet<String>,
    /// All guests.
    #[serde(default)]
    pub service_status: BTreeMap<Sid, Service>,
    /// What is not known here.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// What an agent is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentState {
    /// It has no guests and no lease.
    #[default]
    WaitForAgentLock,
    /// It has a lease.
    Active,
    /// A manager has taken its lease: what ran there runs no more.
    Fenced,
}

/// What an agent is about to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Nothing special.
    #[default]
    Active,
    /// It is being restarted, as by an upgrade: its guests go on.
    Restart,
    /// The machine is being switched off: its guests go elsewhere.
    Shutdown,
    /// The machine is being restarted: its guests wait for it.
    Reboot,
}

/// How an order ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The guest.
    pub sid: Sid,
    /// 0 if it went well.
    pub exit_code: u8,
    /// Why it did not.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// An agent's file. Written by it alone, but for [`AgentState::Fenced`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentStatus {
    /// What it is in.
    #[serde(default)]
    pub state: AgentState,
    /// What it is about to do.
    #[serde(default)]
    pub mode: Mode,
    /// When it was written, in seconds since 1970 by the node's clock: for people.
    #[serde(default)]
    pub timestamp: u64,
    /// How long the node may run its guests from when this was written, in milliseconds.
    #[serde(default)]
    pub lifetime_ms: u64,
    /// Guests that end with the lease, or do not run.
    #[serde(default)]
    pub guarded: BTreeSet<Sid>,
    /// How orders ended, by their numbers.
    #[serde(default)]
    pub results: BTreeMap<String, Outcome>,
    /// What is not known here.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

impl AgentStatus {
    /// How long the node may run its guests from when this was written.
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        Duration::from_millis(self.lifetime_ms)
    }
}

/// The JSON of a file.
///
/// # Panics
/// Never: strings and numbers are JSON.
pub fn print(status: &impl Serialize) -> String {
    serde_json::to_string(status).expect("strings and numbers are JSON")
}

/// Reads a file; what makes no sense counts as not there.
#[must_use]
pub fn parse<T: for<'a> Deserialize<'a>>(text: &str) -> Option<T> {
    serde_json::from_str(text).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_file_of_the_original_is_read_and_its_other_keys_stay() {
        let text = r#"{"master_node":"hp1","node_status":{"hp1":"online","hp2":"maintenance"},"timestamp":7,
            "service_status":{"vm:100":{"node":"hp1","state":"request_stop","uid":"a","running":1}},"new":[1]}"#;
        let status: ManagerStatus = parse(text).unwrap();
        assert_eq!(status.service_status[&"vm:100".parse().unwrap()].state, State::RequestStop);
        let printed = print(&status);
        assert!(printed.contains(r#""running":1"#) && printed.contains(r#""new":[1]"#), "{printed}");
        assert_eq!(parse::<ManagerStatus>(&printed), Some(status));
    }

    proptest! {
        #[test]
        fn no_text_makes_the_parsers_panic(text in "[\\[\\]{}\":,a-z0-9_ ]{0,80}") {
            let _ = parse::<ManagerStatus>(&text);
            let _ = parse::<AgentStatus>(&text);
        }
    }
}
