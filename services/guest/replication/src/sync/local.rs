//! This node's durable state of a synchronous job, in `var/lib/quorate/guestd/replication/VMID/sync/`.
//!
//! | file | holds |
//! |---|---|
//! | `stamp.json` | the [`Stamp`] of this node's copy |
//! | `witness.json` | the [proof](super::witness) that the idle copy is unchanged |
//! | `volumes.json` | the volumes that belong to the job |
//! | `alone.json` | the mark that this copy has writes which the other lacks, even if the config store forgets that |
//! | `baselines.json` | the volumes that have left the job, and whose baselines could not be deleted yet |
//! | `bitmaps.json`, `HASH.qcow2` | the generation of the saved bitmaps, and that of each volume |

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use guestd_qemu::{
    replication::{bitmaps, observe::observe},
    vm::Vm,
};
use guestd_registry::{Registry, error::VolumeError};
use guestd_volumes::blocking;
use quorate_types::Vmid;
use replication_core::{LocalCopy, Mismatch, Record, Stamp, VolumeIdentity};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{baseline, driver::Driver};
use crate::{
    Error, Result,
    error::{failed, warn},
    files,
};

const STAMP: &str = "stamp.json";
const VOLUMES: &str = "volumes.json";
const ALONE: &str = "alone.json";
const BITMAPS: &str = "bitmaps.json";
const BASELINES: &str = "baselines.json";

