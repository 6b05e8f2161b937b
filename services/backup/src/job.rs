//! The link between a request and its caller: events, progress and cancellation.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant, SystemTime},
};

use parking_lot::{Condvar, Mutex};
use quorate_backup::{Error, ErrorKind, Event};

use crate::Result;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A handle of a running request.
#[derive(Clone)]
pub struct Job(Arc<Shared>);

struct Shared {
    on_event: Box<dyn Fn(Event) + Send + Sync>,
    is_cancelled: Mutex<bool>,
    cancellation: Condvar,
    damage: OnceLock<String>,
}

impl Job {
    /// A job that passes its events to this function.
    pub fn new(on_event: impl Fn(Event) + Send + Sync + 'static) -> Self {
        let on_event = Box::new(on_event);
        Self(Arc::new(Shared {
            on_event,
            is_cancelled: Mutex::new(false),
            cancellation: Condvar::new(),
            damage: OnceLock::new(),
        }))
    }

    /// Makes the request fail at its next step.
    pub fn cancel(&self) {
        *self.0.is_cancelled.lock() = true;
        self.0.cancellation.notify_all();
    }

    pub(crate) fn emit(&self, event: Event) {
        (self.0.on_event)(event);
    }

    pub(crate) fn log(&self, line: String) {
        self.emit(Event::Log(line));
    }

    pub(crate) fn warn(&self, line: impl ToString) {
        self.emit(Event::Warning(line.to_string()));
    }

    /// Warns of a damaged file in a repository, and remembers the first.
    pub(crate) fn warn_of_damage(&self, fault: &Error, advice: &str) {
        self.0.damage.get_or_init(|| fault.message.clone());
        self.warn(format!("{fault}{advice}"));
    }

    pub(crate) fn damage(&self) -> Option<String> {
        self.0.damage.get().cloned()
    }

    /// Fails if the job is cancelled.
    pub(crate) fn check(&self) -> Result<()> {
        if *self.0.is_cancelled.lock() { Err(cancelled()) } else { Ok(()) }
    }

    /// Waits, unless the job is cancelled.
    pub(crate) fn pause(&self, time: Duration) -> Result<()> {
        self.0.cancellation.wait_while_for(
            &mut self.0.is_cancelled.lock(),
            |is_cancelled| !*is_cancelled,
            time,
        );
        self.check()
    }
}

pub(crate) fn cancelled() -> Error {
    ErrorKind::Cancelled.error("the request was cancelled")
}

/// Seconds since the Unix epoch.
pub(crate) fn now() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed()
}

/// Reports the progress of a transfer, and limits its rate.
pub(crate) struct Meter<'a> {
    job: &'a Job,
    total: u64,
    rate: Option<u64>,
    state: Mutex<MeterState>,
}

struct MeterState {
    done: u64,
    reported: Instant,
    /// The time at which the rate allows the next transfer.
    free: Instant,
}

impl<'a> Meter<'a> {
    pub(crate) fn new(job: &'a Job, total: u64, rate: Option<u64>) -> Self {
        let state = Mutex::new(MeterState { done: 0, reported: Instant::now(), free: Instant::now() });
        Self { job, total, rate: rate.filter(|rate| *rate > 0), state }
    }

    /// Waits until the rate allows a transfer of so many bytes.
    pub(crate) fn admit(&self, bytes: u64) -> Result<()> {
        let Some(rate) = self.rate else { return self.job.check() };
        let mut state = self.state.lock();
        // A little credit makes up for waits that were longer than intended.
        let start = state.free.max(Instant::now() - Duration::from_millis(100));
        state.free = start + Duration::from_secs_f64(bytes as f64 / rate as f64);
        drop(state);
        self.job.pause(start.saturating_duration_since(Instant::now()))
    }

    /// Counts finished bytes.
    pub(crate) fn advance(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.done = (state.done + bytes).min(self.total);
        if state.reported.elapsed() >= PROGRESS_INTERVAL {
            state.reported = Instant::now();
            self.job.emit(Event::Progress { done: state.done, total: self.total });
        }
    }
}
