//! Measures how long conditions have held without interruption.

use std::{collections::BTreeMap, mem};

/// The start of each condition. One that a step does not name has ended.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timers {
    now: u64,
    previous: BTreeMap<String, u64>,
    current: BTreeMap<String, u64>,
}

impl Timers {
    pub(crate) fn begin_step(&mut self, now: u64) {
        (self.now, self.previous) = (now, mem::take(&mut self.current));
    }

    /// Records that a condition holds, and returns its age in seconds.
    pub(crate) fn age(&mut self, condition: String) -> u64 {
        let since = self.previous.get(&condition).copied().unwrap_or(self.now);
        self.current.insert(condition, since);
        self.now - since
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.current.is_empty()
    }
}
