//! Decodes a layer of a disk into writes, while its file streams by.
//!
//! Both formats of a delta have a header that locates a directory, whose entries locate tables, whose entries locate the
//! *grains* of data. The reader keeps the regions of the file that it has yet to see, ordered by their offsets.
//!
//! `qemu-img` could read a delta only from a local copy. It also rejects those of ESXi 8, and reads zeroes in place of what
//! a truncated one lacks. The tests compare the two readers.

mod se_sparse;
mod vmfs_sparse;
#[cfg(test)]
pub(super) mod writer;

use std::{cmp::Reverse, collections::BinaryHeap, mem};

use super::{Error, Layer, LayerFormat};

/// The most regions that are pending at a time. They take 256 MiB, and describe at least 32 GiB of `SESparse` grains.
const REGIONS_MAX: usize = 1 << 23;
/// The cause and the remedy for a delta whose tables may be behind its data.
const UNCLEAN: &str = "it is in use or was not closed cleanly; start the VM on the source and shut it down";

/// What a layer changes in the layers before it. The changes of one layer never overlap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change<'a> {
    /// Data of the guest.
    Write {
        /// Its position on the disk.
        offset: u64,
        /// A part of the input.
        data: &'a [u8],
    },
    /// A range that reads as zeroes, whatever the layers before it hold.
    Zero {
        /// Its position on the disk.
        offset: u64,
        /// Its length.
        bytes: u64,
    },
}

/// The outcome of one pass over the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Pass {
    /// The layer is complete.
    Complete,
    /// A table came after its data, so the reader needs the file again. There are at most four passes.
    Again,
}

/// The decoder of one layer.
#[derive(Debug)]
pub struct LayerReader {
    layer: Layer,
    file_bytes: u64,
    /// The offset of the next byte of input.
    position: u64,
    /// The regions that this pass has yet to finish.
    ahead: BinaryHeap<Reverse<Region>>,
    /// The regions for the next pass.
    behind: Vec<Reverse<Region>>,
    /// The beginning of the current region, if that is metadata.
    buffer: Vec<u8>,
    geometry: Geometry,
}

/// A range of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Region {
    start: u64,
    bytes: u64,
    content: Content,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Content {
    Header,
    /// The second header of `SESparse`, which has the flag of an unclean end.
    VolatileHeader,
    Directory,
    /// The table of the grains from this offset of the disk on.
    Table(u64),
    /// The data at this offset of the disk.
    Data(u64),
}

/// What a delta's header says, in bytes.
#[derive(Debug, Clone, Copy, Default)]
struct Geometry {
    disk: u64,
    grain: u64,
    /// The size of an entry of the directory or of a table.
    entry: usize,
    directory_start: u64,
    directory_entries: u64,
    /// The offsets that the entries of `SESparse` are relative to.
    tables_start: u64,
    grains_start: u64,
    volatile_header_start: Option<u64>,
}

/// An entry of a table.
enum Grain {
    /// The parent has the data.
    Absent,
    Zero,
    /// The data is at this offset of the file.
    At(u64),
}

/// The entries of a table, in both formats.
const TABLE_ENTRIES: u64 = 4096;

impl LayerReader {
    /// A reader for the layer's file, which has `file_bytes`.
    ///
    /// # Errors
    /// If the file cannot have that size.
    pub fn new(layer: Layer, file_bytes: u64) -> Result<Self, Error> {
        let (bytes, content) = match layer.format {
            LayerFormat::Flat if file_bytes != layer.disk_bytes => {
                let reason =
                    format!("it has {file_bytes} bytes, but its descriptor says {}", layer.disk_bytes);
                return Err(Error::new(layer.file, reason));
            }
            LayerFormat::Flat => (file_bytes, Content::Data(0)),
            LayerFormat::VmfsSparse => (vmfs_sparse::HEADER_BYTES, Content::Header),
            LayerFormat::SeSparse => (se_sparse::HEADER_BYTES, Content::Header),
        };
        let (ahead, behind, buffer, geometry) = Default::default();
        let mut reader = Self { layer, file_bytes, position: 0, ahead, behind, buffer, geometry };
        reader.expect(Region { start: 0, bytes, content }).map_err(|reason| reader.error(reason))?;
        Ok(reader)
    }

