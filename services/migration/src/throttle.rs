//! The bandwidth limit of a migration, shared by its memory and disk connections.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use migration_core::bandwidth::TokenBucket;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};
use tokio_util::sync::CancellationToken;

/// Under a limit, data is sent in this many chunks per second, which keeps pauses short.
const CHUNKS_PER_SECOND: u64 = 20;
/// The smallest chunk worth a system call.
const CHUNK_MIN: u64 = 4096;

/// A shared rate limiter.
#[derive(Debug, Clone, Default)]
pub(crate) struct Throttle(Option<Arc<Limit>>);

#[derive(Debug)]
struct Limit {
    per_second: u64,
    bucket: Mutex<TokenBucket>,
    lifted: CancellationToken,
}

impl Throttle {
    /// `None` means unlimited.
    pub(crate) fn new(per_second: Option<u64>) -> Self {
        Self(per_second.map(|per_second| {
            let bucket = Mutex::new(TokenBucket::new(per_second));
            Arc::new(Limit { per_second, bucket, lifted: CancellationToken::new() })
        }))
    }

    pub(crate) fn has_limit(&self) -> bool {
        self.0.is_some()
    }

    /// Removes the limit, so that it does not prolong the downtime.
    pub(crate) fn lift(&self) {
        if let Some(limit) = &self.0 {
            limit.lifted.cancel();
        }
    }

    /// The maximum size of one write; `default` if there is no limit.
    pub(crate) fn chunk_size(&self, default: usize) -> usize {
        let limited = self.0.as_ref().map(|limit| (limit.per_second / CHUNKS_PER_SECOND).max(CHUNK_MIN));
        limited.and_then(|chunk| usize::try_from(chunk).ok()).map_or(default, |chunk| chunk.min(default))
    }

    /// Accounts for `bytes`; returns the delay before the next write, if any.
    fn pause(&self, bytes: usize) -> Option<impl Future<Output = ()> + Send + 'static> {
        let limit = self.0.clone().filter(|limit| !limit.lifted.is_cancelled())?;
        let pause = {
            let mut bucket = limit.bucket.lock();
            bucket.take(Instant::now(), u64::try_from(bytes).unwrap_or(u64::MAX))
        };
        (pause > Duration::ZERO).then_some(async move {
            let _ = limit.lifted.run_until_cancelled(tokio::time::sleep(pause)).await;
        })
    }

    /// Accounts for `bytes` and waits until more may be sent.
    pub(crate) async fn consume(&self, bytes: usize) {
        if let Some(pause) = self.pause(bytes) {
            pause.await;
        }
    }
}

/// A reader that keeps to a limit.
pub(crate) struct Throttled<S> {
    stream: S,
    throttle: Throttle,
    pause: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl<S> Throttled<S> {
    pub(crate) fn new(stream: S, throttle: Throttle) -> Self {
        Self { stream, throttle, pause: None }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Throttled<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        let read = buffer.filled().len() - before;
        self.pause = self.throttle.pause(read).map(|pause| Box::pin(pause) as _);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Copies as much as is told through each of some connections; how long that took.
    async fn copy(throttle: &Throttle, connections: usize, bytes: usize) -> Duration {
        let begun = Instant::now();
        let copies = (0..connections).map(|_| {
            let (mut near, far) = tokio::io::duplex(1 << 16);
            let mut far = Throttled::new(far, throttle.clone());
            tokio::spawn(async move { near.write_all(&vec![0; bytes]).await });
            let chunk = throttle.chunk_size(1 << 16);
            tokio::spawn(async move {
                let (mut buffer, mut read) = (vec![0; chunk], 0);
                while read < bytes {
                    read += far.read(&mut buffer).await.expect("bytes");
                }
            })
        });
        for copied in copies.collect::<Vec<_>>() {
            copied.await.expect("copied");
        }
        begun.elapsed()
    }

    #[tokio::test]
    async fn all_connections_together_keep_to_the_limit() {
        let throttle = Throttle::new(Some(1 << 20));
        let took = copy(&throttle, 3, 1 << 18).await;
        assert!(took > Duration::from_millis(650), "768 KiB at 1 MiB/s took {took:?}");
    }

    #[tokio::test]
    async fn a_limit_that_is_lifted_holds_nobody_back() {
        let throttle = Throttle::new(Some(1000));
        let copied = tokio::spawn({
            let throttle = throttle.clone();
            async move { copy(&throttle, 1, 1 << 20).await }
        });
        tokio::task::yield_now().await;
        throttle.lift();
        let took = copied.await.expect("copied");
        assert!(took < Duration::from_secs(60), "17 minutes' worth took {took:?}");
    }
}
