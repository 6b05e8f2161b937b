//! Reads disks and writes them into a VMA archive. Blocking: run it on a thread of its own.

use std::{
    io::Write,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use guest_core::archive::{CLUSTER, Extent as VmaExtent, Header, header::Device, name::Compression};
use guestd_qemu::fleecing::Export;
use guestd_registry::task::ByteCounters;
use guestd_volumes::block::{nbd::Nbd, qemu_nbd::QemuNbd, reader::read_all};
use quorate_formats::guest::volume::Format;
use tokio_util::sync::CancellationToken;

use super::compression::{Compressor, Sink};
use crate::error::{CopyError, Error};

/// Where a disk's bytes come from.
pub(crate) enum Source {
    /// A point-in-time export of a running VM's disk.
    Fleecing(Export),
    /// An image that is not in use: its path, its format, and a socket path for `qemu-nbd`.
    File(PathBuf, Format, PathBuf),
}

/// Bandwidth limit, progress accounting and cancellation for a copy thread.
pub(crate) struct Throttle {
    /// Cancels the copy.
    cancelled: CancellationToken,
    /// The task's progress.
    counters: Arc<ByteCounters>,
    per_second: u64,
    started: Instant,
    read: u64,
}

impl Throttle {
    /// `per_second` is the bandwidth limit in bytes; 0 is unlimited.
    pub(crate) fn new(cancelled: CancellationToken, counters: Arc<ByteCounters>, per_second: u64) -> Self {
        Self { cancelled, counters, per_second, started: Instant::now(), read: 0 }
    }

    /// Sets the total size for progress reports.
    pub(crate) fn set_total(&self, bytes: u64) {
        self.counters.total.store(bytes, Ordering::Relaxed);
    }

    /// Records progress and blocks as long as the bandwidth limit requires. Fails if the task was cancelled.
    pub(crate) fn advance(&mut self, done: u64, data: u64) -> Result<(), CopyError> {
        self.counters.add(done, data);
        self.read += data;
        loop {
            if self.cancelled.is_cancelled() {
                return Err(CopyError::Cancelled);
            }
            if self.per_second == 0 {
                return Ok(());
            }
            let due = Duration::from_secs_f64(self.read as f64 / self.per_second as f64);
            match due.checked_sub(self.started.elapsed()) {
                Some(rest) if !rest.is_zero() => {
                    let pause = self.cancelled.run_until_cancelled(tokio::time::sleep(rest));
                    tokio::runtime::Handle::current().block_on(pause);
                }
                _ => return Ok(()),
            }
        }
    }
}

/// Writes an archive with these disks and syncs it.
pub(crate) fn write_archive(
    header: &Header,
    sources: Vec<(String, Source)>,
    sink: Sink,
    compression: Compression,
    mut throttle: Throttle,
) -> Result<(), CopyError> {
    let total = header.devices.iter().map(|device| device.bytes).sum();
    throttle.set_total(total);
    let mut compressor = Compressor::new(sink, compression).map_err(CopyError::Archive)?;
    let written = write(header, sources, &mut compressor, &mut throttle);
    if let Err(CopyError::Archive(error)) = written {
        return Err(CopyError::Archive(compressor.explain(error)));
    }
    written?;
    compressor.finish().map_err(CopyError::Archive)
}

fn write(
    header: &Header,
    sources: Vec<(String, Source)>,
    compressor: &mut Compressor,
    throttle: &mut Throttle,
) -> Result<(), CopyError> {
    compressor.write_all(&header.print()?).map_err(CopyError::Archive)?;
    let mut extent = VmaExtent::default();
    for (device, (_, source)) in header.devices.iter().zip(sources) {
        read_disk(source, &device.name, device.bytes, |offset, bytes, data| {
            for cluster in 0..bytes.div_ceil(CLUSTER as u64) {
                let begin =
                    usize::try_from(cluster).unwrap_or(usize::MAX).saturating_mul(CLUSTER).min(data.len());
                let part = &data[begin..(begin + CLUSTER).min(data.len())];
                let number = u32::try_from(offset / CLUSTER as u64 + cluster)
                    .expect("the header allows no larger disk");
                extent.add(device.id, number, part);
                if extent.is_full() {
                    compressor.write_all(&extent.take(&header.id)).map_err(CopyError::Archive)?;
                }
            }
            throttle.advance(bytes, data.len() as u64)
        })?;
    }
    if extent.clusters.is_empty() {
        return Ok(());
    }
    compressor.write_all(&extent.take(&header.id)).map_err(CopyError::Archive)
}

/// Opens a disk and reads it with [`read_all`].
pub(crate) fn read_disk(
    source: Source,
    name: &str,
    bytes: u64,
    sink: impl FnMut(u64, u64, &[u8]) -> Result<(), CopyError>,
) -> Result<(), CopyError> {
    let failed = |error| CopyError::Disk(name.to_owned(), error);
    match source {
        Source::Fleecing(export) => {
            read_all(Nbd::connect(&export.socket, &export.key).map_err(failed)?, failed, bytes, sink)
        }
        Source::File(path, format, socket) => {
            let (_image, disk) = QemuNbd::open(&path, format, socket, false).map_err(failed)?;
            read_all(disk, failed, bytes, sink)
        }
    }
}

/// The VMA device for the disk at `index`. Device IDs start at 1.
pub(crate) fn device(index: usize, name: String, bytes: u64) -> Result<Device, Error> {
    let id = u8::try_from(index + 1);
    let id = id.map_err(|_| Error::invalid("vmid", "the guest has too many disks"))?;
    Ok(Device { id, name, bytes })
}
