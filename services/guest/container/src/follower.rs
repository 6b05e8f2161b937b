//! Follows the changes to an image until its container has stopped, for a copy on another node.
//!
//! The [trace](crate::write_tracker) has the writes of the container's mount, including those of its unmount. Any other writer, such
//! as a second start of the container, has to open the image, and inotify reports when it closes it.

use std::{
    fs,
    mem::MaybeUninit,
    ops::Range,
    os::{fd::OwnedFd, unix::fs::MetadataExt as _},
    path::{Path, PathBuf},
};

use guestd_volumes::{Error as VolumeError, Place};
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{VolumeId, volume::Format};
use quorate_types::Vmid;
use rustix::{
    fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags},
    io::Errno,
};

use crate::{
    Containers,
    error::Error,
    image_copy::{Tracked, read_ranges},
    loop_device::device_of,
};

/// Changes may exceed twice the data of an image by this much. More are mostly the holes of a trim, which a whole copy skips.
const EXCESS_BYTES_MAX: u64 = 64 << 20;

/// The changes to one image.
pub struct Follower<'a> {
    containers: &'a Containers,
    vmid: Vmid,
    volume: VolumeId,
    path: PathBuf,
    place: Place,
    bytes: u64,
    writers: Writers,
    /// `None` if the container does not write to the image.
    tracked: Option<Tracked>,
}

impl Containers {
    /// Starts to follow a volume of a running container. The error is the reason why its changes cannot be known.
    pub async fn follow(&self, vmid: Vmid, volume: VolumeId) -> Result<Follower<'_>, String> {
        if !volume.is_file() || volume.format() != Format::Raw {
            return Err("it is not a raw image file".to_owned());
        }
        let path = self.volumes.volume_path(&volume).await.map_err(|error| chain(&error))?;
        let (place, image) = (self.storages.place_of(&path).await, path.clone());
        // First, so that it also covers a restart of the container during the steps below.
        let watched = place.io(move || {
            Writers::watch(&image)
                .and_then(|writers| Ok((writers, fs::metadata(&image)?.len())))
                .map_err(VolumeError::file(&image))
        });
        let (writers, bytes) = watched.await.map_err(|error| chain(&error))?;
        let container = self.get(vmid).ok_or("the container has stopped")?;
        let mut tracked = None;
        if let Some(key) = container.key_of(&path).map_err(|error| chain(&error))? {
            let started = self.track_mount(&container, &key).await?.ok_or("it has no loop device")?;
            started.tracker.outlast_unmount();
            tracked = Some(started);
        }
        Ok(Follower { containers: self, vmid, volume, path, place, bytes, writers, tracked })
    }
}

impl Follower<'_> {
    /// The size of the image.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes the container's cached data to the image, so that its shutdown has less to write.
    pub async fn flush(&self) -> Result<(), Error> {
        match &self.tracked {
            Some(tracked) => tracked.flush(self.vmid, &self.place).await,
            None => Ok(()),
        }
    }

    /// Fails if the image may still change.
    pub async fn check_released(&self) -> Result<(), Error> {
        let is_mounted = device_of(&self.containers.storages, &self.path).await?.is_some();
        if is_mounted || self.containers.get(self.vmid).is_some() {
            return Err(Error::StillMounted(self.vmid.get()));
        }
        Ok(())
    }

    /// The ranges that have changed since the start or the last call. After an error, which is the reason, they are unknown.
    pub async fn changes(&mut self) -> Result<Vec<Range<u64>>, String> {
        let changes = match &self.tracked {
            Some(tracked) => tracked.tracker.take().await?,
            None => Vec::new(),
        };
        let path = self.path.clone();
        let metadata = self.place.io(move || fs::metadata(&path).map_err(VolumeError::file(&path))).await;
        let metadata = metadata.map_err(|error| chain(&error))?;
        let closes = self.writers.count().map_err(|errno| format!("cannot watch its image: {errno}"))?;
        if closes > usize::from(self.tracked.is_some()) || metadata.len() != self.bytes {
            return Err("it was mounted again, or another program has opened it for writing".to_owned());
        }
        let bytes: u64 = changes.iter().map(|range| range.end - range.start).sum();
        if bytes > 2 * 512 * metadata.blocks() + EXCESS_BYTES_MAX {
            return Err("its changes are larger than its data".to_owned());
        }
        Ok(changes)
    }

    /// Returns each range's offset and current data.
    pub async fn read(&self, ranges: &[Range<u64>]) -> Result<Vec<(u64, Vec<u8>)>, Error> {
        let (path, ranges, volume) = (self.path.clone(), ranges.to_vec(), self.volume.to_string());
        let read =
            move || read_ranges(&path, ranges).map_err(|reason| VolumeError::VolumeFailed { volume, reason });
        Ok(self.place.io(read).await?)
    }
}

/// Counts the writable descriptors of a file that are closed. The loop device of a mount has one.
struct Writers {
    events: OwnedFd,
    count: usize,
}

impl Writers {
    fn watch(path: &Path) -> std::io::Result<Self> {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        // The kernel merges equal events unless another is between them, here an open. A replaced file loses a link.
        let kinds = WatchFlags::OPEN | WatchFlags::CLOSE_WRITE | WatchFlags::ATTRIB | WatchFlags::MOVE_SELF;
        inotify::add_watch(&events, path, kinds)?;
        Ok(Self { events, count: 0 })
    }

    /// The count so far. It is the maximum if the file was replaced, or events were lost.
    fn count(&mut self) -> Result<usize, Errno> {
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut reader = inotify::Reader::new(&self.events, &mut buffer);
        loop {
            match reader.next().map(|event| event.events()) {
                Ok(kind) if kind == ReadFlags::OPEN => {}
                Ok(kind) if kind == ReadFlags::CLOSE_WRITE => self.count = self.count.saturating_add(1),
                Ok(_) => self.count = usize::MAX,
                Err(Errno::AGAIN) => return Ok(self.count),
                Err(errno) => return Err(errno),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_writer_of_a_file_is_counted_and_no_reader() {
        let directory = tempfile::tempdir().unwrap();
        let (image, other) = (directory.path().join("a.raw"), directory.path().join("b.raw"));
        let mount = fs::File::create(&image).unwrap();
        let mut writers = Writers::watch(&image).unwrap();
        fs::read(&image).unwrap();
        assert_eq!(writers.count(), Ok(0));

        // A child of another test may have a descriptor until its exec.
        let mut reaches = |expected: usize| {
            test_support::wait::blocking("it is closed", std::time::Duration::from_secs(60), || {
                let count = writers.count().unwrap();
                if count == expected { Ok(()) } else { Err(count) }
            });
        };
        drop(mount);
        reaches(1);
        fs::write(&image, "again").unwrap();
        reaches(2);

        fs::write(&other, "").unwrap();
        fs::rename(&other, &image).unwrap();
        assert_eq!(writers.count(), Ok(usize::MAX));
    }
}