    /// Takes the next bytes of the file, and returns the changes that they complete.
    ///
    /// # Errors
    /// If the file is damaged, unsupported, or longer than announced. The reader is then unusable.
    pub fn feed<'a>(&mut self, input: &'a [u8]) -> Result<Vec<Change<'a>>, Error> {
        self.advance(input).map_err(|reason| self.error(reason))
    }

    /// Ends a pass at the end of the file.
    ///
    /// # Errors
    /// If a part of the file is missing.
    pub fn finish(&mut self) -> Result<Pass, Error> {
        if self.position != self.file_bytes || !self.ahead.is_empty() {
            return Err(self.error(format!("it ended after {} of {} bytes", self.position, self.file_bytes)));
        }
        (self.position, self.ahead) = (0, mem::take(&mut self.behind).into());
        Ok(if self.ahead.is_empty() { Pass::Complete } else { Pass::Again })
    }

    fn error(&self, reason: String) -> Error {
        Error::new(&self.layer.file, reason)
    }

    fn advance<'a>(&mut self, input: &'a [u8]) -> Result<Vec<Change<'a>>, String> {
        let (first, end) = (self.position, self.position + input.len() as u64);
        if end > self.file_bytes {
            return Err(format!("it has grown beyond {} bytes during the copy", self.file_bytes));
        }
        let mut changes = Vec::new();
        while let Some(Reverse(region)) = self.ahead.peek().copied().filter(|next| next.0.start < end) {
            let (from, region_end) = (region.start.max(first), region.start + region.bytes);
            self.position = region_end.min(end);
            let data = &input[(from - first) as usize..(self.position - first) as usize];
            match region.content {
                Content::Data(offset) => {
                    changes.push(Change::Write { offset: offset + (from - region.start), data });
                }
                _ => self.buffer.extend(data),
            }
            if region_end > end {
                break;
            }
            self.ahead.pop();
            if self.ahead.peek().is_some_and(|next| next.0.start < region_end) {
                return Err(damaged("two of its entries share a sector"));
            }
            let metadata = mem::take(&mut self.buffer);
            self.decode(region.content, &metadata, &mut changes)?;
        }
        self.position = end;
        Ok(changes)
    }

    fn decode(
        &mut self,
        content: Content,
        bytes: &[u8],
        changes: &mut Vec<Change<'_>>,
    ) -> Result<(), String> {
        match content {
            Content::Header => self.decode_header(bytes),
            Content::VolatileHeader => se_sparse::check_volatile_header(bytes),
            Content::Directory => self.decode_directory(bytes),
            Content::Table(offset) => self.decode_table(offset, bytes, changes),
            Content::Data(_) => Ok(()),
        }
    }

    fn is_se_sparse(&self) -> bool {
        self.layer.format == LayerFormat::SeSparse
    }

    fn decode_header(&mut self, bytes: &[u8]) -> Result<(), String> {
        let geometry =
            if self.is_se_sparse() { se_sparse::header(bytes) } else { vmfs_sparse::header(bytes) }?;
        if geometry.disk != self.layer.disk_bytes {
            return Err(damaged("its header and its descriptor disagree about the size of the disk"));
        }
        let tables = geometry.disk.div_ceil(geometry.grain * TABLE_ENTRIES);
        if geometry.directory_entries < tables {
            return Err(damaged("its directory is too small for the disk"));
        }
        self.geometry = geometry;
        if let Some(start) = geometry.volatile_header_start {
            self.expect(Region { start, bytes: se_sparse::HEADER_BYTES, content: Content::VolatileHeader })?;
        }
        let bytes = tables * geometry.entry as u64;
        self.expect(Region { start: geometry.directory_start, bytes, content: Content::Directory })
    }

    fn decode_directory(&mut self, bytes: &[u8]) -> Result<(), String> {
        let Geometry { grain, entry: width, .. } = self.geometry;
        for (index, entry) in
            (0..).zip(bytes.chunks(width).map(little_endian)).filter(|(_, entry)| *entry != 0)
        {
            let start =
                if self.is_se_sparse() { se_sparse::table(&self.geometry, entry)? } else { sectors(entry) };
            let content = Content::Table(index * grain * TABLE_ENTRIES);
            self.expect(Region { start, bytes: TABLE_ENTRIES * width as u64, content })?;
        }
        Ok(())
    }

    fn decode_table(
        &mut self,
        first: u64,
        bytes: &[u8],
        changes: &mut Vec<Change<'_>>,
    ) -> Result<(), String> {
        let Geometry { disk, grain, entry: width, .. } = self.geometry;
        // Grains that are neighbours both on the disk and in the file become one region.
        let mut run: Option<Region> = None;
        let offsets = (0..).map(|index| first + index * grain).take_while(|offset| *offset < disk);
        for (offset, entry) in offsets.zip(bytes.chunks(width).map(little_endian)) {
            let bytes = grain.min(disk - offset);
            let found = if self.is_se_sparse() {
                se_sparse::grain(&self.geometry, entry)?
            } else {
                vmfs_sparse::grain(entry)
            };
            match (found, &mut run) {
                (Grain::Absent, _) => {}
                (Grain::Zero, _) => push_zero(changes, offset, bytes),
                (Grain::At(start), Some(run))
                    if start.checked_sub(run.bytes) == Some(run.start)
                        && run.content == Content::Data(offset - run.bytes) =>
                {
                    run.bytes += bytes;
                }
                (Grain::At(start), run) => {
                    let previous = run.replace(Region { start, bytes, content: Content::Data(offset) });
                    previous.map_or(Ok(()), |previous| self.expect(previous))?;
                }
            }
        }
        run.map_or(Ok(()), |run| self.expect(run))
    }

    /// Notes a region that has to be read.
    fn expect(&mut self, region: Region) -> Result<(), String> {
        if region.start.saturating_add(region.bytes) > self.file_bytes {
            return Err(damaged("it is truncated, or an entry points beyond its end"));
        }
        if self.ahead.len() + self.behind.len() == REGIONS_MAX {
            return Err(format!("it has more than {REGIONS_MAX} fragments; consolidate the VM's snapshots"));
        }
        if region.start < self.position {
            self.behind.push(Reverse(region));
        } else {
            self.ahead.push(Reverse(region));
        }
        Ok(())
    }
}

fn push_zero(changes: &mut Vec<Change<'_>>, offset: u64, bytes: u64) {
    match changes.last_mut() {
        Some(Change::Zero { offset: start, bytes: length }) if *start + *length == offset => *length += bytes,
        _ => changes.push(Change::Zero { offset, bytes }),
    }
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Converts sectors into bytes. An overflow gives an offset beyond every file.
fn sectors(count: u64) -> u64 {
    count.saturating_mul(super::SECTOR)
}

fn damaged(cause: &str) -> String {
    format!("the snapshot's delta is damaged, because {cause}; check the disk with 'vmkfstools -x check'")
}

fn unsupported(what: &str) -> String {
    format!("the snapshot's delta has an unknown {what}; consolidate the VM's snapshots")
}
