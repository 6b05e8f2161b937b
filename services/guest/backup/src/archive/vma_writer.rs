//! Reads disks and writes them into a VMA archive. Blocking: run it on a thread of its own.

use std::{io::Write, path::PathBuf};

use guest_core::archive::{CLUSTER, Extent as VmaExtent, Header};
use guestd_qemu::fleecing::Export;
use guestd_volumes::block::{nbd::Nbd, qemu_nbd::QemuNbd, reader::read_all};
use quorate_formats::guest::volume::Format;

use super::compression::{Compressor, Method, Sink};
use crate::{CopyError, Throttle};

/// Where a disk's bytes come from.
pub enum Source {
    /// A point-in-time export of a running VM's disk.
    Fleecing(Export),
    /// An image that is not in use: its path, its format, and a socket path for `qemu-nbd`.
    File(PathBuf, Format, PathBuf),
}

/// Writes an archive with these disks and syncs it.
pub fn write_archive(
    header: &Header,
    sources: Vec<(String, Source)>,
    sink: Sink,
    compression: impl Into<Method>,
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
pub fn read_disk(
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
