//! Reads and hashes the blocks of a volume that a VM may be writing.
//!
//! Reads bypass the page cache where possible: it can hold older data than the disk, which QEMU writes directly.

use std::{
    fs::{File, OpenOptions},
    io,
    ops::Range,
    os::unix::{
        fs::{FileExt as _, OpenOptionsExt as _},
        net::UnixStream,
    },
    path::Path,
};

use guestd_volumes::block::nbd::Nbd;
use ring::digest::{SHA256, digest};
use rustix::{fs::SeekFrom, io::Errno};

/// The alignment of direct I/O.
const ALIGNMENT: usize = 4096;
static ZEROES: [u8; ALIGNMENT] = [0; ALIGNMENT];
/// The range of one query for the holes of an image, in bytes.
const LOOK_AHEAD: u64 = 1 << 30;

/// A volume, with a buffer for one block.
pub(crate) struct Reader {
    source: Source,
    /// The range in which the last query has found only zeroes, or only data.
    extent: (Range<u64>, bool),
    buffer: Vec<u8>,
}

enum Source {
    Raw(File),
    Image(Nbd<UnixStream>),
}

/// The blocks of a range. The last may be shorter.
pub(crate) fn split(range: Range<u64>, block: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(block as usize).map(move |start| start..end.min(start + block))
}

/// The hash of a comparison. It must be cryptographic, because the guest chooses the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Algorithm {
    Blake3,
    /// The only one that release 0.2.1 has.
    Sha256,
}

impl Algorithm {
    /// The one that a message names.
    pub(super) const fn of(is_blake3: bool) -> Self {
        if is_blake3 { Self::Blake3 } else { Self::Sha256 }
    }

    /// The hash of a block; empty if it has only zeroes.
    pub(crate) fn hash(self, data: &[u8]) -> Vec<u8> {
        match self {
            _ if is_zero(data) => Vec::new(),
            Self::Blake3 => blake3::hash(data).as_bytes().to_vec(),
            Self::Sha256 => digest(&SHA256, data).as_ref().to_vec(),
        }
    }

    /// Whether a block has this [hash](Self::hash).
    pub(super) fn has_hash(self, data: &[u8], expected: &[u8]) -> bool {
        if expected.is_empty() { is_zero(data) } else { self.hash(data) == expected }
    }
}

fn is_zero(data: &[u8]) -> bool {
    data.chunks(ALIGNMENT).all(|chunk| chunk == &ZEROES[..chunk.len()])
}

impl Reader {
    /// Reads a raw file or a device.
    pub(super) fn raw(path: &Path) -> io::Result<Self> {
        let flags = if guestd_volumes::supports_direct_io(path) { nix::libc::O_DIRECT } else { 0 };
        Ok(Self::of(Source::Raw(OpenOptions::new().read(true).custom_flags(flags).open(path)?)))
    }

    /// Reads an image through the server that handles its format.
    pub(crate) fn image(connection: Nbd<UnixStream>) -> Self {
        Self::of(Source::Image(connection))
    }

    const fn of(source: Source) -> Self {
        Self { source, extent: (0..0, false), buffer: Vec::new() }
    }

    /// Reads a block; empty if it is a hole. The end of a file counts as zeroes up to the next sector, as it does for QEMU.
    pub(crate) fn read(&mut self, block: &Range<u64>) -> io::Result<&[u8]> {
        if self.is_hole(block)? {
            return Ok(&[]);
        }
        let length = (block.end - block.start) as usize;
        let padded = length.next_multiple_of(ALIGNMENT);
        if self.buffer.len() < padded + ALIGNMENT {
            self.buffer = vec![0; padded + ALIGNMENT];
        }
        let start = self.buffer.as_ptr().align_offset(ALIGNMENT);
        let buffer = &mut self.buffer[start..start + padded];
        match &mut self.source {
            Source::Raw(file) => {
                let read = file.read_at(buffer, block.start)?;
                if read.next_multiple_of(512) < length {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                buffer[read..].fill(0);
            }
            Source::Image(image) => {
                image.read(block.start, &mut buffer[..length]).map_err(io::Error::other)?
            }
        }
        Ok(&buffer[..length])
    }

    fn is_hole(&mut self, block: &Range<u64>) -> io::Result<bool> {
        match &mut self.source {
            Source::Image(image) if block.end > image.bytes() => {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            _ if self.extent.0.contains(&block.start) => {}
            // A query takes as long as the hole has preallocated extents, so it is not repeated for each block.
            Source::Raw(file) => {
                let end = match rustix::fs::seek(&*file, SeekFrom::Data(block.start)) {
                    Ok(data) => data,
                    Err(Errno::NXIO) => file.metadata()?.len().next_multiple_of(512),
                    // A device has no holes.
                    Err(_) => block.start,
                };
                self.extent = (block.start..end, true);
            }
            Source::Image(image) => {
                let wanted = LOOK_AHEAD.min(image.bytes() - block.start) as u32;
                let first = image.status(block.start, wanted).map_err(io::Error::other)?[0];
                self.extent = (block.start..block.start + first.bytes, first.is_zero);
            }
        }
        Ok(self.extent.1 && block.end <= self.extent.0.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_and_zeroes_have_one_hash_and_a_short_volume_is_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().write_all_at(&[0; 8192], 8192).unwrap();
        file.as_file().write_all_at(b"tail", 16384).unwrap();
        let mut reader = Reader::raw(file.path()).unwrap();
        let mut tail = b"tail".to_vec();
        tail.resize(512, 0);

        for algorithm in [Algorithm::Blake3, Algorithm::Sha256] {
            let blocks = split(0..16896, 8192);
            let hashes = Vec::from_iter(blocks.map(|block| algorithm.hash(reader.read(&block).unwrap())));

            assert_eq!(hashes, [Vec::new(), Vec::new(), algorithm.hash(&tail)]);
            assert!(algorithm.has_hash(&tail, &hashes[2]));
            assert!(!algorithm.has_hash(&tail, &[]) && !algorithm.has_hash(&[], &hashes[2]));
        }
        assert!(reader.read(&(16384..24576)).is_err() && reader.read(&(24576..32768)).is_err());
    }

    #[test]
    fn a_known_hole_ends_at_the_next_data_and_at_the_end_of_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().write_all_at(b"data", (5 << 19) + 4096).unwrap();
        file.as_file().set_len(5 << 20).unwrap();
        let mut reader = Reader::raw(file.path()).unwrap();

        let read = |block| reader.read(&block).map(is_zero).ok();
        let zeroes = Vec::from_iter(split(0..6 << 20, 1 << 20).map(read));

        assert_eq!(zeroes, [Some(true), Some(true), Some(false), Some(true), Some(true), None]);
    }

    #[test]
    fn a_message_without_an_algorithm_means_sha_256() {
        assert_eq!(Algorithm::of(false).hash(b"abc")[..4], [0xba, 0x78, 0x16, 0xbf]);
        assert_eq!(Algorithm::of(true).hash(b"abc")[..4], [0x64, 0x37, 0xb3, 0xac]);
    }
}
