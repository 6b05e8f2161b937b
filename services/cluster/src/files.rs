//! Reads and atomically writes this node's files.

use std::{fs, io, path::Path};

use quorate_daemon::atomic_file::{self, AtomicWrite};
use quorate_types::Reason;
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

/// Reads a file; `None` if it does not exist.
///
/// # Errors
/// `FILE_NOT_WRITTEN`, which the API uses for all I/O errors of these files.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("read", path, &error)),
    }
}

/// Removes a file durably, if it exists.
///
/// # Errors
/// `FILE_NOT_WRITTEN`.
pub fn remove(path: &Path) -> Result<()> {
    atomic_file::remove(path).map_err(|error| failed("remove", path, &error))
}
