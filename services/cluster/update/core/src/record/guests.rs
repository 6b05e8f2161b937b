//! The guests that have restarted or stopped during an update, whatever the cause.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Record;

/// VMIDs in one log line, which keeps it below the length limit.
const PER_LINE: usize = 150;

/// The guests that have run during an update.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guests {
    /// Each VMID with the start time at which it was first seen, if known. Empty once the update has ended.
    seen: Vec<(u32, Option<u64>)>,
    /// Those that were started again since.
    pub restarted: BTreeSet<u32>,
    /// Those that did not run after the latest step.
    pub stopped: BTreeSet<u32>,
}

impl Guests {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Record {
    /// Compares the `running` guests, each with its start time if known, to those seen earlier. Call it before a new step or state
    /// is stored. Times are only tested for equality, so the nodes' clocks may differ.
    pub fn track_guests(&mut self, running: &BTreeMap<u32, Option<u64>>) {
        let guests = &mut self.guests;
        let mut seen: BTreeMap<u32, Option<u64>> = guests.seen.drain(..).collect();
        let mut new = BTreeSet::new();
        for (vmid, started) in running {
            let has_new_start = *seen.entry(*vmid).or_insert(*started) != *started && started.is_some();
            if (has_new_start || guests.stopped.contains(vmid)) && guests.restarted.insert(*vmid) {
                new.insert(*vmid);
            }
        }
        guests.stopped = seen.keys().copied().filter(|vmid| !running.contains_key(vmid)).collect();
        if !self.state.is_final() {
            guests.seen = seen.into_iter().collect();
            return self.log_guests("guests that have restarted", &new);
        }
        // The result stays the last line.
        let (Guests { restarted, stopped, .. }, result) = (self.guests.clone(), self.log.pop());
        self.log_guests("all guests that restarted during the update", &restarted);
        self.log_guests("guests that no longer run", &stopped);
        if let Some(line) = result {
            self.push(line.kind, &line.text);
        }
    }

    fn log_guests(&mut self, label: &str, vmids: &BTreeSet<u32>) {
        for chunk in vmids.iter().map(u32::to_string).collect::<Vec<_>>().chunks(PER_LINE) {
            self.info(&format!("{label}: {}", chunk.join(", ")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Options, Request};

    #[test]
    fn a_new_start_time_or_a_gap_is_a_restart_and_a_lost_time_is_not() {
        let options = Options { reboot: None, node_timeout: 10, shutdown_unplaced: false };
        let mut record = Record::new("a", "root", &["hp1".to_owned()], options);
        record.track_guests(
            &[(100, Some(5)), (101, Some(5)), (102, None), (103, None), (104, Some(5)), (105, None)].into(),
        );
        record.track_guests(
            &[(100, Some(5)), (101, Some(4)), (102, Some(9)), (104, None), (106, Some(9))].into(),
        );
        let mut record = Record::parse(&record.to_bytes()).unwrap().request(Request::Cancel, "root").unwrap();
        record.track_guests(
            &[(100, Some(5)), (101, Some(4)), (102, Some(9)), (103, None), (104, None), (106, Some(9))]
                .into(),
        );

        let last: Vec<&str> = record.log[record.log.len() - 3..].iter().map(|line| &*line.text).collect();
        assert_eq!(
            last,
            [
                "all guests that restarted during the update: 101, 102, 103",
                "guests that no longer run: 105",
                "the rolling update was cancelled: 0 of 1 nodes updated"
            ]
        );
    }
}