/// The volumes that a job has allocated on this node, or that its guest has run on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owned {
    pub(super) first_generation: u64,
    pub(super) volumes: BTreeSet<String>,
    /// The volumes were last used as the replica, so none of them is the only copy of its data.
    pub(super) is_replica: bool,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Generation {
    generation: u64,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct UnusedBaselines {
    volumes: BTreeSet<String>,
}

fn directory(registry: &Registry, vmid: Vmid) -> PathBuf {
    registry.root.replication_dir(vmid).join("sync")
}

/// Reads one of the files. Returns `None` if it is missing or damaged.
pub(super) async fn read<T: DeserializeOwned>(
    registry: &Registry,
    vmid: Vmid,
    name: &str,
) -> Result<Option<T>> {
    files::read(vmid, directory(registry, vmid).join(name)).await
}

pub(super) async fn write(
    registry: &Registry,
    vmid: Vmid,
    name: &str,
    value: &(impl Serialize + Sync),
) -> Result<()> {
    files::write(directory(registry, vmid).join(name), value).await
}

pub(super) async fn remove(registry: &Registry, vmid: Vmid, name: &str) -> Result<()> {
    files::remove(directory(registry, vmid).join(name)).await
}

/// Whether this node has any state of a synchronous job for the guest.
pub(super) fn exists(registry: &Registry, vmid: Vmid) -> bool {
    directory(registry, vmid).exists()
}

/// Removes the state, when the job has ended or has left this node. Only the list of unused baselines can stay.
pub(super) async fn forget(registry: &Registry, vmid: Vmid) -> Result<()> {
    remove(registry, vmid, STAMP).await?;
    release(registry, vmid, listed(registry, vmid).await).await;
    let (directory, parent) = (directory(registry, vmid), registry.root.replication_dir(vmid));
    blocking(move || {
        let removed = remove_files(&directory, |path| !path.ends_with(BASELINES));
        quorate_daemon::if_found(removed).map_err(Error::file(&directory))?;
        // This fails, as intended, while that list or a scheduled job's files are there.
        let _ = fs::remove_dir(directory).and_then(|()| fs::remove_dir(parent));
        Ok(())
    })
    .await
}

fn remove_files(directory: &Path, is_due: impl Fn(&Path) -> bool) -> io::Result<()> {
    let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.iter().filter(|path| is_due(path)).try_for_each(fs::remove_file)
}

pub(super) async fn stamp(registry: &Registry, vmid: Vmid) -> Result<Option<Stamp>> {
    read(registry, vmid, STAMP).await
}

pub(super) async fn write_stamp(registry: &Registry, vmid: Vmid, stamp: &Stamp) -> Result<()> {
    write(registry, vmid, STAMP, stamp).await
}

pub(super) async fn remove_stamp(registry: &Registry, vmid: Vmid) -> Result<()> {
    remove(registry, vmid, STAMP).await
}

/// The identity of those of these volumes that exist, by their IDs.
pub(super) async fn identity(registry: &Registry, ids: &BTreeSet<String>) -> Result<VolumeIdentity> {
    let mut found = VolumeIdentity::new();
    for id in ids {
        match registry.storages.with_plugin(&id.parse()?, |plugin, volume| plugin.identity(volume)).await {
            Ok(identity) => drop(found.insert(id.clone(), identity)),
            Err(VolumeError::VolumeUnknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(found)
}

/// Why the volumes of a stopped primary are not the copy that the record describes. The replica may then be the only good one.
pub(super) async fn mismatch(registry: &Registry, vmid: Vmid, record: &Record) -> Result<Option<Mismatch>> {
    let Some(min) = record.min_stamp.filter(|_| !registry.is_running(vmid)) else { return Ok(None) };
    Ok(copy(registry, vmid, record).await?.check(min, record.generation).err())
}

/// This node's copy of the record's volumes.
pub(super) async fn copy(registry: &Registry, vmid: Vmid, record: &Record) -> Result<LocalCopy> {
    let volumes = identity(registry, &record.volumes).await.inspect_err(|error| {
        warn(vmid, error, "cannot examine the replicated volumes");
    });
    Ok(LocalCopy { stamp: stamp(registry, vmid).await?, volumes: volumes.ok() })
}

/// The volumes that belong to the record's job on this node. The list of an earlier job counts as empty.
pub(super) async fn owned(registry: &Registry, vmid: Vmid, record: &Record) -> Result<Owned> {
    let first_generation = record.first_generation;
    let found =
        read::<Owned>(registry, vmid, VOLUMES).await?.filter(|it| it.first_generation >= first_generation);
    Ok(found.unwrap_or(Owned { first_generation, ..Owned::default() }))
}

/// The volumes of the job with this first generation, if they are a replica without writes of their own.
pub(super) async fn discardable(
    registry: &Registry,
    vmid: Vmid,
    first_generation: u64,
) -> Result<Option<Owned>> {
    let is_alone =
        read::<Generation>(registry, vmid, ALONE).await?.is_some_and(|it| it.generation >= first_generation);
    let found = read::<Owned>(registry, vmid, VOLUMES).await?;
    Ok(found.filter(|it| it.first_generation == first_generation && !is_alone))
}

/// Those of the [`discardable`] volumes that exist, and only repeat the primary's. `replicated` are the volumes of the record.
pub(super) async fn second_copies(
    registry: &Registry,
    vmid: Vmid,
    owned: &Owned,
    replicated: &BTreeSet<String>,
) -> Result<BTreeSet<String>> {
    let (mut found, stamp) = (identity(registry, &owned.volumes).await?, stamp(registry, vmid).await?);
    // A former primary's list may have a detached disk, and a volume of the same name may have been created since.
    found.retain(|id, identity| match &stamp {
        Some(stamp) => {
            stamp.volumes.get(id) == Some(identity) && (owned.is_replica || replicated.contains(id))
        }
        None => owned.is_replica,
    });
    Ok(found.into_keys().collect())
}

/// The volumes in the list of any job.
async fn listed(registry: &Registry, vmid: Vmid) -> BTreeSet<String> {
    read::<Owned>(registry, vmid, VOLUMES).await.ok().flatten().unwrap_or_default().volumes
}

/// Deletes the baselines of volumes that leave the job, and those that an earlier call has left, as on a storage that was offline.
pub(super) async fn release(registry: &Registry, vmid: Vmid, volumes: BTreeSet<String>) {
    let released = async {
        let before = read::<UnusedBaselines>(registry, vmid, BASELINES).await?.unwrap_or_default();
        let volumes = Box::pin(baseline::remove(registry, vmid, &(&volumes | &before.volumes))).await;
        match (UnusedBaselines { volumes }) {
            left if left == before => Ok(()),
            left if left.volumes.is_empty() => remove(registry, vmid, BASELINES).await,
            left => write(registry, vmid, BASELINES, &left).await,
        }
    };
    if let Err(error) = released.await {
        warn(vmid, &error, "cannot record which baselines are unused");
    }
}

/// Whether [`release`] has to be repeated.
pub(super) fn has_unused_baselines(registry: &Registry, vmid: Vmid) -> bool {
    directory(registry, vmid).join(BASELINES).exists()
}

pub(super) async fn write_owned(registry: &Registry, vmid: Vmid, owned: &Owned) -> Result<()> {
    release(registry, vmid, &listed(registry, vmid).await - &owned.volumes).await;
    write(registry, vmid, VOLUMES, owned).await
}

/// Whether this job's guest has written to this copy alone, and no resync has followed.
pub(super) async fn is_alone(registry: &Registry, vmid: Vmid, record: &Record) -> Result<bool> {
    let mark = read::<Generation>(registry, vmid, ALONE).await?;
    Ok(mark.is_some_and(|mark| mark.generation >= record.first_generation))
}

/// Writes the alone mark, which must precede the first write without the replica. A failure, as on a full disk, does not keep the
/// VM paused, unless a quorum override may undo the commit of `stale`.
pub(super) async fn mark_alone(driver: &Driver, record: &Record) -> Result<()> {
    let is_overridden = driver.settings.lock().cluster.is_some_and(|cluster| cluster.is_overridden);
    mark_alone_on(&driver.registry, driver.vmid, record, is_overridden).await
}

/// Like [`mark_alone`], without the guest's driver.
pub(super) async fn mark_alone_on(
    registry: &Registry,
    vmid: Vmid,
    record: &Record,
    is_overridden: bool,
) -> Result<()> {
    if is_alone(registry, vmid, record).await.unwrap_or(false) {
        return Ok(());
    }
    let written = write(registry, vmid, ALONE, &Generation { generation: record.generation }).await;
    match written {
        Err(error) if !is_overridden => {
            warn(vmid, &error, "cannot mark that the VM runs without its replica");
            Ok(())
        }
        written => written,
    }
}

pub(super) async fn clear_alone(registry: &Registry, vmid: Vmid) -> Result<()> {
    remove(registry, vmid, ALONE).await
}

/// The generation of the saved bitmaps.
pub(super) async fn saved_bitmap(registry: &Registry, vmid: Vmid) -> Result<Option<u64>> {
    Ok(read::<Generation>(registry, vmid, BITMAPS).await?.map(|saved| saved.generation))
}

/// A bitmap belongs to its volume, whose disk may get another key while the VM is stopped.
fn bitmap_path(registry: &Registry, vm: &Vm, key: &str) -> PathBuf {
    let volume = vm.replication.state().disks.remove(key).unwrap_or_default();
    directory(registry, vm.vmid).join(format!("{}.qcow2", guestd_volumes::digest(volume.as_bytes())))
}

pub(super) async fn save_bitmaps(registry: &Registry, vm: &Vm) -> Result<()> {
    let vmid = vm.vmid;
    let generation =
        observe(vm).await?.vm.bitmaps.ok_or_else(|| failed(vmid, "it has no bitmap"))?.generation;
    remove(registry, vmid, BITMAPS).await?;
    let directory = directory(registry, vmid);
    blocking(move || {
        fs::create_dir_all(&directory)?;
        remove_files(&directory, |path| path.extension().is_some_and(|it| it == "qcow2"))
    })
    .await
    .map_err(Error::file(self::directory(registry, vmid)))?;
    for key in vm.replication.state().disks.keys() {
        bitmaps::save(vm, key, &bitmap_path(registry, vm, key)).await?;
    }
    write(registry, vmid, BITMAPS, &Generation { generation }).await
}

pub(super) async fn load_bitmaps(registry: &Registry, vm: &Vm, generation: u64) -> Result<()> {
    Ok(bitmaps::load(vm, generation, |key| bitmap_path(registry, vm, key)).await?)
}

#[cfg(test)]
mod tests {
    use quorate_state::Format;

    use super::*;

    #[test]
    fn the_files_are_read_and_written_in_format_1() {
        let text =
            r#"{"format_version":1,"first_generation":7,"volumes":["lvm:vm-100-disk-0"],"is_replica":true}"#;
        let owned: Owned = Format::V1.parse(VOLUMES, text.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&Format::V1.marked(&owned)).unwrap(), text);
        let text = r#"{"format_version":1,"volumes":["lvm:vm-100-disk-0"]}"#;
        let unused: UnusedBaselines = Format::V1.parse(BASELINES, text.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&Format::V1.marked(&unused)).unwrap(), text);
        let text = r#"{"format_version":1,"generation":9}"#;
        let mark: Generation = Format::V1.parse(ALONE, text.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&Format::V1.marked(&mark)).unwrap(), text);
    }
}
