//! Reads and atomically writes this node's files.

use std::{fs, io, path::Path};

use quorate_daemon::atomic_file::{self, AtomicWrite};
use quorate_state::Format;
use quorate_types::Reason;
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use tonic::Code;

use crate::error::{Error, Result};

/// Mode of a world-readable file.
pub const PUBLIC: u32 = 0o644;
/// Mode of a file that only its owner can read.
pub const PRIVATE: u32 = 0o600;

fn failed(action: &str, path: &Path, error: &io::Error) -> Error {
    Error::new(Code::Internal, Reason::FileNotWritten, format!("cannot {action} {}: {error}", path.display()))
}

/// Replaces a file atomically and durably, creating its directory if necessary.
///
/// # Errors
/// `FILE_NOT_WRITTEN`.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    let written = AtomicWrite::new().mode(mode).create_parents().write(path, content);
    written.map_err(|error| failed("write", path, &error))
}

/// Replaces a state file of version 1 with `value`, unless a newer release has written it.
///
/// # Errors
/// `STATE_FORMAT_NEWER` or `FILE_NOT_WRITTEN`.
pub fn replace_state(path: &Path, value: &impl Serialize, mode: u32) -> Result<()> {
    Format::V1.check_file(path)?;
    let content = serde_json::to_vec(&Format::V1.marked(value));
    replace(path, &content.map_err(Error::internal)?, mode)
}

/// Reads a file; `None` if it does not exist.
///
/// # Errors
/// `FILE_NOT_WRITTEN`, which the API uses for all I/O errors of these files.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    quorate_daemon::if_found(fs::read(path)).map_err(|error| failed("read", path, &error))
}

/// Removes a file durably, if it exists.
///
/// # Errors
/// `FILE_NOT_WRITTEN`.
pub fn remove(path: &Path) -> Result<()> {
    atomic_file::remove(path).map_err(|error| failed("remove", path, &error))
}

/// The digest with which a client detects a concurrent edit. It has 40 hex digits, which clients of Proxmox VE expect.
#[must_use]
pub fn digest(text: &str) -> String {
    data_encoding::HEXLOWER.encode(&Sha256::digest(text)[..20])
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_replaced_file_has_the_new_content_and_the_given_mode() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a/b/node.key");

        replace(&path, b"old", PUBLIC).unwrap();
        replace(&path, b"new", PRIVATE).unwrap();

        assert_eq!(read(&path).unwrap().as_deref(), Some(&b"new"[..]));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, PRIVATE);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }

    #[test]
    fn a_missing_file_reads_as_none_and_removes_without_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("none");
        assert_eq!(read(&path).unwrap(), None);
        remove(&path).unwrap();
    }
}
