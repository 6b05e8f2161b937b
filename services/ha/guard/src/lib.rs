//! `quorate-guard`: fences one HA guest when the node's lease ends. It freezes the guest until the lease continues or is
//! lost, and kills one that cannot be suspended.
//!
//! Fencing depends on no daemon, network or storage. Once a second, and at the known expiry, the guard reads the lease file that
//! had writes ([`LocalLease`]). A missing or invalid file counts as a lost lease; after a failed read, the last copy applies
//! ([`LeaseCache`]). guestd starts the guard before the guest runs, and replaces one that has exited or was stopped.
//! A watchdog, if present, covers the remaining cases: had runs `quorate-guard --root ROOT --watchdog DEVICE` to feed it (`watchdog/`).
//!
//! Its clock counts suspended time, so the guard fires immediately after a resume. It blocks all signals, and locks its
//! memory and uses real-time priority where permitted.
//!
//! Usage: `quorate-guard --root ROOT DIRECTORY EPOCH --guest new|guarded`, with the node's root, the guest's run directory, and
//! its lease epoch. For a guest that is `guarded` already, it arms without a lease too. Prints `armed` when ready.
//! Exit codes: 0 the guest has exited, 1 setup failed, 3 there is no lease.

mod container;
mod marks;
mod notes;
mod predecessor;
mod process;
mod vm;
mod watchdog;

use std::{
    fs,
    io::{self, Write as _},
    os::fd::{AsFd as _, AsRawFd, RawFd},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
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
    ha::{
        Sid,
        local_lease::{LeaseCache, LocalLease, Moment, POLL_INTERVAL, Verdict},
        watchdog::SOCKET,
    },
};
use quorate_lxc::ContainerFiles;
use thread_priority::{
    RealtimeThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy, set_thread_priority_and_policy,
    thread_native_id,
};
use tokio::io::{Interest, unix::AsyncFd};

use crate::{container::Container, predecessor::Predecessor, vm::Vm};

/// Interval between reads of the lease file while the guest is fenced.
const FENCED_INTERVAL: Duration = Duration::from_millis(200);
/// Exit code without a lease.
const NO_LEASE: u8 = 3;

/// The value of `--guest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    New,
    Guarded,
}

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
        [_, root, directory, epoch, options @ ..] => {
            let mode = match options.iter().map(|option| option.to_str()).collect::<Vec<_>>()[..] {
                [Some("--guest"), Some("new")] => Mode::New,
                [Some("--guest"), Some("guarded")] => Mode::Guarded,
                _ => return usage(),
            };
            let Some(epoch) = epoch.to_str().and_then(|epoch| epoch.parse().ok()) else { return usage() };
            (directory, run(root, directory, epoch, mode))
        }
        _ => return usage(),
    };
    result.unwrap_or_else(|error| {
        log(&format!("{}: {error}", subject.display()));
        ExitCode::FAILURE
    })
}

fn usage() -> ExitCode {
    eprintln!(
        "usage: quorate-guard --root ROOT DIRECTORY EPOCH --guest new|guarded (started by guestd for each HA guest)"
    );
    eprintln!("       quorate-guard --root ROOT --watchdog DEVICE (started by had)");
    ExitCode::FAILURE
}

/// Unlike `eprintln!`, this does not panic if the log is full or its reader is gone.
fn log(message: &str) {
    let _ = io::stderr().write_all(format!("quorate-guard: {message}\n").as_bytes());
}

/// The lease in the node's `run/quorate`; expired if the file is missing or invalid. Fails only while `cache` is empty.
fn read_lease(cache: &mut LeaseCache, run_dir: &Path, now: Moment) -> io::Result<Arc<LocalLease>> {
    let path = run_dir.join(LocalLease::FILE);
    let read = fs::read(&path);
    let kind = read.as_ref().err().map_or(io::ErrorKind::Other, io::Error::kind);
    cache.update(now, read).ok_or_else(|| io::Error::other(format!("cannot read {}: {kind}", path.display())))
}

/// Time since boot, including suspend.
fn now() -> io::Result<Moment> {
    Ok(Clock::CLOCK_BOOTTIME.now()?.into())
}

/// The guest that has this run directory.
fn sid_of(directory: &Path) -> Option<Sid> {
    directory.file_name()?.to_str()?.parse().ok()
}

