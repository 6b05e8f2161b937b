//! The content of a volume or of its snapshot as the guest sees it, read by several threads at once.
//!
//! A qcow2 image is read through a `qemu-nbd` without locks, although a VM or an export may be writing it. That process finds every
//! cluster that was flushed before it started and is not written afterwards, unless a snapshot is deleted meanwhile: only that
//! frees a table of clusters.

use std::{
    io,
    ops::Range,
    panic::resume_unwind,
    path::PathBuf,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use guestd_qemu::replication::client::Bridge;
use guestd_registry::Registry;
use guestd_volumes::OnlineStorage;
use quorate_formats::guest::{VolumeId, volume::Format};
use replication_core::Parts;

use super::blocks::Reader;
use crate::{Error, Result};

/// The reads in flight, and the threads that hash them.
pub(super) const READERS: usize = 8;

/// An open volume. Dropping it closes the volume.
pub(crate) struct View {
    /// The storage on whose threads it is read.
    pub(super) storage: OnlineStorage,
    pub(super) path: PathBuf,
    /// The size of the disk.
    pub(super) bytes: u64,
    /// The blocks that a scan takes for holes without reading them.
    pub(super) unread: Parts,
    /// Empty until the first read of a raw volume, because opening one can block.
    readers: Vec<Reader>,
    _server: Option<Bridge>,
}

impl View {
    pub(crate) async fn open(registry: &Registry, volume: &VolumeId, snapshot: Option<&str>) -> Result<Self> {
        let (storage, image) = match snapshot {
            None => registry.volumes.open_volume(volume).await?,
            Some(name) => (
                registry.storages.storage(volume.storage()).await?,
                registry.volumes.open_snapshot(volume, name).await?,
            ),
        };
        let (path, bytes) = (image.path, image.virtual_bytes);
        if image.format == Format::Raw {
            return Ok(Self {
                storage,
                path,
                bytes,
                unread: Parts::default(),
                readers: Vec::new(),
                _server: None,
            });
        }
        let (file, directory) = (path.clone(), registry.root.replicas_run_dir().join("views"));
        let is_direct =
            storage.io_as(move || Ok::<_, Error>(guestd_volumes::supports_direct_io(&file))).await?;
        let snapshot = image.internal_snapshot.as_deref();
        let served = Bridge::read_qcow2((&path, snapshot), is_direct, &directory, READERS).await;
        let (server, connections) = served.map_err(|cause| Error::file(&path)(io::Error::other(cause)))?;
        let readers = connections.into_iter().map(Reader::image).collect();
        Ok(Self { storage, path, bytes, unread: Parts::default(), readers, _server: Some(server) })
    }

    /// Reads the blocks of a range, and returns the results of `visit` in their order. That gets the index of a block in the range,
    /// its place, and its data, which is empty for a hole. Its first error ends the scan. Blocking.
    pub(crate) fn scan<T: Send>(
        &mut self,
        range: Range<u64>,
        block: u64,
        visit: impl Fn(usize, Range<u64>, io::Result<&[u8]>) -> Result<T> + Sync,
    ) -> Result<Vec<T>> {
        if self.readers.is_empty() {
            let opened: io::Result<_> = (0..READERS).map(|_| Reader::raw(&self.path)).collect();
            self.readers = opened.map_err(Error::file(&self.path))?;
        }
        scan(&mut self.readers, &self.unread, range, block, visit)
    }
}

fn scan<T: Send>(
    readers: &mut [Reader],
    unread: &Parts,
    range: Range<u64>,
    block: u64,
    visit: impl Fn(usize, Range<u64>, io::Result<&[u8]>) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    let count = (range.end - range.start).div_ceil(block);
    let (next, has_failed) = (AtomicU64::new(0), AtomicBool::new(false));
    let work = |reader: &mut Reader| {
        let mut results = Vec::new();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            if index >= count || has_failed.load(Ordering::Relaxed) {
                return Ok::<_, Error>(results);
            }
            let start = range.start + index * block;
            let place = start..range.end.min(start + block);
            let data = if unread.covers(&place) { Ok(&[][..]) } else { reader.read(&place) };
            let visited = visit(index as usize, place, data);
            results.push((index, visited.inspect_err(|_| has_failed.store(true, Ordering::Relaxed))?));
        }
    };
    let parts: Vec<_> = std::thread::scope(|scope| {
        let busy = readers.iter_mut().take(count as usize);
        let threads: Vec<_> = busy.map(|reader| scope.spawn(|| work(reader))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    });
    let mut results: Vec<_> = parts.into_iter().collect::<Result<Vec<_>>>()?.into_iter().flatten().collect();
    results.sort_unstable_by_key(|(index, _)| *index);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}

#[cfg(test)]
mod tests {
    use std::{fs, sync::Barrier};

    use super::*;

    #[test]
    fn all_readers_work_at_once_and_the_results_keep_the_order_of_the_blocks() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), Vec::from_iter((0..=16).flat_map(|number| [number; 4096]))).unwrap();
        let mut readers = Vec::from_iter((0..READERS).map(|_| Reader::raw(file.path()).unwrap()));
        let together = Barrier::new(READERS);

        let found = scan(&mut readers, &Parts::default(), 4096..17 * 4096 - 512, 4096, |_, _, data| {
            together.wait();
            Ok(*data.unwrap().last().unwrap())
        });

        assert_eq!(found.unwrap(), Vec::from_iter(1..=16));
        let read = |_, _, data: io::Result<&[u8]>| data.map(drop).map_err(Error::file("disk"));
        assert!(scan(&mut readers, &Parts::default(), 0..18 * 4096, 4096, read).is_err());
        let beyond = Parts::from_offsets(&[17 * 4096, 18 * 4096]);
        assert!(scan(&mut readers, &beyond, 0..18 * 4096, 4096, read).is_ok());
    }
}
