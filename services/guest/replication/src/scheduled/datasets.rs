//! This node's ZFS volumes, in the terms of the core.

use std::{collections::BTreeSet, process::Stdio};

use guestd_registry::Registry;
use quorate_client::Priority;
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::{
    guest::{VolumeId, references},
    storage::{StorageConfig, StorageKind},
};
use quorate_storage::{
    Error as PluginError,
    datasets::{self, Datasets, History},
};
use quorate_types::Vmid;
use replication_core::scheduled::{Snapshot, Volume, header, receiver::Preparation};
use tokio::io::AsyncReadExt as _;

use super::stream::{Process, STALL};
use crate::{Error, Result};

/// The most written bytes that the bookkeeping of ZFS can explain without any change of data.
pub(super) const BOOKKEEPING_MAX: u64 = 1 << 20;

pub(super) fn is_zfs(storages: &StorageConfig, name: &str) -> bool {
    storages.get(name).is_some_and(|entry| entry.kind() == StorageKind::ZfsPool && !entry.is_shared())
}

/// Runs `work` on a thread of a volume's storage.
pub(super) async fn call<T: Send + 'static>(
    registry: &Registry,
    volume: &VolumeId,
    work: impl FnOnce(&dyn Datasets, &VolumeId) -> Result<T, PluginError> + Send + 'static,
) -> Result<T> {
    let done = registry.storages.with_plugin(volume, move |plugin, volume| {
        work(plugin.datasets().ok_or_else(|| not_zfs(volume.storage()))?, volume)
    });
    Ok(done.await?)
}

fn not_zfs(storage: &str) -> PluginError {
    PluginError::Unusable {
        storage: storage.to_owned(),
        reason: "only ZFS can replicate snapshots".to_owned(),
    }
}

async fn list_storage(registry: &Registry, vmid: Vmid, name: &str) -> Result<Vec<Volume>> {
    let (storage, name) = (registry.storages.storage(name).await?, name.to_owned());
    let found = storage.call(move |plugin| plugin.datasets().ok_or_else(|| not_zfs(&name))?.histories(vmid));
    Ok(found.await?.into_iter().map(convert).collect())
}

fn convert(history: History) -> Volume {
    let snapshot = |datasets::Snapshot { name, guid, written_bytes, quota_bytes, clones, .. }| Snapshot {
        name,
        guid,
        written_bytes,
        quota_bytes,
        clones,
    };
    let History { volume, guid, written_bytes, snapshots } = history;
    Volume {
        id: volume.to_string(),
        guid,
        written_bytes,
        snapshots: snapshots.into_iter().map(snapshot).collect(),
    }
}

/// A guest's volumes on these storages.
pub(super) async fn list(
    registry: &Registry,
    vmid: Vmid,
    storages: &BTreeSet<String>,
) -> Result<Vec<Volume>> {
    let mut found = Vec::new();
    for name in storages {
        found.extend(list_storage(registry, vmid, name).await?);
    }
    Ok(found)
}

/// A guest's volumes on the `required` storages, and on every other ZFS storage that is online.
pub(super) async fn list_all(
    registry: &Registry,
    vmid: Vmid,
    required: &BTreeSet<String>,
) -> Result<Vec<Volume>> {
    let (mut found, storages) =
        (list(registry, vmid, required).await?, registry.storages.storage_config().await?);
    for entry in storages.all() {
        if is_zfs(&storages, &entry.name) && entry.is_for(&registry.node) && !required.contains(&entry.name) {
            match list_storage(registry, vmid, &entry.name).await {
                Ok(volumes) => found.extend(volumes),
                Err(error) => {
                    tracing::info!(entry.name, error = chain(&error), "cannot search for old replicas")
                }
            }
        }
    }
    found.sort_by(|one, other| one.id.cmp(&other.id));
    Ok(found)
}

/// One of a guest's volumes; `None` if it does not exist.
pub(super) async fn find(registry: &Registry, vmid: Vmid, volume: &VolumeId) -> Result<Option<Volume>> {
    let id = volume.without_base().to_string();
    Ok(list_storage(registry, vmid, volume.storage()).await?.into_iter().find(|found| found.id == id))
}

/// When a volume's snapshot was taken; `None` if either does not exist.
pub(super) async fn snapshot_time(registry: &Registry, volume: &VolumeId, name: &str) -> Result<Option<u64>> {
    let Some(owner) = volume.owner() else { return Ok(None) };
    let histories = call(registry, volume, move |zfs, _| zfs.histories(owner)).await?;
    let history = histories.into_iter().find(|history| history.volume == volume.without_base());
    let snapshot = history.and_then(|history| history.snapshots.into_iter().find(|it| it.name == name));
    Ok(snapshot.map(|snapshot| snapshot.created))
}

