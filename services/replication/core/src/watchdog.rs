//! Detects a replica that hangs.
//!
//! A request to such a replica never fails, so the VM does not pause, and QMP commands that drain its disks block. Only the
//! out-of-band command `yank` frees them. The watchdog therefore runs on its own timer, beside the primary's rounds.

use std::time::Duration;

use crate::replica::ExportId;

/// The stall timer of one VM.
#[derive(Debug, Clone, Default)]
pub struct Watchdog {
    watched: Option<Progress>,
}

#[derive(Debug, Clone, Copy)]
struct Progress {
    export: ExportId,
    responses: u64,
    since: Duration,
}

impl Watchdog {
    /// The time without a response after which the replica is given up.
    pub const TIMEOUT: Duration = Duration::from_secs(3);

    /// Returns whether to `yank` the VM's connections to `export`. Call it at least twice a second while QEMU has one.
    ///
    /// `responses` is any counter that changes when the export completes a request. QMP does not show pending requests,
    /// so the driver keeps it moving with probes of its own, which must reach the replica's disks.
    #[must_use]
    pub fn poll(&mut self, now: Duration, export: ExportId, responses: u64) -> bool {
        match self.watched {
            Some(last) if last.export == export && last.responses == responses => {
                now.saturating_sub(last.since) >= Self::TIMEOUT
            }
            _ => {
                self.watched = Some(Progress { export, responses, since: now });
                false
            }
        }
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
            polls.map(|(now, id, count)| watchdog.poll(Duration::from_secs(now), ExportId(id), count));
        assert_eq!(yanks, [false, false, false, false, true, false, true]);
    }
}
