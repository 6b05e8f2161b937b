//! The record of what has been reported. Each node stores and publishes its copy, and the newest entry of a key wins.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The most entries. With it, a [`Board`] fits into one value of the status store, 32 KiB.
pub(crate) const ENTRIES_MAX: usize = 400;
/// A problem that returns within this many seconds is flapping, and then ends only after as long an absence.
const FLAP_WINDOW: u64 = 3600;

/// The reported state of a finding or a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    #[default]
    Clear,
    Warning,
    Error,
}

/// The last report on a finding or a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// Its Unix time, raised above that of the previous report if the clocks differ.
    pub(crate) time: u64,
    pub(crate) level: Level,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) flapping: bool,
    /// The number of a node's HA guests that were not recovered, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) waiting: Option<usize>,
}

impl Entry {
    pub(crate) fn is_open(self) -> bool {
        self.level != Level::Clear
    }

    /// The entry after a report at `time`.
    pub(crate) fn next(self, level: Level, time: u64) -> Self {
        let flapping = if self.is_open() { self.flapping } else { time.abs_diff(self.time) < FLAP_WINDOW };
        Self { time: time.max(self.time.saturating_add(1)), level, flapping, waiting: None }
    }

    /// The seconds for which the problem must be absent before its end is reported.
    pub(crate) fn clear_delay(self) -> u64 {
        if self.flapping { FLAP_WINDOW } else { 60 }
    }
}

/// The part of a planner's state that the other nodes read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Board {
    /// The daemon was stopped in order, so a following absence of its node is planned.
    pub stopped: bool,
    /// The Unix time at which the node announced that it is about to send.
    pub(crate) claim: Option<u64>,
    pub(crate) ledger: BTreeMap<String, Entry>,
}

/// The last boards of the other nodes, including absent ones, by name.
pub type Boards = BTreeMap<String, Board>;

/// A reported finding, as the message about its end describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Subject {
    pub(crate) id: String,
    pub(crate) node: String,
    pub(crate) object: String,
}

/// The part of a planner's state that survives a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub(crate) ledger: BTreeMap<String, Entry>,
    /// The open findings that this node has seen itself, by ledger key. It reports the end of no others.
    pub(crate) subjects: BTreeMap<String, Subject>,
    /// The HA guests of each failed node, until their recovery is reported.
    pub(crate) displaced: BTreeMap<String, BTreeSet<String>>,
}

impl State {
    pub(crate) fn entry(&self, key: &str) -> Entry {
        self.ledger.get(key).copied().unwrap_or_default()
    }

    /// Takes over a newer entry of another node.
    pub(crate) fn adopt(&mut self, key: &str, boards: &Boards) -> Entry {
        let newest = boards.values().filter_map(|board| board.ledger.get(key)).max();
        if let Some(newest) = newest.filter(|newest| **newest > self.entry(key)) {
            self.record(key, *newest);
        }
        self.entry(key)
    }

    pub(crate) fn record(&mut self, key: &str, entry: Entry) {
        self.ledger.insert(key.to_owned(), entry);
        if !entry.is_open() {
            self.subjects.remove(key);
        }
        if entry.waiting.is_none() {
            self.displaced.remove(key);
        }
        if self.ledger.len() > ENTRIES_MAX {
            let oldest = self.ledger.iter().min_by_key(|(_, entry)| (entry.is_open(), entry.time));
            let oldest = oldest.map(|(key, _)| key.clone()).unwrap_or_default();
            self.ledger.remove(&oldest);
            self.subjects.remove(&oldest);
        }
    }
}
