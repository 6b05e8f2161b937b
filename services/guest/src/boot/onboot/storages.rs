//! Detects storages that have not come up yet, without the side effects of a start.

use std::collections::BTreeMap;

use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::{VmConfig, VolumeId, references},
    settings::STORAGE,
};

use crate::{error::VolumeError, registry::Guests};

/// The offline storages of one pass over the guests, with the cause. A storage that returns during the pass stays listed, so
/// that its guests keep their order.
#[derive(Debug, Default)]
pub(super) struct Offline(BTreeMap<String, String>);

impl Offline {
    /// Why a guest has to wait, if it does.
    pub(super) async fn check(&mut self, guests: &Guests, config: &VmConfig) -> Option<String> {
        let references = references::active(config);
        let attached = references.iter().filter(|one| !one.is_unused());
        let mut needs: Vec<_> = attached
            .filter_map(|one| Some((one.storage()?, one.volume().filter(|_| !one.is_cloudinit()))))
            .collect();
        needs.extend(config.get("hookscript").and_then(|script| Some((script.split_once(':')?.0, None))));
        for (name, volume) in needs {
            if let Some(cause) = self.0.get(name) {
                return Some(cause.clone());
            }
            if let Some(cause) = probe(guests, name, volume).await {
                self.0.insert(name.to_owned(), cause.clone());
                return Some(cause);
            }
        }
        None
    }
}

/// `None` also for a storage that is disabled, unknown or unsupported: the start reports that.
async fn probe(guests: &Guests, name: &str, volume: Option<&VolumeId>) -> Option<String> {
    let entry = guests.storages.storage_entry(name).await.ok()?;
    if !entry.is_for(&guests.node) || !STORAGE.implements(&entry.kind) {
        return None;
    }
    let error = match volume {
        Some(volume) => guests.volumes.volume(volume).await.err()?,
        None => guests.storages.storage(name).await.err()?,
    };
    match error {
        VolumeError::StorageUnusable { .. } | VolumeError::StorageHung { .. } => Some(chain(&error)),
        // Without `is_mountpoint`, an unmounted directory looks like an empty storage.
        VolumeError::VolumeUnknown(_) if entry.capabilities().has_files && name != "local" => {
            let is_empty = guests.volumes.volumes(name, None).await.ok()?.is_empty();
            is_empty.then(|| format!("storage '{name}' is empty, and may not be mounted yet"))
        }
        _ => None,
    }
}
