//! Containers under HA: arming the guard before the init runs, and fencing.
//!
//! The guard needs LXC's monitor, which exists only once the start is under way. So a hook holds the start back until guestd has
//! armed the guard. If guestd stops or dies before that, the hook fails, and the container never runs unguarded.
//! [`MountGuard`](crate::mount_guard::MountGuard) covers the mounts, which come before the monitor.

use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use guest_core::container::shell_word;
use guestd_host::{
    Error as HostError,
    guard::{check_lease, find_guard},
};
use guestd_volumes::{Node, Storages};
use quorate_formats::{
    guest::{container::Mount, runtime::RuntimeFiles},
    storage::StorageConfig,
};
use quorate_lxc::{ContainerFiles, Processes, Volumes};
use quorate_program::Program;
use quorate_types::Vmid;

use crate::{
    Container,
    container::RunState,
    error::Error,
    launch,
    stage::{self, Located},
};

/// Waits up to 30 s for [`ARMED`], and holds back a reboot during a suspension. Deleting the script fails it at once.
const HOOK_SCRIPT: &str = r#"tries=0
until [ -e "${0%/*}/guard.armed" ] && [ ! -e "${0%/*}/guard.frozen" ]; do
    tries=$((tries + 1))
    [ "$tries" -le 600 ] && [ -e "$0" ] || exit 1
    sleep 0.05
done
"#;
/// The file with that script, in the run directory.
const HOOK: &str = "guard.sh";
/// Exists once a guard has been armed.
const ARMED: &str = "guard.armed";
/// Interval between looks for the monitor.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A guard that is not stopped notices the end of its container sooner than this.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(3);
/// Multiple mount protection watches a volume for longer than this before it rejects a mount.
pub(crate) const MMP_WAIT: Duration = Duration::from_secs(10);
/// Its sequence number for a volume that is not in use.
pub(crate) const MMP_CLEAN: u32 = 0xff4d_4d50;
/// The offset of ext4's superblock.
const SUPERBLOCK: u64 = 1024;
/// The bit of multiple mount protection in its `s_feature_incompat`.
const INCOMPAT_MMP: u32 = 0x100;
/// The bit that a mount sets there, and the last write of an unmount clears.
const INCOMPAT_RECOVER: u32 = 0x4;

/// Writes the hook, and returns the line that adds it to LXC's configuration.
pub(crate) fn install_hook(directory: &Path) -> Result<String, Error> {
    let path = directory.join(HOOK);
    fs::write(&path, HOOK_SCRIPT).map_err(Error::file(&path))?;
    Ok(format!("lxc.hook.pre-start = sh {}\n", shell_word(&path.to_string_lossy())))
}

/// The keys of the writable ext4 volumes that another node could mount.
pub(crate) fn shared_volumes(storages: &StorageConfig, located: &[Located]) -> Vec<String> {
    let is_shared = |mount: &Mount| {
        let Some(volume) = mount.volume().filter(|volume| !volume.is_base()) else { return false };
        mount.is_shared || storages.get(volume.storage()).is_some_and(|entry| entry.is_shared())
    };
    let writable = located.iter().filter(|one| !one.mount.is_read_only && !one.is_subvolume());
    writable.filter(|one| is_shared(&one.mount)).map(|one| one.mount.key.clone()).collect()
}

/// Enables multiple mount protection on a file system that lacks it. Source: `Documentation/filesystems/ext4/super.rst` of Linux.
pub(crate) fn enable_mmp(device: &Path, tune2fs: Program) -> Result<(), String> {
    /// `s_magic`, and an `s_state` of "cleanly unmounted" without errors.
    const CLEAN_EXT4: u32 = 0x0001_ef53;

    let read = |offset: u64| fs::File::open(device).and_then(|file| read_word(&file, SUPERBLOCK + offset));
    let state = read(0x38).map_err(|error| error.to_string())?;
    let features = read(0x60).map_err(|error| error.to_string())?;
    if features & INCOMPAT_MMP != 0 {
        return Ok(());
    }
    // Another node may still have it mounted, or its bitmaps may show a used block as free.
    if state != CLEAN_EXT4 || features & INCOMPAT_RECOVER != 0 {
        return Err("it has errors or was not unmounted cleanly; the next start retries".to_owned());
    }
    // tune2fs writes a bitmap and its checksum separately, so it must outlive a start that is abandoned.
    tune2fs.args(["-O", "mmp"]).arg(device).in_own_group().run_blocking()?;
    Ok(())
}

