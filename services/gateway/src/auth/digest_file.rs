//! Reads the file in which configd publishes the digests of the account files. While it is unchanged, a check costs one system call.

use std::{
    fs::{self, File, Metadata},
    io,
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
};

use parking_lot::Mutex;

/// configd replaces or removes the file, and never writes to it in place. So the same inode has the same content.
pub(super) struct DigestFile {
    path: PathBuf,
    last: Mutex<Option<Content>>,
}

struct Content {
    /// Keeps the inode's number from being reused.
    _file: File,
    inode: (u64, u64),
    text: String,
}

fn inode(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

impl DigestFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, last: Mutex::default() }
    }

    /// Whether the file now consists of these lines. False if it cannot be read.
    pub(super) fn has(&self, lines: [&str; 2]) -> bool {
        let Ok(current) = fs::metadata(&self.path) else { return false };
        let mut last = self.last.lock();
        if last.as_ref().is_none_or(|last| last.inode != inode(&current)) {
            *last = self.read().ok();
        }
        last.as_ref().is_some_and(|last| last.text.lines().eq(lines))
    }

    fn read(&self) -> io::Result<Content> {
        let file = File::open(&self.path)?;
        Ok(Content { inode: inode(&file.metadata()?), text: io::read_to_string(&file)?, _file: file })
    }
}

#[cfg(test)]
mod tests {
    use quorate_daemon::AtomicWrite;

    use super::*;

    #[test]
    fn every_replacement_and_removal_is_seen_by_the_next_check() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("digests");
        let file = DigestFile::new(path.clone());
        let write =
            |digests: &str| AtomicWrite::new().no_sync().write(&path, format!("paths\n{digests}\n")).unwrap();
        assert!(!file.has(["paths", "a"]));
        write("a");
        assert!(file.has(["paths", "a"]) && file.has(["paths", "a"]));

        // The second replacement would get the first file's inode, if that were free.
        write("b");
        write("c");
        assert!(!file.has(["paths", "a"]) && file.has(["paths", "c"]));

        fs::remove_file(&path).unwrap();
        assert!(!file.has(["paths", "c"]));
    }
}
