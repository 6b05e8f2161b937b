//! The storages that this node should be able to use, but cannot.

use std::time::Duration;

use quorate_daemon::client::deadline;
use quorate_formats::{
    paths,
    settings::STORAGE,
    storage::{Storage, StorageConfig},
};
use quorate_proto::{
    gateway::v1::OfflineStorage,
    guest::v1::{ListStoragesRequest, storage_service_client::StorageServiceClient},
};

use crate::LocalNode;

/// guestd responds within half a second, even with a hung storage.
const TIMEOUT: Duration = Duration::from_secs(3);

/// `None` if guestd is down or `storage.cfg` is invalid. Both have findings of their own, as unsupported types do.
pub(super) async fn offline(node: &LocalNode) -> Option<Vec<OfflineStorage>> {
    let config = match node.store.get(paths::STORAGE_CFG).await.ok()? {
        Some(file) => StorageConfig::parse(&file.content).ok()?,
        None => StorageConfig::default(),
    };
    let mut guestd = StorageServiceClient::new(node.daemons.channel("guestd"));
    let listed = guestd.list_storages(deadline(ListStoragesRequest::default(), TIMEOUT)).await.ok()?;
    let is_expected = |entry: &Storage| entry.is_for(node.name.as_str()) && STORAGE.implements(&entry.kind);
    let storages = listed.into_inner().storages.into_iter();
    let offline = storages.filter(|one| !one.active && config.get(&one.name).is_some_and(is_expected));
    Some(offline.map(|one| OfflineStorage { name: one.name, problem: one.problem }).collect())
}
