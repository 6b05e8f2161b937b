//! Loop devices: attaching an image, and whether one is still attached in any mount namespace. A volume that is a block device
//! needs none, and counts as attached while it is mounted.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    os::unix::{
        fs::{FileTypeExt as _, OpenOptionsExt as _},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use guestd_volumes::{Storages, blocking};
use nix::sys::statfs::{FsType, NFS_SUPER_MAGIC, statfs};
use quorate_storage::sysfs;
use quorate_types::Vmid;

use crate::error::Error;

/// The kernel sends no notification when a loop device is detached.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// After this time, log why an exited container still counts as running.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// `CIFS_MAGIC_NUMBER` and `SMB2_MAGIC_NUMBER`. Source: statfs(2).
const CIFS_MAGICS: [nix::libc::__fsword_t; 2] = [0xff53_4d42, 0xfe53_4d42];

/// Attaches an image and prints its device. Detaches it when its input ends, which also happens if guestd dies: `losetup`
/// cannot attach a device that the kernel detaches by itself.
const ATTACH_SCRIPT: &str = r#"
trap '' HUP INT PIPE TERM
device=$(losetup --find --show "$@") || exit
echo "$device"
read -r line
exec losetup --detach "$device"
"#;

/// A loop device that the kernel detaches once this is dropped and nothing has it mounted.
pub(crate) struct LoopDevice {
    path: PathBuf,
    _open: fs::File,
}

impl LoopDevice {
    /// Attaches an image. One that cannot be written, such as a template's, is attached read-only.
    pub(crate) fn attach(image: &Path, read_only: bool) -> Result<Self, String> {
        let read_only = read_only || fs::OpenOptions::new().write(true).open(image).is_err();
        let failed = |error: std::io::Error| format!("cannot run losetup: {error}");
        let mut helper = attach_command(image, read_only).spawn().map_err(failed)?;
        let mut line = String::new();
        let read = BufReader::new(helper.stdout.take().expect("it is piped")).read_line(&mut line);
        let path = PathBuf::from(line.trim_end());
        let open = read.and_then(|_| fs::File::open(&path));
        // This ends its input. While the device is open, the helper only marks it for detaching.
        let output = helper.wait_with_output().map_err(failed)?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
        }
        let open = open.map_err(|error| format!("cannot open {}: {error}", path.display()))?;
        Ok(Self { path, _open: open })
    }

    /// The device node.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

/// Runs [`ATTACH_SCRIPT`] for an image.
fn attach_command(image: &Path, read_only: bool) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", ATTACH_SCRIPT, "sh"]).args(read_only.then_some("--read-only"));
    command.args(needs_direct_io(image).then_some("--direct-io=on")).arg(image);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    command
}

/// CIFS loses the writes that are still cached when the device is detached. On NFS, the cache would hide another node's mount
/// from ext4's multiple mount protection.
fn needs_direct_io(image: &Path) -> bool {
    let kind = statfs(image).map(|found| found.filesystem_type());
    kind.is_ok_and(|kind| kind == NFS_SUPER_MAGIC || CIFS_MAGICS.map(FsType).contains(&kind))
}

/// Whether a volume's path is a block device.
pub(crate) fn is_device(image: &Path) -> bool {
    // Any other path may be on a share that does not respond.
    image.starts_with("/dev")
        && fs::metadata(image).is_ok_and(|metadata| metadata.file_type().is_block_device())
}

/// The device itself if it is mounted, or a loop device that has this image as its backing file. Source: `Documentation/ABI/testing/sysfs-block-loop` of Linux.
pub async fn device_of(storages: &Storages, image: &Path) -> Result<Option<PathBuf>, Error> {
    let path = image.to_owned();
    storages.place_of(image).await.io_as(move || find_device(&resolve(path))).await
}

/// The path by which the kernel knows an image. Blocks if its share does.
fn resolve(image: PathBuf) -> PathBuf {
    if is_device(&image) { image } else { fs::canonicalize(&image).unwrap_or(image) }
}

