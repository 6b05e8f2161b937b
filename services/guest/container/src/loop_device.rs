//! Loop devices: attaching an image, and whether one is still attached in any mount namespace. A volume that is a block device
//! needs none, and counts as attached while it is mounted.

use std::{
    fs, io,
    os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use guestd_volumes::{Storages, blocking};
use nix::{
    errno::Errno,
    sys::statfs::{EXT4_SUPER_MAGIC, FsType, NFS_SUPER_MAGIC, XFS_SUPER_MAGIC, fstatfs, statfs},
};
use quorate_program::Program;
use quorate_storage::sysfs;
use quorate_types::Vmid;

use crate::error::Error;

/// The kernel sends no notification when a loop device is detached.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// After this time, log why an exited container still counts as running.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// `CIFS_MAGIC_NUMBER` and `SMB2_MAGIC_NUMBER`. Source: statfs(2).
const CIFS_MAGICS: [nix::libc::__fsword_t; 2] = [0xff53_4d42, 0xfe53_4d42];
/// Another process can take a free device first. Each such failure is another's success.
const ATTACH_ATTEMPTS: u32 = 256;

/// An image that is open for a loop device.
pub(crate) struct OpenImage {
    pub(crate) file: fs::File,
    pub(crate) is_read_only: bool,
    is_direct: bool,
}

impl OpenImage {
    /// Keeps the host from caching the data a second time, below the container's file system. The kernel ignores this on a disk
    /// with larger sectors. File systems with checksums are left out, because a page may change while it is written.
    pub(crate) fn avoid_second_cache(&mut self) {
        let kind = fstatfs(&self.file).map(|found| found.filesystem_type());
        self.is_direct |= kind.is_ok_and(|kind| [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC].contains(&kind));
    }
}

/// Opens an image. One that cannot be written, such as a template's, is opened read-only.
pub(crate) fn open_image(image: &Path, read_only: bool) -> Result<OpenImage, String> {
    let is_direct = needs_direct_io(image);
    let open = |is_read_only: bool| {
        let flags = if is_direct { nix::libc::O_DIRECT } else { 0 };
        let file = fs::OpenOptions::new().read(true).write(!is_read_only).custom_flags(flags).open(image)?;
        Ok(OpenImage { file, is_read_only, is_direct })
    };
    open(read_only)
        .or_else(|_: io::Error| open(true))
        .map_err(|error| format!("cannot open {}: {error}", image.display()))
}

/// A loop device that the kernel detaches once this is dropped and nothing has it mounted.
pub(crate) struct LoopDevice {
    path: PathBuf,
    open: fs::File,
}

impl LoopDevice {
    /// Attaches an image. The device keeps its open file description.
    pub(crate) fn attach(image: OpenImage) -> Result<Self, String> {
        let OpenImage { file, is_read_only, is_direct } = image;
        let flags = guestd_loop::AUTOCLEAR
            | if is_read_only { guestd_loop::READ_ONLY } else { 0 }
            | if is_direct { guestd_loop::DIRECT_IO } else { 0 };
        for _ in 0..ATTACH_ATTEMPTS {
            let path = PathBuf::from(Program::new("losetup", "mount").arg("--find").run_blocking()?.trim());
            match configure(&path, &file, flags) {
                Ok(open) => return Ok(Self { path, open }),
                // The device is taken, or is being detached.
                Err(error)
                    if matches!(
                        Errno::from_raw(error.raw_os_error().unwrap_or(0)),
                        Errno::EBUSY | Errno::ENXIO
                    ) => {}
                Err(error) => return Err(format!("cannot attach its image to {}: {error}", path.display())),
            }
        }
        Err("cannot attach its image: other processes take every free loop device; retry".to_owned())
    }

    /// Another handle that keeps the device attached.
    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { path: self.path.clone(), open: self.open.try_clone()? })
    }

    /// The device node.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

/// Returns the open device, which the kernel detaches at its last close.
fn configure(device: &Path, image: &fs::File, flags: u32) -> io::Result<fs::File> {
    let writable = fs::OpenOptions::new().read(true).write(true).open(device)?;
    guestd_loop::configure(&writable, image, flags)?;
    // A kernel that forbids writes to mounted devices does not mount one that is open for writing.
    fs::File::open(device)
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
        for is_read_only in [false, true] {
            let device = LoopDevice::attach(open_image(&image, is_read_only).unwrap()).unwrap();
            assert_eq!(find_device(&image).unwrap().as_deref(), Some(device.path()));
            assert_eq!(fs::write(device.path(), [1]).is_err(), is_read_only);
            drop(device);
            assert_released(&image).await;
        }
        assert_eq!(fs::read(&image).unwrap()[..2], [1, 0]);

        let error = open_image(&dir.path().join("missing.raw"), false).err().unwrap();
        assert!(error.contains("missing.raw"), "{error}");
    }

    #[tokio::test]
    async fn a_daemon_that_dies_during_an_attach_leaves_no_device() {
        let dir = tempfile::tempdir().unwrap();
        let Some(image) = attachable_image(dir.path()) else { return };

        // The kernel detaches it without a further call.
        let file = open_image(&image, false).unwrap().file;
        test_support::wait::blocking("a free device is configured", Duration::from_secs(60), || {
            let device =
                Program::new("losetup", "mount").arg("--find").run_blocking().unwrap().trim().to_owned();
            configure(Path::new(&device), &file, guestd_loop::AUTOCLEAR).map(drop)
        });
        assert_released(&image).await;
    }
}
