//! Finds and reads an internal snapshot of a qcow2 image. Source: QEMU, `docs/interop/qcow2.rst`.
//!
//! `qemu-img` neither reports a snapshot's size nor respects it: `convert -l` copies as much as the image has now. It also
//! allows several snapshots of one name and picks the oldest, whereas a configuration lists the newest.

use std::{
    fs::File,
    io::{self, BufReader, Read, Seek, SeekFrom},
    os::unix::fs::FileExt as _,
    path::Path,
    process::Command,
};

use nix::sys::memfd::{MFdFlags, memfd_create};
use serde_json::json;

use super::confinement;
use crate::{Error, qcow2::MAGIC};

/// QEMU's limit on the snapshots of an image.
const SNAPSHOTS_MAX: u64 = 65536;
/// QEMU's limit on the extra data of a snapshot, in bytes.
const EXTRA_MAX: u64 = 1024;
/// The cluster size of the overlay.
const CLUSTER: u64 = 1 << 16;

/// An entry of the snapshot table.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Snapshot {
    /// Unique within the image.
    pub(super) id: String,
    /// The size of the disk when the snapshot was taken.
    pub(super) virtual_bytes: u64,
    /// `qemu-img convert -l NAME` reads it correctly.
    pub(crate) is_plain: bool,
    /// The length and the offset of its L1 table, as a header stores them.
    pub(super) l1_table: Vec<u8>,
    /// The size of the VM's memory in it.
    pub(super) memory_bytes: u64,
    /// The place in the file of the 64-bit sizes of the memory and the disk, which an entry of an old release lacks.
    pub(super) sizes_offset: Option<u64>,
}

/// A file name by which a program of QEMU reads a snapshot of a checked image at its own size, and that program's input. It takes
/// no lock, and needs the format `qcow2`.
///
/// # Errors
/// If the image has no such snapshot, or cannot be read.
pub fn snapshot_as_image(path: &Path, name: &str) -> Result<(String, File), Error> {
    Snapshot::find(path, name)?.as_image(path)
}

impl Snapshot {
    /// The newest snapshot of this name in a checked image.
    pub(crate) fn find(path: &Path, name: &str) -> Result<Self, Error> {
        let found = File::open(path).and_then(|file| newest(BufReader::new(file), name));
        let missing = || Error::failed(path.display(), format!("it has no snapshot '{name}'"));
        found.map_err(Error::file(path))?.ok_or_else(missing)
    }

    /// Adds the snapshot as the source of a `qemu-img convert`.
    pub(crate) fn add_to(&self, path: &Path, command: &mut Command) -> Result<(), Error> {
        let (name, input) = self.as_image(path)?;
        command.args(["-U", "-f", "qcow2"]).arg(name).stdin(input);
        Ok(())
    }

    /// The image is not changed: QEMU reads its file through a temporary overlay, in which the header has the snapshot's size and
    /// L1 table.
    fn as_image(&self, path: &Path) -> Result<(String, File), Error> {
        let overlay = memfd_create(c"overlay", MFdFlags::MFD_CLOEXEC).map_err(io::Error::from);
        let overlay = File::from(overlay.map_err(Error::file(path))?);
        File::open(path).and_then(|image| self.write_overlay(&image, &overlay)).map_err(Error::file(path))?;
        let file =
            |path: &Path| json!({ "driver": "file", "filename": path.to_string_lossy(), "locking": "off" });
        let mut options = json!({
            "file": { "driver": "qcow2", "file": file(Path::new("/proc/self/fd/0")), "backing": file(path) },
        });
        let header = confinement::read_header(path).map_err(|fault| fault.about(path.display()))?;
        // QEMU would resolve a relative name against the overlay.
        if let Some(name) = header.backing_file {
            options["backing"] = json!({ "file": file(&confinement::backing_path(path, &name)) });
        }
        Ok((format!("json:{options}"), overlay))
    }

