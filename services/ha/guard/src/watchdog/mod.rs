//! The feeder of the node's watchdog, which resets the host if a guarded guest outlives its lease.
//!
//! The rule has no state: the watchdog is fed unless a guarded guest can write after its lease has ended. The guards thus have the
//! watchdog's timeout to fence their guests, after which feeding resumes. Otherwise the reset comes at most one timeout after the
//! lease's end, also if the whole host hangs. Killing the feeder can add a second timeout, so had adds two to every lease that it
//! announces, and takeover comes later.
//!
//! The feeder is a process of its own because closing the device feeds it once more: a hung had that is killed would postpone the
//! reset. It depends on no daemon, so one that cannot start causes no reset. had starts it and stays connected. It disarms the
//! watchdog and exits once had is gone and the lease has ended, on had's request, or on SIGTERM while had is gone; but never
//! while a reset is due.

mod device;
mod survivors;

use std::{
    fs,
    io::{self, Read as _, Write as _},
    os::{
        fd::AsFd as _,
        unix::net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use nix::sys::{
    signal::{SigSet, Signal},
    signalfd::{SfdFlags, SignalFd},
    time::TimeSpec,
    timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags},
};
use quorate_formats::ha::{
    local_lease::{LeaseCache, Moment},
    watchdog::{Greeting, RELEASE, SOCKET, SOCKET_LINK},
};

use self::{device::Device, survivors::Survivors};
use crate::{harden, log, now, read_lease};

/// Interval between two feedings.
const FEED_INTERVAL: Duration = Duration::from_millis(250);
/// The most connections that are kept. A node has one had.
const CLIENTS_MAX: usize = 8;

/// Feeds the watchdog until nothing is left to guard. Standard input is the first connection to had.
pub(crate) fn run(root: &Path, device: &Path) -> io::Result<()> {
    SigSet::all().thread_block()?;
    let signals = SignalFd::with_flags(&SigSet::from(Signal::SIGTERM), SfdFlags::SFD_NONBLOCK)?;
    let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::empty())?;
    timer.set(Expiration::Interval(TimeSpec::from(FEED_INTERVAL)), TimerSetTimeFlags::empty())?;
    let mut had = connection_to_had()?;
    let mut feeder = match Feeder::start(&root.join("run/quorate"), now()?, || Device::open(device)) {
        Ok(feeder) => feeder,
        Err(error) => {
            let _ = had.write_all(Greeting::Failed(error.to_string()).print().as_bytes());
            return Err(error);
        }
    };
    harden();
    feeder.greet(had);
    while feeder.step(now()?, signals.read_signal()?.is_some()) {
        timer.wait()?;
    }
    feeder.stop()
}

/// Takes over standard input.
fn connection_to_had() -> io::Result<UnixStream> {
    let had = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    had.peer_addr().map_err(|_| io::Error::other("only had starts the watchdog's feeder"))?;
    Ok(had)
}

/// Replaces the socket, which never has a single link meanwhile: see [`SOCKET_LINK`].
fn listen(socket: &Path, link: &Path) -> io::Result<UnixListener> {
    let _ = fs::remove_file(socket);
    let _ = fs::remove_file(link);
    let listener = UnixListener::bind(link)?;
    listener.set_nonblocking(true)?;
    fs::hard_link(link, socket)?;
    Ok(listener)
}

struct Feeder {
    run_dir: PathBuf,
    lease: LeaseCache,
    device: Device,
    survivors: Survivors,
    listener: UnixListener,
    clients: Vec<UnixStream>,
    /// had or SIGTERM has asked the feeder to exit.
    is_released: bool,
    /// Why the watchdog was not fed in the last step; each cause is logged once.
    problem: Option<String>,
}

impl Feeder {
    fn start(run_dir: &Path, now: Moment, open: impl FnOnce() -> io::Result<Device>) -> io::Result<Self> {
        let (mut survivors, mut lease) = (Survivors::new(run_dir), LeaseCache::default());
        // Opening the device would postpone the reset that a previous feeder left pending.
        let current = read_lease(&mut lease, run_dir, now)?;
        if let Some(guest) = survivors.find(&current, now) {
            return Err(io::Error::other(format!(
                "guest {guest} is still running although its lease has ended; kill it or reboot"
            )));
        }
        // Only one process can open the device, so an existing socket is stale.
        let device = open()?;
        let socket = run_dir.join(SOCKET);
        match listen(&socket, &run_dir.join(SOCKET_LINK)) {
            Ok(listener) => Ok(Self {
                run_dir: run_dir.to_owned(),
                lease,
                device,
                survivors,
                listener,
                clients: Vec::new(),
                is_released: false,
                problem: None,
            }),
            Err(error) => {
                device.disarm()?;
                Err(io::Error::other(format!("cannot listen on {}: {error}", socket.display())))
            }
        }
    }

    /// Feeds the watchdog if that is safe, and serves had. Returns whether to continue.
    fn step(&mut self, now: Moment, is_terminated: bool) -> bool {
        let lease = read_lease(&mut self.lease, &self.run_dir, now).unwrap_or_default();
        let survivor = self.survivors.find(&lease, now);
        let problem = match &survivor {
            Some(guest) => Some(format!("guest {guest} is running although its lease has ended")),
            None => self.device.feed().err().map(|error| format!("cannot feed the watchdog: {error}")),
        };
        if problem != self.problem {
            match &problem {
                Some(problem) => log(&format!("{problem}; if that lasts, the watchdog resets this node")),
                None => log("the watchdog is fed again"),
            }
            self.problem = problem;
        }
        self.serve();
        self.is_released |= is_terminated && self.clients.is_empty();
        let is_idle =
            self.clients.is_empty() && lease.left_with_grace(now).is_zero() && self.device.can_be_disarmed();
        survivor.is_some() || !(self.is_released || is_idle)
    }

    /// Drops closed connections, and accepts a new one.
    fn serve(&mut self) {
        let mut wants_release = false;
        self.clients.retain_mut(|client| {
            let mut byte = [0];
            match client.read(&mut byte) {
                Ok(count) => {
                    wants_release |= byte == [RELEASE];
                    count > 0
                }
                Err(error) => error.kind() == io::ErrorKind::WouldBlock,
            }
        });
        self.is_released |= wants_release && self.device.can_be_disarmed();
        if self.clients.len() < CLIENTS_MAX
            && let Ok((client, _)) = self.listener.accept()
        {
            // A new had relies on the watchdog, whatever its predecessor asked for.
            self.is_released = false;
            self.greet(client);
        }
    }

    fn greet(&mut self, mut client: UnixStream) {
        // Read again: the timeout of ipmi_watchdog can change while the device is open.
        let greeting = match self.device.timeout() {
            Ok(timeout) => Greeting::Armed { timeout, device: self.device.path().to_owned() },
            Err(error) => Greeting::Failed(error.to_string()),
        };
        if client.set_nonblocking(true).and_then(|()| client.write_all(greeting.print().as_bytes())).is_ok() {
            self.clients.push(client);
        }
    }

    /// Disarms the watchdog. The connections close last, so had finds the device free.
    fn stop(self) -> io::Result<()> {
        let disarmed = self.device.disarm();
        let _ = fs::remove_file(self.run_dir.join(SOCKET));
        let _ = fs::remove_file(self.run_dir.join(SOCKET_LINK));
        disarmed
    }
}

#[cfg(test)]
mod tests;
