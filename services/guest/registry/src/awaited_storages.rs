//! Detects storages that have not come up yet, without the side effects of a start.

use std::collections::BTreeMap;

use quorate_daemon::status;
use quorate_formats::guest::{VmConfig, VolumeId, references};
use quorate_types::Reason;
use tonic::{Code, Status};

use crate::{Error, Registry, error::VolumeError};

/// Replaces the error of a start by HA with that of a storage that has not come up, for which `had` waits.
///
/// The probe follows the start, because a `pre-start` hook may mount the storage, and because probing an image blocks while
/// its server holds it for a failed node.
pub async fn blame_storage<E: From<Status>>(registry: &Registry, config: &VmConfig, error: E) -> E {
    Offline::default().check(registry, config).await.map_or(error, E::from)
}

/// Whether this configuration needs a storage that has not come up.
pub(crate) async fn has_offline_storage(registry: &Registry, config: &VmConfig) -> bool {
    Offline::default().check(registry, config).await.is_some()
}

/// The offline storages of one pass over the guests, with the cause. A storage that returns during the pass stays listed, so
/// that its guests keep their order.
#[derive(Debug, Default)]
pub struct Offline(BTreeMap<String, Status>);

impl Offline {
    /// Why a guest has to wait, if it does.
    pub async fn check(&mut self, registry: &Registry, config: &VmConfig) -> Option<Status> {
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
            if let Some(cause) = probe(registry, name, volume).await {
                self.0.insert(name.to_owned(), cause.clone());
                return Some(cause);
            }
        }
        None
    }
}

/// `None` also for a storage that is disabled, unknown or unsupported: the start reports that.
async fn probe(registry: &Registry, name: &str, volume: Option<&VolumeId>) -> Option<Status> {
    let entry = registry.storages.storage_entry(name).await.ok()?;
    if !entry.is_for(&registry.node) || !entry.kind().is_supported() {
        return None;
    }
    let error = match volume {
        Some(volume) => registry.volumes.volume(volume).await.err()?,
        None => registry.storages.storage(name).await.err()?,
    };
    match error {
        VolumeError::StorageUnusable { .. } | VolumeError::StorageHung { .. } => {
            Some(Status::from(Error::from(error)))
        }
        // Without `is_mountpoint`, an unmounted directory looks like an empty storage.
        VolumeError::VolumeUnknown(_) if entry.capabilities().has_files && name != "local" => {
            let is_empty = registry.volumes.volumes(name, None).await.ok()?.is_empty();
            let message = format!("storage '{name}' is empty, and may not be mounted yet");
            // `had` looks for the volume on the other nodes, whose empty directories count as online, too.
            let metadata = [("storage", name.to_owned()), ("volume", volume?.to_string())];
            is_empty
                .then(|| status::error(Code::FailedPrecondition, Reason::StorageUnusable, message, metadata))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::testing::{FakeStore, registry};

    #[tokio::test]
    async fn a_missing_volume_is_blamed_on_its_directory_only_while_that_is_empty() {
        const VOLUME: &str = "nas:100/vm-100-disk-0.raw";
        let configd = FakeStore::default();
        let (root, registry) = registry("hp1", &configd);
        configd.put("storage.cfg", "dir: nas\n\tpath /nas\n\tshared 1\n\tcontent images\n");
        fs::create_dir(root.path().join("nas")).unwrap();
        let config = VmConfig::parse(format!("virtio0: {VOLUME}\n").as_bytes()).unwrap();
        let blamed = async || {
            let missing = Error::from(VolumeError::VolumeUnknown(VOLUME.to_owned()));
            status::reason(&Status::from(blame_storage(&registry, &config, missing).await)).unwrap()
        };
        let empty = blamed().await;
        assert_eq!(empty.reason, "STORAGE_UNUSABLE");
        assert_eq!((&*empty.metadata["storage"], &*empty.metadata["volume"]), ("nas", VOLUME));

        fs::create_dir_all(root.path().join("nas/images/101")).unwrap();
        fs::write(root.path().join("nas/images/101/vm-101-disk-0.raw"), [0; 512]).unwrap();
        assert_eq!(blamed().await.reason, "VOLUME_UNKNOWN");
    }
}
