//! Detects a replica that hangs.
//!
//! A request to such a replica never fails, so the VM does not pause, and QMP commands that drain its disks block. Only the
//! out-of-band command `yank` frees them. The watchdog therefore runs on its own timer, beside the primary's rounds.

use std::time::Duration;

use crate::replica::ExportId;

/// The stall timers of one VM, one for each replicated disk.
#[derive(Debug, Clone, Default)]
pub struct Watchdog {
    export: Option<ExportId>,
    disks: Vec<Progress>,
}

#[derive(Debug, Clone, Copy)]
struct Progress {
    responses: u64,
    since: Duration,
}

impl Watchdog {
    /// The time without a response from one disk after which the replica is given up.
    pub const TIMEOUT: Duration = Duration::from_secs(3);

    /// Returns whether to `yank` the VM's connections to `export`. Call it at least twice a second while QEMU has one.
    ///
    /// `responses` has a counter for each disk, in a fixed order, that changes when the export completes a request to it.
    /// QMP does not show pending requests, so the driver keeps each moving with probes of its own, which must reach the
    /// replica's volume.
    #[must_use]
    pub fn poll(&mut self, now: Duration, export: ExportId, responses: &[u64]) -> bool {
        if self.export.replace(export) != Some(export) {
            self.disks.clear();
        }
        self.disks.resize(responses.len(), Progress { responses: 0, since: now });
        for (disk, &responses) in self.disks.iter_mut().zip(responses) {
            if disk.responses != responses {
                *disk = Progress { responses, since: now };
            }
        }
        self.disks.iter().any(|disk| now.saturating_sub(disk.since) >= Self::TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_or_a_new_export_restarts_the_timer() {
        let mut watchdog = Watchdog::default();
        let polls = [(0, 1, 7), (2, 1, 7), (3, 1, 8), (5, 1, 8), (6, 1, 8), (7, 2, 8), (10, 2, 8)];
        let yanks =
            polls.map(|(now, id, count)| watchdog.poll(Duration::from_secs(now), ExportId(id), &[count]));
        assert_eq!(yanks, [false, false, false, false, true, false, true]);
    }

    #[test]
    fn a_responding_disk_does_not_hide_one_that_hangs() {
        let mut watchdog = Watchdog::default();
        let yanks = [0, 1, 2, 3].map(|now| watchdog.poll(Duration::from_secs(now), ExportId(1), &[now, 7]));
        assert_eq!(yanks, [false, false, false, true]);
    }
}
