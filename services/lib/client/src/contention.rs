//! The retries of a read-modify-write that has lost against another writer of the same file.

use std::time::Duration;

/// The most conflicts of one change. Each one means that another writer has succeeded, so at least this many concurrent
/// writers all succeed, however slow the store is.
const CONFLICTS_MAX: u32 = 200;
/// How much the longest possible pause grows with each conflict.
const PAUSE_STEP: Duration = Duration::from_millis(5);
/// The longest pause. All pauses of one change add up to about 4 s.
const PAUSE_MAX: Duration = Duration::from_millis(40);

/// Counts the conflicts of one change of a shared file, such as `user.cfg` or `ha/resources.cfg`.
///
/// ```text
/// let mut contention = Contention::default();
/// loop {
///     let (content, version) = ...;  // read again in every attempt
///     match store.compare_and_swap(path, change(content)?, version).await {
///         Err(error) if error.is_conflict() && contention.retry().await => {}
///         result => return result,
///     }
/// }
/// ```
#[derive(Debug, Default)]
pub struct Contention {
    conflicts: u32,
}

impl Contention {
    /// Records a conflict, and returns whether to try again. It first pauses for a random time, so that the writers that have
    /// lost together do not collide again.
    pub async fn retry(&mut self) -> bool {
        if self.conflicts == CONFLICTS_MAX {
            return false;
        }
        self.conflicts += 1;
        tokio::time::sleep(PAUSE_MAX.min(PAUSE_STEP * self.conflicts).mul_f64(rand::random())).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_retries_of_one_change_are_bounded() {
        let mut contention = Contention { conflicts: CONFLICTS_MAX - 1 };
        assert!(contention.retry().await);
        assert!(!contention.retry().await);
    }
}
