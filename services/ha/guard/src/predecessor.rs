//! Only one guard acts on a guest at a time: two could undo each other's freeze or thaw.
//!
//! guestd kills the previous guard once the new one is armed. The new one waits for that, and does it itself if guestd has died or
//! stalled. A lock would not do, because a killed guard keeps its descriptors while one of its threads waits for a storage.

use std::{
    io,
    path::Path,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use crate::process::{Process, live_threads};

/// How long guestd gets to kill the previous guard, and how long that then gets to exit. Fencing may wait for both.
const TIMEOUT: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The guard that this one replaces.
pub(crate) struct Predecessor(Process);

impl Predecessor {
    /// Call this before reporting to guestd, which then replaces the PID file.
    pub(crate) fn find(directory: &Path) -> io::Result<Option<Self>> {
        let guard = Process::open(&directory.join("guard.pid"), &directory.to_string_lossy())?;
        Ok(guard.map(Self))
    }

    /// Returns once it executes no more code. One that has not exited after SIGKILL is in a system call, and never returns from it.
    pub(crate) fn end(self) {
        self.wait();
        self.0.signal(Signal::KILL);
        self.wait();
    }

    /// Waits for the exit of its main thread, the only one that acts on the guest.
    #[expect(clippy::disallowed_methods, reason = "the guard has no other task yet, and the wait is bounded")]
    fn wait(&self) {
        let (pid, deadline) = (self.0.pid, Instant::now() + TIMEOUT);
        let has_exited = || live_threads(pid).is_ok_and(|threads| threads.iter().all(|(id, _)| *id != pid));
        while !has_exited() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
