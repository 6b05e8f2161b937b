//! Waiting for a condition, with an end.

use std::time::Duration;

use test_support::wait::poll;

/// How long anything may take that is not measured: generous, for a loaded machine.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// Looks at something until it is as wanted: `look` returns the wanted, or in words what it saw instead.
///
/// # Errors
/// What was not seen within `within`, and what was seen last.
pub async fn until<T, F>(what: &str, within: Duration, mut look: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = Result<T, String>>,
{
    Ok(poll(what, within, async || look().await).await?)
}
