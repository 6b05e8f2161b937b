//! Watches the [`reserve`] of the storages that an operation writes to.

use std::{
    collections::BTreeSet,
    future::pending,
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use engine_core::Phase;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use guestd_volumes::reserve::{self, Limit, Progress, Timing};
use quorate_storage::Space;
use tokio::time::sleep;

use super::Operation;
use crate::{Error, Registry, error::VolumeError};

/// The interval between looks at an operation's record. A watch has to begin before the copy, to learn whether that fits.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The device that holds a path, and the bytes that are available on it.
pub fn device_and_free_bytes(path: &Path) -> io::Result<(u64, u64)> {
    let status = nix::sys::statvfs::statvfs(path)?;
    Ok((path.metadata()?.dev(), status.blocks_available().saturating_mul(status.fragment_size())))
}

/// Returns once a storage on which the operation has an uncommitted volume or file is down to its reserve.
pub async fn watch_operation(
    registry: &Registry,
    operation: &Operation,
    progress: impl Fn() -> Progress + Copy,
) -> Error {
    let (mut watched, mut watches, mut located) = (BTreeSet::new(), FuturesUnordered::new(), BTreeSet::new());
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
                if located.insert(file.path.clone()) {
                    names.extend(registry.storages.storages_sharing_space(&file.path).await);
                }
            }
            file => names.extend(file.map(|file| file.storage)),
        }
        for name in names {
            if watched.insert(name.clone()) {
                watches.push(async move { reserve::watch(&registry.volumes, &name, progress).await });
            }
        }
    }
}

/// Returns once one of these storages is down to its reserve.
pub async fn watch_storages(registry: &Registry, names: &[String]) -> Error {
    first(names.iter().map(|name| reserve::watch(&registry.volumes, name, Progress::default)).collect())
        .await
        .into()
}

/// Returns once fleecing images have nearly filled the file system of one of these directories.
pub async fn watch_fleecing(registry: &Registry, directories: &BTreeSet<PathBuf>) -> Error {
    first(directories.iter().map(|directory| watch_directory(registry, directory)).collect()).await.into()
}

/// The limit for temporary data at `path`. It may use nine tenths of the `free` bytes even within the reserve, so that a guest on
/// a nearly full storage can still be backed up.
pub async fn temporary_limit(registry: &Registry, path: &Path, free: u64) -> Limit {
    let configured = registry.storages.storage_holding(path).await.as_ref().and_then(reserve::configured);
    let space = Space::new(free, free);
    Limit::new(configured.map(|bytes| bytes.min(free / 10)), space, Timing::LOCAL)
}

async fn first<F: Future<Output = VolumeError>>(mut watches: FuturesUnordered<F>) -> VolumeError {
    match watches.next().await {
        Some(shortage) => shortage,
        None => pending().await,
    }
}

async fn watch_directory(registry: &Registry, directory: &Path) -> VolumeError {
    let (place, mut limit) = (registry.storages.place(directory).await, None::<(Limit, Instant)>);
    loop {
        let path = directory.to_owned();
        let measured = place.io_as(move || device_and_free_bytes(&path).map_err(Error::file(path))).await;
        match (measured.ok(), &mut limit) {
            (Some((_, free)), None) => {
                limit = Some((temporary_limit(registry, directory, free).await, Instant::now()))
            }
            (Some((_, free)), Some((limit, then))) => {
                limit.observe(free, std::mem::replace(then, Instant::now()).elapsed());
                if limit.is_reached(Progress::default(), 0) {
                    break;
                }
            }
            (None, _) => {}
        }
        sleep(limit.as_ref().map_or(POLL_INTERVAL, |(limit, _)| limit.interval())).await;
    }
    let storage = registry.storages.storage_holding(directory).await.map(|storage| storage.name);
    let hint = storage.as_deref().map(|name| format!(", or {}", reserve::override_hint(name)));
    let reason = format!(
        "it must hold the blocks that the running VM overwrites during the copy; free space, or stop the VM first{}",
        hint.unwrap_or_default()
    );
    VolumeError::StorageFull { name: storage.unwrap_or_else(|| directory.display().to_string()), reason }
}
