//! The controls that a task has over its copy thread.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use guestd_registry::task::ByteCounters;
use tokio_util::sync::CancellationToken;

use crate::CopyError;

/// Bandwidth limit, progress accounting and cancellation for a copy thread.
pub struct Throttle {
    /// Cancels the copy.
    pub(crate) cancelled: CancellationToken,
    /// The task's progress.
    pub(crate) counters: Arc<ByteCounters>,
    pub(crate) per_second: u64,
    started: Instant,
    read: u64,
}

impl Throttle {
    /// `per_second` is the bandwidth limit in bytes; 0 is unlimited.
    pub fn new(cancelled: CancellationToken, counters: Arc<ByteCounters>, per_second: u64) -> Self {
        Self { cancelled, counters, per_second, started: Instant::now(), read: 0 }
    }

    /// Sets the total size for progress reports.
    pub fn set_total(&self, bytes: u64) {
        self.counters.total.store(bytes, Ordering::Relaxed);
    }

    /// Records progress and blocks as long as the bandwidth limit requires. Fails if the task was cancelled.
    pub fn advance(&mut self, done: u64, data: u64) -> Result<(), CopyError> {
        self.counters.add(done, data);
        self.read += data;
        loop {
            if self.cancelled.is_cancelled() {
                return Err(CopyError::Cancelled);
            }
            if self.per_second == 0 {
                return Ok(());
            }
            let due = Duration::from_secs_f64(self.read as f64 / self.per_second as f64);
            match due.checked_sub(self.started.elapsed()) {
                Some(rest) if !rest.is_zero() => {
                    let pause = self.cancelled.run_until_cancelled(tokio::time::sleep(rest));
                    tokio::runtime::Handle::current().block_on(pause);
                }
                _ => return Ok(()),
            }
        }
    }
}
