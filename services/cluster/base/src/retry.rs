//! The bounded loop that repeats a failed step.

use std::time::Duration;

use tokio::time::{Instant, sleep};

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
