//! Copies a container's images as of one instant.
//!
//! A mounted image is copied while the container runs, followed by the blocks that it has [written](crate::write_tracker)
//! meanwhile. Its file systems are frozen only for the last of those. A volume whose writes are not known, such as a logical volume,
//! is copied whole during the freeze.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use guestd_volumes::{Held, Place, block::writer::overwrite, blocking};
use quorate_storage::write_cache;
use quorate_types::Vmid;

use crate::{
    Container, Containers,
    error::Error,
    loop_device::{is_device, open_image},
    stage::{self, Located},
    volumes::{Destination, clear_mount_mark, run, thaw, volume_failed},
    write_tracker::{WriteTracker, ranges},
};

/// After a pass that has copied no more than this, the container is frozen.
const SMALL_PASS_BYTES: u64 = 4 << 20;
/// The ranges that are read and written at a time. A cancel takes effect between two batches.
const BATCH_RANGES: usize = 16;

/// The copy of one image.
struct ImageCopy<'a> {
    vmid: Vmid,
    from: &'a Located,
    to: &'a Destination,
    source: Place,
    target: Place,
    /// Opened first, because a later descriptor would not get a write error that `tune2fs` has already received.
    file: Arc<Held<File>>,
    tracked: Option<Tracked>,
}

/// A mounted image whose writes are known.
pub(crate) struct Tracked {
    pub(crate) tracker: WriteTracker,
    /// A path of the host to its file system.
    mount_point: PathBuf,
}

impl Containers {
    /// Copies images as of one instant, each to its path. If the container has them mounted, its writes block at the end.
    pub async fn copy_images(&self, vmid: Vmid, images: &[(Located, Destination)]) -> Result<(), Error> {
        let mut copies = Vec::new();
        for (from, to) in images {
            copies.push(self.open_copy(vmid, from, to).await?);
        }
        for copy in copies.iter().filter(|copy| copy.tracked.is_some()) {
            copy.copy_whole().await?;
        }
        // Each pass must halve the remainder, so a container that writes faster than the copy cannot prolong it.
        let mut previous = u64::MAX;
        loop {
            let mut bytes = 0;
            for copy in &copies {
                bytes += copy.catch_up().await?;
            }
            if bytes <= SMALL_PASS_BYTES || bytes > previous / 2 {
                break;
            }
            previous = bytes;
        }
        let sources: Vec<Located> = images.iter().map(|(from, _)| from.clone()).collect();
        let freezer = self.freeze(vmid, &sources).await?;
        for copy in &copies {
            copy.complete().await?;
        }
        if let Some(freezer) = freezer {
            thaw(vmid, freezer).await?;
        }
        for copy in &copies {
            copy.target.watch(clear_mount_mark(&copy.to.path)).await?;
            copy.sync().await?;
        }
        for ImageCopy { target, file, .. } in copies {
            // A device must be closed before the caller mounts or deletes it.
            let close = move || {
                drop(Arc::into_inner(file).map(Held::into_inner));
                Ok(())
            };
            target.io(close).await?;
        }
        Ok(())
    }

    async fn open_copy<'a>(
        &self,
        vmid: Vmid,
        from: &'a Located,
        to: &'a Destination,
    ) -> Result<ImageCopy<'a>, Error> {
        let (source, target) =
            (self.storages.place_of(&from.path).await, self.storages.place_of(&to.path).await);
        let path = to.path.clone();
        let open = move || open_target(&path).map(Held::new).map_err(Error::file(path));
        let file = Arc::new(target.io_as(open).await?);
        Ok(ImageCopy { vmid, from, to, source, target, file, tracked: self.track(vmid, from).await? })
    }

    /// Starts to track the writes to an image, if the container has it mounted and the kernel can trace them.
    async fn track(&self, vmid: Vmid, image: &Located) -> Result<Option<Tracked>, Error> {
        let can_track = !image.mount.is_read_only && !is_device(&image.path);
        let Some(container) = self.get(vmid).filter(|_| can_track) else { return Ok(None) };
        let Some(key) = container.key_of(&image.path)? else { return Ok(None) };
        Ok(self.track_mount(&container, &key).await.unwrap_or_else(|cause| {
            warn_untracked(vmid, image, &cause);
            None
        }))
    }

    /// Starts to track the writes to the file system with this key. Returns `None` unless it is on a loop device.
    pub(crate) async fn track_mount(
        &self,
        container: &Container,
        key: &str,
    ) -> Result<Option<Tracked>, String> {
        let directory = stage::volume_directory(&stage::directory(&self.storages.node), key);
        let mut mount_point = PathBuf::from(format!("/proc/{}/root", container.process.pid()));
        mount_point.extend(directory.components().skip(1));
        // Only the mount identifies the device, because others may have the same image.
        let path = mount_point.clone();
        let metadata = blocking(move || fs::metadata(path)).await.map_err(|error| error.to_string())?;
        Ok(WriteTracker::start(metadata.dev()).await?.map(|tracker| Tracked { tracker, mount_point }))
    }
}

impl Tracked {
    /// Writes the file system's cached data to the image, which is at `place`.
    pub(crate) async fn flush(&self, vmid: Vmid, place: &Place) -> Result<(), Error> {
        let arguments = ["--file-system".as_ref(), self.mount_point.as_os_str()];
        if let Err(cause) = place.watch(run("sync", &arguments)).await? {
            tracing::warn!(vmid = vmid.get(), cause, "cannot flush a volume before its last pass");
        }
        Ok(())
    }
}

fn warn_untracked(vmid: Vmid, image: &Located, cause: &str) {
    let key = image.mount.key.as_str();
    tracing::warn!(
        vmid = vmid.get(),
        key,
        cause,
        "cannot track the writes to a volume; they wait for its whole copy"
    );
}

