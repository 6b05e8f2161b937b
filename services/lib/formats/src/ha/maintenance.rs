//! `ha/maintenance.json`: the nodes in maintenance, the guests that are away from them, and rebalancing.
//!
//! It holds both the requests and their progress, so every reader derives the same status from it. It is changed only by
//! compare-and-swap. Guests are keyed by VMID, and times are Unix seconds.

use std::collections::{BTreeMap, BTreeSet};

use quorate_state::{Error, Format};
use serde::{Deserialize, Serialize};

/// The file's path in the config store.
pub const PATH: &str = "ha/maintenance.json";

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Maintenance {
    /// The node that carries out the requests.
    pub driver: String,
    /// Raised by the driver while its calls are in progress, to show that it is alive.
    pub beat: u64,
    /// The nodes that are in maintenance, or whose guests are not back yet.
    pub nodes: BTreeMap<String, Node>,
    /// The operations in progress. A migration reserves its guest's memory on the target.
    pub operations: BTreeMap<u32, Operation>,
    /// The current or last rebalancing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebalancing: Option<Rebalancing>,
    /// When guests were last moved, while that keeps continuous rebalancing from moving them.
    pub moved_at: BTreeMap<u32, u64>,
}

/// The maintenance of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Node {
    /// False once the maintenance has ended.
    pub enabled: bool,
    /// How far it has come.
    pub phase: Phase,
    /// Who last enabled or disabled it; empty if that was done through the HA manager.
    pub user: String,
    /// When it was enabled or disabled.
    pub since: u64,
    /// It was enabled through the HA manager, whose maintenance moves only HA guests.
    pub ha_only: bool,
    /// The guests that the user chose to leave running.
    pub leave: BTreeSet<u32>,
    /// The guests that the user chose to have shut down, until they have stopped.
    pub shut_down: BTreeSet<u32>,
    /// The guests that are started when the maintenance ends.
    pub restart: BTreeSet<u32>,
    /// The guests that return when the maintenance ends, each with the node to which it was moved.
    pub away: BTreeMap<u32, String>,
    /// The status of all guests that are concerned.
    pub guests: BTreeMap<u32, Progress>,
}

/// How far a node's maintenance has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Guests are being moved away or shut down.
    #[default]
    Draining,
    /// No guest runs on the node, except those that were to be left there.
    Drained,
    /// Guests are being moved back or started.
    Returning,
    /// All remaining guests are blocked.
    Blocked,
}

impl Phase {
    /// All phases.
    pub const ALL: [Self; 4] = [Self::Draining, Self::Drained, Self::Returning, Self::Blocked];

    /// Its name in the file and in output.
    #[must_use]
    pub fn word(self) -> &'static str {
        self.into()
    }
}

/// The status of one guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// Its state.
    pub state: State,
    /// The node to which it moves, has moved, or was last to move.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub target: String,
    /// Why it waits, is blocked or was left, or why the last attempt failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cause: String,
    /// The target of each failed attempt; the guest's own node for a shutdown or start.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<String>,
    /// When the last attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_at: Option<u64>,
    /// Since when something has kept it from being moved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stuck_since: Option<u64>,
}

/// The state of one guest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It waits for its turn, for a lock, or for a retry.
    #[default]
    Waiting,
    /// It is being migrated.
    Moving,
    /// It is being shut down.
    Stopping,
    /// It is being started.
    Starting,
    /// It fits nowhere, or all attempts have failed.
    Blocked,
    /// It keeps running on the node in maintenance.
    Left,
    /// It was shut down.
    ShutDown,
    /// It has been moved.
    Moved,
}

impl State {
    /// Whether the guest's state will change without anybody's help.
    #[must_use]
    pub fn is_pending(self) -> bool {
        matches!(self, Self::Waiting | Self::Moving | Self::Stopping | Self::Starting)
    }
}

/// A migration, shutdown or start that has been decided and has not ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// What it is for.
    pub purpose: Purpose,
    /// The guest's node.
    pub from: String,
    /// The target; the guest's node for a shutdown or start.
    pub to: String,
}

/// What an operation is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// A migration off a node in maintenance.
    Drain,
    /// A migration back.
    Return,
    /// A migration that evens out the load.
    Rebalance,
    /// A shutdown.
    Stop,
    /// A start.
    Start,
}

/// A series of migrations that even out the load.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rebalancing {
    /// One more than that of the previous one.
    pub id: u64,
    /// Who applied it; empty for continuous rebalancing.
    pub user: String,
    /// When it was applied.
    pub since: u64,
    /// The migrations in order.
    pub guests: Vec<(u32, Progress)>,
}

impl Rebalancing {
    /// Whether migrations remain.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.guests.iter().any(|(_, progress)| progress.state.is_pending())
    }
}

impl Maintenance {
    /// Reads the file. An empty text stands for a missing file.
    ///
    /// # Errors
    /// The file is damaged or from a newer release.
    pub fn parse(text: &str) -> Result<Self, Error> {
        if text.is_empty() { Ok(Self::default()) } else { Format::V1.parse(PATH, text.as_bytes()) }
    }

    /// The text of the file.
    #[must_use]
    pub fn print(&self) -> String {
        serde_json::to_string(&Format::V1.marked(self)).expect("strings and numbers are JSON")
    }

    /// The nodes that are in maintenance.
    pub fn enabled(&self) -> impl Iterator<Item = &str> {
        self.nodes.iter().filter(|(_, node)| node.enabled).map(|(name, _)| name.as_str())
    }

    /// The guests that are being migrated, each with the target on which its memory is reserved.
    pub fn reservations(&self) -> impl Iterator<Item = (u32, &str)> {
        let moves = self.operations.iter().filter(|(_, operation)| operation.from != operation.to);
        moves.map(|(vmid, operation)| (*vmid, operation.to.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const VERSION_1: &str = r#"{"format_version":1,"driver":"hp2","beat":3,"nodes":{"hp1":{"enabled":true,"phase":"draining","user":"root@pam","since":7,"ha_only":false,"leave":[103],"shut_down":[104],"restart":[105],"away":{"100":"hp2"},"guests":{"101":{"state":"moving","target":"hp3","cause":"no route","failed":["hp2"],"failed_at":8}}}},"operations":{"101":{"purpose":"drain","from":"hp1","to":"hp3"}},"rebalancing":{"id":1,"user":"","since":2,"guests":[[100,{"state":"moved","target":"hp1"}]]},"moved_at":{"100":9}}"#;

    #[test]
    fn version_1_is_read_and_written() {
        let file = Maintenance::parse(VERSION_1).unwrap();
        assert_eq!(file.enabled().collect::<Vec<_>>(), ["hp1"]);
        assert_eq!(file.reservations().collect::<Vec<_>>(), [(101, "hp3")]);
        assert_eq!(file.print(), VERSION_1);
    }

    #[test]
    fn a_newer_file_is_told_from_a_damaged_one() {
        assert!(matches!(Maintenance::parse(r#"{"format_version":2}"#), Err(Error::Newer(_))));
        assert!(matches!(Maintenance::parse(r#"{"nodes":7}"#), Err(Error::Invalid(_))));
    }

    proptest! {
        #[test]
        fn a_truncated_file_is_rejected(length in 1..VERSION_1.len()) {
            prop_assert!(Maintenance::parse(&VERSION_1[..length]).is_err());
        }
    }
}
