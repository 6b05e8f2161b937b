//! Exclusive use of the host and a time limit, for the tests of one executable.
//!
//! `cargo test` provides neither. nextest runs each test in its own process, and takes both from `.config/nextest.toml`.
//! A test is identified by its thread, which the harness names after it.

use std::{
    cell::Cell,
    io::{self, Write as _},
    process,
    sync::atomic::{AtomicU64, Ordering},
    thread::{self, ThreadId},
    time::Duration,
};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// The default time limit. It is just below nextest's, which would leave the nodes running.
const TIME_LIMIT: Duration = Duration::from_secs(580);

/// All reservations, granted or waiting, in order of arrival.
static QUEUE: Mutex<Vec<Entry>> = Mutex::new(Vec::new());
static RELEASED: Condvar = Condvar::new();

thread_local! {
    static LIMIT: Cell<Duration> = const { Cell::new(TIME_LIMIT) };
}

struct Entry {
    id: u64,
    test: ThreadId,
    is_exclusive: bool,
    cleanup: Option<Box<dyn FnOnce() + Send>>,
}

/// A test's use of the host, until it is dropped. If it outlasts the time limit, the process exits with a failure.
#[derive(Debug)]
#[must_use]
pub struct Reservation(u64);

impl Reservation {
    /// Blocks while another test has the host to itself. Every fixture holds one.
    pub fn shared() -> Self {
        Self::acquire(false)
    }

    /// Blocks until no other test uses the host. A test that measures time takes it before its first fixture.
    pub fn exclusive() -> Self {
        Self::acquire(true)
    }

    fn acquire(is_exclusive: bool) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let (id, test) = (NEXT.fetch_add(1, Ordering::Relaxed), thread::current());
        let mut queue = queue();
        // A test's second fixture must not queue behind a test that waits for its first.
        let place = queue.iter().position(|entry| entry.test == test.id()).unwrap_or(queue.len());
        queue.insert(place, Entry { id, test: test.id(), is_exclusive, cleanup: None });
        RELEASED.wait_while(&mut queue, |queue| {
            queue.iter().take_while(|entry| entry.id != id).any(|entry| is_exclusive || entry.is_exclusive)
        });
        drop(queue);
        // Programs and ignored tests may run for hours.
        let is_long = std::env::args_os().any(|word| word == "--ignored" || word == "--include-ignored");
        if let Some(name) = test.name().filter(|name| *name != "main" && !is_long) {
            let (name, limit) = (name.to_owned(), LIMIT.get());
            thread::spawn(move || watch(id, &name, limit));
        }
        Self(id)
    }

    /// Sets the action that ends the fixture's processes when any test exceeds its limit, because no destructor runs then.
    pub fn on_timeout(&self, cleanup: impl FnOnce() + Send + 'static) {
        if let Some(entry) = queue().iter_mut().find(|entry| entry.id == self.0) {
            entry.cleanup = Some(Box::new(cleanup));
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        queue().retain(|entry| entry.id != self.0);
        RELEASED.notify_all();
    }
}

/// Replaces the time limit of the reservations that the calling test takes from now on.
pub fn set_time_limit(limit: Duration) {
    LIMIT.set(limit);
}

fn queue() -> MutexGuard<'static, Vec<Entry>> {
    QUEUE.lock()
}

fn watch(id: u64, test: &str, limit: Duration) {
    let mut queue = queue();
    let result = RELEASED.wait_while_for(&mut queue, |queue| queue.iter().any(|entry| entry.id == id), limit);
    if result.timed_out() {
        // The harness would capture `eprintln!`, and never print it.
        let _ = writeln!(
            io::stderr(),
            "\ntest {test} ... FAILED\nit still runs after {limit:?}; aborting all tests"
        );
        // The lock stays held, so that no test starts new processes.
        queue.drain(..).filter_map(|entry| entry.cleanup).for_each(|cleanup| cleanup());
        process::exit(101);
    }
}

#[cfg(test)]
mod tests {
    use std::env;

    use super::*;
    use crate::wait;

    #[test]
    fn an_exclusive_test_runs_after_earlier_tests_and_before_later_ones() {
        let order = Mutex::new(Vec::new());
        let run = |name, is_exclusive| {
            let _held = (Reservation::acquire(is_exclusive), Reservation::shared());
            order.lock().push(name);
        };
        let queued = |count| {
            wait::blocking("the queue", Duration::from_secs(60), || {
                (queue().len() == count).then_some(()).ok_or(count)
            });
        };
        thread::scope(|scope| {
            let _first = Reservation::shared();
            scope.spawn(|| run("concurrent", false)).join().unwrap();
            scope.spawn(|| run("exclusive", true));
            queued(2);
            scope.spawn(|| run("later", false));
            queued(3);
            run("second fixture", false);
        });
        assert_eq!(*order.lock(), ["concurrent", "second fixture", "exclusive", "later"]);
    }

    #[test]
    fn a_test_that_hangs_is_named_and_fails_the_run_after_the_cleanup() {
        if env::var_os("HANG").is_some() {
            let other = Reservation::shared();
            other.on_timeout(|| io::stderr().write_all(b"cleaned up").unwrap());
            set_time_limit(Duration::from_millis(10));
            let _hung = Reservation::shared();
            wait::blocking("the exit", Duration::from_secs(60), || Err::<(), _>("running"));
        }
        let name = thread::current().name().unwrap().to_owned();
        let output =
            process::Command::new(env::current_exe().unwrap()).arg(&name).env("HANG", "1").output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            stderr.contains(&format!("test {name} ... FAILED")) && stderr.ends_with("cleaned up"),
            "{stderr}"
        );
        assert_eq!(output.status.code(), Some(101));
    }
}
