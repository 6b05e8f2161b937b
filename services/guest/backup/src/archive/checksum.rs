//! `ARCHIVE.sha256`: the checksum of an uncompressed archive, in the format of sha256sum(1).
//!
//! Neither VMA nor tar has a checksum for its data. gzip, lzop and zstd store their own, so their archives need no such file.

use std::{
    fs::OpenOptions,
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
};

use quorate_storage::content::{Algorithm, Checksum};

use super::open;

/// The length of a SHA-256 in hex.
const DIGITS: u64 = 64;

fn algorithm() -> Algorithm {
    "sha256".parse().expect("it is a known algorithm")
}

/// Starts the checksum of an archive.
pub fn start() -> Checksum {
    algorithm().start()
}

fn path_of(archive: &Path) -> PathBuf {
    archive.with_added_extension("sha256")
}

/// Stores the checksum of an archive durably.
pub fn store(archive: &Path, checksum: &str) -> io::Result<()> {
    let mut file = open(OpenOptions::new().write(true).create(true).truncate(true), &path_of(archive))?;
    let name = archive.file_name().unwrap_or_default().to_string_lossy();
    file.write_all(format!("{checksum}  {name}\n").as_bytes())?;
    file.sync_all()
}

/// Compares the bytes of an archive with its stored checksum.
pub struct Verifier {
    file: PathBuf,
    expected: String,
    actual: Checksum,
}

impl Verifier {
    /// `None` if the archive has no checksum, as those of Proxmox VE and of releases up to 0.2.1 do not.
    pub fn of(archive: &Path) -> io::Result<Option<Self>> {
        let (file, mut expected) = (path_of(archive), Vec::new());
        let opened = open(OpenOptions::new().read(true), &file);
        match opened.and_then(|opened| opened.take(DIGITS).read_to_end(&mut expected)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io::Error::other(format!("cannot read {}: {error}", file.display()))),
            Ok(_) => {
                let expected = String::from_utf8_lossy(&expected).to_ascii_lowercase();
                Ok(Some(Self { file, expected, actual: start() }))
            }
        }
    }

    /// Adds the next bytes of the archive.
    pub fn update(&mut self, data: &[u8]) {
        self.actual.update(data);
    }

    /// Fails unless the bytes so far are the whole, unchanged archive.
    pub fn finish(self) -> io::Result<()> {
        if self.actual.finish() == self.expected {
            return Ok(());
        }
        let message = format!(
            "it is damaged: it does not match {}; use another archive, or delete that file to restore the damaged data",
            self.file.display()
        );
        Err(io::Error::new(io::ErrorKind::InvalidData, message))
    }
}
