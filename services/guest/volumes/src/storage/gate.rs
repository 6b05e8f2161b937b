//! The threads that access one storage, and the deadline of those who wait for them.
//!
//! A system call on a hard NFS mount blocks until the server is back, and cannot be cancelled. Each storage therefore has
//! threads of its own, and a caller can give up on one. Work has no fixed deadline, since deleting or copying a large volume
//! takes any time. Instead the storage is probed while the work runs, and the caller fails once the probes do.

use std::{
    fmt, panic,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use quorate_storage::Space;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch},
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::Error;

/// A storage that has been silent for this long is offline.
pub(super) const DEADLINE: Duration = Duration::from_secs(15);
/// A call waits for a silent storage as long as it had run before, up to this many deadlines: a backup should survive a
/// restart of the file server. This also bounds the wait for a free thread.
const PATIENCE_MAX: u32 = 8;
/// The most threads that work on one storage. Its probe has one more.
const THREADS_MAX: usize = 32;

/// The capacity of a storage, or why it is offline.
pub(super) type Health = Result<Space, String>;

/// The way to one storage.
pub(super) struct Gate {
    name: String,
    deadline: Duration,
    /// Asks the storage itself, not a cache. May block for ever.
    probe: Box<dyn Fn() -> Health + Send + Sync>,
    threads: Arc<Semaphore>,
    state: watch::Sender<State>,
    /// Held by the thread of the periodic listing.
    pub(super) listing: Arc<tokio::sync::Mutex<()>>,
    /// The result of the last listing that has ended.
    pub(super) listed: Mutex<Option<u64>>,
}

#[derive(Debug, Default)]
struct State {
    /// The start of the latest probe.
    probed: Option<Instant>,
    is_probing: bool,
    /// The start of the first probe since the last one that succeeded.
    silent_since: Option<Instant>,
    /// The result of the latest probe that has returned.
    health: Option<Health>,
    /// After an outage, new calls wait for the old ones to return, at most until then.
    draining_until: Option<Instant>,
}

