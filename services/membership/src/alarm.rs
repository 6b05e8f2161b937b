//! The ring thread's timer, a timerfd.
//!
//! tokio's timers cost too much for deadlines that change with every token. One that is earlier than all others wakes the runtime
//! through its eventfd, and one that is more than 64 ms away wakes it twice.

use std::{
    future::{pending, poll_fn},
    io,
    os::fd::AsFd as _,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use nix::sys::{
    time::TimeSpec,
    timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags},
};
use tokio::net::unix::pipe::Receiver;

/// The timer may expire this much before a postponed deadline, so that a busy ring does not set it for every token.
const EARLY_MAX: Duration = Duration::from_millis(5);

/// Waits for one deadline at a time.
pub(crate) struct Alarm {
    timer: TimerFd,
    /// A second descriptor, which the runtime watches. It is never read, because each expiry is a new edge.
    expiries: Receiver,
    /// The time that the timer was last set to. It does not expire earlier.
    armed: Instant,
}

impl Alarm {
    /// Must be called inside a tokio runtime.
    pub(crate) fn new() -> io::Result<Self> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?;
        let expiries = Receiver::from_owned_fd_unchecked(timer.as_fd().try_clone_to_owned()?)?;
        Ok(Self { timer, expiries, armed: Instant::now() })
    }

    /// Returns once `deadline` has passed, and never without one. Cancel safe.
    pub(crate) async fn until(&mut self, deadline: Option<Instant>) {
        match deadline {
            Some(deadline) => poll_fn(|context| self.poll_until(context, deadline)).await,
            None => pending().await,
        }
    }

    fn poll_until(&mut self, context: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        loop {
            let now = Instant::now();
            if deadline <= now {
                return Poll::Ready(());
            }
            if self.armed <= now || !(self.armed..=self.armed + EARLY_MAX).contains(&deadline) {
                let after = Expiration::OneShot(TimeSpec::from_duration(deadline.duration_since(now)));
                self.timer.set(after, TimerSetTimeFlags::empty()).expect("a timerfd accepts any duration");
                self.armed = deadline;
            }
            if ready!(self.expiries.poll_read_ready(context)).is_err() {
                // The runtime is shutting down.
                return Poll::Pending;
            }
            // Clears the readiness.
            let _ = self.expiries.try_io(|| Err::<(), _>(io::ErrorKind::WouldBlock.into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_deadline_that_moves_in_either_direction_is_neither_early_nor_missed() {
        let mut alarm = Alarm::new().expect("a timerfd");
        for (first, second) in [(3_600_000, 20), (20, 22), (20, 60), (20, 20), (20, 0)] {
            let start = Instant::now();
            let [first, second] = [first, second].map(|millis| start + Duration::from_millis(millis));
            let _ = alarm.until(Some(first)).now_or_never();

            let limit = Duration::from_secs(10);
            tokio::time::timeout(limit, alarm.until(Some(second))).await.expect("the timer expires");

            assert!((second..start + limit).contains(&Instant::now()));
        }
        assert!(alarm.until(None).now_or_never().is_none());
    }
}
