//! Ends a trial early if its outage endangers running guests.
//!
//! The trial goes on only with recent proof that it is harmless: the probes have passed, or no running guest is exposed.
//! A check that fails or hangs proves nothing. The trial's process enforces the limit too, so it holds without clusterd.

use std::{collections::BTreeSet, time::Duration};

use clusterd_base::{NodeAccess, error::Result};
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use quorate_daemon::clock::since_boot;
use tokio::time::{sleep, timeout};

use super::{
    apply::{PROBE_INTERVAL, describe},
    kernel::Snapshot,
    pending::Configs,
    probes::Baseline,
    risks::Acceptance,
    running::Running,
    shares,
    trial::{SETTLE_TIME, Trial},
};

/// How many rounds of probes may run at once.
const ROUNDS_MAX: usize = 4;

/// The latest proofs. Times are since the boot, and from the start of a check.
#[derive(Default)]
struct Evidence {
    harmless_at: Duration,
    lost: BTreeSet<String>,
    /// The exposed guests, or why they are unknown.
    exposure: Option<String>,
}

impl Evidence {
    fn probed(&mut self, start: Duration, lost: BTreeSet<String>) {
        if lost.is_empty() {
            self.harmless_at = self.harmless_at.max(start);
        }
        self.lost = lost;
    }

    fn listed(&mut self, start: Duration, guests: Result<Option<String>>) {
        self.exposure = guests
            .unwrap_or_else(|error| Some(format!("its running guests are unknown: {}", error.message())));
        if self.exposure.is_none() {
            self.harmless_at = self.harmless_at.max(start);
        }
    }

    /// The cause of a rollback, once it is due.
    fn failure(&self, now: Duration) -> Option<String> {
        (now >= self.harmless_at + SETTLE_TIME).then(|| {
            format!(
                "{}, and {}; if the change needs more than {} s to settle, first migrate or shut down the guests, and stop any storage server on the node",
                if self.lost.is_empty() { "the probes did not finish".to_owned() } else { describe(&self.lost) },
                self.exposure.as_deref().unwrap_or("its running guests could not be listed in time"),
                SETTLE_TIME.as_secs()
            )
        })
    }
}

/// Starts a round in each interval, forever. If slow rounds waited for each other, one failure would use up [`SETTLE_TIME`].
async fn overlapping<F: Future<Output = ()>>(round: impl Fn() -> F) {
    let ticks = stream::once(async {}).chain(stream::repeat(PROBE_INTERVAL).then(sleep));
    ticks.for_each_concurrent(ROUNDS_MAX, |()| round()).await;
}

/// Renews the trial, also while `ifreload` is still running, and returns a cause once it must end. `exposed`, `kernel` and
/// `running` are from before the activation; no guest starts after it.
pub(super) async fn watch(
    node: &NodeAccess,
    trial: &Trial,
    baseline: &Baseline,
    (configs, kernel, running): (&Configs, &Snapshot, &Running),
    acceptance: &Acceptance,
    exposed: Option<String>,
) -> String {
    let mut is_exposed = exposed.is_some();
    let evidence =
        Mutex::new(Evidence { harmless_at: since_boot(), exposure: exposed, ..Evidence::default() });
    let probe = overlapping(|| async {
        let start = since_boot();
        let lost = baseline.lost(node).await;
        evidence.lock().probed(start, lost);
    });
    let list = async {
        // A share can be mounted during the trial, and a timeout can change.
        loop {
            let start = since_boot();
            if let Ok(risks) = timeout(SETTLE_TIME, shares::risks(node, configs, kernel, running)).await {
                if let Some(problem) = risks.as_ref().ok().and_then(|risks| risks.objection(acceptance)) {
                    return format!("a check no longer passes: {problem}");
                }
                // A guest that stops can leave cached writes, so it stays exposed.
                if !is_exposed {
                    let guests = risks.map(|risks| risks.exposed());
                    is_exposed = matches!(guests, Ok(Some(_)));
                    evidence.lock().listed(start, guests);
                }
            }
            sleep(PROBE_INTERVAL).await;
        }
    };
    let renew = async {
        loop {
            if let Some(cause) = evidence.lock().failure(since_boot()) {
                return cause;
            }
            let harmless_at = evidence.lock().harmless_at;
            if let Err(error) = trial.renew(harmless_at) {
                return format!("the trial cannot be renewed: {error}");
            }
            sleep(PROBE_INTERVAL / 4).await;
        }
    };
    tokio::select! {
        cause = renew => cause,
        () = probe => "the probes have stopped".to_owned(),
        cause = list => cause,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clusterd_base::error::Error;

    /// The second of the rollback and its cause. The closures give each second's results; `None` is a check that hangs.
    fn rollback(
        is_reached: impl Fn(u64) -> Option<bool>,
        guests: impl Fn(u64) -> Option<Result<Option<String>>>,
    ) -> Option<(u64, String)> {
        let mut evidence = Evidence::default();
        (0..45).find_map(|second| {
            let now = Duration::from_secs(second);
            if let Some(is_reached) = is_reached(second) {
                evidence.probed(now, (!is_reached).then(|| "nas".to_owned()).into_iter().collect());
            }
            if let Some(guests) = guests(second) {
                evidence.listed(now, guests);
            }
            Some((second, evidence.failure(now)?))
        })
    }

    #[tokio::test]
    async fn a_slow_round_does_not_delay_the_next() {
        let barrier = tokio::sync::Barrier::new(3);
        let rounds = overlapping(|| async {
            barrier.wait().await;
        });
        tokio::select! {
            () = rounds => panic!("the rounds have stopped"),
            met = timeout(Duration::from_secs(60), barrier.wait()) => assert!(met.is_ok()),
        }
    }

    #[test]
    fn a_trial_goes_on_while_the_probes_pass_or_no_guest_is_exposed() {
        assert_eq!(rollback(|_| Some(false), |_| Some(Ok(None))), None);
        assert_eq!(rollback(|_| Some(true), |_| None), None);
        assert_eq!(rollback(|second| Some(second >= 7), |_| Some(Ok(Some("VM".to_owned())))), None);
    }

    #[test]
    fn an_outage_ends_early_if_a_guest_becomes_exposed_or_a_check_fails_or_hangs() {
        let cut = |second| Some(second <= 2);
        let starts = |second| Some(Ok((second > 20).then(|| "VM 100 runs".to_owned())));
        for (found, second, cause) in [
            (rollback(cut, |_| Some(Err(Error::internal("no store")))), 10, "guests are unknown: no store"),
            (rollback(cut, |_| None), 10, "does not reach nas, and its running guests could not be listed"),
            (rollback(cut, starts), 28, "does not reach nas, and VM 100 runs"),
            (rollback(|_| None, starts), 28, "the probes did not finish, and VM 100 runs"),
        ] {
            assert!(found.as_ref().is_some_and(|it| it.0 == second && it.1.contains(cause)), "{found:?}");
        }
    }
}
