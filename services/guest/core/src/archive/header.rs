//! The header of an archive.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | `VMA`, 0 |
//! | 4 | 4 | version: 1 |
//! | 8 | 16 | id, which every extent repeats |
//! | 24 | 8 | when it was made, in seconds since 1970 |
//! | 32 | 16 | MD5 of the header, with zeros in this place |
//! | 48 | 4 | offset of the blobs |
//! | 52 | 4 | size of the blobs |
//! | 56 | 4 | size of the header |
//! | 2044 | 1024 | names of files: 256 places among the blobs |
//! | 3068 | 1024 | their contents: 256 places |
//! | 4096 | 8192 | 256 disks: 4 bytes the place of the name, 4 unused, 8 the size in bytes, 16 unused; the first is never used |
//! | 12288 | | the blobs: 2 bytes length, little-endian, then the bytes; place 0 means none |

use md5::{Digest as _, Md5};

use super::{ArchiveError, CLUSTER};

/// Bytes before the blobs.
const FIXED: usize = 12288;
/// Where things stand.
const CHECKSUM: std::ops::Range<usize> = 32..48;
const NAMES: usize = 2044;
const CONTENTS: usize = 3068;
const DEVICES: usize = 4096;
const DEVICE: usize = 32;
/// Entries of each table.
const ENTRIES: usize = 256;
/// Sizes are multiples of this.
const SECTOR: usize = 512;
/// The largest header that is read: 256 files of 64 KiB and their names fit.
const SIZE_MAX: usize = 32 << 20;
/// The largest disk: clusters have numbers of 32 bits.
const DISK_MAX: u64 = (CLUSTER as u64) << 32;

/// A disk of an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// By which extents name it: 1 to 255.
    pub id: u8,
    /// Its name, such as `drive-virtio0`.
    pub name: String,
    /// Its size in bytes.
    pub bytes: u64,
}

impl Device {
    /// Clusters that it has.
    #[must_use]
    pub const fn clusters(&self) -> u64 {
        self.bytes.div_ceil(CLUSTER as u64)
    }
}

/// What an archive says of itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Header {
    /// Its id.
    pub id: [u8; 16],
    /// When it was made, in seconds since 1970.
    pub time: u64,
    /// Files that go with the guest, such as `qemu-server.conf`; each up to 64 KiB less one byte.
    pub files: Vec<(String, Vec<u8>)>,
    /// Its disks.
    pub devices: Vec<Device>,
}

impl Header {
    /// How long a header is that begins with these bytes, at least 60.
    ///
    /// # Errors
    /// [`ArchiveError`] if it is none, or longer than any.
    pub fn length(begin: &[u8]) -> Result<usize, ArchiveError> {
        if !begin.starts_with(b"VMA\0") || begin.len() < 60 {
            return Err(ArchiveError::Magic);
        }
        let version = number(begin, 4);
        if version != 1 {
            return Err(ArchiveError::Version(version));
        }
        let length = number(begin, 56) as usize;
        let fits = (FIXED..=SIZE_MAX).contains(&length);
        if fits { Ok(length) } else { Err(ArchiveError::Malformed("invalid header size")) }
    }

