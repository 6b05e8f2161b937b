//! This node's durable state of a synchronous job, in `var/lib/quorate/guestd/replication/VMID/sync/`.
//!
//! | file | holds |
//! |---|---|
//! | `stamp.json` | the [`Stamp`] of this node's copy |
//! | `witness.json` | the [proof](super::witness) that the idle copy is unchanged |
//! | `volumes.json` | the volumes that belong to the job |
//! | `alone.json` | the mark that this copy has writes which the other lacks, even if the config store forgets that |
//! | `bitmaps.json`, `HASH.qcow2` | the generation of the saved bitmaps, and that of each volume |

use std::{collections::BTreeSet, fs, io, path::PathBuf};

use guestd_qemu::{
    replication::{bitmaps, observe::observe},
    vm::Vm,
};
use guestd_volumes::blocking;
use quorate_daemon::{atomic_file, telemetry::chain};
use quorate_formats::guest::VolumeId;
use quorate_types::Vmid;
use replication_core::{LocalCopy, Mismatch, Record, Stamp, VolumeIdentity};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{driver::Driver, failed};
use crate::{
    error::{Error, VolumeError},
    registry::Guests,
    replication::files,
};

const STAMP: &str = "stamp.json";
const VOLUMES: &str = "volumes.json";
const ALONE: &str = "alone.json";
const BITMAPS: &str = "bitmaps.json";

/// The volumes that a job has allocated on this node, or that its guest has run on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owned {
    pub(super) first_generation: u64,
    pub(super) volumes: BTreeSet<String>,
    /// They were last used as the replica, so none is the only copy of its data.
    pub(super) is_replica: bool,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Generation {
    generation: u64,
}

fn directory(guests: &Guests, vmid: Vmid) -> PathBuf {
    guests.root.replication_dir(vmid).join("sync")
}

pub(super) fn parse(id: &str) -> Result<VolumeId, Error> {
    Ok(id.parse::<VolumeId>()?)
}

/// `None` if the file is missing or damaged.
pub(super) async fn read<T: DeserializeOwned>(
    guests: &Guests,
    vmid: Vmid,
    name: &str,
) -> Result<Option<T>, Error> {
    files::read(vmid, directory(guests, vmid).join(name)).await
}

pub(super) async fn write(
    guests: &Guests,
    vmid: Vmid,
    name: &str,
    value: &(impl Serialize + Sync),
) -> Result<(), Error> {
    files::write(directory(guests, vmid).join(name), value).await
}

pub(super) async fn remove(guests: &Guests, vmid: Vmid, name: &str) -> Result<(), Error> {
    let path = directory(guests, vmid).join(name);
    blocking(move || match atomic_file::remove(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(Error::file(&path)),
    })
    .await
}

/// Whether there is any state.
pub(super) fn exists(guests: &Guests, vmid: Vmid) -> bool {
    directory(guests, vmid).exists()
}

/// Removes all state, when the job has ended or has left this node.
pub(super) async fn forget(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    remove(guests, vmid, STAMP).await?;
    let (directory, parent) = (directory(guests, vmid), guests.root.replication_dir(vmid));
    blocking(move || {
        match fs::remove_dir_all(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed.map_err(Error::file(&directory))?,
        }
        // Fails while a scheduled job has files there.
        let _ = fs::remove_dir(parent);
        Ok(())
    })
    .await
}

pub(super) async fn stamp(guests: &Guests, vmid: Vmid) -> Result<Option<Stamp>, Error> {
    read(guests, vmid, STAMP).await
}

pub(super) async fn write_stamp(guests: &Guests, vmid: Vmid, stamp: &Stamp) -> Result<(), Error> {
    write(guests, vmid, STAMP, stamp).await
}

pub(super) async fn remove_stamp(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    remove(guests, vmid, STAMP).await
}