impl Gate {
    pub(super) fn new(
        name: &str,
        deadline: Duration,
        probe: impl Fn() -> Health + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            name: name.to_owned(),
            deadline,
            probe: Box::new(probe),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
            state: watch::Sender::new(State::default()),
            listing: Arc::default(),
            listed: Mutex::default(),
        })
    }

    /// Runs `work` on a thread. If the caller has gone when it ends, that thread passes the result to `undo`.
    ///
    /// # Errors
    /// [`Error::StorageHung`]; the work may then still run.
    pub(super) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> T + Send + 'static,
        undo: impl FnOnce(T) + Send + 'static,
    ) -> Result<T, Error> {
        if self.is_hung() {
            return Err(self.hung());
        }
        self.watch(async { self.spawn(self.admit().await?, work, undo).await }).await?
    }

    /// Awaits something that may hang with the storage, and drops it if the storage falls silent.
    pub(super) async fn watch<T>(self: &Arc<Self>, work: impl Future<Output = T>) -> Result<T, Error> {
        let began = Instant::now();
        let silence = async {
            loop {
                sleep(self.deadline / 15).await;
                self.start_probe(self.deadline / 3);
                let Some(since) = self.state.borrow().silent_since else { continue };
                let since = since.max(began);
                if since.elapsed() >= (since - began).clamp(self.deadline, self.deadline * PATIENCE_MAX) {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            output = work => Ok(output),
            () = silence => Err(self.hung()),
        }
    }

    /// Probes the storage. If that takes longer than `limit`, the previous result stands until the storage counts as hung.
    pub(super) async fn health(self: &Arc<Self>, limit: Duration) -> Health {
        self.start_probe(Duration::ZERO);
        let probed = self.state.borrow().probed.unwrap_or_else(Instant::now);
        let end = (Instant::now() + limit).min(probed + self.deadline);
        let mut changes = self.state.subscribe();
        let returned = changes.wait_for(|state| !state.is_probing || state.probed != Some(probed));
        drop(timeout_at(end, returned).await);
        if self.is_hung() {
            return Err(self.silence());
        }
        let health = self.state.borrow().health.clone();
        health.unwrap_or_else(|| Err("it has not responded yet".to_owned()))
    }

    /// The result of the latest probe that has returned, unless a later one hangs.
    pub(super) fn last_health(&self) -> Option<Health> {
        if self.is_hung() { Some(Err(self.silence())) } else { self.state.borrow().health.clone() }
    }

    /// For how long the current probe has been running; zero if there is none.
    pub(super) fn probe_age(&self) -> Duration {
        let state = self.state.borrow();
        state.probed.filter(|_| state.is_probing).map_or(Duration::ZERO, |probed| probed.elapsed())
    }

    fn is_hung(&self) -> bool {
        self.probe_age() >= self.deadline
    }

    fn hung(&self) -> Error {
        Error::StorageHung { name: self.name.clone(), reason: self.silence() }
    }

    fn silence(&self) -> String {
        let is_hung = self.is_hung();
        let state = self.state.borrow();
        match &state.health {
            Some(Err(reason)) if !is_hung => reason.clone(),
            _ => {
                let seconds = state.silent_since.map_or(0, |since| since.elapsed().as_secs());
                format!("it is offline: it has not responded for {seconds} s; check its server or its disks")
            }
        }
    }

    /// Waits for a free thread.
    async fn admit(&self) -> Result<OwnedSemaphorePermit, Error> {
        // What a caller has given up on, such as a deletion, must not overtake the calls that follow the outage.
        let draining_until = self.state.borrow().draining_until;
        if let Some(end) = draining_until {
            let mut changes = self.state.subscribe();
            drop(timeout_at(end, changes.wait_for(|state| state.draining_until.is_none())).await);
        }
        match timeout(self.deadline * PATIENCE_MAX, self.threads.clone().acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(self.unusable(format!("it is busy with {THREADS_MAX} operations; retry later"))),
        }
    }

    /// Not on the runtime's blocking pool, which all storages would share, and which the daemon waits for when it exits.
    async fn spawn<T: Send + 'static>(
        self: &Arc<Self>,
        permit: OwnedSemaphorePermit,
        work: impl FnOnce() -> T + Send + 'static,
        undo: impl FnOnce(T) + Send + 'static,
    ) -> Result<T, Error> {
        // An unclaimed result stays with the thread: even dropping it may block, if it is an open file.
        let slot = Arc::new(Mutex::new(None));
        let (finish, finished) = oneshot::channel::<()>();
        let (_waiting, caller) = mpsc::channel::<()>();
        let (gate, shared, runtime, span) =
            (self.clone(), slot.clone(), Handle::current(), tracing::Span::current());
        let body = move || {
            let _context = (runtime.enter(), span.enter());
            let outcome = panic::catch_unwind(panic::AssertUnwindSafe(work));
            *shared.lock() = Some(outcome);
            drop(finish);
            // Returns when the caller has taken the result, or has gone.
            let _ = caller.recv();
            if let Some(Ok(unclaimed)) = take(&shared) {
                undo(unclaimed);
            }
            drop(permit);
            gate.state.send_if_modified(|state| gate.is_idle() && state.draining_until.take().is_some());
        };
        let spawned = thread::Builder::new().name("storage".to_owned()).spawn(body);
        spawned.map_err(|error| self.unusable(format!("cannot start a thread: {error}")))?;
        let _ = finished.await;
        let outcome = take(&slot).expect("the thread stores its result before it reports");
        Ok(outcome.unwrap_or_else(|payload| panic::resume_unwind(payload)))
    }

    /// Starts a probe, unless one is running or began less than `age` ago.
    fn start_probe(self: &Arc<Self>, age: Duration) {
        let is_due = self.state.send_if_modified(|state| {
            if state.is_probing || state.probed.is_some_and(|probed| probed.elapsed() < age) {
                return false;
            }
            let now = Instant::now();
            (state.probed, state.is_probing) = (Some(now), true);
            state.silent_since.get_or_insert(now);
            true
        });
        if !is_due {
            return;
        }
        let gate = self.clone();
        let body = move || {
            let health = panic::catch_unwind(panic::AssertUnwindSafe(&gate.probe));
            gate.finish_probe(health.unwrap_or_else(|_| Err("its check panicked; see the log".to_owned())));
        };
        if let Err(error) = thread::Builder::new().name("storage-probe".to_owned()).spawn(body) {
            self.finish_probe(Err(format!("cannot start a thread: {error}")));
        }
    }

    fn finish_probe(&self, health: Health) {
        self.state.send_modify(|state| {
            let since = if health.is_ok() { state.silent_since.take() } else { None };
            if since.is_some_and(|since| since.elapsed() >= self.deadline) && !self.is_idle() {
                state.draining_until = Some(Instant::now() + self.deadline);
            }
            (state.health, state.is_probing) = (Some(health), false);
        });
    }

    fn is_idle(&self) -> bool {
        self.threads.available_permits() == THREADS_MAX
    }

    fn unusable(&self, reason: String) -> Error {
        Error::StorageUnusable { name: self.name.clone(), reason }
    }
}

