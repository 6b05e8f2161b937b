//! Detects a daemon that runs but hangs.
//!
//! Each daemon gets periodic health checks on its socket. Any response counts, including NOT_SERVING and errors. A daemon is
//! hung only if it has responded before, still accepts the connection, and then fails to respond several times in a row.

use std::time::Duration;

use quorate_daemon::{
    Root,
    liveness::{Liveness, LivenessProbe},
    sleep_to_tick,
};

/// Consecutive probes without a response that mark a daemon as hung.
const FAILURES_MAX: u32 = 3;

/// The liveness probe state of one process.
#[derive(Debug)]
pub(crate) struct Probe {
    daemon: LivenessProbe,
    /// The pause between two probes, and the timeout of each.
    interval: Duration,
    has_responded: bool,
    failures: u32,
}

impl Probe {
    /// Creates the probe for a newly started daemon. Must be called inside a tokio runtime.
    pub(crate) fn new(root: &Root, daemon: &str, interval: Duration) -> Self {
        Self { daemon: LivenessProbe::new(root, daemon), interval, has_responded: false, failures: 0 }
    }

    /// Completes once the daemon is hung, and returns approximately how long it has been unresponsive.
    pub(crate) async fn hangs(mut self) -> Duration {
        loop {
            if self.failures == 0 {
                sleep_to_tick(self.interval).await;
            } else {
                tokio::time::sleep(self.interval).await;
            }
            let result = self.daemon.probe(self.interval).await;
            if self.record(result) {
                return self.interval * FAILURES_MAX;
            }
        }
    }

    /// Records a result, and returns whether the daemon is hung.
    fn record(&mut self, result: Liveness) -> bool {
        match result {
            Liveness::Responsive => (self.has_responded, self.failures) = (true, 0),
            Liveness::NotListening => self.failures = 0,
            Liveness::Unresponsive if self.has_responded => self.failures += 1,
            Liveness::Unresponsive => {}
        }
        self.failures >= FAILURES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn three_consecutive_timeouts_after_a_response_mark_a_daemon_as_hung() {
        let mut probe = Probe::new(&Root::new("/nowhere"), "configd", Duration::from_secs(1));
        let mut counts =
            |results: &[Liveness]| results.iter().map(|result| probe.record(*result)).collect::<Vec<_>>();
        use Liveness::{NotListening, Responsive, Unresponsive};

        assert_eq!(
            counts(&[NotListening, Unresponsive, Unresponsive, Unresponsive, Unresponsive]),
            [false; 5],
            "it only starts"
        );
        assert_eq!(
            counts(&[
                Responsive,
                Unresponsive,
                Unresponsive,
                Responsive,
                Unresponsive,
                NotListening,
                Unresponsive
            ]),
            [false; 7]
        );
        assert_eq!(counts(&[Unresponsive, Unresponsive]), [false, true]);
    }
}
