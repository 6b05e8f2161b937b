//! The members of an OVA, which is a tar archive. Nothing is ever extracted: a member is read where it is.

use std::io::{self, Read, Seek, SeekFrom};

use quorate_formats::settings::excerpt;

use super::PackageError;

/// The most entries of an archive.
const ENTRIES_MAX: usize = 256;
/// The most bytes of all headers together. The `tar` crate would read a long name of any size into memory.
const HEADER_BYTES_MAX: u64 = 1 << 20;

/// The files in the directory of an OVA's descriptor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Archive {
    /// The descriptor.
    pub descriptor: Member,
    /// The other files.
    pub files: Vec<Member>,
}

/// A regular file that lies wholly within its archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its name, without a directory.
    pub name: String,
    /// The position of its data in the archive.
    pub offset: u64,
    /// Its length.
    pub bytes: u64,
}

impl Member {
    /// Whether its name has this extension, in any case.
    #[must_use]
    pub fn has_extension(&self, wanted: &str) -> bool {
        self.name.rsplit_once('.').is_some_and(|(_, extension)| extension.eq_ignore_ascii_case(wanted))
    }
}

impl Archive {
    /// Reads the headers of an archive of this length, from a reader that is at its start.
    ///
    /// # Errors
    /// [`PackageError`] if it is damaged, has links or devices, or does not have exactly one descriptor.
    pub fn index(archive: impl Read + Seek, archive_bytes: u64) -> Result<Self, PackageError> {
        let mut members = members(archive, archive_bytes)?;
        let mut descriptors: Vec<_> =
            members.extract_if(.., |(_, member)| member.has_extension("ovf")).collect();
        let count = descriptors.len();
        let Some((home, descriptor)) = descriptors.pop().filter(|_| count == 1) else {
            return Err(PackageError(format!("the archive has {count} .ovf descriptors; expected one")));
        };
        let files = members.into_iter().filter(|(directory, _)| *directory == home).map(|(_, member)| member);
        Ok(Self { descriptor, files: files.collect() })
    }
}

/// Each file with its directory.
fn members(archive: impl Read + Seek, archive_bytes: u64) -> Result<Vec<(String, Member)>, PackageError> {
    let damaged = |error: io::Error| {
        PackageError(format!(
            "it is not an intact, uncompressed tar archive ({}); decompress or download it again",
            excerpt(&error.to_string())
        ))
    };
    let mut archive = tar::Archive::new(Headers(archive.take(HEADER_BYTES_MAX)));
    let mut members = Vec::<(String, Member)>::new();
    for (index, entry) in archive.entries_with_seek().map_err(damaged)?.enumerate() {
        let entry = entry.map_err(damaged)?;
        if index == ENTRIES_MAX {
            return Err(PackageError(format!("the archive has more than {ENTRIES_MAX} members")));
        }
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let relative = path.trim_start_matches("./");
        let (directory, name) = relative.rsplit_once('/').unwrap_or(("", relative));
        let (kind, offset, bytes) = (entry.header().entry_type(), entry.raw_file_position(), entry.size());
        let fault = if kind.is_dir() || kind.is_pax_global_extensions() {
            continue;
        } else if !kind.is_file() {
            "is a link, a device or a sparse file; pack only regular files"
        } else if offset.checked_add(bytes).is_none_or(|end| end > archive_bytes) {
            "is incomplete; download the archive again"
        } else if members.iter().any(|(known, member)| known == directory && member.name == name) {
            "occurs twice"
        } else {
            // macOS adds `._NAME` with each file's attributes.
            if !name.starts_with('.') {
                members.push((directory.to_owned(), Member { name: name.to_owned(), offset, bytes }));
            }
            continue;
        };
        return Err(PackageError(format!("the archive's member '{}' {fault}", excerpt(&path))));
    }
    Ok(members)
}

/// A reader that fails at its limit, to which seeking does not count.
struct Headers<R>(io::Take<R>);

impl<R: Read> Read for Headers<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.0.limit() == 0 {
            return Err(io::Error::other("its headers are too large"));
        }
        self.0.read(buffer)
    }
}

impl<R: Seek> Seek for Headers<R> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.0.get_mut().seek(position)
    }
}