/// The identity of those of these volumes that exist, by their IDs.
pub(super) async fn identity(guests: &Guests, ids: &BTreeSet<String>) -> Result<VolumeIdentity, Error> {
    let mut found = VolumeIdentity::new();
    for id in ids {
        match guests.storages.with_plugin(&parse(id)?, |plugin, volume| plugin.identity(volume)).await {
            Ok(identity) => drop(found.insert(id.clone(), identity)),
            Err(VolumeError::VolumeUnknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(found)
}

/// Why the volumes of a stopped primary are not the copy that the record means. The replica may then be the only good one.
pub(super) async fn mismatch(
    guests: &Guests,
    vmid: Vmid,
    record: &Record,
) -> Result<Option<Mismatch>, Error> {
    let Some(min) = record.min_stamp.filter(|_| !guests.is_running(vmid)) else { return Ok(None) };
    Ok(copy(guests, vmid, record).await?.check(min, record.generation).err())
}

/// This node's copy of the record's volumes.
pub(super) async fn copy(guests: &Guests, vmid: Vmid, record: &Record) -> Result<LocalCopy, Error> {
    let volumes = identity(guests, &record.volumes).await.inspect_err(|error| {
        tracing::warn!(vmid = vmid.get(), error = chain(error), "cannot examine the replicated volumes");
    });
    Ok(LocalCopy { stamp: stamp(guests, vmid).await?, volumes: volumes.ok() })
}

/// Empty if the file is from an earlier job.
pub(super) async fn owned(guests: &Guests, vmid: Vmid, record: &Record) -> Result<Owned, Error> {
    let first_generation = record.first_generation;
    let found =
        read::<Owned>(guests, vmid, VOLUMES).await?.filter(|it| it.first_generation >= first_generation);
    Ok(found.unwrap_or(Owned { first_generation, ..Owned::default() }))
}

/// The volumes of the job with this first generation, if they are a replica without writes of their own.
pub(super) async fn discardable(
    guests: &Guests,
    vmid: Vmid,
    first_generation: u64,
) -> Result<Option<Owned>, Error> {
    let is_alone =
        read::<Generation>(guests, vmid, ALONE).await?.is_some_and(|it| it.generation >= first_generation);
    let found = read::<Owned>(guests, vmid, VOLUMES).await?;
    Ok(found.filter(|it| it.first_generation == first_generation && !is_alone))
}

pub(super) async fn write_owned(guests: &Guests, vmid: Vmid, owned: &Owned) -> Result<(), Error> {
    write(guests, vmid, VOLUMES, owned).await
}

/// Whether this job's guest has written to this copy alone, and no resync has followed.
pub(super) async fn is_alone(guests: &Guests, vmid: Vmid, record: &Record) -> Result<bool, Error> {
    let mark = read::<Generation>(guests, vmid, ALONE).await?;
    Ok(mark.is_some_and(|mark| mark.generation >= record.first_generation))
}

/// Precedes the first write without the replica. A full disk does not keep the VM paused, unless an override of quorum may undo
/// the commit of `stale`.
pub(super) async fn mark_alone(guests: &Guests, driver: &Driver, record: &Record) -> Result<(), Error> {
    let vmid = driver.vmid;
    if is_alone(guests, vmid, record).await.unwrap_or(false) {
        return Ok(());
    }
    let written = write(guests, vmid, ALONE, &Generation { generation: record.generation }).await;
    match written {
        Err(error) if !driver.settings.lock().cluster.is_some_and(|cluster| cluster.is_overridden) => {
            tracing::warn!(
                vmid = vmid.get(),
                error = chain(&error),
                "cannot mark that the VM runs without its replica"
            );
            Ok(())
        }
        written => written,
    }
}

pub(super) async fn clear_alone(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    remove(guests, vmid, ALONE).await
}

/// The generation of the saved bitmaps.
pub(super) async fn saved_bitmap(guests: &Guests, vmid: Vmid) -> Result<Option<u64>, Error> {
    Ok(read::<Generation>(guests, vmid, BITMAPS).await?.map(|saved| saved.generation))
}

/// A bitmap belongs to its volume, whose disk may get another key while the VM is stopped.
fn bitmap_path(guests: &Guests, vm: &Vm, key: &str) -> PathBuf {
    let volume = vm.replication.state().disks.remove(key).unwrap_or_default();
    directory(guests, vm.vmid).join(format!("{}.qcow2", guestd_volumes::digest(volume.as_bytes())))
}

pub(super) async fn save_bitmaps(guests: &Guests, vm: &Vm) -> Result<(), Error> {
    let vmid = vm.vmid;
    let generation =
        observe(vm).await?.vm.bitmaps.ok_or_else(|| failed(vmid, "it has no bitmap"))?.generation;
    remove(guests, vmid, BITMAPS).await?;
    let directory = directory(guests, vmid);
    blocking(move || {
        fs::create_dir_all(&directory)?;
        let paths =
            fs::read_dir(&directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        paths
            .iter()
            .filter(|path| path.extension().is_some_and(|it| it == "qcow2"))
            .try_for_each(fs::remove_file)
    })
    .await
    .map_err(Error::file(self::directory(guests, vmid)))?;
    for key in vm.replication.state().disks.keys() {
        bitmaps::save(vm, key, &bitmap_path(guests, vm, key)).await?;
    }
    write(guests, vmid, BITMAPS, &Generation { generation }).await
}

pub(super) async fn load_bitmaps(guests: &Guests, vm: &Vm, generation: u64) -> Result<(), Error> {
    Ok(bitmaps::load(vm, generation, |key| bitmap_path(guests, vm, key)).await?)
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
        let text = r#"{"format_version":1,"generation":9}"#;
        let mark: Generation = Format::V1.parse(ALONE, text.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&Format::V1.marked(&mark)).unwrap(), text);
    }
}
