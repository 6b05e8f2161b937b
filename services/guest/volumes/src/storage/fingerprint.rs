//! A cheap sign that a scan for unreferenced volumes may have a new result. It starts no program and opens no volume.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    hash::{DefaultHasher, Hash, Hasher as _},
    path::Path,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use quorate_client::Counters;
use quorate_formats::{
    paths,
    storage::{Storage as Entry, StorageKind},
};
use tokio::time::timeout;

use crate::{Error, Storages};

/// A slower storage keeps its last value.
const LIMIT: Duration = Duration::from_secs(1);

/// The guest index as of `counters`.
#[derive(Debug, Default)]
pub(super) struct Index {
    counters: Counters,
    /// The VMIDs and configuration versions of this node's guests.
    own: Vec<(u32, u64)>,
    foreign: BTreeSet<u32>,
}

impl Storages {
    /// Changes with `storage.cfg`, with this node's guests, and when a volume appears or disappears as a file or a device.
    pub async fn fingerprint(&self) -> Result<u64, Error> {
        let counters = self.node.store.counters().await;
        let (version, mut index) = (counters.get(paths::STORAGE_CFG), self.index.lock().clone());
        if !counters.is_unchanged(&index.counters, "vmlist") {
            let mut new = Index { counters, ..Index::default() };
            for guest in self.node.store.guests().await? {
                if guest.node == self.node.name {
                    new.own.push((guest.vmid, guest.version));
                } else {
                    new.foreign.insert(guest.vmid);
                }
            }
            index = Arc::new(new);
            self.index.lock().clone_from(&index);
        }
        let (config, mut listings) = (self.storage_config().await?, Vec::new());
        for entry in config.all() {
            let holds_guests = entry.content().iter().any(|content| matches!(*content, "images" | "rootdir"));
            if holds_guests && self.is_meant_to_use(entry) {
                listings.push(self.fingerprint_of(entry, index.clone()));
            }
        }
        let listings = join_all(listings).await;
        Ok(digest((version, &index.own, listings)))
    }

    async fn fingerprint_of(&self, entry: &Entry, index: Arc<Index>) -> Option<u64> {
        let directory = match entry.kind() {
            StorageKind::Lvm | StorageKind::LvmThin => {
                format!("/dev/{}", entry.settings.get("vgname")?).into()
            }
            StorageKind::ZfsPool => format!("/dev/zvol/{}", entry.settings.get("pool")?).into(),
            _ => self.node.root.as_path().join(super::online::location(entry)?.path).join("images"),
        };
        let (gate, is_shared) = (self.gate(entry).await.ok()?, entry.is_shared());
        gate.last_health()?.ok()?;
        // A listing can hang while the probe works. It must not use up the storage's threads.
        if let Ok(running) = gate.listing.clone().try_lock_owned() {
            let shared = gate.clone();
            let list = move || {
                // Only a guest's own node judges its volumes on a shared storage.
                let value = of_directory(&directory, |vmid| is_shared && index.foreign.contains(&vmid));
                *shared.listed.lock() = Some(value);
                drop(running);
            };
            let _ = timeout(LIMIT, gate.run(list, drop)).await;
        }
        *gate.listed.lock()
    }
}

/// Covers the names in a directory, and the modification times of the guests' folders among them.
fn of_directory(directory: &Path, is_skipped: impl Fn(u32) -> bool) -> u64 {
    let mut entries = BTreeMap::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let vmid = name.to_str().and_then(|name| name.parse::<u32>().ok());
        if !vmid.is_some_and(&is_skipped) {
            entries.insert(name, vmid.and_then(|_| entry.metadata().ok()?.modified().ok()));
        }
    }
    digest(entries)
}

fn digest(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_file_is_a_change_unless_its_guest_is_skipped() {
        let images = tempfile::tempdir().unwrap();
        let (own, read) = (images.path().join("100"), || of_directory(images.path(), |vmid| vmid == 101));
        fs::create_dir(&own).unwrap();
        fs::File::open(&own).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        let before = read();

        fs::create_dir(images.path().join("101")).unwrap();
        assert_eq!(read(), before);
        fs::write(own.join("vm-100-disk-0.raw"), "").unwrap();
        assert_ne!(read(), before);
    }
}