impl fmt::Debug for Gate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Gate").field("name", &self.name).finish_non_exhaustive()
    }
}

fn take<T>(slot: &Mutex<Option<T>>) -> Option<T> {
    slot.lock().take()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use super::*;

    const SPACE: Space = Space::new(2, 1);
    /// Long enough for a thread to start on a loaded host.
    const SHORT: Duration = Duration::from_secs(2);

    /// Blocks every request while it is stopped.
    #[derive(Default)]
    struct Server {
        is_stopped: Mutex<bool>,
        started: parking_lot::Condvar,
        requests: AtomicUsize,
    }

    impl Server {
        fn set_stopped(&self, is_stopped: bool) {
            *self.is_stopped.lock() = is_stopped;
            self.started.notify_all();
        }

        fn request(&self) {
            self.requests.fetch_add(1, Ordering::Relaxed);
            self.started.wait_while(&mut self.is_stopped.lock(), |is_stopped| *is_stopped);
        }
    }

    fn gate_to(server: &Arc<Server>) -> Arc<Gate> {
        let server = server.clone();
        Gate::new("nas", SHORT, move || {
            server.request();
            Ok(SPACE)
        })
    }

    #[tokio::test]
    async fn calls_to_a_hung_storage_fail_on_bounded_threads_and_are_undone_when_it_returns() {
        let (server, undone) = (Arc::new(Server::default()), Arc::new(AtomicUsize::new(0)));
        let gate = gate_to(&server);
        assert_eq!(gate.health(SHORT).await, Ok(SPACE));

        server.set_stopped(true);
        assert_eq!(gate.health(Duration::ZERO).await, Ok(SPACE), "slow is not yet offline");
        let call = |_| {
            let (server, undone) = (server.clone(), undone.clone());
            gate.run(move || server.request(), move |()| _ = undone.fetch_add(1, Ordering::Relaxed))
        };
        for _ in 0..2 {
            for outcome in join_all((0..100).map(call)).await {
                assert!(matches!(outcome, Err(Error::StorageHung { name, .. }) if name == "nas"));
            }
        }
        assert!(gate.health(SHORT).await.unwrap_err().contains("has not responded for"));
        assert_eq!(server.requests.load(Ordering::Relaxed), 2 + THREADS_MAX, "two probes, and the calls");

        server.set_stopped(false);
        drop(gate.state.subscribe().wait_for(|state| !state.is_probing).await);
        let seen = undone.clone();
        assert_eq!(gate.run(move || seen.load(Ordering::Relaxed), drop).await.unwrap(), THREADS_MAX);
        assert_eq!(gate.health(SHORT).await, Ok(SPACE));
    }

    #[tokio::test]
    async fn slow_work_has_no_deadline_while_the_storage_responds() {
        let gate = gate_to(&Arc::default());
        let (release, released) = mpsc::channel();
        let work = gate.run(move || released.recv().unwrap(), |_| panic!("the result was claimed"));
        let (outcome, ()) = tokio::join!(work, async {
            sleep(SHORT * 3 / 2).await;
            release.send(7).unwrap();
        });
        assert_eq!(outcome.unwrap(), 7);
    }

    #[tokio::test]
    async fn a_failing_probe_ends_a_wait_with_its_cause_and_blocks_no_new_call() {
        let gate = Gate::new("ceph", SHORT, || Err("no monitor responds".to_owned()));
        let error = gate.watch(std::future::pending::<()>()).await.unwrap_err().to_string();
        assert!(error.contains("'ceph'") && error.contains("no monitor responds"), "{error}");
        assert_eq!(gate.run(|| 1, drop).await.unwrap(), 1);
    }
}
