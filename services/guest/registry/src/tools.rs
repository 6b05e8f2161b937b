//! Tools that outlive guestd. Each holds a `flock` on a file in `run/quorate/guest-tools/` until it exits.
//!
//! `e2fsck` and `resize2fs` rewrite a stopped guest's volume in place, and damage it if they are killed. Their output goes to the
//! file `VMID`, and the next guestd keeps the guest lock while they run.
//!
//! The storage tools get their files from [`quorate_storage::tracking`]. Their guest may be running, so they delay only those
//! who wait for [`Orphans`].

use std::{
    ffi::OsStr,
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    process::ExitStatus,
    time::Duration,
};

use guestd_host::run_dir;
use parking_lot::Mutex;
use quorate_formats::guest::VolumeId;
use quorate_program::Program;
use quorate_storage::tracking::Orphan;
use quorate_types::Vmid;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{Registry, error::VolumeError};

/// Interval between checks of an earlier guestd's tool. A blocking wait would delay the exit of this one.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a request waits for such a tool. It is well below the deadline of migrationd's requests.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most lines of output in a message.
const MESSAGE_LINES: usize = 4;

/// The tools of an earlier guestd: the guests whose volumes each names, and a token that is cancelled at its exit.
#[derive(Default)]
pub struct Orphans(Mutex<Vec<(Vec<Vmid>, CancellationToken)>>);

impl Orphans {
    /// Records a tool that works on volumes of these guests until `exited` is cancelled.
    pub fn add(&self, vmids: Vec<Vmid>, exited: CancellationToken) {
        self.0.lock().push((vmids, exited));
    }

    /// Waits until none works on a volume of these guests. This has no deadline, so no request may depend on it.
    pub async fn wait_for(&self, is_wanted: impl Fn(Vmid) -> bool) {
        let all = self.0.lock().clone();
        for (vmids, exited) in all {
            if vmids.into_iter().any(&is_wanted) {
                exited.cancelled().await;
            }
        }
    }

    /// Waits until none works on a volume of this guest; [`VolumeError::ToolRunning`] after [`WAIT_TIMEOUT`].
    pub async fn wait_briefly(&self, vmid: Vmid) -> Result<(), VolumeError> {
        let exited = timeout(WAIT_TIMEOUT, self.wait_for(move |owner| owner == vmid)).await;
        exited.map_err(|_elapsed| VolumeError::ToolRunning(vmid.get()))
    }

    /// Waits briefly until these volumes may be deleted. A tool finds its volume by name, which a deletion frees for the next.
    pub async fn wait_to_free(&self, volumes: &[VolumeId]) -> Result<(), VolumeError> {
        for volume in volumes {
            let Some(vmid) = volume.owner() else { continue };
            self.wait_briefly(vmid).await?;
        }
        Ok(())
    }

    /// Watches a tool, and removes its file when it has exited.
    fn watch(&self, orphan: Orphan, path: PathBuf) {
        if !orphan.is_running() {
            let _ = fs::remove_file(path);
            return;
        }
        let (pid, command, exited) = (orphan.pid, orphan.command_line(), CancellationToken::new());
        tracing::info!(pid, command, "waiting for the storage tool of an interrupted operation");
        self.add(orphan.vmids.clone(), exited.clone());
        tokio::spawn(async move {
            while orphan.is_running() {
                sleep(POLL_INTERVAL).await;
            }
            tracing::info!(pid, "the storage tool has exited");
            let _ = fs::remove_file(path);
            exited.cancel();
        });
    }
}

/// The directory of the tools' files.
pub fn directory(registry: &Registry) -> PathBuf {
    registry.root.run_dir().join("guest-tools")
}

/// Runs a tool to its end, even if the future is dropped. The caller holds the guest lock.
pub async fn run(registry: &Registry, vmid: Vmid, program: &str, arguments: &[&OsStr]) -> Result<(), String> {
    let path = directory(registry).join(vmid.to_string());
    let status = execute(&path, program, arguments).await;
    let output = fs::read(&path).unwrap_or_default();
    let _ = fs::remove_file(&path);
    let status = status?;
    // e2fsck reports with 1 that it has repaired the file system.
    if status.success() || program == "e2fsck" && status.code() == Some(1) {
        return Ok(());
    }
    let output = String::from_utf8_lossy(&output);
    let lines: Vec<&str> = output.lines().filter(|line| !line.is_empty()).collect();
    Err(format!("{program} failed: {}", lines[lines.len().saturating_sub(MESSAGE_LINES)..].join("; ")))
}

