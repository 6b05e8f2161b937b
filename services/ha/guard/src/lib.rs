//! `quorate-guard`: stands beside the QEMU of one guest under high availability, and ends it when the node's lease has ended.
//!
//! It needs nobody: no daemon, no socket, no network. Once a second, and when the lease that it knows ends, it reads the file in which
//! the agent says until when guests may run (`ha_core::LocalLease`); a file that is not renewed, is gone or makes no sense is an
//! end. So a guest ends in time whatever hangs, was killed or stands still beside it. guestd starts it before the guest runs, and
//! replaces one that is gone or was stopped; where there is a hardware watchdog, that covers the rest (docs/operations/ha.md).
//!
//! The clock goes on while the machine sleeps, and wakes the guard at once when it wakes up. Signals that can be ignored are; its
//! memory is locked, and it runs before ordinary processes, where it may.
//!
//! `quorate-guard --root ROOT DIRECTORY EPOCH`: the node's root, the guest's directory of sockets, and the epoch of the lease under which
//! the guest was started. Prints `armed` when it stands. Exit
//! codes: 0 the guest has ended, 1 it cannot stand guard, 3 there is no lease.

use std::{
    fs,
    io::{self, Write as _},
    os::fd::{AsFd as _, AsRawFd, OwnedFd, RawFd},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use guest_core::command_line::Files;
use ha_core::{LocalLease, Moment};
use nix::{
    sys::{
        mman::{MlockAllFlags, mlockall},
        resource::{RLIM_INFINITY, Resource, getrlimit},
        signal::SigSet,
        time::TimeSpec,
        timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags},
    },
    time::ClockId as Clock,
};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use thread_priority::{
    RealtimeThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy, set_thread_priority_and_policy,
    thread_native_id,
};
use tokio::io::{Interest, unix::AsyncFd};

/// How often the lease is looked at.
const EVERY: Duration = Duration::from_secs(1);
/// Exit code without a lease.
const NO_LEASE: u8 = 3;

/// Entry point of the `quorate-guard` program.
pub fn main() -> ExitCode {
    let arguments: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    if arguments == [PathBuf::from("--version")] {
        println!("quorate-guard {}", env!("CARGO_PKG_VERSION"));
        return ExitCode::SUCCESS;
    }
    let [option, root, directory, epoch] = &arguments[..] else { return usage() };
    let Some(epoch) = epoch.to_str().and_then(|epoch| epoch.parse().ok()) else { return usage() };
    if option.as_os_str() != "--root" {
        return usage();
    }
    match run(root, directory, epoch) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("quorate-guard: {}: {error}", directory.display());
            ExitCode::FAILURE
        }
    }
}

fn usage() -> ExitCode {
    eprintln!(
        "usage: quorate-guard --root ROOT DIRECTORY EPOCH; guestd starts it beside each guest under high availability"
    );
    ExitCode::FAILURE
}

/// Time since this machine was switched on, its sleep included.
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
fn watched<T: AsRawFd>(what: T) -> io::Result<AsyncFd<T>> {
    AsyncFd::with_interest(what, Interest::READABLE)
}

async fn guard(root: &Path, directory: &Path, epoch: u64) -> io::Result<ExitCode> {
    let guest = watched(open(directory)?)?;
    let path = root.join("run/quorate").join(LocalLease::FILE);
    let lease = || LocalLease::parse(&fs::read_to_string(&path).unwrap_or_default());
    let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
    let timer = watched(Timer(TimerFd::new(ClockId::CLOCK_BOOTTIME, flags)?))?;
    if lease().left_in(epoch, now()?).is_zero() {
        eprintln!("quorate-guard: this node has no lease");
        return Ok(ExitCode::from(NO_LEASE));
    }
    hold_on();
    // Whoever started it may be gone already.
    let _ = writeln!(io::stdout(), "armed");
    loop {
        let now = now()?;
        let left = lease().left_in(epoch, now);
        if left.is_zero() {
            eprintln!(
                "quorate-guard: at {} ms the lease of this node has ended, and the guest with it",
                now.as_millis()
            );
            let _ = pidfd_send_signal(guest.get_ref(), Signal::KILL);
        }
        let next = now + if left.is_zero() { EVERY } else { left.min(EVERY) };
        let next = Expiration::OneShot(TimeSpec::from(next));
        timer.get_ref().0.set(next, TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;
        tokio::select! {
            _ = guest.readable() => return Ok(ExitCode::SUCCESS),
            woken = timer.readable() => {
                timer.get_ref().0.wait()?;
                woken?.clear_ready();
            }
        }
    }
}

/// The guest's process: opened first and looked at then, so that it cannot be another one's number.
fn open(directory: &Path) -> io::Result<OwnedFd> {
    let files = Files(directory);
    let missing = || io::Error::new(io::ErrorKind::NotFound, "the guest has no process");
    let pid =
        fs::read_to_string(files.pid())?.trim().parse().ok().and_then(Pid::from_raw).ok_or_else(missing)?;
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let command = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero()))?;
    let is_it = command.split(|byte| *byte == 0).any(|word| word == files.mark().as_bytes());
    if is_it { Ok(process) } else { Err(missing()) }
}

/// Neither a lack of memory nor a busy machine shall hold it up, where that can be had.
fn hold_on() {
    if getrlimit(Resource::RLIMIT_MEMLOCK).is_ok_and(|(soft, _)| soft == RLIM_INFINITY) {
        let _ = mlockall(MlockAllFlags::MCL_CURRENT);
    }
    let policy = ThreadSchedulePolicy::Realtime(RealtimeThreadSchedulePolicy::RoundRobin);
    let _ = set_thread_priority_and_policy(thread_native_id(), ThreadPriority::Min, policy);
}
