//! Starting LXC, and finding again what an earlier guestd has started.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use guest_core::{
    VmConfig, Vmid,
    container::{Root, log, settings},
};
use tokio::process::Command;

use super::{Container, Facts, follow, image, load, store};
use crate::{
    error::Error,
    guests::{Guests, clear},
    launch::{now, prepare},
    process::{self, Process},
};

/// The program.
const START: &str = "lxc-start";
/// What LXC says, in a container's directory.
pub(super) const LOG: &str = "lxc.log";
/// What LXC is told, there.
const SETTINGS: &str = "lxc.conf";
/// The file with the monitor's process id, there.
const PID: &str = "lxc.pid";
/// How long it may take until the container's first process runs.
const PATIENCE: Duration = Duration::from_secs(60);
/// How often LXC may lose a loop device to somebody who takes the same one at the same moment: the kernel only tells which are free.
const LOOP_TRIES: u32 = 20;
/// Pause between two looks for what is being started.
const SOON: Duration = Duration::from_millis(20);

/// Starts a container.
///
/// # Errors
/// [`Error`]; nothing is left of it then.
pub(super) async fn launch(
    guests: &Arc<Guests>,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<Arc<Container>, Error> {
    let bad = |(key, reason)| Error::Container { vmid: vmid.get(), key, reason };
    let root = Root::of(config).map_err(|reason| bad(("rootfs".to_owned(), reason)))?;
    let volume = root.volume().ok_or_else(|| bad(("rootfs".to_owned(), "it was never made".to_owned())))?;
    let image = guests.volume_path(volume).await?;
    if !image.exists() {
        return Err(Error::VolumeUnknown(volume.to_string()));
    }
    if image::is_attached(&image) {
        return Err(Error::StillMounted(vmid.get()));
    }
    let text = settings(vmid, config, &image).map_err(bad)?;
    crate::firewall::check(guests, guest_core::Kind::Container, vmid, config).await?;
    let directory = guests.directory(vmid);
    prepare(&directory)?;
    let file = directory.join(SETTINGS);
    fs::write(&file, text).map_err(Error::file(&file))?;
    let facts = Facts { started: now(), image: image.clone(), ends_by: None };
    store(&directory, &facts)?;
    match start_with_device(vmid, &place(guests), &directory).await {
        Ok(process) => Ok(follow(guests, Container::new(guests, vmid, process, facts))),
        Err(error) => {
            if let Some(process) = find(vmid, &place(guests), &directory) {
                let _ = process.kill();
                process.ended().await;
            }
            image::released(vmid, &image).await;
            clear(&directory);
            Err(error)
        }
    }
}

/// Starts it again as long as others are faster to take the loop device that its image needs.
async fn start_with_device(vmid: Vmid, place: &Path, directory: &Path) -> Result<Process, Error> {
    let mut tries = 0;
    loop {
        match start(vmid, place, directory).await {
            Err(Error::Lxc { reason, .. })
                if tries < LOOP_TRIES && reason.contains("Failed to set loop fd") =>
            {
                tries += 1;
                // What they say belongs to one start.
                let _ = fs::remove_file(directory.join(LOG));
                let _ = fs::remove_file(directory.join("stderr.log"));
                tokio::time::sleep(SOON * tries).await;
            }
            started => return started,
        }
    }
}

async fn start(vmid: Vmid, place: &Path, directory: &Path) -> Result<Process, Error> {
    let failed = |reason: String| Error::Lxc { vmid: vmid.get(), reason };
    let path = directory.join("stderr.log");
    let stderr = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
    let stderr = stderr.map_err(Error::file(&path))?;
    let mut command = lxc(START, vmid, place);
    command.arg("-f").arg(directory.join(SETTINGS)).arg("-p").arg(directory.join(PID));
    // At this level, and no higher one, it says how the container's first process ended.
    command.arg("-o").arg(directory.join(LOG)).args(["-l", "DEBUG", "-d"]);
    command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr).kill_on_drop(true);
    let ended = match tokio::time::timeout(PATIENCE, command.status()).await {
        Ok(Ok(status)) => status,
        Ok(Err(error)) => {
            return Err(failed(format!("cannot run {START}: {error}; is the package lxc installed?")));
        }
        Err(_) => return Err(failed(format!("the container does not run after {} s", PATIENCE.as_secs()))),
    };
    let said = || {
        let log = fs::read(directory.join(LOG)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let stderr = fs::read_to_string(&path).unwrap_or_default();
        log::first_error(&log).or(stderr.lines().next()).unwrap_or("it says nothing").to_owned()
    };
    if !ended.success() {
        return Err(failed(said()));
    }
    find(vmid, place, directory).ok_or_else(|| failed(format!("the container ended at once: {}", said())))
}

/// The directory by which LXC tells this node's containers from those of another node on the same machine: `/run`. Nothing of them
/// lies there, but the users of unprivileged ones must be able to look into it, which they are not with the directories of daemons.
pub(super) fn place(guests: &Guests) -> PathBuf {
    guests.root.as_path().join("run")
}

/// A program of LXC's, for a container of the node with this place.
pub(super) fn lxc(program: &str, vmid: Vmid, place: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg("-n").arg(vmid.to_string()).arg("-P").arg(place);
    command
}

/// The monitor: it gives itself a title, and keeps its command line if it may not.
fn find(vmid: Vmid, place: &Path, directory: &Path) -> Option<Process> {
    let title = format!("[lxc monitor] {} {vmid}", place.display());
    let (pid, settings) = (directory.join(PID), directory.join(SETTINGS));
    Process::of_file(&pid, &title).or_else(|| Process::of_file(&pid, &settings.to_string_lossy()))
}

/// Waits for a container that was being started when the daemon before this one died: soon its monitor has written down its number.
async fn started(vmid: Vmid, place: &Path, directory: &Path) {
    let settings = directory.join(SETTINGS);
    let written = async {
        while find(vmid, place, directory).is_none() && process::is_running(&settings.to_string_lossy()) {
            tokio::time::sleep(SOON).await;
        }
    };
    if tokio::time::timeout(PATIENCE, written).await.is_err() {
        tracing::error!(vmid = vmid.get(), "LXC starts a container and does not come to an end");
    }
}

/// Finds the containers that an earlier guestd has started.
pub(crate) async fn find_again(guests: &Arc<Guests>) {
    for entry in fs::read_dir(guests.run_dir()).into_iter().flatten().flatten() {
        let vmid = entry.file_name().to_str().and_then(|name| name.parse::<Vmid>().ok());
        let directory = entry.path();
        let Some((vmid, facts)) = vmid.zip(load(&directory)) else { continue };
        started(vmid, &place(guests), &directory).await;
        if let Some(process) = find(vmid, &place(guests), &directory) {
            tracing::info!(vmid = vmid.get(), pid = process.pid(), "found again");
            follow(guests, Container::new(guests, vmid, process, facts));
            continue;
        }
        // It has ended while nobody looked. Until nothing is left of it nothing may be started, and its lease is not given back.
        let turn = guests.turn(vmid).await;
        tokio::spawn(async move {
            image::released(vmid, &facts.image).await;
            clear(&directory);
            drop(turn);
        });
    }
}

/// The version of LXC in what `lxc-start --version` says.
pub(crate) fn version(said: &str) -> Option<String> {
    let word = said.split_whitespace().next()?;
    word.starts_with(|c: char| c.is_ascii_digit()).then(|| word.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_all_that_lxc_says() {
        assert_eq!(version("5.0.2\n").as_deref(), Some("5.0.2"));
        assert_eq!(version("lxc-start: not found"), None);
        assert_eq!(version(""), None);
    }
}
