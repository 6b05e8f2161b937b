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
#[must_use]
pub fn requested(root: &Root) -> Duration {
    let files = fs::read_dir(directory(root)).into_iter().flatten().flatten();
    let ends = files.filter_map(|file| fs::read_to_string(file.path()).ok()?.parse().ok());
    let remaining = ends.map(|end| Duration::from_millis(end).saturating_sub(since_boot()));
    remaining.filter(|time| *time <= LENGTH).max().unwrap_or_default()
}
