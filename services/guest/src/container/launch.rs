//! Starting LXC, and finding again what an earlier guestd has started.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use guest_core::container::{log, settings};
use quorate_formats::guest::{VmConfig, container::Root};
use quorate_types::{GuestKind, Vmid};
use tokio::process::Command;

use super::{Container, RunState, load_run_state, loop_device, save_run_state, supervise};
use crate::{
    clock::now,
    error::Error,
    guests::Guests,
    process::{self, Process},
    run_dir,
};

/// The program.
const LXC_START: &str = "lxc-start";
/// What LXC says, in a container's directory.
pub(super) const LOG: &str = "lxc.log";
/// What LXC is told, there.
const SETTINGS: &str = "lxc.conf";
/// The file with the monitor's process id, there.
const PID: &str = "lxc.pid";
/// How long it may take until the container's first process runs.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How often LXC may lose a loop device to somebody who takes the same one at the same moment: the kernel only tells which are free.
const LOOP_TRIES: u32 = 20;
/// Pause between two looks for what is being started.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts a container.
///
/// # Errors
/// [`Error`]; nothing is left of it then.
pub(super) async fn launch(
    guests: &Arc<Guests>,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<Arc<Container>, Error> {
    let bad = |(key, reason)| Error::InvalidSetting { vmid: vmid.get(), key, reason };
    let root = Root::of(config).map_err(|reason| bad(("rootfs".to_owned(), reason)))?;
    let volume = root
        .volume()
        .ok_or_else(|| bad(("rootfs".to_owned(), "its volume was never allocated".to_owned())))?;
    let image = guests.volume_path(volume).await?;
    if !image.exists() {
        return Err(Error::VolumeUnknown(volume.to_string()));
    }
    if loop_device::is_attached(&image) {
        return Err(Error::StillMounted(vmid.get()));
    }
    let text = settings(vmid, config, &image).map_err(bad)?;
    crate::firewall::check(guests, GuestKind::Container, vmid, config).await?;
    let directory = guests.guest_run_dir(vmid);
    run_dir::create(&directory)?;
    let file = directory.join(SETTINGS);
    fs::write(&file, text).map_err(Error::file(&file))?;
    let run_state = RunState { started: now(), image: image.clone(), shutdown_deadline: None };
    save_run_state(&directory, &run_state)?;
    match start_with_device(vmid, &lxc_path(guests), &directory).await {
        Ok(process) => Ok(supervise(guests, Container::new(guests, vmid, process, run_state))),
        Err(error) => {
            if let Some(process) = find(vmid, &lxc_path(guests), &directory) {
                let _ = process.kill();
                process.exited().await;
            }
            loop_device::wait_until_detached(vmid, &image).await;
            run_dir::clean(&directory);
            Err(error)
        }
    }
}

/// Starts it again as long as others are faster to take the loop device that its image needs.
async fn start_with_device(vmid: Vmid, lxc_path: &Path, directory: &Path) -> Result<Process, Error> {
    let mut tries = 0;
    loop {
        match start(vmid, lxc_path, directory).await {
            Err(Error::Lxc { reason, .. })
                if tries < LOOP_TRIES && reason.contains("Failed to set loop fd") =>
            {
                tries += 1;
                // What they say belongs to one start.
                let _ = fs::remove_file(directory.join(LOG));
                let _ = fs::remove_file(directory.join("stderr.log"));
                tokio::time::sleep(POLL_INTERVAL * tries).await;
            }
            started => return started,
        }
    }
}

async fn start(vmid: Vmid, lxc_path: &Path, directory: &Path) -> Result<Process, Error> {
    let failed = |reason: String| Error::Lxc { vmid: vmid.get(), reason };
    let path = directory.join("stderr.log");
    let stderr = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
    let stderr = stderr.map_err(Error::file(&path))?;
    let mut command = lxc(LXC_START, vmid, lxc_path);
    command.arg("-f").arg(directory.join(SETTINGS)).arg("-p").arg(directory.join(PID));
    // At this level, and no higher one, it says how the container's first process ended.
    command.arg("-o").arg(directory.join(LOG)).args(["-l", "DEBUG", "-d"]);
    command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr).kill_on_drop(true);
    let ended = match tokio::time::timeout(START_TIMEOUT, command.status()).await {
        Ok(Ok(status)) => status,
        Ok(Err(error)) => {
            return Err(failed(format!("cannot run {LXC_START}: {error}; is the package lxc installed?")));
        }
        Err(_) => {
            return Err(failed(format!("the container did not start within {} s", START_TIMEOUT.as_secs())));
        }
    };
    let output = || {
        let log = fs::read(directory.join(LOG)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let stderr = fs::read_to_string(&path).unwrap_or_default();
        log::first_error(&log).or(stderr.lines().next()).unwrap_or("no error output").to_owned()
    };
    if !ended.success() {
        return Err(failed(output()));
    }
    find(vmid, lxc_path, directory)
        .ok_or_else(|| failed(format!("the container exited immediately: {}", output())))
}

/// The directory by which LXC tells this node's containers from those of another node on the same machine: `/run`. Nothing of them
/// lies there, but the users of unprivileged ones must be able to look into it, which they are not with the directories of daemons.
pub(super) fn lxc_path(guests: &Guests) -> PathBuf {
    guests.root.as_path().join("run")
}

/// A program of LXC's, for a container of the node with this place.
pub(super) fn lxc(program: &str, vmid: Vmid, lxc_path: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg("-n").arg(vmid.to_string()).arg("-P").arg(lxc_path);
    command
}

/// The monitor: it gives itself a title, and keeps its command line if it may not.
fn find(vmid: Vmid, lxc_path: &Path, directory: &Path) -> Option<Process> {
    let title = format!("[lxc monitor] {} {vmid}", lxc_path.display());
    let (pid, settings) = (directory.join(PID), directory.join(SETTINGS));
    Process::from_pid_file(&pid, &title).or_else(|| Process::from_pid_file(&pid, &settings.to_string_lossy()))
}

/// Waits for a container that was being started when the daemon before this one died: soon its monitor has written down its number.
async fn wait_for_pid_file(vmid: Vmid, lxc_path: &Path, directory: &Path) {
    let settings = directory.join(SETTINGS);
    let written = async {
        while find(vmid, lxc_path, directory).is_none()
            && process::any_has_argument(&settings.to_string_lossy())
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(START_TIMEOUT, written).await.is_err() {
        tracing::error!(
            vmid = vmid.get(),
            "timed out waiting for an interrupted container start to complete"
        );
    }
}

/// Finds the containers that an earlier guestd has started.
pub(crate) async fn reattach_all(guests: &Arc<Guests>) {
    for entry in fs::read_dir(guests.run_dir()).into_iter().flatten().flatten() {
        let vmid = entry.file_name().to_str().and_then(|name| name.parse::<Vmid>().ok());
        let directory = entry.path();
        let Some((vmid, run_state)) = vmid.zip(load_run_state(&directory)) else { continue };
        wait_for_pid_file(vmid, &lxc_path(guests), &directory).await;
        if let Some(process) = find(vmid, &lxc_path(guests), &directory) {
            tracing::info!(vmid = vmid.get(), pid = process.pid(), "reattached to running container");
            supervise(guests, Container::new(guests, vmid, process, run_state));
            continue;
        }
        // It has ended while nobody looked. Until nothing is left of it nothing may be started, and its lease is not given back.
        let guest_lock = guests.lock_guest(vmid).await;
        tokio::spawn(async move {
            loop_device::wait_until_detached(vmid, &run_state.image).await;
            run_dir::clean(&directory);
            drop(guest_lock);
        });
    }
}

/// The version of LXC in what `lxc-start --version` says.
pub(crate) fn version(output: &str) -> Option<String> {
    let word = output.split_whitespace().next()?;
    word.starts_with(|c: char| c.is_ascii_digit()).then(|| word.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lxc_version_is_the_first_word() {
        assert_eq!(version("5.0.2\n").as_deref(), Some("5.0.2"));
        assert_eq!(version("lxc-start: not found"), None);
        assert_eq!(version(""), None);
    }
}
