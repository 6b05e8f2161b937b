//! The free space that bulk writes leave on a storage. A full one would pause its VMs and fail the writes of its containers.

use std::{future::pending, time::Duration};

use quorate_formats::storage::Storage as Entry;
use quorate_storage::Space;
use tokio::time::sleep;

use crate::{Error, OnlineStorage, Volumes};

/// The interval between measurements of a file system.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Each query of a pool runs a program.
const POOL_POLL_INTERVAL: Duration = Duration::from_secs(1);
const DEFAULT_MAX_BYTES: u64 = 1 << 30;
const ALLOWANCE_MAX_BYTES: u64 = 16 << 20;

/// The storage's `min-free`, in bytes. An invalid value, which `pvecm doctor` reports, counts as none.
pub fn configured(entry: &Entry) -> Option<u64> {
    entry.settings.get("min-free")?.parse::<u32>().ok().map(|mib| u64::from(mib) << 20)
}

/// The default reserve of a storage with this many bytes.
pub fn default_for(bytes: u64) -> u64 {
    (bytes / 10).min(DEFAULT_MAX_BYTES)
}

/// The end of an error message, which names the override.
pub fn override_hint(storage: &str) -> String {
    format!("change the reserve with 'pvesm set {storage} --min-free MIB' (0 turns it off)")
}

/// Fails if writing `bytes` would break into the reserve. `subject` names the data in the error.
pub async fn check(volumes: &Volumes, name: &str, subject: &str, bytes: u64) -> Result<(), Error> {
    let storage = volumes.storages.storage(name).await?;
    if !applies(volumes, &storage.entry) {
        return Ok(());
    }
    let space = measure(&storage).await?;
    let limit = Limit::new(configured(&storage.entry), space);
    if space.free_bytes.saturating_sub(bytes) >= limit.floor {
        return Ok(());
    }
    Err(limit.error(volumes, name, &format!("{subject} ({} MiB)", bytes.div_ceil(1 << 20))))
}

/// Returns once a storage is down to its reserve. The writer itself reports a storage that fails or hangs.
pub async fn watch(volumes: &Volumes, name: &str) -> Error {
    let Ok(storage) = volumes.storages.storage(name).await else { return pending().await };
    let interval = if storage.entry.capabilities().has_files { POLL_INTERVAL } else { POOL_POLL_INTERVAL };
    let mut limit = None;
    loop {
        // A guest may start at any time.
        if applies(volumes, &storage.entry)
            && let Ok(space) = measure(&storage).await
        {
            let limit = limit.get_or_insert_with(|| Limit::new(configured(&storage.entry), space));
            if space.free_bytes < limit.floor {
                return limit.error(volumes, name, "the copy");
            }
        }
        sleep(interval).await;
    }
}

async fn measure(storage: &OnlineStorage) -> Result<Space, Error> {
    storage.call(|plugin| plugin.status()).await
}

/// Without `min-free`, whether a running guest may need the space. The guest's volumes do not decide that, because several
/// storages can be on one file system or pool.
fn applies(volumes: &Volumes, entry: &Entry) -> bool {
    // Thick LVM has allocated the space of its guests, and Ceph blocks writes instead of failing them.
    if !entry.capabilities().has_files && !matches!(entry.kind.as_str(), "lvmthin" | "zfspool") {
        return false;
    }
    if let Some(bytes) = configured(entry) {
        return bytes > 0;
    }
    let runs_guests = || {
        let owners = volumes.owners();
        owners.is_ok_and(|owners| owners.running_vmids().into_iter().any(|vmid| !owners.is_incoming(vmid)))
    };
    let holds_guests = entry.content().iter().any(|content| matches!(*content, "images" | "rootdir"));
    holds_guests && (entry.is_shared() || runs_guests())
}

/// The limit of one writer.
struct Limit {
    reserve: u64,
    /// The writer fails below this many free bytes.
    floor: u64,
}

impl Limit {
    /// A writer always gets a small allowance, so that empty disks and linked clones can be created within the reserve.
    fn new(configured: Option<u64>, at_start: Space) -> Self {
        let reserve = configured.unwrap_or_else(|| default_for(at_start.total_bytes));
        let allowance = (reserve / 16).min(ALLOWANCE_MAX_BYTES);
        // At least 1 with a reserve, so that a writer which takes the last byte is stopped.
        Self { reserve, floor: at_start.free_bytes.saturating_sub(allowance).max(1).min(reserve) }
    }

    fn error(&self, volumes: &Volumes, name: &str, subject: &str) -> Error {
        let reason = format!(
            "{subject} would leave no space for the running guests, for which node '{}' reserves {} MiB; \
             free space, use another storage, or {}",
            volumes.node.name,
            self.reserve.div_ceil(1 << 20),
            override_hint(name)
        );
        Error::StorageFull { name: name.to_owned(), reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn floor_mib(configured: Option<u64>, total: u64, free: u64) -> u64 {
        let space = Space { total_bytes: total << 20, free_bytes: free << 20 };
        Limit::new(configured.map(|mib| mib << 20), space).floor >> 20
    }

    #[test]
    fn the_reserve_does_not_shrink_with_the_free_space() {
        assert_eq!([90_000, 5000, 1040].map(|free| floor_mib(None, 100_000, free)), [1024; 3]);
        assert_eq!([2000, 300].map(|free| floor_mib(None, 2000, free)), [200; 2]);
        assert_eq!([0, 7, 4000].map(|mib| floor_mib(Some(mib), 100_000, 5000)), [0, 7, 4000]);
    }

    #[test]
    fn a_writer_within_the_reserve_gets_only_the_allowance() {
        assert_eq!([1024, 500, 10].map(|free| floor_mib(None, 100_000, free)), [1008, 484, 0]);
        assert_eq!(floor_mib(Some(1 << 30), 100_000, 5000), 4984);
    }
}