async fn execute(path: &Path, program: &str, arguments: &[&OsStr]) -> Result<ExitStatus, String> {
    let open = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let output = File::create(path)?;
        output.try_lock()?;
        Ok(output)
    };
    let output = open().map_err(|error: io::Error| format!("cannot run {program}: {error}"))?;
    Ok(Program::new(program, "e2fsprogs").args(arguments).log_to(output).detached().output().await?.status)
}

/// Finds the tools of an earlier guestd, and takes the lock of each guest that one still resizes. Call it before serving.
pub async fn reattach_all(registry: &Registry) {
    for entry in run_dir::entries(&directory(registry)).await {
        let path = entry.path();
        if let Some(orphan) = run_dir::retry_read(&path, || Orphan::open(&path)).await {
            registry.orphans.watch(orphan, path);
            continue;
        }
        let vmid = entry.file_name().to_str().and_then(|name| name.parse::<Vmid>().ok());
        let Some(vmid) = vmid else { continue };
        let open = || quorate_daemon::if_found(File::open(&path));
        let Some(file) = run_dir::retry_read(&path, open).await else { continue };
        let guest_lock = registry.lock_guest(vmid).await;
        tracing::info!(vmid = vmid.get(), "waiting for the file system tool of an interrupted resize");
        let exited = CancellationToken::new();
        registry.orphans.add(vec![vmid], exited.clone());
        tokio::spawn(async move {
            while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
                sleep(POLL_INTERVAL).await;
            }
            let output = fs::read_to_string(&path).unwrap_or_default();
            tracing::info!(vmid = vmid.get(), output = output.trim(), "the file system tool has exited");
            let _ = fs::remove_file(path);
            drop(guest_lock);
            exited.cancel();
        });
    }
}

#[cfg(test)]
mod tests {
    use quorate_storage::tracking::Mark;
    use test_support::wait;
    use tokio::process::Command;

    use super::*;
    use crate::testing::{FakeStore, registry};

    const DEADLINE: Duration = Duration::from_secs(120);

    #[tokio::test]
    async fn a_storage_tool_of_an_earlier_guestd_is_awaited_without_the_guest_lock() {
        let configd = FakeStore::default();
        let (_root, registry) = registry("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "exec sleep 600", "pve/vm-100-disk-0"]).kill_on_drop(true);
        let mut mark = Mark::attach_in(&directory(&registry), command.as_std_mut());
        let mut child = command.spawn().unwrap();
        mark.started(child.id().unwrap());
        // Only the tool has the lock now.
        drop(command);

        reattach_all(&registry).await;

        assert!(registry.try_lock_guest(vmid).is_some());
        timeout(DEADLINE, registry.orphans.wait_for(|owner| owner != vmid)).await.unwrap();
        assert!(timeout(POLL_INTERVAL * 3, registry.orphans.wait_for(|owner| owner == vmid)).await.is_err());
        child.kill().await.unwrap();
        timeout(DEADLINE, registry.orphans.wait_for(|owner| owner == vmid)).await.unwrap();
        assert_eq!(fs::read_dir(directory(&registry)).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn an_abandoned_tool_completes_and_keeps_its_guest_locked_until_then() {
        let configd = FakeStore::default();
        let (root, registry) = registry("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let [gate, done] = ["gate", "done"].map(|name| root.path().join(name));
        let script = r#": >"$0"; while [ -e "$0" ]; do sleep 0.05; done; echo message && : >"$1""#;
        let arguments = [OsStr::new("-c"), OsStr::new(script), gate.as_os_str(), done.as_os_str()];
        let started = wait::poll("the tool", DEADLINE, async || gate.metadata().map(drop));
        tokio::select! {
            ended = run(&registry, vmid, "sh", &arguments) => panic!("it has ended early: {ended:?}"),
            waited = started => waited.unwrap(),
        }

        reattach_all(&registry).await;
        assert!(timeout(POLL_INTERVAL * 3, registry.lock_guest(vmid)).await.is_err());
        assert!(registry.try_lock_guest(Vmid::try_from(101).unwrap()).is_some());
        fs::remove_file(&gate).unwrap();
        let _guest_lock = timeout(DEADLINE, registry.lock_guest(vmid)).await.unwrap();
        assert!(done.exists());

        let arguments = ["-c", "echo one; echo two >&2; exit 1"].map(OsStr::new);
        assert_eq!(run(&registry, vmid, "sh", &arguments).await.unwrap_err(), "sh failed: one; two");
        assert_eq!(fs::read_dir(directory(&registry)).unwrap().count(), 0);
    }
}