    /// Writes a version 2 image, for reading only. Its clusters are: the header, an empty refcount table, an L2 table, the
    /// changed beginning of `image`, and the L1 table.
    fn write_overlay(&self, image: &File, overlay: &File) -> io::Result<()> {
        let [refcounts, l2_table, data, l1_table] = [1, 2, 3, 4].map(|number| number * CLUSTER);
        let bytes = image.metadata()?.len().next_multiple_of(CLUSTER);
        let l1_entries = u32::try_from(bytes.div_ceil(CLUSTER / 8 * CLUSTER)).map_err(io::Error::other)?;
        let mut head = Vec::new();
        image.take(CLUSTER).read_to_end(&mut head)?;
        overlay.set_len(l1_table + (u64::from(l1_entries) * 8).next_multiple_of(CLUSTER))?;
        let fields: [(u64, &[u8]); 14] = [
            (0, &MAGIC),
            (4, &2_u32.to_be_bytes()),
            (20, &CLUSTER.ilog2().to_be_bytes()),
            (24, &bytes.to_be_bytes()),
            (36, &l1_entries.to_be_bytes()),
            (40, &l1_table.to_be_bytes()),
            (48, &refcounts.to_be_bytes()),
            (56, &1_u32.to_be_bytes()),
            (l1_table, &l2_table.to_be_bytes()),
            (l2_table, &data.to_be_bytes()),
            (data, &head),
            (data + 24, &self.virtual_bytes.to_be_bytes()),
            (data + 36, &self.l1_table),
            // No snapshots.
            (data + 60, &[0; 12]),
        ];
        fields.iter().try_for_each(|(offset, field)| overlay.write_all_at(field, *offset))
    }
}

fn newest(mut image: impl Read + Seek, name: &str) -> io::Result<Option<Snapshot>> {
    let header = read(&mut image, 72)?;
    let (present_bytes, count) = (number(&header[24..32]), number(&header[60..64]));
    let (mut offset, mut found) = (number(&header[64..72]), None);
    for _ in 0..count {
        image.seek(SeekFrom::Start(offset))?;
        let entry = read(&mut image, 40)?;
        let extra_bytes = number(&entry[36..40]);
        if count > SNAPSHOTS_MAX || extra_bytes > EXTRA_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its snapshot table is damaged"));
        }
        let extra = read(&mut image, extra_bytes)?;
        let id = read(&mut image, number(&entry[12..14]))?;
        if read(&mut image, number(&entry[14..16]))? == name.as_bytes() {
            let virtual_bytes = extra.get(8..16).map_or(present_bytes, number);
            found = Some(Snapshot {
                id: String::from_utf8_lossy(&id).into_owned(),
                virtual_bytes,
                is_plain: found.is_none() && virtual_bytes == present_bytes,
                l1_table: [&entry[8..12], &entry[..8]].concat(),
                memory_bytes: number(extra.get(..8).unwrap_or(&entry[32..36])),
                sizes_offset: (extra_bytes >= 16).then_some(offset + 40),
            });
        }
        offset = image.stream_position()?.next_multiple_of(8);
    }
    Ok(found)
}

fn read(image: &mut impl Read, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    image.read_exact(&mut bytes).map(|()| bytes)
}

pub(super) fn number(big_endian: &[u8]) -> u64 {
    big_endian.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    /// An image of size 1 with snapshots of these names, whose IDs and sizes count from 1.
    fn image(names: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0; 72];
        (bytes[31], bytes[63], bytes[71]) = (1, names.len().try_into().unwrap(), 72);
        for (number, name) in (1..).zip(names) {
            let mut entry = [0; 64];
            (entry[13], entry[15], entry[39]) = (1, 1, 16);
            entry[55..58].copy_from_slice(&[number, b'0' + number, *name]);
            bytes.extend(entry);
        }
        bytes
    }

    #[test]
    fn the_newest_snapshot_of_a_name_is_found_with_its_size() {
        let find = |names| {
            let found = newest(io::Cursor::new(image(names)), "a").unwrap();
            found.map(|found| (found.id, found.virtual_bytes, found.is_plain))
        };
        assert_eq!(find(b"abc"), Some(("1".into(), 1, true)));
        assert_eq!(find(b"aba"), Some(("3".into(), 3, false)));
        assert_eq!(find(b"bcd"), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]
        #[test]
        fn no_damage_makes_the_parser_panic(damage in prop::collection::vec((0..264_usize, any::<u8>()), 1..8)) {
            let mut bytes = image(b"aba");
            damage.into_iter().for_each(|(offset, byte)| bytes[offset] = byte);
            let _ = newest(io::Cursor::new(bytes), "a");
        }
    }
}
