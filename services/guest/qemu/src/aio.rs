//! The I/O engine of a drive without `aio`.
//!
//! Requests in an `io_uring` can outlive their process, whereas HA takes QEMU's exit for the end of its writes. It is therefore
//! used only where no other node can write. An exit waits for Linux AIO, but on a file system its submission can block
//! QEMU's main loop. Network file systems thus keep the thread pool.

use std::{fs, path::Path};

use guest_core::command_line::{self, Aio};
use guestd_volumes::{Error as VolumeError, Volumes, suits_direct_io};
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, statfs};
use quorate_formats::guest::{
    VolumeId,
    volume::{Access, Format},
};
use quorate_open_images::FileSystem;
use quorate_program::Program;
use quorate_storage::Image;
use tokio::sync::OnceCell;

use crate::{faults::Fault, host};

/// The free events of `fs.aio-max-nr` below which Linux AIO is avoided. Each I/O thread takes 1024, and QEMU 7.2 does not start
/// without them.
const FREE_EVENTS_MIN: u64 = 32 * 1024;

/// Whether the kernel allows `io_uring`, and QEMU was built with it.
async fn has_io_uring() -> bool {
    static WORKS: OnceCell<bool> = OnceCell::const_new();
    let probe = || async {
        let image = "driver=file,filename=/proc/self/exe,locking=off,aio=io_uring";
        let opened = Program::new("qemu-img", "qemu-utils").args(["info", "--image-opts", image]).run().await;
        opened.inspect_err(|reason| tracing::info!(%reason, "disks do not use io_uring by default")).is_ok()
    };
    // The switch exists since Linux 6.6, and can change at any time.
    sysctl("kernel/io_uring_disabled").unwrap_or(0) == 0 && *WORKS.get_or_init(probe).await
}

/// Whether a VM's disk may use `io_uring`.
pub(crate) async fn may_use_io_uring() -> bool {
    let is_sound = |version: String| !Fault::IoUringRequestSticks.affects(&version);
    host::qemu_version().await.is_some_and(is_sound) && has_io_uring().await
}

/// The engine for a file. Blocks while its file system hangs.
pub(crate) fn for_file(path: &Path, has_io_uring: bool) -> Aio {
    let local = [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, BTRFS_SUPER_MAGIC];
    let is_suitable =
        has_io_uring && statfs(path).is_ok_and(|found| local.contains(&found.filesystem_type()));
    if is_suitable { Aio::IoUring } else { Aio::Threads }
}

/// Whether QEMU may lock a file: see [`FileSystem::is_nfs3`]. Blocks while its file system hangs.
pub(crate) fn may_lock(path: &Path) -> bool {
    !FileSystem::of(path).is_ok_and(|file_system| file_system.is_nfs3())
}

/// The engine for a block device.
pub(crate) fn for_device() -> Aio {
    let events = sysctl("fs/aio-max-nr").zip(sysctl("fs/aio-nr"));
    let has_room = events.is_some_and(|(most, used)| most.saturating_sub(used) >= FREE_EVENTS_MIN);
    if has_room { Aio::Native } else { Aio::Threads }
}

/// The engine of a replica's export, which is never `io_uring`: a promotion takes its exit for the end of its writes.
///
/// No guest runs in its loop, so a submission may block, and Linux AIO saves a third of its CPU time for a small write. A write
/// that extends a file is synchronous, however, so a qcow2 file keeps the thread pool.
pub(crate) fn for_export(image: &command_line::Image) -> Aio {
    match image.aio {
        Aio::Native if image.is_direct => Aio::Native,
        Aio::IoUring if image.is_direct && image.format == Format::Raw => for_device(),
        _ => Aio::Threads,
    }
}

/// `None` if the kernel lacks the feature.
fn sysctl(name: &str) -> Option<u64> {
    fs::read_to_string(Path::new("/proc/sys").join(name)).ok()?.trim().parse().ok()
}

/// Checks a volume for QEMU.
pub async fn image(volumes: &Volumes, volume: &VolumeId) -> Result<command_line::Image, VolumeError> {
    let mut image = export_image(volumes, volume).await?;
    if image.aio == Aio::IoUring && !may_use_io_uring().await {
        image.aio = Aio::Threads;
    }
    Ok(image)
}

/// The same for a replica's export, which derives an engine of its own from the result.
pub async fn export_image(volumes: &Volumes, volume: &VolumeId) -> Result<command_line::Image, VolumeError> {
    let (storage, Image { path, access, format, .. }) = volumes.open_volume(volume).await?;
    let file = path.clone();
    let (is_direct, aio, may_lock) = if access == Access::File {
        let has_io_uring = !storage.entry.is_shared() && has_io_uring().await;
        storage
            .io(move || Ok((suits_direct_io(&file, format), for_file(&file, has_io_uring), may_lock(&file))))
            .await?
    } else {
        (true, for_device(), true)
    };
    let (is_exclusive, uses_locks) = (storage.locks_images, storage.locks_images && may_lock);
    let is_local = !storage.entry.is_shared();
    Ok(command_line::Image { path, format, access, is_direct, uses_locks, is_exclusive, is_local, aio })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_file_systems_and_hosts_without_io_uring_keep_the_thread_pool() {
        assert_eq!(for_file(Path::new("/proc/uptime"), true), Aio::Threads);
        assert_eq!(for_file(Path::new("/"), false), Aio::Threads);
    }

    #[test]
    fn an_export_never_uses_io_uring_and_uses_linux_aio_only_for_direct_writes_in_place() {
        let engine = |aio, format, is_direct| {
            let (path, access) = ("/disk".into(), Access::File);
            let (uses_locks, is_exclusive, is_local) = (false, false, true);
            for_export(&command_line::Image {
                path,
                format,
                access,
                is_direct,
                uses_locks,
                is_exclusive,
                is_local,
                aio,
            })
        };
        assert_eq!(engine(Aio::IoUring, Format::Raw, true), for_device());
        assert_eq!(engine(Aio::IoUring, Format::Raw, false), Aio::Threads);
        assert_eq!(engine(Aio::IoUring, Format::Qcow2, true), Aio::Threads);
        assert_eq!(engine(Aio::Threads, Format::Raw, true), Aio::Threads);
        assert_eq!(engine(Aio::Native, Format::Raw, true), Aio::Native);
    }
}
