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
pub(super) struct Reader {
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
pub(super) fn split(range: Range<u64>, block: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(block as usize).map(move |start| start..end.min(start + block))
}

/// The SHA-256 of a block; empty if it has only zeroes.
pub(super) fn hash(data: &[u8]) -> Vec<u8> {
    if is_zero(data) { Vec::new() } else { digest(&SHA256, data).as_ref().to_vec() }
}

/// Whether a block has this [`hash`].
pub(super) fn has_hash(data: &[u8], expected: &[u8]) -> bool {
    if expected.is_empty() { is_zero(data) } else { hash(data) == expected }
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
    pub(super) fn image(connection: Nbd<UnixStream>) -> Self {
        Self::of(Source::Image(connection))
    }

    const fn of(source: Source) -> Self {
        Self { source, extent: (0..0, false), buffer: Vec::new() }
    }

    /// Reads a block; empty if it is a hole. The end of a file counts as zeroes up to the next sector, as it does for QEMU.
    pub(super) fn read(&mut self, block: &Range<u64>) -> io::Result<&[u8]> {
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
        let image = match &mut self.source {
            Source::Image(image) => image,
            Source::Raw(file) => {
                return Ok(match rustix::fs::seek(&*file, SeekFrom::Data(block.start)) {
                    Ok(data) => data >= block.end,
                    Err(Errno::NXIO) => file.metadata()?.len().next_multiple_of(512) >= block.end,
                    // A device has no holes.
                    Err(_) => false,
                });
            }
        };
        if block.end > image.bytes() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if !self.extent.0.contains(&block.start) {
            let wanted = LOOK_AHEAD.min(image.bytes() - block.start) as u32;
            let first = image.status(block.start, wanted).map_err(io::Error::other)?[0];
            self.extent = (block.start..block.start + first.bytes, first.is_zero);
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

        let hashes: Vec<_> = split(0..16896, 8192).map(|block| hash(reader.read(&block).unwrap())).collect();

        assert_eq!(hashes, [Vec::new(), Vec::new(), hash(&tail)]);
        assert!(has_hash(&tail, &hashes[2]) && !has_hash(&tail, &[]) && !has_hash(&[], &hashes[2]));
        assert!(reader.read(&(16384..24576)).is_err() && reader.read(&(24576..32768)).is_err());
    }
}
