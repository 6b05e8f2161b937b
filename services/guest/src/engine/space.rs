//! Keeps a copy from filling a file system or a thin pool, which would pause the VMs on it and fail the writes of containers.

use std::{
    collections::BTreeSet,
    future::pending,
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use engine_core::Phase;
use futures_util::{StreamExt as _, future::select_all, stream::FuturesUnordered};
use tokio::time::sleep;

use super::Operation;
use crate::{
    error::{Error, VolumeError},
    registry::Guests,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Each query of a pool runs a program.
const POOL_POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESERVE_MAX_BYTES: u64 = 1 << 30;

/// The space that stays free: a tenth of the first measurement, up to [`RESERVE_MAX_BYTES`].
#[derive(Default)]
struct Reserve(Option<u64>);

impl Reserve {
    fn is_reached(&mut self, free: u64) -> bool {
        free < *self.0.get_or_insert((free / 10).min(RESERVE_MAX_BYTES))
    }
}

pub(crate) fn device_and_free_bytes(path: &Path) -> io::Result<(u64, u64)> {
    let status = nix::sys::statvfs::statvfs(path)?;
    Ok((path.metadata()?.dev(), status.blocks_available().saturating_mul(status.fragment_size())))
}

/// Returns once a storage on which the operation has an uncommitted volume or file is down to its reserve.
pub(crate) async fn watch_operation(guests: &Guests, operation: &Operation) -> Error {
    let (mut watched, mut watches) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        let full = tokio::select! {
            Some(name) = watches.next() => Some(name),
            () = sleep(POLL_INTERVAL) => None,
        };
        let record = operation.record();
        if record.phase != Phase::Running {
            continue;
        }
        if let Some(name) = full {
            let reason =
                "the copy would leave no space for the running guests; free space, or use another storage";
            return VolumeError::StorageFull { name, reason: reason.to_owned() }.into();
        }
        let mut names: Vec<String> =
            record.volumes.iter().map(|volume| volume.storage().to_owned()).collect();
        names.extend(record.file.map(|file| file.storage));
        for name in names {
            if watched.insert(name.clone()) {
                watches.push(watch_storage(guests, name));
            }
        }
    }
}

/// Returns once the file system of a directory with fleecing images is down to its reserve.
pub(crate) async fn watch_fleecing(guests: &Guests, directories: &BTreeSet<PathBuf>) -> Error {
    if directories.is_empty() {
        return pending().await;
    }
    let watches = directories.iter().map(|directory| Box::pin(watch_directory(guests, directory)));
    let directory = select_all(watches).await.0;
    let storage = guests.storages.storage_holding(directory).await;
    let name = storage.map_or_else(|| directory.display().to_string(), |storage| storage.name);
    let reason = "it must hold the blocks that the running VM overwrites during the copy; free space, or stop the VM first";
    VolumeError::StorageFull { name, reason: reason.to_owned() }.into()
}

/// Never returns for a storage on which no guest can be running. The copy itself reports one that fails or hangs.
async fn watch_storage(guests: &Guests, name: String) -> String {
    let Ok(entry) = guests.storages.storage_entry(&name).await else { return pending().await };
    let holds_guests = entry.content().iter().any(|content| matches!(*content, "images" | "rootdir"));
    // Thick LVM has allocated the space of its guests, and Ceph blocks writes instead of failing them.
    let is_thin = entry.capabilities().has_files || matches!(entry.kind.as_str(), "lvmthin" | "zfspool");
    if !holds_guests || !is_thin || !entry.is_shared() && guests.running_vmids().is_empty() {
        return pending().await;
    }
    let Ok(storage) = guests.storages.storage(&name).await else { return pending().await };
    if let Ok(directory) = storage.directory() {
        watch_directory(guests, directory).await;
        return name;
    }
    let mut reserve = Reserve::default();
    loop {
        sleep(POOL_POLL_INTERVAL).await;
        if storage
            .call(|plugin| plugin.status())
            .await
            .is_ok_and(|space| reserve.is_reached(space.free_bytes))
        {
            return name;
        }
    }
}

async fn watch_directory<'a>(guests: &Guests, directory: &'a Path) -> &'a Path {
    let (place, mut reserve) = (guests.storages.place(directory).await, Reserve::default());
    loop {
        let path = directory.to_owned();
        let measured = place.io_as(move || device_and_free_bytes(&path).map_err(Error::file(path))).await;
        if measured.is_ok_and(|(_, free)| reserve.is_reached(free)) {
            return directory;
        }
        sleep(POLL_INTERVAL).await;
    }
}
