//! A guest's HA guard: the process that fences it when this node's lease ends.

use std::{
    fs,
    io::{ErrorKind, Write as _},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use quorate_daemon::{Root, atomic_file::AtomicWrite, clock::since_boot};
use quorate_formats::{
    guest::runtime::RuntimeFiles,
    ha::{LocalLease, local_lease::Verdict},
};
use quorate_types::Vmid;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
};

use crate::{error::Error, process::Process};

/// The program.
const GUARD: &str = "quorate-guard";
/// The PID file of the armed guard. Its successor reads it too.
const PID_FILE: &str = "guard.pid";
/// The PID file of a guard that is not known to be armed yet.
const NEXT_PID_FILE: &str = "guard.next.pid";
/// How long a guard may take to report that it is armed.
const ARM_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum remaining lease time for a guest's first guard, which would otherwise fence it immediately.
pub const MIN_LEASE_LEFT: Duration = Duration::from_secs(2);

/// The guard's path: next to this executable, else in `PATH`.
pub fn program() -> PathBuf {
    let own = std::env::current_exe().ok();
    let beside = own.and_then(|own| Some(own.parent()?.join(GUARD))).filter(|path| path.exists());
    beside.unwrap_or_else(|| GUARD.into())
}

/// Whether a guest may run for longer than this.
pub fn lasts(verdict: Verdict, time: Duration) -> bool {
    match verdict {
        Verdict::Run(left) => left > time,
        Verdict::Exempt => true,
        Verdict::Suspend | Verdict::Kill => false,
    }
}

/// Rejects a start unless the lease of this epoch lasts long enough to arm a guard.
pub fn check_lease(root: &Root, vmid: Vmid, epoch: u64) -> Result<(), Error> {
    lease_left(root, vmid, epoch).map(drop)
}

/// Like [`check_lease`], and returns the time that is left; `None` for an exempt guest.
pub fn lease_left(root: &Root, vmid: Vmid, epoch: u64) -> Result<Option<Duration>, Error> {
    let text = fs::read_to_string(root.run_dir().join(LocalLease::FILE)).unwrap_or_default();
    let verdict = LocalLease::parse(&text).verdict(vmid.into(), epoch, since_boot());
    let left = if let Verdict::Run(left) = verdict { Some(left) } else { None };
    if lasts(verdict, MIN_LEASE_LEFT) { Ok(left) } else { Err(Error::HaNoLease(vmid.get())) }
}

/// The lease epoch of a guest that must have a guard; also `None` if it cannot be read.
pub fn guard_epoch(directory: &Path) -> Option<u64> {
    try_guard_epoch(directory).ok().flatten()
}

/// Like [`guard_epoch`], for callers that must not mistake a guarded guest for an unguarded one.
pub fn try_guard_epoch(directory: &Path) -> Result<Option<u64>, Error> {
    let path = RuntimeFiles(directory).guard_epoch();
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        // Without a free descriptor, opening a missing file fails with another error.
        Err(_) if matches!(path.try_exists(), Ok(false)) => Ok(None),
        text => Ok(text.map_err(Error::file(path))?.parse().ok()),
    }
}

/// Starts a guard in this lease epoch, and ends its predecessor once it is armed. Only a guest's first guard needs a lease.
///
/// # Errors
/// [`Error::HaNoLease`]; [`Error::GuardFailed`].
pub async fn arm(root: &Root, vmid: Vmid, directory: &Path, epoch: u64) -> Result<(), Error> {
    let previous_epoch = try_guard_epoch(directory)?;
    if previous_epoch.is_none() {
        check_lease(root, vmid, epoch)?;
    }
    let vmid = vmid.get();
    let failed = |reason: String| Error::GuardFailed { vmid, reason };
    let log_path = directory.join("guard.log");
    let log = fs::OpenOptions::new().create(true).append(true).open(&log_path);
    let log = log.map_err(Error::file(&log_path))?;
    // Before the guard checks the lease, so that the watchdog's feeder knows every guest that passes that check.
    if previous_epoch != Some(epoch) {
        let path = RuntimeFiles(directory).guard_epoch();
        let file = AtomicWrite::new().no_sync();
        file.write(&path, epoch.to_string()).map_err(Error::file(&path))?;
    }
    // An earlier guestd may have died during a replacement.
    let next_pid_file = directory.join(NEXT_PID_FILE);
    if find(directory, NEXT_PID_FILE).is_some() {
        promote(directory)?;
    }
    let mut command = Command::new(program());
    command.arg("--root").arg(root.as_path()).arg(directory).arg(epoch.to_string());
    command.args(["--guest", if previous_epoch.is_some() { "guarded" } else { "new" }]);
    // It outlives this daemon.
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).process_group(0);
    let mut child = command.spawn().map_err(|error| failed(format!("cannot run {GUARD}: {error}")))?;
    let pid = child.id().unwrap_or_default();
    if let Err(error) = fs::write(&next_pid_file, pid.to_string()) {
        let _ = child.kill().await;
        return Err(Error::file(&next_pid_file)(error));
    }
    let mut line = String::new();
    let output = child.stdout.take().expect("it is piped");
    let armed = tokio::time::timeout(ARM_TIMEOUT, BufReader::new(output).read_line(&mut line)).await;
    if !matches!(armed, Ok(Ok(_))) || line.trim() != "armed" {
        let _ = child.kill().await;
        let output = fs::read_to_string(&log_path).unwrap_or_default();
        return Err(failed(output.lines().last().unwrap_or("not armed within 10 s").to_owned()));
    }
    promote(directory)?;
    tracing::info!(vmid, pid, "HA guard armed");
    Ok(())
}