/// [`device_of`] a resolved path. Does not touch its share.
fn find_device(image: &Path) -> Result<Option<PathBuf>, Error> {
    if is_device(image) {
        // Source: open(2), `O_EXCL`.
        let opened = fs::OpenOptions::new().read(true).custom_flags(nix::libc::O_EXCL).open(image);
        let is_busy = opened.is_err_and(|error| error.kind() == std::io::ErrorKind::ResourceBusy);
        return Ok(is_busy.then(|| image.to_owned()));
    }
    let directory = Path::new("/sys/block");
    for device in sysfs::devices(directory).map_err(Error::file(directory))? {
        let file = sysfs::attribute(&device, "loop/backing_file").map_err(Error::file(device.path()))?;
        if Path::new(&file) == image {
            return Ok(Some(Path::new("/dev").join(device.file_name())));
        }
    }
    Ok(None)
}

/// Waits until no loop device uses the image.
pub(crate) async fn wait_until_detached(vmid: Vmid, image: &Path) {
    let path = image.to_owned();
    let resolved = blocking(move || resolve(path)).await;
    wait_while(vmid, image, || !matches!(find_device(&resolved), Ok(None))).await;
}

/// Waits for as long as an image is in use.
pub(crate) async fn wait_while(vmid: Vmid, image: &Path, is_in_use: impl Fn() -> bool) {
    let since = Instant::now();
    let mut is_logged = false;
    while is_in_use() {
        if since.elapsed() > WARN_AFTER && !std::mem::replace(&mut is_logged, true) {
            let image = image.display();
            tracing::error!(vmid = vmid.get(), %image, "the container has exited, but its file system is still mounted");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_nobody_mounts_is_free() {
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("a.raw");
        assert_eq!(find_device(&resolve(image.clone())).unwrap(), None);
        fs::write(&image, "x").unwrap();
        assert_eq!(find_device(&resolve(image.clone())).unwrap(), None);
    }

    /// An empty image; `None` if this process cannot attach it.
    fn attachable_image(directory: &Path) -> Option<PathBuf> {
        if fs::OpenOptions::new().write(true).open("/dev/loop-control").is_err() {
            test_support::skip::not_tested("needs root and loop devices");
            return None;
        }
        let image = directory.join("an image.raw");
        fs::write(&image, [0; 4096]).unwrap();
        Some(resolve(image))
    }

    /// udev may have the device open for a moment.
    async fn assert_released(image: &Path) {
        let detached = wait_until_detached(Vmid::try_from(100).unwrap(), image);
        assert!(
            tokio::time::timeout(Duration::from_secs(60), detached).await.is_ok(),
            "it is still attached"
        );
    }

    #[tokio::test]
    async fn a_device_is_attached_until_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let Some(image) = attachable_image(dir.path()) else { return };
        let device = LoopDevice::attach(&image, false).unwrap();
        assert_eq!(find_device(&image).unwrap().as_deref(), Some(device.path()));
        drop(device);
        assert_released(&image).await;

        let error = LoopDevice::attach(&dir.path().join("missing.raw"), false).err().unwrap();
        assert!(error.contains("missing.raw"), "{error}");
    }

    #[tokio::test]
    async fn a_daemon_that_dies_during_an_attach_leaves_no_device() {
        let dir = tempfile::tempdir().unwrap();
        let Some(image) = attachable_image(dir.path()) else { return };

        // It dies before losetup has run: the helper's input has ended, and its output has no reader.
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = attach_command(&image, false);
        command.stdin(Stdio::null()).stdout(writer.try_clone().unwrap()).stderr(writer);
        assert!(command.status().unwrap().success());
        assert_released(&image).await;

        // It dies before it has opened the device.
        let mut helper = attach_command(&image, false).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(helper.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(find_device(&image).unwrap(), Some(PathBuf::from(line.trim_end())));
        drop((helper.stdin.take(), helper.stderr.take()));
        assert!(helper.wait().unwrap().success());
        assert_released(&image).await;
    }
}
