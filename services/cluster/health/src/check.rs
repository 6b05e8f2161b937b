//! Runs one check within a time limit, and remembers the results of expensive ones.

use std::{
    hash::{DefaultHasher, Hash, Hasher as _},
    time::Duration,
};

use clusterd_base::error::{Error, Result};
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use quorate_daemon::findings::{Finding, checked};
use tokio::time::{Instant, timeout};
use tonic::Code;

/// Time for a check of this node. Two in a row fit in the time that other nodes wait for it.
pub(super) const LOCAL: Duration = Duration::from_secs(4);
/// Time for a check of the cluster.
pub(super) const CLUSTER: Duration = Duration::from_secs(8);
/// A bad result is checked again after this time, which doubles up to [`RECHECK_MAX`] while it stays bad.
const RECHECK_MIN: Duration = Duration::from_secs(4);
const RECHECK_MAX: Duration = Duration::from_secs(300);

/// Each run of a scan adds this multiple of its duration to its cooldown, which limits it to 5% of the time.
const COOLDOWN_FACTOR: u32 = 20;
/// A cooldown up to this long delays nothing, so that one slow scan does not hide the next change.
const BURST: Duration = Duration::from_secs(60);

/// How much an examination may cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// Recent results of expensive checks and of other nodes are reused.
    Periodic,
    /// Every check runs.
    Full,
}

/// Fails with DEADLINE_EXCEEDED after `limit`.
pub(super) async fn within<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_| {
        let message = format!("it took more than {} s", limit.as_secs());
        Err(Error::without_reason(Code::DeadlineExceeded, message))
    })
}

/// Puts findings below the path of a check.
pub(super) fn under(check: &str, findings: Vec<Finding>) -> Vec<Finding> {
    checked("", check, Ok::<_, Error>(findings))
}

/// A check that has been started.
pub(super) type Check<'a> = BoxFuture<'a, Result<Vec<Finding>>>;
type Start = Box<dyn Fn() -> Check<'static> + Send + Sync>;

/// The checks that the other parts of clusterd have added, with their names.
#[derive(Default)]
pub(super) struct Added(Mutex<Vec<(&'static str, Start)>>);

impl Added {
    pub(super) fn push<F>(&self, name: &'static str, check: impl Fn() -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<Vec<Finding>>> + Send + 'static,
    {
        self.0.lock().push((name, Box::new(move || Box::pin(check()))));
    }

    /// Runs all of them at once, each within `limit`.
    pub(super) async fn run(&self, node: &str, limit: Duration) -> Vec<Finding> {
        let checks: Vec<_> =
            self.0.lock().iter().map(|(name, start)| run(node, name, limit, start())).collect();
        join_all(checks).await.concat()
    }
}

/// Runs a check on `node`. Its error or its timeout becomes a finding.
pub(super) async fn run(node: &str, name: &str, limit: Duration, check: Check<'_>) -> Vec<Finding> {
    checked(node, name, within(limit, check).await)
}

/// The last result of an expensive check. Errors are not kept.
pub(super) struct Memo<T> {
    lifetime: Duration,
    is_bad: fn(&T) -> bool,
    cooldown_factor: u32,
    last: Mutex<Option<Kept<T>>>,
}

struct Kept<T> {
    value: T,
    inputs: u64,
    time: Instant,
    /// A change of the inputs causes no new run until this time, less [`BURST`], has passed.
    cooldown: Duration,
    /// The shorter lifetime of a bad value.
    recheck: Option<Duration>,
}

/// A digest of a check's inputs.
pub(super) fn digest_of(inputs: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    inputs.hash(&mut hasher);
    hasher.finish()
}

impl<T: Clone> Memo<T> {
    pub(super) fn new(lifetime: Duration, is_bad: fn(&T) -> bool) -> Self {
        Self { lifetime, is_bad, cooldown_factor: 0, last: Mutex::new(None) }
    }

    /// Limits the share of time that the check takes. This is for a scan whose inputs may change constantly.
    pub(super) fn rate_limited(self) -> Self {
        Self { cooldown_factor: COOLDOWN_FACTOR, ..self }
    }

    /// The kept result, unless it is too old, has other `inputs`, or the examination is a full one.
    pub(super) async fn get(
        &self,
        depth: Depth,
        inputs: u64,
        check: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let recheck = match self.last.lock().as_ref() {
            Some(kept) if depth == Depth::Periodic && kept.inputs == inputs => {
                if kept.time.elapsed() < kept.recheck.unwrap_or(self.lifetime) {
                    return Ok(kept.value.clone());
                }
                kept.recheck.map_or(RECHECK_MIN, |last| (last * 2).min(RECHECK_MAX).min(self.lifetime))
            }
            Some(kept) if depth == Depth::Periodic && kept.time.elapsed() + BURST < kept.cooldown => {
                return Ok(kept.value.clone());
            }
            _ => RECHECK_MIN,
        };
        let started = Instant::now();
        let result = check.await;
        let mut last = self.last.lock();
        let left =
            last.as_ref().map_or(Duration::ZERO, |kept| kept.cooldown.saturating_sub(kept.time.elapsed()));
        *last = result.as_ref().ok().map(|value| Kept {
            value: value.clone(),
            inputs,
            time: Instant::now(),
            cooldown: left.min(BURST) + started.elapsed() * self.cooldown_factor,
            recheck: (self.is_bad)(value).then_some(recheck),
        });
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_result_is_reused_until_it_is_old_and_a_bad_one_is_rechecked_with_backoff() {
        let memo = Memo::new(Duration::from_secs(600), |value: &i32| *value < 0);
        let (periodic, full) = (Depth::Periodic, Depth::Full);
        for (seconds, depth, inputs, actual, expected) in [
            (0, periodic, 0, 1, 1),
            (590, periodic, 0, 2, 1),
            (10, periodic, 0, 3, 3),
            (0, periodic, 1, 4, 4),
            (0, full, 1, -5, -5),
            (4, periodic, 1, -6, -6),
            (4, periodic, 1, 7, -6),
            (4, periodic, 1, 8, 8),
        ] {
            memo.last.lock().iter_mut().for_each(|kept| kept.time -= Duration::from_secs(seconds));
            assert_eq!(memo.get(depth, inputs, async { Ok(actual) }).await.unwrap(), expected);
        }
        assert!(memo.get(full, 1, within(Duration::ZERO, std::future::pending())).await.is_err());
        assert_eq!(memo.get(periodic, 1, async { Ok(9) }).await.unwrap(), 9);
    }

    #[tokio::test]
    async fn a_change_repeats_a_slow_scan_only_after_its_cooldown() {
        let memo = Memo::new(Duration::MAX, |_: &i32| false).rate_limited();
        let slow = |value| async move {
            tokio::time::sleep(Duration::from_millis(200)).await;
            Ok(value)
        };
        memo.get(Depth::Periodic, 9, slow(0)).await.unwrap();
        memo.last.lock().iter_mut().for_each(|kept| kept.cooldown = BURST);
        assert_eq!(memo.get(Depth::Periodic, 0, slow(1)).await.unwrap(), 1);
        assert_eq!(memo.get(Depth::Periodic, 1, async { Ok(2) }).await.unwrap(), 1);
        memo.last.lock().iter_mut().for_each(|kept| kept.time -= kept.cooldown);
        assert_eq!(memo.get(Depth::Periodic, 1, async { Ok(3) }).await.unwrap(), 3);
    }
}