/// Lets the next guard take the place of the current one.
fn promote(directory: &Path) -> Result<(), Error> {
    // The guest may have exited and started again meanwhile, with another guard.
    let next = directory.join(NEXT_PID_FILE);
    if next.exists() {
        stop(directory, PID_FILE);
    }
    fs::rename(&next, directory.join(PID_FILE)).map_err(Error::file(next))
}

fn find(directory: &Path, pid_file: &str) -> Option<Process> {
    Process::from_pid_file(&directory.join(pid_file), &directory.to_string_lossy())
}

fn stop(directory: &Path, pid_file: &str) {
    if let Some(guard) = find(directory, pid_file) {
        let _ = guard.kill();
    }
}

/// The guest's guard process, which an earlier guestd may have started.
pub fn find_guard(directory: &Path) -> Option<Process> {
    find(directory, PID_FILE)
}

/// Whether a guard runs another file than `program`, as after an upgrade. If either is unknown, it counts as current.
pub fn is_outdated(guard: &Process, program: &Path) -> bool {
    // The link of a file that was replaced ends in " (deleted)".
    let running = fs::read_link(format!("/proc/{}/exe", guard.pid()));
    running.is_ok_and(|running| program.canonicalize().is_ok_and(|installed| installed != running))
}

/// The PID that [`find_guard`] would look up. It may be another program's by now.
pub fn guard_pid(directory: &Path) -> Option<u32> {
    fs::read_to_string(directory.join(PID_FILE)).ok()?.trim().parse().ok()
}

/// Whether the guest's guard is alive and not stopped.
pub fn is_guarded(directory: &Path) -> bool {
    find_guard(directory).as_ref().is_some_and(Process::is_active)
}

/// Like [`is_guarded`], but also `true` if the lookup fails.
pub fn may_be_guarded(directory: &Path) -> bool {
    let found = Process::open(&directory.join(PID_FILE), &directory.to_string_lossy());
    found.map_or(true, |guard| guard.as_ref().is_some_and(Process::may_be_active))
}

/// Ends the guards of a guest that no longer needs one.
pub fn disarm(directory: &Path) {
    let _ = fs::remove_file(RuntimeFiles(directory).guard_epoch());
    stop(directory, PID_FILE);
    stop(directory, NEXT_PID_FILE);
}

/// Makes every thaw of this VM wait until guestd has checked the takeover marks of its block volumes. Call this before a guarded
/// VM uses such a volume, so that it holds even if guestd exits.
pub fn require_volume_check(directory: &Path) -> Result<(), Error> {
    let path = RuntimeFiles(directory).seen_volume_marks();
    fs::OpenOptions::new().create(true).append(true).open(&path).map(drop).map_err(Error::file(&path))
}

/// Keeps the first cause, which may be the guard's.
pub fn record_cause(directory: &Path, cause: &str) {
    if let Ok(mut file) = fs::File::create_new(RuntimeFiles(directory).kill_cause()) {
        let _ = file.write_all(cause.as_bytes());
    }
}

/// The message for a guest that has exited, if fencing has killed it.
pub fn fencing_failure(directory: &Path) -> Option<String> {
    let cause = fs::read_to_string(RuntimeFiles(directory).kill_cause()).ok()?;
    Some(format!("killed by fencing: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_epoch_means_that_a_guest_is_unguarded() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(try_guard_epoch(directory.path()).unwrap(), None);
        fs::create_dir(RuntimeFiles(directory.path()).guard_epoch()).unwrap();
        assert!(try_guard_epoch(directory.path()).is_err());
    }
}
