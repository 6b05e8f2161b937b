//! `quorate-guard`: kills one HA guest, a QEMU or a container, when the node's lease expires.
//!
//! It depends on no daemon, socket or network. Once a second, and at the known expiry, it reads the lease file that had
//! writes ([`LocalLease`]). A stale, missing or invalid file counts as expired, so the guest is killed in time whichever
//! daemon hangs or dies. guestd starts the guard before the guest runs, and replaces one that has exited or was stopped. A
//! watchdog, if present, covers the remaining cases: had runs `quorate-guard --root ROOT --watchdog DEVICE` to feed it
//! (`watchdog/`).
//!
//! Its clock counts suspended time, so the guard fires immediately after a resume. It blocks all signals, and locks its
//! memory and uses real-time priority where permitted.
//!
//! Usage: `quorate-guard --root ROOT DIRECTORY EPOCH`, with the node's root, the guest's run directory, and the lease epoch
//! in which the guest was started. Prints `armed` when ready. Exit codes: 0 the guest has exited, 1 setup failed, 3 there is
//! no lease.

mod container;
mod watchdog;

use std::{
    fs,
    io::{self, Write as _},
    os::fd::{AsFd as _, AsRawFd, OwnedFd, RawFd},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use nix::{
    sys::{
        mman::{MlockAllFlags, mlockall},
        signal::SigSet,
        time::TimeSpec,
        timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags},
    },
    time::ClockId as Clock,
};
use quorate_formats::{
    guest::runtime::RuntimeFiles,
    ha::local_lease::{LocalLease, Moment},
};
use quorate_lxc::ContainerFiles;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use thread_priority::{
    RealtimeThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy, set_thread_priority_and_policy,
    thread_native_id,
};
use tokio::io::{Interest, unix::AsyncFd};

use crate::container::Container;

/// Interval between reads of the lease file.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Exit code without a lease.
const NO_LEASE: u8 = 3;

/// Entry point of the `quorate-guard` program.
pub fn main() -> ExitCode {
    let arguments: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    if arguments == [PathBuf::from("--version")] {
        println!("quorate-guard {}", env!("CARGO_PKG_VERSION"));
        return ExitCode::SUCCESS;
    }
    let (subject, result) = match &arguments[..] {
        [option, ..] if option.as_os_str() != "--root" => return usage(),
        [_, root, mode, device] if mode.as_os_str() == "--watchdog" => {
            (device, watchdog::run(root, device).map(|()| ExitCode::SUCCESS))
        }
        [_, root, directory, epoch] => {
            let Some(epoch) = epoch.to_str().and_then(|epoch| epoch.parse().ok()) else { return usage() };
            (directory, run(root, directory, epoch))
        }
        _ => return usage(),
    };
    result.unwrap_or_else(|error| {
        log(&format!("{}: {error}", subject.display()));
        ExitCode::FAILURE
    })
}

fn usage() -> ExitCode {
    eprintln!("usage: quorate-guard --root ROOT DIRECTORY EPOCH (started by guestd for each HA guest)");
    eprintln!("       quorate-guard --root ROOT --watchdog DEVICE (started by had)");
    ExitCode::FAILURE
}

/// Unlike `eprintln!`, this does not panic if the log is full or its reader is gone.
fn log(message: &str) {
    let _ = io::stderr().write_all(format!("quorate-guard: {message}\n").as_bytes());
}

/// The lease in the node's `run/quorate`; expired if the file is missing or invalid.
fn read_lease(run_dir: &Path) -> LocalLease {
    LocalLease::parse(&fs::read_to_string(run_dir.join(LocalLease::FILE)).unwrap_or_default())
}

/// Time since boot, including suspend.
fn now() -> io::Result<Moment> {
    Ok(Clock::CLOCK_BOOTTIME.now()?.into())
}

fn run(root: &Path, directory: &Path, epoch: u64) -> io::Result<ExitCode> {
    // Only SIGKILL and SIGSTOP get through.
    SigSet::all().thread_block()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    runtime.block_on(guard(root, directory, epoch))
}