impl ImageCopy<'_> {
    /// Copies the recent changes of a tracked image while the container runs, and returns their size.
    async fn catch_up(&self) -> Result<u64, Error> {
        let Some(tracked) = &self.tracked else { return Ok(0) };
        // Otherwise the freeze would wait for both write-backs.
        self.sync().await?;
        tracked.flush(self.vmid, &self.source).await?;
        // An error recurs in `complete`.
        let changes = tracked.tracker.take().await.unwrap_or_default();
        self.copy_ranges(&changes).await?;
        Ok(changes.iter().map(|range| range.end - range.start).sum())
    }

    /// Makes the copy equal to the image, which no longer changes.
    async fn complete(&self) -> Result<(), Error> {
        let Some(Tracked { tracker, .. }) = &self.tracked else { return self.copy_whole().await };
        match tracker.take().await {
            Ok(changes) => self.copy_ranges(&changes).await,
            Err(cause) => {
                warn_untracked(self.vmid, self.from, &cause);
                if is_device(&self.to.path) {
                    // It no longer reads as zeroes, and writing them all would fill a thin volume.
                    self.copy_ranges(&ranges(std::iter::repeat(true), tracker.bytes)).await
                } else {
                    self.copy_whole().await
                }
            }
        }
    }

    async fn copy_whole(&self) -> Result<(), Error> {
        let copied = self.source.watch(self.target.watch(copy_image(&self.from.path, self.to))).await??;
        copied.map_err(|reason| volume_failed(&self.from.mount, reason))
    }

    async fn copy_ranges(&self, ranges: &[Range<u64>]) -> Result<(), Error> {
        for batch in ranges.chunks(BATCH_RANGES) {
            let (from, batch) = (self.from.clone(), batch.to_vec());
            let read =
                move || read_ranges(&from.path, batch).map_err(|reason| volume_failed(&from.mount, reason));
            let parts = self.source.io_as(read).await?;
            let (file, path) = (self.file.clone(), self.to.path.clone());
            self.target.io_as(move || write_parts(&file, &path, &parts).map_err(Error::file(path))).await?;
        }
        Ok(())
    }

    async fn sync(&self) -> Result<(), Error> {
        let (file, path) = (self.file.clone(), self.to.path.clone());
        self.target.io_as(move || file.sync_all().map_err(Error::file(path))).await
    }
}

/// Returns each range's offset and data. It bypasses the cache wherever the loop device does.
pub(crate) fn read_ranges(image: &Path, ranges: Vec<Range<u64>>) -> Result<Vec<(u64, Vec<u8>)>, String> {
    let file = open_image(image, true)?.file;
    let read = |range: Range<u64>| {
        let mut data = vec![0; (range.end - range.start) as usize];
        file.read_exact_at(&mut data, range.start).map(|()| (range.start, data))
    };
    let parts: io::Result<Vec<_>> = ranges.into_iter().map(read).collect();
    parts.map_err(|error| format!("cannot read {}: {error}", image.display()))
}

fn open_writable(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

/// The descriptor that stays open during a copy. On NFS it is read-only, because `cp` writes through the [cache](write_cache).
fn open_target(path: &Path) -> io::Result<File> {
    let file = open_writable(path)?;
    if write_cache::flushes_on_close(&file)? { write_cache::read_only(&file) } else { Ok(file) }
}

/// Writes to the result of [`open_target`], or past the cache if that is read-only.
fn write_parts(file: &File, path: &Path, parts: &[(u64, Vec<u8>)]) -> io::Result<()> {
    let direct = write_cache::flushes_on_close(file)?
        .then(|| open_writable(path).and_then(write_cache::bypass))
        .transpose()?;
    let file = direct.as_ref().unwrap_or(file);
    parts.iter().try_for_each(|(offset, data)| overwrite(file, *offset, data))
}

async fn copy_image(from: &Path, to: &Destination) -> Result<(), String> {
    if !is_device(from) && !is_device(&to.path) {
        return run("cp", &["--reflink=auto".as_ref(), from.as_os_str(), to.path.as_os_str()]).await;
    }
    let (input, output) = (format!("if={}", from.display()), format!("of={}", to.path.display()));
    let conversion = if to.is_zeroed { "conv=notrunc,sparse" } else { "conv=notrunc" };
    let mut arguments = vec![input.as_str(), output.as_str(), "ibs=4M", "obs=64K", conversion, "status=none"];
    // The page cache of a mounted device does not follow the writes to its files.
    arguments.extend(is_device(from).then_some("iflag=direct"));
    // Cached writes would keep filling a thin pool after a cancel.
    arguments.extend(is_device(&to.path).then_some("oflag=direct"));
    let arguments: Vec<&OsStr> = arguments.into_iter().map(OsStr::new).collect();
    run("dd", &arguments).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write_tracker::BLOCK_BYTES;

    #[test]
    fn zeroes_replace_data_but_fill_no_hole() {
        let (target, bytes) = (tempfile::NamedTempFile::new().unwrap(), 64 * BLOCK_BYTES as usize);
        let file = open_target(target.path()).unwrap();
        file.set_len(bytes as u64).unwrap();
        file.write_all_at(b"old", BLOCK_BYTES + 7).unwrap();
        let mut data = vec![0; bytes];
        data[bytes - 1] = 1;

        write_parts(&file, target.path(), &[(0, data.clone())]).unwrap();

        let mut found = vec![9; bytes];
        file.read_exact_at(&mut found, 0).unwrap();
        assert!(found == data);
        assert!(file.metadata().unwrap().blocks() * 512 <= 8 * BLOCK_BYTES);
    }
}
