//! Bounds the number of passwords that are hashed at a time.

use std::sync::Arc;

use tokio::{sync::Semaphore, task::JoinError};

/// Concurrent hashes. Each takes a core and 16 to 64 MiB.
const CONCURRENCY: usize = 2;

/// Runs password hashes off the runtime's thread, in order of arrival.
pub struct HashQueue(Arc<Semaphore>);

impl Default for HashQueue {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CONCURRENCY)))
    }
}

impl HashQueue {
    /// Waits for a turn and runs `hash`.
    ///
    /// # Errors
    /// If `hash` panics.
    pub async fn run<T: Send + 'static>(
        &self,
        hash: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let permit = self.0.clone().acquire_owned().await.expect("the semaphore is never closed");
        // The thread owns the permit: a client that cancels its call does not stop the hash.
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            hash()
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_cancelled_login_keeps_its_turn_until_its_hash_ends() {
        let queue = HashQueue::default();
        let mut releases = Vec::new();
        for _ in 0..CONCURRENCY {
            let (release, released) = mpsc::channel::<()>();
            releases.push(release);
            assert!(queue.run(move || released.recv()).now_or_never().is_none());
        }

        assert_eq!(queue.0.available_permits(), 0);
        drop(releases);
        assert_eq!(queue.run(|| 7).await.unwrap(), 7);
    }
}
