//! The change counters of `.version`, with which a periodic task skips reading what has not changed.

use serde_json::Value;

/// A counter with the start time of its configd. Only equality has a meaning.
pub type Count = (u64, u64);

/// The counters at one time. Read them before the data that they stand for. The default has none.
#[derive(Debug, Clone, Default)]
pub struct Counters(Value);

impl Counters {
    pub(crate) fn parse(content: &[u8]) -> Self {
        Self(serde_json::from_slice(content).unwrap_or_default())
    }

    /// The counter of a well-known file such as `storage.cfg`, or with `vmlist` that of all guest configurations.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Count> {
        self.0["starttime"].as_u64().zip(self.0[name].as_u64())
    }

    /// The counter of a node's key in the status store.
    #[must_use]
    pub fn of_key(&self, node: &str, key: &str) -> Option<Count> {
        self.0["starttime"].as_u64().zip(self.0["kvstore"][node][key].as_u64())
    }

    /// Whether both have this counter, with the same value.
    #[must_use]
    pub fn is_unchanged(&self, earlier: &Self, name: &str) -> bool {
        self.get(name).is_some_and(|count| earlier.get(name) == Some(count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_and_a_missing_counter_count_as_changes() {
        let before = Counters::parse(br#"{"starttime":1,"vmlist":5,"kvstore":{"a":{"k":0}}}"#);
        let restarted = Counters::parse(br#"{"starttime":2,"vmlist":5}"#);
        assert!(before.is_unchanged(&before, "vmlist"));
        assert!(!before.is_unchanged(&before, "other") && !restarted.is_unchanged(&before, "vmlist"));
        assert_eq!([before.of_key("a", "k"), before.of_key("b", "k")], [Some((1, 0)), None]);
    }
}
