//! The bounded loops that repeat a failed step.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::Result;

const CONFLICT_RETRIES: usize = 16;

/// Repeats a read, change and write while other writers get in between, up to a bound.
///
/// # Errors
/// The error of the last attempt.
pub async fn on_conflict<T, F: Future<Output = Result<T>>>(mut attempt: impl FnMut() -> F) -> Result<T> {
    let mut retries = 0..CONFLICT_RETRIES;
    loop {
        match attempt().await {
            Err(error) if error.is_conflict() && retries.next().is_some() => {}
            result => return result,
        }
    }
}

/// Repeats an idempotent step after each `pause`, for at most `limit`, while its failure `may_pass`.
///
/// # Errors
/// The error of the last attempt.
pub async fn within<T, E, F: Future<Output = Result<T, E>>>(
    limit: Duration,
    pause: Duration,
    may_pass: impl Fn(&E) -> bool,
    attempt: impl Fn() -> F,
) -> Result<T, E> {
    let end = Instant::now() + limit;
    loop {
        match attempt().await {
            Err(error) if may_pass(&error) && Instant::now() < end => {}
            result => return result,
        }
        sleep(pause).await;
    }
}
