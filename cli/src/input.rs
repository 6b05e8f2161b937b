//! Reads the files that a command sends to a daemon.

use std::{fs::File, io::Read, path::Path};

use crate::error::Error;

/// The first `max` bytes of a file. To detect one that is too long, ask for one byte more than the limit.
pub(crate) fn read_file(path: &Path, max: u64) -> Result<Vec<u8>, Error> {
    read(File::open(path).map_err(Error::unreadable(path))?, path, max)
}

/// The first `max` bytes of an input, which an error calls `name`.
pub(crate) fn read(input: impl Read, name: impl AsRef<Path>, max: u64) -> Result<Vec<u8>, Error> {
    let mut content = Vec::new();
    input.take(max).read_to_end(&mut content).map_err(Error::unreadable(name.as_ref()))?;
    Ok(content)
}
