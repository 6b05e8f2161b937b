//! This node's package files, in `var/lib/quorate/clusterd/update/packages/`.
//!
//! `SHA256.part` grows by appends, and survives an interruption. It becomes `SHA256.deb` only once it matches its checksum.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use quorate_daemon::atomic_file;
use sha2::{Digest as _, Sha256};
use update_core::Package;

/// The most bytes of one read.
const CHUNK: u64 = 512 << 10;
/// The beginning of a Debian package; see deb(5).
const MAGIC: &[u8] = b"!<arch>\ndebian-binary";

/// The directory. Its methods block, and report wrong content as [`io::ErrorKind::InvalidData`].
#[derive(Debug, Clone)]
pub(crate) struct Files {
    directory: PathBuf,
    /// Held during an append.
    writer: Arc<Mutex<()>>,
}

impl Files {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { directory, writer: Arc::default() }
    }

    fn path(&self, sha256: &str, extension: &str) -> PathBuf {
        self.directory.join(format!("{sha256}.{extension}"))
    }

    /// The bytes of a package that this node has; `None` if it has the whole package.
    pub(crate) fn missing_from(&self, package: &Package) -> Option<u64> {
        let size =
            |extension| fs::metadata(self.path(&package.sha256, extension)).ok().map(|file| file.len());
        (size("deb") != Some(package.size)).then(|| size("part").unwrap_or(0))
    }

    /// Appends `data` if `offset` is the end of the copy, and returns [`Self::missing_from`]. The first part of a package
    /// deletes all others except `in_use`.
    pub(crate) fn append(
        &self,
        package: &Package,
        offset: u64,
        data: &[u8],
        in_use: &str,
    ) -> io::Result<Option<u64>> {
        let _writer = self.writer.lock();
        let Some(received) = self.missing_from(package) else { return Ok(None) };
        let part = self.path(&package.sha256, "part");
        let mut end = received;
        if offset == received && !data.is_empty() {
            if received == 0 {
                fs::create_dir_all(&self.directory)?;
                for path in fs::read_dir(&self.directory)?.flatten().map(|entry| entry.path()) {
                    if path.file_stem().is_none_or(|stem| stem != in_use) {
                        fs::remove_file(path)?;
                    }
                }
            }
            OpenOptions::new().append(true).create(true).open(&part)?.write_all(data)?;
            end += data.len() as u64;
        }
        // A crash may have left a whole part, which an empty append then completes.
        if end < package.size {
            return Ok(Some(end));
        }
        verify(&part, &package.sha256)?.sync_all()?;
        let complete = self.path(&package.sha256, "deb");
        fs::rename(part, &complete)?;
        atomic_file::sync_parent(&complete)?;
        Ok(self.missing_from(package))
    }

    /// A part of a complete package.
    pub(crate) fn read(&self, package: &Package, offset: u64) -> io::Result<Vec<u8>> {
        let (mut file, mut data) = (File::open(self.path(&package.sha256, "deb"))?, Vec::new());
        file.seek(SeekFrom::Start(offset))?;
        file.take(CHUNK).read_to_end(&mut data)?;
        Ok(data)
    }

    /// The path of a complete package that still matches its checksum.
    pub(crate) fn verified(&self, sha256: &str) -> io::Result<PathBuf> {
        let path = self.path(sha256, "deb");
        verify(&path, sha256).map(|_| path)
    }
}

/// Opens a file that is a Debian package with this checksum, and deletes any other.
fn verify(path: &Path, sha256: &str) -> io::Result<File> {
    let (mut file, mut hash, mut is_package) = (File::open(path)?, Sha256::new(), None);
    loop {
        let mut chunk = Vec::new();
        if (&mut file).take(CHUNK).read_to_end(&mut chunk)? == 0 {
            break;
        }
        is_package.get_or_insert(chunk.starts_with(MAGIC));
        hash.update(chunk);
    }
    let fault = if HEXLOWER.encode(&hash.finalize()) != sha256 {
        "the package file does not match its checksum"
    } else if is_package != Some(true) {
        "the file is not a Debian package"
    } else {
        return Ok(file);
    };
    fs::remove_file(path)?;
    Err(io::Error::new(io::ErrorKind::InvalidData, format!("{fault}, and was discarded")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(content: &[u8]) -> Package {
        let sha256 = HEXLOWER.encode(&Sha256::digest(content));
        Package { name: "a.deb".to_owned(), sha256, size: content.len() as u64 }
    }

    #[test]
    fn a_copy_resumes_and_a_repeated_part_is_not_appended_again() {
        let (directory, content) = (tempfile::tempdir().unwrap(), [MAGIC, b" rest"].concat());
        let (files, package) = (|| Files::new(directory.path().to_owned()), package(&content));
        for _ in 0..2 {
            assert_eq!(files().append(&package, 0, &content[..9], "").unwrap(), Some(9));
        }
        assert!(files().read(&package, 0).is_err());
        assert_eq!(files().append(&package, 9, &content[9..], "").unwrap(), None);
        assert_eq!(files().read(&package, 3).unwrap(), content[3..]);
    }

    #[test]
    fn wrong_content_is_discarded_on_arrival_and_before_its_use() {
        let (directory, other) = (tempfile::tempdir().unwrap(), b"!<arch>\nsomething else");
        let (files, good) = (Files::new(directory.path().to_owned()), package(MAGIC));
        for (package, cause) in [(&good, "checksum"), (&package(other), "not a Debian package")] {
            assert!(files.append(package, 0, other, "").unwrap_err().to_string().contains(cause));
            assert_eq!(files.missing_from(package), Some(0));
        }
        files.append(&good, 0, MAGIC, "").unwrap();
        fs::write(files.verified(&good.sha256).unwrap(), vec![0; MAGIC.len()]).unwrap();
        assert!(files.verified(&good.sha256).is_err());
        assert_eq!(files.missing_from(&good), Some(0));
    }

    #[test]
    fn a_new_package_replaces_all_others_but_that_of_the_update() {
        let directory = tempfile::tempdir().unwrap();
        let files = Files::new(directory.path().to_owned());
        let contents = [b"1", b"2", b"3"].map(|rest| [MAGIC, rest].concat());
        for content in &contents {
            files.append(&package(content), 0, content, &package(&contents[0]).sha256).unwrap();
        }
        assert_eq!(contents.map(|content| files.missing_from(&package(&content))), [None, Some(0), None]);
    }
}
