//! Keeps the temporary copies of a backup or clone from filling a file system, which would pause the guests on it.

use std::{
    collections::BTreeSet,
    future::pending,
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::future::select_all;

use crate::{
    error::{Error, VolumeError},
    registry::Guests,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// More than a fast disk writes in [`POLL_INTERVAL`].
const RESERVE_MAX_BYTES: u64 = 1 << 30;

pub(super) fn device_and_free_bytes(path: &Path) -> io::Result<(u64, u64)> {
    let status = nix::sys::statvfs::statvfs(path)?;
    Ok((path.metadata()?.dev(), status.blocks_available().saturating_mul(status.fragment_size())))
}

/// Returns once a directory has less than a tenth of its initial free space left, and less than [`RESERVE_MAX_BYTES`].
pub(super) async fn wait_for_shortage(guests: &Guests, directories: &BTreeSet<PathBuf>) -> Error {
    if directories.is_empty() {
        return pending().await;
    }
    select_all(directories.iter().map(|directory| Box::pin(watch(guests, directory)))).await.0
}

async fn watch(guests: &Guests, directory: &Path) -> Error {
    let (place, mut reserve) = (guests.storages.place(directory).await, None);
    loop {
        let path = directory.to_owned();
        // The copy itself reports a storage that fails or hangs.
        if let Ok((_, free)) =
            place.io_as(move || device_and_free_bytes(&path).map_err(Error::file(path))).await
            && free < *reserve.get_or_insert((free / 10).min(RESERVE_MAX_BYTES))
        {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let storage = guests.storages.storage_holding(directory).await;
    let name = storage.map_or_else(|| directory.display().to_string(), |storage| storage.name);
    let reason = "it must hold the blocks that the running VM overwrites during the copy; free space, or stop the VM first";
    VolumeError::StorageFull { name, reason: reason.to_owned() }.into()
}