    /// Reads a header, all of it.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn parse(bytes: &[u8]) -> Result<Self, ArchiveError> {
        let length = Self::length(bytes)?;
        let malformed = ArchiveError::Malformed;
        let bytes = bytes.get(..length).ok_or(malformed("truncated header"))?;
        if checksum(bytes, CHECKSUM) != bytes[CHECKSUM] {
            return Err(ArchiveError::Checksum("the header"));
        }
        let (begin, size) = (number(bytes, 48) as usize, number(bytes, 52) as usize);
        let blobs = bytes.get(begin..begin.saturating_add(size)).filter(|_| begin >= FIXED);
        let blobs = blobs.ok_or(malformed("the blob area extends beyond the header"))?;
        let mut header = Self {
            id: bytes[8..24].try_into().expect("16 bytes"),
            time: u64::from_be_bytes(bytes[24..32].try_into().expect("8 bytes")),
            ..Self::default()
        };
        for entry in 0..ENTRIES {
            let (name, content) = (number(bytes, NAMES + 4 * entry), number(bytes, CONTENTS + 4 * entry));
            if name != 0 && content != 0 {
                let content =
                    blob(blobs, content).ok_or(malformed("a config file extends beyond the header"))?;
                header.files.push((text(blobs, name)?, content.to_vec()));
            }
        }
        for id in 1..=u8::MAX {
            let at = DEVICES + DEVICE * usize::from(id);
            let bytes_of_disk = u64::from_be_bytes(bytes[at + 8..at + 16].try_into().expect("8 bytes"));
            let name = number(bytes, at);
            if name == 0 || bytes_of_disk == 0 {
                continue;
            }
            if bytes_of_disk > DISK_MAX || !bytes_of_disk.is_multiple_of(SECTOR as u64) {
                return Err(malformed("invalid disk size"));
            }
            header.devices.push(Device { id, name: text(blobs, name)?, bytes: bytes_of_disk });
        }
        Ok(header)
    }

    /// Writes the header.
    ///
    /// # Errors
    /// [`ArchiveError::Malformed`] if a file or a name is too long, or there are too many.
    pub fn print(&self) -> Result<Vec<u8>, ArchiveError> {
        if self.files.len() > ENTRIES {
            return Err(ArchiveError::Malformed("too many config files"));
        }
        let mut bytes = vec![0; FIXED];
        // Place 0 means none.
        let mut blobs = vec![0];
        for (entry, (name, content)) in self.files.iter().enumerate() {
            put(&mut bytes, NAMES + 4 * entry, add(&mut blobs, &terminated(name))?);
            put(&mut bytes, CONTENTS + 4 * entry, add(&mut blobs, content)?);
        }
        for device in &self.devices {
            let at = DEVICES + DEVICE * usize::from(device.id);
            put(&mut bytes, at, add(&mut blobs, &terminated(&device.name))?);
            bytes[at + 8..at + 16].copy_from_slice(&device.bytes.to_be_bytes());
        }
        blobs.resize(blobs.len().next_multiple_of(SECTOR), 0);
        let size = |length: usize| {
            u32::try_from(length).map_err(|_| ArchiveError::Malformed("the header is too long"))
        };
        bytes[..4].copy_from_slice(b"VMA\0");
        put(&mut bytes, 4, 1);
        bytes[8..24].copy_from_slice(&self.id);
        bytes[24..32].copy_from_slice(&self.time.to_be_bytes());
        put(&mut bytes, 48, size(FIXED)?);
        put(&mut bytes, 52, size(blobs.len())?);
        put(&mut bytes, 56, size(FIXED + blobs.len())?);
        bytes.extend(blobs);
        let sum = checksum(&bytes, CHECKSUM);
        bytes[CHECKSUM].copy_from_slice(&sum);
        Ok(bytes)
    }

    /// A file that goes with the guest.
    #[must_use]
    pub fn file(&self, name: &str) -> Option<&[u8]> {
        self.files.iter().find(|(known, _)| known == name).map(|(_, content)| content.as_slice())
    }
}

/// MD5 of a header with zeros in the place of its checksum.
pub(super) fn checksum(header: &[u8], place: std::ops::Range<usize>) -> [u8; 16] {
    let mut sum = Md5::new();
    sum.update(&header[..place.start]);
    sum.update([0; 16]);
    sum.update(&header[place.end..]);
    sum.finalize().into()
}

fn number(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
}

fn put(bytes: &mut [u8], at: usize, number: u32) {
    bytes[at..at + 4].copy_from_slice(&number.to_be_bytes());
}

fn terminated(text: &str) -> Vec<u8> {
    [text.as_bytes(), &[0]].concat()
}

