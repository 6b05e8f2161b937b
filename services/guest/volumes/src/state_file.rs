//! Copies the small file or device that holds a VM's UEFI or TPM state, also while it is in use.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read as _, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use crate::{Error, blocking};

/// The size of a new TPM state volume, and of the state in an archive.
pub const STATE_BYTES: u64 = 4 << 20;
/// The largest file that [`copy`] reads into memory.
pub const COPY_MAX: u64 = 16 << 20;
/// How often [`copy`] reads a file that keeps changing.
const COPY_ATTEMPTS: usize = 20;

/// Copies a small state file or device that may be in use, padded with zeroes to `bytes`. It is read until two reads agree.
pub async fn copy(from: &Path, to: &Path, bytes: u64) -> Result<(), Error> {
    let (from, to) = (from.to_owned(), to.to_owned());
    blocking(move || {
        let content = read_settled(&from).map_err(Error::file(&from))?;
        write(&to, &content, bytes).map_err(Error::file(&to))
    })
    .await
}

/// Writes a state to a file or device, padded with zeroes to `bytes`.
pub(super) fn write(to: &Path, content: &[u8], bytes: u64) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(to)?;
    file.write_all(content)?;
    if file.metadata()?.is_file() {
        file.set_len(content.len() as u64)?;
        file.set_len(bytes.max(content.len() as u64))?;
    } else {
        io::copy(&mut io::repeat(0).take(bytes.saturating_sub(content.len() as u64)), &mut file)?;
    }
    file.sync_all()
}

fn read_settled(path: &Path) -> io::Result<Vec<u8>> {
    // A storage may have rounded a device up to any size.
    let limit = if fs::metadata(path)?.is_file() { COPY_MAX + 1 } else { STATE_BYTES };
    let mut last = None;
    for _ in 0..COPY_ATTEMPTS {
        let mut content = Vec::new();
        if File::open(path)?.take(limit).read_to_end(&mut content)? as u64 > COPY_MAX {
            return Err(io::Error::other("it is too large for the state of a TPM"));
        }
        if last.as_ref() == Some(&content) {
            return Ok(content);
        }
        last = Some(content);
    }
    Err(io::Error::other("it changes constantly"))
}