/// Clears `written_bytes` if no data has changed: ZFS also counts the header that it rewrites for an idle zvol. If that cannot be
/// determined, the count stays.
pub(super) async fn discount_bookkeeping(
    registry: &Registry,
    volume: &VolumeId,
    found: &mut Volume,
) -> Result<()> {
    let is_little = (1..=BOOKKEEPING_MAX).contains(&found.written_bytes);
    let Some(base) = found.snapshots.last().filter(|_| is_little).map(|last| last.name.clone()) else {
        return Ok(());
    };
    let probe = datasets::migration_snapshot(now());
    let name = probe.clone();
    call(registry, volume, move |zfs, volume| zfs.snapshot_all(std::slice::from_ref(volume), &name)).await?;
    let name = probe.clone();
    let compared = async {
        let (command, _) =
            call(registry, volume, move |zfs, volume| zfs.send(volume, Some(&base), &name)).await?;
        let mut process =
            Process::spawn(command, Stdio::null(), Stdio::piped()).map_err(Error::file("zfs"))?;
        let (mut output, mut start) =
            (process.child.stdout.take().expect("it is piped"), [0; header::BYTES_TO_SECOND]);
        let read = tokio::time::timeout(STALL, output.read_exact(&mut start)).await;
        drop(output);
        process.end().await;
        Ok::<_, Error>(matches!(read, Ok(Ok(_))) && header::is_empty(&start))
    };
    let is_unchanged = compared.await;
    delete_snapshot(registry, volume, &probe).await?;
    if is_unchanged? {
        found.written_bytes = 0;
    }
    Ok(())
}

pub(super) fn storages_of<'a>(volumes: impl IntoIterator<Item = &'a VolumeId>) -> BTreeSet<String> {
    volumes.into_iter().map(|volume| volume.storage().to_owned()).collect()
}

/// The ZFS storages that the configuration of one of this node's guests names.
pub(super) async fn zfs_storages(registry: &Registry, vmid: Vmid) -> Result<BTreeSet<String>> {
    let (storages, config) =
        (registry.storages.storage_config().await?, registry.load_config(vmid).await?.config);
    let mut names = storages_of(references::all(&config).iter().filter_map(|one| one.volume()));
    names.retain(|name| is_zfs(&storages, name));
    Ok(names)
}

pub(super) async fn delete_snapshot(registry: &Registry, volume: &VolumeId, name: &str) -> Result<()> {
    let name = name.to_owned();
    call(registry, volume, move |zfs, volume| zfs.delete_snapshot(volume, &name)).await
}

/// Deletes the snapshots with the names that `is_wanted` selects, and returns why some stay.
pub(super) async fn delete_snapshots(
    registry: &Registry,
    volumes: &[Volume],
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<String>> {
    let mut left = Vec::new();
    for volume in volumes {
        for Snapshot { name, clones, .. } in &volume.snapshots {
            match clones.first() {
                _ if !is_wanted(name) => {}
                Some(clone) => left.push(format!("{}@{name} stays: {clone} depends on it", volume.id)),
                None => delete_snapshot(registry, &volume.id.parse()?, name).await?,
            }
        }
    }
    Ok(left)
}

/// Carries out a preparation, and returns the volume that it has set aside.
pub(super) async fn prepare(
    registry: &Registry,
    vmid: Vmid,
    volume: &VolumeId,
    preparation: Preparation,
) -> Result<Option<VolumeId>> {
    let base = match preparation {
        Preparation::Create => return Ok(None),
        Preparation::Delete => return Ok(registry.volumes.free_requested(volume).await.map(|_| None)?),
        Preparation::Rewind(name) => {
            return call(registry, volume, move |zfs, volume| zfs.rewind(volume, &name)).await.map(|()| None);
        }
        Preparation::SetAside(base) => base,
    };
    let kept =
        call(registry, volume, move |zfs, volume| zfs.set_aside(volume, base.as_deref(), now())).await?;
    let message = format!("guest {vmid}: {}", describe_kept(&registry.node, &kept));
    registry.cluster_log(Priority::Warning, message).await;
    Ok(Some(kept))
}

/// The message for the operator about a volume that was set aside.
pub(super) fn describe_kept(node: &str, kept: &impl std::fmt::Display) -> String {
    format!(
        "node '{node}' had writes that the guest lacks, and keeps them in {kept}; once they are not needed, run \
         'pvesm free {kept}' there"
    )
}