/// A timer that can be waited for together with other things.
struct Timer(TimerFd);

impl AsRawFd for Timer {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

#[expect(deprecated, reason = "both keep their descriptors valid; what replaces it needs unsafe code")]
fn register<T: AsRawFd>(fd: T) -> io::Result<AsyncFd<T>> {
    AsyncFd::with_interest(fd, Interest::READABLE)
}

/// What a guard kills.
enum Guest {
    Vm(AsyncFd<OwnedFd>),
    Container(Container),
}

impl Guest {
    fn open(directory: &Path) -> io::Result<Self> {
        if ContainerFiles(directory).settings().exists() {
            Container::open(directory).map(Self::Container)
        } else {
            register(open_pidfd(directory)?).map(Self::Vm)
        }
    }

    fn kill(&mut self) {
        match self {
            Self::Vm(process) => _ = pidfd_send_signal(process.get_ref(), Signal::KILL),
            Self::Container(container) => container.kill(),
        }
    }

    /// Waits for the exit of a VM. A container is only checked once, so this must be called again after each interval.
    async fn exited(&mut self) {
        let has_exited = match self {
            Self::Vm(process) => {
                let _ = process.readable().await;
                true
            }
            Self::Container(container) => !container.poll(),
        };
        if !has_exited {
            std::future::pending::<()>().await;
        }
    }
}

async fn guard(root: &Path, directory: &Path, epoch: u64) -> io::Result<ExitCode> {
    let mut guest = Guest::open(directory)?;
    let run_dir = root.join("run/quorate");
    let lease = || read_lease(&run_dir);
    let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
    let timer = register(Timer(TimerFd::new(ClockId::CLOCK_BOOTTIME, flags)?))?;
    if lease().left_in(epoch, now()?).is_zero() {
        log("this node has no lease");
        return Ok(ExitCode::from(NO_LEASE));
    }
    harden();
    // guestd may have exited already.
    let _ = writeln!(io::stdout(), "armed");
    loop {
        let now = now()?;
        let left = lease().left_in(epoch, now);
        if left.is_zero() {
            guest.kill();
            log(&format!("at {} ms the lease of this node has expired; killing the guest", now.as_millis()));
        }
        let next = now + if left.is_zero() { POLL_INTERVAL } else { left.min(POLL_INTERVAL) };
        let next = Expiration::OneShot(TimeSpec::from(next));
        timer.get_ref().0.set(next, TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;
        tokio::select! {
            biased;
            () = guest.exited() => return Ok(ExitCode::SUCCESS),
            woken = timer.readable() => {
                timer.get_ref().0.wait()?;
                woken?.clear_ready();
            }
        }
    }
}

/// Opens the guest's process and then verifies its identity, which rules out PID reuse.
fn open_pidfd(directory: &Path) -> io::Result<OwnedFd> {
    let files = RuntimeFiles(directory);
    let missing = || io::Error::new(io::ErrorKind::NotFound, "the guest's QEMU is not running");
    let pid =
        fs::read_to_string(files.pid())?.trim().parse().ok().and_then(Pid::from_raw).ok_or_else(missing)?;
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let command = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero()))?;
    let is_qemu = command.split(|byte| *byte == 0).any(|word| word == files.mark().as_bytes());
    if is_qemu { Ok(process) } else { Err(missing()) }
}

/// Protects the guard against memory and CPU pressure, best effort.
fn harden() {
    // Not `MCL_FUTURE`: under a finite limit, it would make allocations fail.
    if let Err(error) = mlockall(MlockAllFlags::MCL_CURRENT) {
        log(&format!("cannot lock its memory, so swapping may delay it: {error}; raise LimitMEMLOCK"));
    }
    let policy = ThreadSchedulePolicy::Realtime(RealtimeThreadSchedulePolicy::RoundRobin);
    let _ = set_thread_priority_and_policy(thread_native_id(), ThreadPriority::Min, policy);
}