/// Whether an image is mounted, or was not unmounted cleanly.
pub(crate) fn may_be_mounted(image: &Path) -> std::io::Result<bool> {
    // Only the mark shows a file system that is frozen or has no journal.
    Ok(read_word(&fs::File::open(image)?, SUPERBLOCK + 0x60)? & INCOMPAT_RECOVER != 0
        || has_mount_mark(image)?)
}

fn read_word(file: &fs::File, offset: u64) -> std::io::Result<u32> {
    let mut bytes = [0; 4];
    file.read_exact_at(&mut bytes, offset).map(|()| u32::from_le_bytes(bytes))
}

/// Completes `starting`, and arms the guard as soon as the monitor exists. Must not run in the container's mount namespace, which
/// the guard would keep alive.
pub(crate) async fn start_guarded<T>(
    node: &Node,
    vmid: Vmid,
    run_state: &RunState,
    epoch: u64,
    starting: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let directory = node.guest_run_dir(vmid);
    let has_monitor = async {
        while launch::find(&directory).await.is_none() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let mut starting = std::pin::pin!(starting);
    tokio::select! {
        biased;
        // Only with an error, since the hook has not let it pass.
        failed = &mut starting => return failed,
        () = has_monitor => {}
    }
    let armed = arm(node, vmid, run_state, epoch).await;
    if armed.is_err() {
        let _ = fs::remove_file(directory.join(HOOK));
    }
    armed.and(starting.await)
}

async fn arm(node: &Node, vmid: Vmid, run_state: &RunState, epoch: u64) -> Result<(), Error> {
    let (directory, stage) = (node.guest_run_dir(vmid), stage::directory(node));
    let points: Vec<PathBuf> =
        run_state.volumes.keys().map(|key| stage::volume_directory(&stage, key)).collect();
    // An earlier release did not list the volumes, and then only the path of the root image is known.
    if !points.is_empty() {
        let failed = |error| {
            Error::from(HostError::GuardFailed {
                vmid: vmid.get(),
                reason: format!("cannot list its volumes: {error}"),
            })
        };
        Volumes::record(&directory, &points).map_err(failed)?;
    }
    let path = directory.join(ARMED);
    // The first guard needs a lease, even if the start has recorded its epoch before the mounts.
    if !path.exists() {
        check_lease(&node.root, vmid, epoch)?;
    }
    guestd_host::guard::arm(&node.root, vmid, &directory, epoch).await?;
    fs::write(&path, "").map_err(Error::file(path))
}

/// Waits for the guard of a container that has exited. It first kills an init that has outlived its monitor, and it must not
/// meet the next container in this directory.
pub(crate) async fn retire(directory: &Path) {
    if let Some(guard) = find_guard(directory)
        && tokio::time::timeout(RETIRE_TIMEOUT, guard.exited()).await.is_err()
    {
        let _ = guard.kill();
    }
}

/// Kills all processes of the container with this run directory.
pub(crate) fn fence(directory: &Path) {
    let found = Processes::open(directory).inspect_err(|error| {
        tracing::error!(directory = %directory.display(), %error, "cannot find the container's processes to kill them");
    });
    if let Ok(Some(mut processes)) = found {
        // Any other kill is a user's, which no takeover follows and which must not wait for a dead share.
        if RuntimeFiles(directory).kill_cause().exists() {
            if let Err(error) = processes.fence() {
                tracing::warn!(directory = %directory.display(), %error, "cannot wait for a container's cached writes to shares");
            }
            return;
        }
        processes.kill();
        processes.thaw_file_systems();
    }
}

impl Container {
    /// Whether its HA guard is alive and not stopped.
    pub fn is_guarded(&self) -> bool {
        guestd_host::guard::is_guarded(&self.directory)
    }

    /// Starts a guard in this lease epoch, unless the container has exited.
    pub async fn start_guard(&self, node: &Node, epoch: u64) -> Result<(), Error> {
        if Processes::open(&self.directory).map_err(Error::file(&self.directory))?.is_none() {
            return Ok(());
        }
        let run_state = self.run_state.lock().clone();
        arm(node, self.vmid, &run_state, epoch).await
    }

    /// Kills all its processes at once, without LXC's help.
    pub fn fence(&self) {
        fence(&self.directory);
    }

    /// The file in which the helper that freezes its file systems is recorded.
    pub(crate) fn freezer_pid(&self) -> PathBuf {
        ContainerFiles(&self.directory).freezer_pid()
    }
}

/// The key of a volume that multiple mount protection marks as mounted, although this node has released it.
pub(crate) async fn mounted_elsewhere(storages: &Storages, run_state: &RunState) -> Option<String> {
    for (key, image) in &run_state.volumes {
        let path = image.clone();
        let read = move || Ok(has_mount_mark(&path).unwrap_or(false));
        if storages.place_of(image).await.io(read).await.unwrap_or(false) {
            return Some(key.clone());
        }
    }
    None
}

/// Whether multiple mount protection marks an image as in use.
pub(crate) fn has_mount_mark(image: &Path) -> std::io::Result<bool> {
    Ok(mount_mark(&fs::File::open(image)?)?.is_some())
}

/// The offset of that mark. Source: `Documentation/filesystems/ext4/{super,mmp}.rst` of Linux.
pub(crate) fn mount_mark(file: &fs::File) -> std::io::Result<Option<u64>> {
    const MMP_MAGIC: u32 = 0x004d_4d50;

    let word = |offset: u64| read_word(file, offset);
    let block_size = 1024_u64 << word(SUPERBLOCK + 0x18)?.min(6);
    let block = u64::from(word(SUPERBLOCK + 0x168)?) * block_size;
    Ok((word(block)? == MMP_MAGIC && word(block + 4)? != MMP_CLEAN).then_some(block))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const LINE: &str = "nas:100/vm-100-disk-0.raw";

    #[test]
    fn only_writable_volumes_on_shared_storages_need_protection() {
        let storages = b"dir: nas\n\tpath /nas\n\tshared 1\n\ndir: own\n\tpath /own\n";
        let located = [
            ("rootfs", LINE),
            ("mp0", "own:100/vm-100-disk-1.raw,mp=/a"),
            ("mp1", "nas:100/vm-100-disk-2.raw,mp=/b,ro=1"),
            ("mp2", "nas:900/base-900-disk-0.raw,mp=/c"),
            ("mp3", "/dev/sdb,mp=/d,shared=1"),
            ("mp4", "own:100/vm-100-disk-3.raw,mp=/e,shared=1"),
        ]
        .map(|(key, line)| Located { mount: Mount::parse(key, line).unwrap(), path: PathBuf::new() });
        assert_eq!(shared_volumes(&StorageConfig::parse(storages).unwrap(), &located), ["rootfs", "mp4"]);
    }

    #[test]
    fn the_hook_passes_only_once_the_guard_is_armed() {
        for is_armed in [true, false] {
            let directory = tempfile::tempdir().unwrap();
            let line = install_hook(directory.path()).unwrap();
            let command = line.strip_prefix("lxc.hook.pre-start = ").unwrap();
            let mut hook = Command::new("sh").args(["-c", command]).spawn().unwrap();
            if is_armed {
                fs::write(directory.path().join(ARMED), "").unwrap();
            } else {
                fs::remove_file(directory.path().join(HOOK)).unwrap();
            }
            assert_eq!(hook.wait().unwrap().success(), is_armed);
        }
    }
}
