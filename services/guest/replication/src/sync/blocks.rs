//! Reads and hashes the blocks of a volume that a VM may be writing.
//!
//! Reads bypass the page cache where possible: it can hold older data than the disk, which QEMU writes directly.

use std::{
    fs::{File, OpenOptions},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::Path,
};

use ring::digest::{SHA256, digest};
use rustix::{fs::SeekFrom, io::Errno};

/// The alignment of direct I/O.
const ALIGNMENT: usize = 4096;
static ZEROES: [u8; ALIGNMENT] = [0; ALIGNMENT];

/// A volume, with a buffer for one block.
pub(super) struct Reader {
    file: File,
    buffer: Vec<u8>,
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
    /// `block` is a multiple of 4 KiB.
    pub(super) fn open(path: &Path, block: u64) -> io::Result<Self> {
        let flags = if guestd_volumes::supports_direct_io(path) { nix::libc::O_DIRECT } else { 0 };
        let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
        Ok(Self { file, buffer: vec![0; block as usize + ALIGNMENT] })
    }

    /// Reads a block; empty if it is a hole. The end of a file counts as zeroes up to the next sector, as it does for QEMU.
    pub(super) fn read(&mut self, block: &Range<u64>) -> io::Result<&[u8]> {
        let is_hole = match rustix::fs::seek(&self.file, SeekFrom::Data(block.start)) {
            Ok(data) => data >= block.end,
            Err(Errno::NXIO) => self.file.metadata()?.len().next_multiple_of(512) >= block.end,
            // A device has no holes.
            Err(_) => false,
        };
        if is_hole {
            return Ok(&[]);
        }
        let (start, length) =
            (self.buffer.as_ptr().align_offset(ALIGNMENT), (block.end - block.start) as usize);
        let buffer = &mut self.buffer[start..start + length.next_multiple_of(ALIGNMENT)];
        let read = self.file.read_at(buffer, block.start)?;
        if read.next_multiple_of(512) < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        buffer[read..].fill(0);
        Ok(&buffer[..length])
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
        let mut reader = Reader::open(file.path(), 8192).unwrap();
        let mut tail = b"tail".to_vec();
        tail.resize(512, 0);

        let hashes: Vec<_> = split(0..16896, 8192).map(|block| hash(reader.read(&block).unwrap())).collect();

        assert_eq!(hashes, [Vec::new(), Vec::new(), hash(&tail)]);
        assert!(has_hash(&tail, &hashes[2]) && !has_hash(&tail, &[]) && !has_hash(&[], &hashes[2]));
        assert!(reader.read(&(16384..24576)).is_err() && reader.read(&(24576..32768)).is_err());
    }
}
