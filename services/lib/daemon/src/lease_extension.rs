//! Requests to had for a longer node lease, before a step that may cut nodes off.
//!
//! Each request is a file in `run/quorate/ha-lease-requests` with the lease's end, in milliseconds since the boot. It expires
//! without its writer.

use std::{fs, io, path::PathBuf, time::Duration};

use crate::{
    Root,
    atomic_file::{self, AtomicWrite},
    clock::since_boot,
};

/// How long a request lasts.
pub const LENGTH: Duration = Duration::from_secs(120);

fn directory(root: &Root) -> PathBuf {
    root.run_dir().join("ha-lease-requests")
}

/// Requests a lease of [`LENGTH`] from now. `key` must be a file name.
///
/// # Errors
/// If the file cannot be written.
pub fn request(root: &Root, key: &str) -> io::Result<()> {
    let end = (since_boot() + LENGTH).as_millis().to_string();
    AtomicWrite::new().no_sync().create_parents().write(directory(root).join(key), end)
}

/// Withdraws a request, if it exists.
///
/// # Errors
/// If the file cannot be removed.
pub fn withdraw(root: &Root, key: &str) -> io::Result<()> {
    atomic_file::remove(directory(root).join(key))
}

/// The remaining time of the longest request; zero if there is none.
///
/// # Errors
/// If a request cannot be read.
pub fn requested(root: &Root) -> io::Result<Duration> {
    let Some(files) = crate::if_found(fs::read_dir(directory(root)))? else { return Ok(Duration::ZERO) };
    let mut longest = Duration::ZERO;
    for file in files {
        let Some(content) = crate::if_found(fs::read(file?.path()))? else { continue };
        let end = String::from_utf8_lossy(&content).parse().unwrap_or_default();
        let remaining = Duration::from_millis(end).saturating_sub(since_boot());
        if remaining <= LENGTH {
            longest = longest.max(remaining);
        }
    }
    Ok(longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_request_is_not_taken_for_a_withdrawn_one() {
        let temporary = tempfile::tempdir().unwrap();
        let root = Root::new(temporary.path());
        assert_eq!(requested(&root).unwrap(), Duration::ZERO);
        request(&root, "hp1").unwrap();
        assert!(!requested(&root).unwrap().is_zero());
        fs::create_dir(directory(&root).join("hp2")).unwrap();
        assert!(requested(&root).is_err());
    }
}
