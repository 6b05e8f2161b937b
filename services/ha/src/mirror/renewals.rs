//! Recognizes the routine renewals of other nodes, which the mirror may show slightly later.
//!
//! A manager counts a lease from when it first sees the renewal, so a delay can only postpone a takeover. No delay applies to a
//! lease that a manager could find expired meanwhile.

use std::{collections::BTreeMap, time::Duration};

use ha_core::{
    Files, Moment,
    files::agent_of,
    status::AgentState,
    times::{LEASE, RENEW},
};
use quorate_proto::config::v1::{Change, change::Kind};

/// A renewal is routine only if the previous one was read less than this long ago.
const AGE_MAX: Duration = RENEW.saturating_mul(2);

const _: () = assert!(AGE_MAX.as_secs() * 2 < LEASE.as_secs());

/// The last renewals of the other nodes.
pub(super) struct Renewals {
    own_node: String,
    /// When the mirror first read the current version of each node's file.
    read_at: BTreeMap<String, Moment>,
}

impl Renewals {
    pub(super) fn new(own_node: String) -> Self {
        Self { own_node, read_at: BTreeMap::new() }
    }

    /// Records that the mirror has replaced a file. Only a newer version restarts a lease.
    pub(super) fn record(&mut self, now: Moment, path: &str, is_newer: bool) {
        match agent_of(path).filter(|node| *node != self.own_node) {
            Some(node) if is_newer => _ = self.read_at.insert(node.to_owned(), now),
            Some(node) => _ = self.read_at.remove(node),
            None => {}
        }
    }

    /// Whether a change renews a lease that is far from its end. A file of another size has more than a new timestamp.
    pub(super) fn is_routine(&self, now: Moment, change: &Change, files: &Files) -> bool {
        let Some(entry) = change.entry.as_ref().filter(|_| change.kind() == Kind::Put) else { return false };
        let Some(node) = agent_of(&entry.path) else { return false };
        let Some((agent, _)) = files.agent(node) else { return false };
        agent.state == AgentState::Active
            && agent.lifetime() >= LEASE
            && self.read_at.get(node).is_some_and(|read_at| now < *read_at + AGE_MAX)
            && usize::try_from(entry.size) == Ok(files.text(&entry.path).len())
    }
}

#[cfg(test)]
mod tests {
    use ha_core::{File, status::agent_path};
    use quorate_proto::config::v1::Entry;

    use super::*;

    #[test]
    fn only_a_timely_heartbeat_of_another_active_node_is_routine() {
        for (node, state, is_newer, age, growth, kind, expected) in [
            ("hp2", "active", true, RENEW, 0, Kind::Put, true),
            ("hp1", "active", true, RENEW, 0, Kind::Put, false),
            ("hp2", "fenced", true, RENEW, 0, Kind::Put, false),
            ("hp2", "active", false, RENEW, 0, Kind::Put, false),
            ("hp2", "active", true, AGE_MAX, 0, Kind::Put, false),
            ("hp2", "active", true, RENEW, 1, Kind::Put, false),
            ("hp2", "active", true, RENEW, 0, Kind::Deleted, false),
        ] {
            let (path, text) = (agent_path(node), format!(r#"{{"state":"{state}","lifetime_ms":10000}}"#));
            let size = u64::try_from(text.len()).unwrap() + growth;
            let (mut files, mut renewals) = (Files::default(), Renewals::new("hp1".to_owned()));
            files.set(&path, Some(File { text: text.into(), version: 1 }));
            renewals.record(Moment::ZERO, &path, is_newer);
            let entry = Some(Entry { path, size, ..Entry::default() });
            let change = Change { kind: kind.into(), entry, ..Change::default() };

            assert_eq!(renewals.is_routine(age, &change, &files), expected, "{state}, {age:?}, {change:?}");
        }
    }
}
