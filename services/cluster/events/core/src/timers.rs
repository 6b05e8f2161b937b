//! Measures how long conditions have held.

use std::{collections::BTreeMap, mem};

/// The seconds of absence that end an intermittent condition. They span two examinations.
const GAP_MAX: u64 = 25;

/// The start of each condition. One that a step does not name has ended.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timers {
    now: u64,
    previous: BTreeMap<String, u64>,
    current: BTreeMap<String, u64>,
    /// The first and the last time of each condition that outlasts short gaps.
    intermittent: BTreeMap<String, (u64, u64)>,
}

impl Timers {
    pub(crate) fn begin_step(&mut self, now: u64) {
        let before = self.now;
        self.intermittent.retain(|_, times| times.1 == before || now < times.1 + GAP_MAX);
        (self.now, self.previous) = (now, mem::take(&mut self.current));
    }

    /// Records that a condition holds, and returns its age in seconds.
    pub(crate) fn age(&mut self, condition: String) -> u64 {
        let since = self.previous.get(&condition).copied().unwrap_or(self.now);
        self.current.insert(condition, since);
        self.now - since
    }

    /// Like [`Self::age`], but a short gap does not end the condition.
    pub(crate) fn age_across_gaps(&mut self, condition: String) -> u64 {
        let times = self.intermittent.entry(condition).or_insert((self.now, self.now));
        times.1 = self.now;
        self.now - times.0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.current.is_empty() && self.intermittent.is_empty()
    }
}