/// Adds a blob; gives its place.
fn add(blobs: &mut Vec<u8>, content: &[u8]) -> Result<u32, ArchiveError> {
    let length = u16::try_from(content.len());
    let length = length.map_err(|_| ArchiveError::Malformed("a config file exceeds 64 KiB"))?;
    let place = u32::try_from(blobs.len()).map_err(|_| ArchiveError::Malformed("too many config files"))?;
    blobs.extend(length.to_le_bytes());
    blobs.extend(content);
    Ok(place)
}

fn blob(blobs: &[u8], place: u32) -> Option<&[u8]> {
    let rest = blobs.get(place as usize..)?;
    let (length, rest) = rest.split_at_checked(2)?;
    rest.get(..usize::from(u16::from_le_bytes([length[0], length[1]])))
}

/// A name: up to its first zero.
fn text(blobs: &[u8], place: u32) -> Result<String, ArchiveError> {
    let malformed = ArchiveError::Malformed("invalid device or file name");
    let bytes = blob(blobs, place).ok_or(malformed.clone())?;
    let end = bytes.iter().position(|byte| *byte == 0).ok_or(malformed.clone())?;
    let name = std::str::from_utf8(&bytes[..end]).map_err(|_| malformed.clone())?;
    if name.is_empty() || name.contains(char::is_control) { Err(malformed) } else { Ok(name.to_owned()) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn header() -> Header {
        let device = |id, name: &str, bytes| Device { id, name: name.to_owned(), bytes };
        Header {
            id: *b"0123456789abcdef",
            time: 1_797_530_400,
            files: vec![
                ("qemu-server.conf".into(), b"memory: 16\n".to_vec()),
                ("qemu-server.fw".into(), vec![]),
            ],
            devices: vec![device(1, "drive-virtio0", 11 << 20), device(2, "drive-scsi30", 512)],
        }
    }

    #[test]
    fn a_header_is_read_as_it_was_written_and_each_field_has_its_place() {
        let bytes = header().print().unwrap();
        assert_eq!(Header::parse(&bytes).unwrap(), header());
        assert_eq!((bytes.len() % 512, Header::length(&bytes[..60]).unwrap()), (0, bytes.len()));
        assert_eq!(&bytes[..24], b"VMA\0\0\0\0\x010123456789abcdef");
        // The first file's name is the first blob, behind the place that means none.
        assert_eq!(&bytes[NAMES..NAMES + 4], [0, 0, 0, 1]);
        assert_eq!(&bytes[FIXED..FIXED + 6], b"\0\x11\0qem");
        assert_eq!(&bytes[DEVICES + 40..DEVICES + 48], (11_u64 << 20).to_be_bytes());
    }

    #[test]
    fn one_wrong_bit_is_noticed() {
        let mut bytes = header().print().unwrap();
        bytes[9000] ^= 1;
        assert_eq!(Header::parse(&bytes), Err(ArchiveError::Checksum("the header")));
        assert_eq!(Header::parse(&bytes[..12300]), Err(ArchiveError::Malformed("truncated header")));
        assert_eq!(Header::parse(b"PK"), Err(ArchiveError::Magic));
    }

    #[test]
    fn a_disk_larger_than_its_clusters_have_numbers_is_refused() {
        let mut large = header();
        large.devices[0].bytes = DISK_MAX + 512;
        assert!(matches!(Header::parse(&large.print().unwrap()), Err(ArchiveError::Malformed(_))));
    }

    proptest! {
        #[test]
        fn no_header_makes_the_parser_panic(changes in prop::collection::vec((0_usize..13312, any::<u8>()), 0..20)) {
            let mut bytes = header().print().unwrap();
            let length = bytes.len();
            for (at, byte) in changes {
                bytes[at % length] = byte;
            }
            // As one who means harm would do it.
            let sum = checksum(&bytes, CHECKSUM);
            bytes[CHECKSUM].copy_from_slice(&sum);
            let _ = Header::parse(&bytes);
        }
    }
}
