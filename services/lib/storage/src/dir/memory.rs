//! Carries a snapshot with a VM's memory from one qcow2 image to another, which no tool of QEMU does. Source: QEMU,
//! `docs/interop/qcow2.rst`.
//!
//! A snapshot maps the memory like a part of the disk, from the first L2 table after the disk's end. The receiver therefore grows
//! its image, writes the memory there, takes an ordinary snapshot, [declares](declare) the two sizes, and shrinks the image again.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
};

use super::snapshots::{Snapshot, number};
use crate::{Error, qemu_img};

/// The bits of a table's entry that hold an offset.
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
const IS_COMPRESSED: u64 = 1 << 62;
/// The parts of a cluster that an extended L2 entry describes.
const SUBCLUSTERS: u64 = 32;

/// The units in which an image maps its content.
#[derive(Debug, Clone, Copy)]
struct Geometry {
    cluster: u64,
    is_extended: bool,
}

impl Geometry {
    fn of(file: &File) -> io::Result<Self> {
        let mut header = [0; 80];
        file.read_exact_at(&mut header, 0)?;
        let (version, bits) = (number(&header[4..8]), number(&header[20..24]));
        if !(9..=21).contains(&bits) {
            return Err(damaged());
        }
        Ok(Self { cluster: 1 << bits, is_extended: version >= 3 && header[79] & 0x10 != 0 })
    }

    const fn entry_bytes(self) -> u64 {
        if self.is_extended { 16 } else { 8 }
    }

    /// The bytes that one L2 table maps.
    const fn span(self) -> u64 {
        self.cluster / self.entry_bytes() * self.cluster
    }
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the tables of its snapshot are damaged")
}

/// The memory in a snapshot. A VM may write to the image meanwhile, but nothing may delete the snapshot.
#[derive(Debug)]
pub struct Memory {
    file: File,
    geometry: Geometry,
    snapshot: Snapshot,
}

impl Memory {
    /// Opens the newest snapshot of this name in a checked image.
    ///
    /// # Errors
    /// If the image has none, or cannot be read.
    pub fn open(path: &Path, name: &str) -> Result<Self, Error> {
        let (snapshot, file) = (Snapshot::find(path, name)?, File::open(path).map_err(Error::file(path))?);
        Ok(Self { geometry: Geometry::of(&file).map_err(Error::file(path))?, file, snapshot })
    }

    /// Its size; 0 if the snapshot has only the disk.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.snapshot.memory_bytes
    }

    /// Fills `into` from an offset in the memory.
    ///
    /// # Errors
    /// If the image cannot be read, or is damaged.
    pub fn read(&self, offset: u64, mut into: &mut [u8]) -> io::Result<()> {
        let Geometry { cluster, is_extended } = self.geometry;
        let unit = if is_extended { cluster / SUBCLUSTERS } else { cluster };
        let start = self.snapshot.virtual_bytes.checked_next_multiple_of(self.geometry.span());
        let mut at = start.and_then(|start| start.checked_add(offset)).ok_or_else(damaged)?;
        while !into.is_empty() {
            let length = usize::try_from(unit - at % unit).map_err(io::Error::other)?.min(into.len());
            let (part, rest) = into.split_at_mut(length);
            match self.locate(at)? {
                Some(place) => self.file.read_exact_at(part, place)?,
                None => part.fill(0),
            }
            (at, into) = (at + length as u64, rest);
        }
        Ok(())
    }

    /// The position in the file of a byte that the snapshot maps; `None` if it reads as zero.
    fn locate(&self, at: u64) -> io::Result<Option<u64>> {
        let word = |place| {
            let mut bytes = [0; 8];
            self.file.read_exact_at(&mut bytes, place).map(|()| u64::from_be_bytes(bytes))
        };
        let (geometry, (l1_entries, l1_offset)) = (self.geometry, self.snapshot.l1_table.split_at(4));
        let (cluster, index) = (geometry.cluster, at / geometry.span());
        if index >= number(l1_entries) {
            return Err(damaged());
        }
        let table = word((number(l1_offset) & OFFSET_MASK) + index * 8)? & OFFSET_MASK;
        if table == 0 {
            return Ok(None);
        }
        let place = table + at % geometry.span() / cluster * geometry.entry_bytes();
        let entry = word(place)?;
        // QEMU never compresses the memory.
        if entry & IS_COMPRESSED != 0 {
            return Err(damaged());
        }
        let has_data = if geometry.is_extended {
            word(place + 8)? >> (at % cluster / (cluster / SUBCLUSTERS)) & 1 == 1
        } else {
            entry & 1 == 0 && entry & OFFSET_MASK != 0
        };
        Ok(has_data.then_some((entry & OFFSET_MASK) + at % cluster))
    }
}

