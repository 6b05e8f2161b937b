//! Watches the [`reserve`] of the storages that an operation writes to.

use std::{
    collections::BTreeSet,
    future::pending,
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use engine_core::Phase;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use guestd_volumes::reserve::{self, POLL_INTERVAL};
use tokio::time::sleep;

use super::Operation;
use crate::{
    error::{Error, VolumeError},
    registry::Guests,
};

pub(crate) fn device_and_free_bytes(path: &Path) -> io::Result<(u64, u64)> {
    let status = nix::sys::statvfs::statvfs(path)?;
    Ok((path.metadata()?.dev(), status.blocks_available().saturating_mul(status.fragment_size())))
}

/// Returns once a storage on which the operation has an uncommitted volume or file is down to its reserve.
pub(crate) async fn watch_operation(guests: &Guests, operation: &Operation) -> Error {
    let (mut watched, mut watches) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        let shortage: Option<VolumeError> = tokio::select! {
            Some(shortage) = watches.next() => Some(shortage),
            () = sleep(POLL_INTERVAL) => None,
        };
        let record = operation.record();
        if record.phase != Phase::Running {
            continue;
        }
        if let Some(shortage) = shortage {
            return shortage.into();
        }
        let mut names: Vec<String> =
            record.volumes.iter().map(|volume| volume.storage().to_owned()).collect();
        match record.file {
            Some(file) if file.storage.is_empty() => {
                names.extend(guests.storages.storage_holding(&file.path).await.map(|entry| entry.name));
            }
            file => names.extend(file.map(|file| file.storage)),
        }
        for name in names {
            if watched.insert(name.clone()) {
                watches.push(async move { reserve::watch(&guests.volumes, &name).await });
            }
        }
    }
}

/// Returns once one of these storages is down to its reserve.
pub(crate) async fn watch_storages(guests: &Guests, names: &[String]) -> Error {
    first(names.iter().map(|name| reserve::watch(&guests.volumes, name)).collect()).await.into()
}

/// Returns once fleecing images have nearly filled the file system of one of these directories.
pub(crate) async fn watch_fleecing(guests: &Guests, directories: &BTreeSet<PathBuf>) -> Error {
    first(directories.iter().map(|directory| watch_directory(guests, directory)).collect()).await.into()
}

/// The bytes that temporary data at `path` must leave of those that are `free`. It may use nine tenths even within the reserve,
/// so that a guest on a nearly full storage can still be backed up.
pub(crate) async fn temporary_floor(guests: &Guests, path: &Path, free: u64) -> u64 {
    let configured = guests.storages.storage_holding(path).await.as_ref().and_then(reserve::configured);
    configured.map_or_else(|| reserve::default_for(free), |bytes| bytes.min(free / 10))
}

async fn first<F: Future<Output = VolumeError>>(mut watches: FuturesUnordered<F>) -> VolumeError {
    match watches.next().await {
        Some(shortage) => shortage,
        None => pending().await,
    }
}

async fn watch_directory(guests: &Guests, directory: &Path) -> VolumeError {
    let (place, mut floor) = (guests.storages.place(directory).await, None);
    loop {
        let path = directory.to_owned();
        let measured = place.io_as(move || device_and_free_bytes(&path).map_err(Error::file(path))).await;
        match (measured.ok(), floor) {
            (Some((_, free)), None) => floor = Some(temporary_floor(guests, directory, free).await),
            (Some((_, free)), Some(floor)) if free < floor => break,
            _ => {}
        }
        sleep(POLL_INTERVAL).await;
    }
    let storage = guests.storages.storage_holding(directory).await.map(|storage| storage.name);
    let hint = storage.as_deref().map(|name| format!(", or {}", reserve::override_hint(name)));
    let reason = format!(
        "it must hold the blocks that the running VM overwrites during the copy; free space, or stop the VM first{}",
        hint.unwrap_or_default()
    );
    VolumeError::StorageFull { name: storage.unwrap_or_else(|| directory.display().to_string()), reason }
}