fn run(root: &Path, directory: &Path, epoch: u64, mode: Mode) -> io::Result<ExitCode> {
    // Only SIGKILL and SIGSTOP get through.
    SigSet::all().thread_block()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    runtime.block_on(guard(root, directory, epoch, mode))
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

/// The guarded guest.
enum Guest {
    Vm(Box<Vm>),
    Container(Box<Container>),
}

impl Guest {
    fn open(directory: &Path, sid: Sid) -> io::Result<Self> {
        if ContainerFiles(directory).settings().exists() {
            Container::open(directory, sid.vmid()).map(|container| Self::Container(Box::new(container)))
        } else {
            Vm::open(directory, sid.vmid()).map(|vm| Self::Vm(Box::new(vm)))
        }
    }

    fn inherit(&mut self) {
        match self {
            Self::Vm(vm) => vm.inherit(),
            Self::Container(container) => container.inherit(),
        }
    }

    fn kill(&mut self) {
        match self {
            Self::Vm(vm) => vm.kill(),
            Self::Container(container) => container.kill(),
        }
    }

    /// Waits for the exit of a VM. A container is only checked once, so this must be called again after each interval.
    async fn exited(&mut self) {
        match self {
            Self::Vm(vm) => vm.exited().await,
            Self::Container(container) => {
                if container.poll() {
                    std::future::pending::<()>().await;
                }
            }
        }
    }
}

struct Guard {
    guest: Guest,
    sid: Sid,
    epoch: u64,
    run_dir: PathBuf,
}

impl Guard {
    /// Freezes or thaws the guest, and returns the time until the next step. The error is the cause for which it must be killed.
    fn step(&mut self, lease: &LocalLease, now: Moment) -> Result<Duration, String> {
        let ended = |cause: &str| format!("this node's HA lease has ended, and {cause}");
        let left = match (lease.verdict(self.sid, self.epoch, now), &mut self.guest) {
            (Verdict::Run(left), _) => left.min(POLL_INTERVAL),
            (Verdict::Exempt, _) => POLL_INTERVAL,
            (Verdict::Kill, _) => {
                return Err("this node has lost its HA lease, so another node may have taken the guest over"
                    .to_owned());
            }
            (Verdict::Suspend, guest) => {
                let has_watchdog = !lease.unwatched.contains(&self.sid) && self.run_dir.join(SOCKET).exists();
                let frozen = match guest {
                    Guest::Vm(vm) => vm.freeze(now, has_watchdog),
                    Guest::Container(container) => container.freeze(now),
                };
                return frozen.map(|()| FENCED_INTERVAL).map_err(|cause| ended(&cause));
            }
        };
        let runs = match &mut self.guest {
            Guest::Vm(vm) => vm.let_run(now, lease)?,
            Guest::Container(container) => container.let_run(now)?,
        };
        Ok(if runs { left } else { left.min(FENCED_INTERVAL) })
    }
}

async fn guard(root: &Path, directory: &Path, epoch: u64, mode: Mode) -> io::Result<ExitCode> {
    let sid = sid_of(directory).ok_or_else(|| io::Error::other("the directory's name is not a VMID"))?;
    let mut guard =
        Guard { guest: Guest::open(directory, sid)?, sid, epoch, run_dir: root.join("run/quorate") };
    let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
    let timer = register(Timer(TimerFd::new(ClockId::CLOCK_BOOTTIME, flags)?))?;
    let mut cache = LeaseCache::default();
    let verdict = read_lease(&mut cache, &guard.run_dir, now()?)?.verdict(sid, epoch, now()?);
    if mode != Mode::Guarded && matches!(verdict, Verdict::Suspend | Verdict::Kill) {
        log("this node has no lease");
        return Ok(ExitCode::from(NO_LEASE));
    }
    let predecessor = Predecessor::find(directory)?;
    harden();
    // guestd may have exited already.
    let _ = writeln!(io::stdout(), "armed");
    if let Some(predecessor) = predecessor {
        predecessor.end();
    }
    guard.guest.inherit();
    // A kill is final, whatever becomes of the lease or of the guard that has decided it.
    let mut is_killed = RuntimeFiles(directory).kill_cause().exists();
    loop {
        let (mut lease, now) = (read_lease(&mut cache, &guard.run_dir, now()?)?, now()?);
        // The guard may have been delayed after the read, and an outdated copy must not kill a guest.
        if lease.left(now).is_zero() {
            lease = read_lease(&mut cache, &guard.run_dir, now)?;
        }
        let mut interval = POLL_INTERVAL;
        if is_killed {
            guard.guest.kill();
        } else {
            match guard.step(&lease, now) {
                Ok(left) => interval = left,
                Err(cause) => {
                    is_killed = true;
                    let record = fs::File::create_new(RuntimeFiles(directory).kill_cause());
                    let _ = record.and_then(|mut file| file.write_all(cause.as_bytes()));
                    guard.guest.kill();
                    log(&format!("at {} ms {cause}; fencing: killing the guest", now.as_millis()));
                }
            }
        }
        let next = Expiration::OneShot(TimeSpec::from(now + interval));
        timer.get_ref().0.set(next, TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;
        tokio::select! {
            biased;
            () = guard.guest.exited() => return Ok(ExitCode::SUCCESS),
            woken = timer.readable() => {
                timer.get_ref().0.wait()?;
                woken?.clear_ready();
            }
        }
    }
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