/// The offset at which this image expects the memory of a snapshot whose disk has `disk_bytes`.
///
/// # Errors
/// If the image cannot be read.
pub fn offset(path: &Path, disk_bytes: u64) -> Result<u64, Error> {
    let geometry = File::open(path).and_then(|file| Geometry::of(&file));
    let offset = geometry.and_then(|it| disk_bytes.checked_next_multiple_of(it.span()).ok_or_else(damaged));
    offset.map_err(Error::file(path))
}

/// Turns the end of a snapshot, from [`offset`] on, into its memory, durably. No process may have the image open.
///
/// # Errors
/// If the image lacks the snapshot, or cannot be written.
pub fn declare(path: &Path, name: &str, disk_bytes: u64, memory_bytes: u64) -> Result<(), Error> {
    let missing =
        || Error::failed(path.display(), format!("its snapshot '{name}' has no fields for the sizes"));
    let place = Snapshot::find(path, name)?.sizes_offset.ok_or_else(missing)?;
    let sizes = [memory_bytes, disk_bytes].map(u64::to_be_bytes).concat();
    let file = OpenOptions::new().write(true).open(path).map_err(Error::file(path))?;
    file.write_all_at(&sizes, place).and_then(|()| file.sync_all()).map_err(Error::file(path))
}

/// Grows or shrinks the disk of a checked image. Its snapshots keep their sizes. No process may have it open.
///
/// # Errors
/// If `qemu-img` fails.
pub fn set_size(path: &Path, bytes: u64) -> Result<(), Error> {
    let mut command = qemu_img::command(&["resize", "-q", "--shrink", "-f", "qcow2"]);
    command.arg(path).arg(bytes.to_string());
    qemu_img::run(path.display(), command).map(drop)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn declared_memory_is_read_back_from_a_sound_image_of_any_geometry() {
        if !test_support::skip::has_qemu() {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("image");
        let run = |program: &str, before: &[&str], after: &[&str]| {
            let output = Command::new(program).args(before).arg(&path).args(after).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        };
        for options in ["cluster_size=64k", "cluster_size=128k,extended_l2=on"] {
            run("qemu-img", &["create", "-f", "qcow2", "-o", options], &["1M"]);
            let start = offset(&path, 1 << 20).unwrap();
            set_size(&path, start + (1 << 20)).unwrap();
            run("qemu-io", &["-c", &format!("write -P 7 {} 1000", start + 300_000)], &[]);
            run("qemu-img", &["snapshot", "-c", "s"], &[]);
            assert_eq!(Memory::open(&path, "s").unwrap().bytes(), 0);

            declare(&path, "s", 1 << 20, 400_000).unwrap();
            set_size(&path, 1 << 20).unwrap();

            run("qemu-img", &["check"], &[]);
            let (memory, mut read) = (Memory::open(&path, "s").unwrap(), vec![1; 400_000]);
            memory.read(0, &mut read).unwrap();
            let mut expected = vec![0; 400_000];
            expected[300_000..301_000].fill(7);
            assert!(memory.bytes() == 400_000 && read == expected, "{options}");
        }
    }
}
