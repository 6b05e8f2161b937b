//! The proof that nobody has written to this node's copy since its VM or its export ended.
//!
//! A stamp says which copy the volumes are, but a tool such as `fsck` changes them in place. The witness is taken when the
//! last writer has exited, and removed before the next one can write, both under the export lock. Without a witness that still
//! holds, the copies are compared.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use guestd_qemu::vm::Vm;
use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::state_disk::{self, TPM};
use quorate_types::Vmid;
use replication_core::Record;
use serde::{Deserialize, Serialize};

use super::{driver::Driver, local, replica::ExportLock};
use crate::{error::Error, registry::Guests};

const FILE: &str = "witness.json";
/// The positions of the written and the discarded sectors in a device's `stat`. Source: Linux, Documentation/block/stat.rst.
const SECTOR_FIELDS: [usize; 2] = [6, 13];

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Witness {
    /// By the ID of the volume.
    volumes: BTreeMap<String, Reading>,
}

/// What the kernel reports of a file or a device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Reading {
    path: PathBuf,
    /// What `changes` refers to: an inode, or one activation of a device.
    instance: String,
    /// Differs after each write.
    changes: String,
}

/// What is known of the time since the last writer, from the best case to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Unchanged,
    Unknown,
    Written,
}

impl Reading {
    fn of(path: &Path) -> io::Result<Self> {
        let metadata = fs::metadata(path)?;
        let (instance, changes) = if metadata.file_type().is_block_device() {
            let (major, minor) = (rustix::fs::major(metadata.rdev()), rustix::fs::minor(metadata.rdev()));
            let read = |name| fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/{name}"));
            let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
            let sectors = changed_sectors(&read("stat")?, &read("queue/iostats")?);
            let sectors = sectors.ok_or_else(|| io::Error::other("the kernel does not count its writes"))?;
            (format!("{}/{}", boot.trim(), read("diskseq")?.trim()), sectors)
        } else {
            let born =
                metadata.created().ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
            // Unlike the time of modification, no program can set this one.
            let changes = format!("{}.{:09}/{}", metadata.ctime(), metadata.ctime_nsec(), metadata.len());
            (format!("{}-{}", metadata.ino(), born.unwrap_or_default().as_nanos()), changes)
        };
        Ok(Self { path: path.to_owned(), instance, changes })
    }

    /// Like [`Self::of`], after a flush: cached writes would be counted later, and a power failure would revert the time.
    fn settled(path: &Path) -> io::Result<Self> {
        fs::File::open(path)?.sync_all()?;
        Self::of(path)
    }

    fn judge(&self) -> Verdict {
        match Self::of(&self.path) {
            Ok(now) if now == *self => Verdict::Unchanged,
            Ok(now) if now.instance == self.instance => Verdict::Written,
            _ => Verdict::Unknown,
        }
    }
}

/// `None` if the kernel keeps no statistics of the device. Some drivers count although `iostats` is off.
fn changed_sectors(stat: &str, iostats: &str) -> Option<String> {
    let fields: Vec<&str> = stat.split_whitespace().collect();
    let [written, discarded] = SECTOR_FIELDS.map(|index| fields.get(index));
    let is_counting = iostats.trim() != "0" || written.is_some_and(|sectors| *sectors != "0");
    is_counting.then_some(format!("{}/{}", written?, discarded?))
}

/// Whether a QEMU of the guest exists, whose writes are not foreign.
fn has_qemu(guests: &Guests, vmid: Vmid) -> bool {
    guests.vm(vmid).is_some() || guests.hung(vmid).is_some()
}

/// A failure only costs a comparison.
async fn take(guests: &Guests, vmid: Vmid, ids: Vec<String>) {
    let taken = async {
        if local::stamp(guests, vmid).await?.is_none() {
            return Ok(());
        }
        let mut volumes = BTreeMap::new();
        for id in ids {
            let volume = local::parse(&id)?;
            let path = guests.storages.with_plugin(&volume, |plugin, volume| plugin.locate(volume)).await?;
            let storage = guests.storages.storage(volume.storage()).await?;
            volumes.insert(
                id,
                storage.io_as(move || Reading::settled(&path).map_err(Error::file(&path))).await?,
            );
        }
        local::write(guests, vmid, FILE, &Witness { volumes }).await
    };
    if let Err(error) = taken.await {
        tracing::warn!(
            vmid = vmid.get(),
            error = chain(&error),
            "cannot record the state of the replicated volumes"
        );
    }
}

/// Follows the exit of the export of these volumes. The caller holds the export lock.
pub(super) async fn after_export(guests: &Guests, vmid: Vmid, ids: Vec<String>) {
    if !ids.is_empty() && !has_qemu(guests, vmid) {
        take(guests, vmid, ids).await;
    }
}

/// Follows the exit of a replicated VM.
pub(super) async fn after_vm(guests: &Guests, driver: &Driver, vm: &Vm) {
    let export = driver.export(guests).await;
    // After a migration, the other node writes to these volumes.
    if export.is_some() || vm.run_state().incoming.is_some() {
        return;
    }
    let Ok(loaded) = guests.load_vm_config(vm.vmid).await else { return };
    // swtpm outlives QEMU, and may still write. Each start sends its state to the replica.
    let tpm = state_disk::of(&loaded.config, TPM).ok().flatten().map(|(volume, _)| volume.to_string());
    let ids = vm.replication.state().volumes.into_keys().filter(|id| Some(id) != tpm.as_ref());
    take(guests, vm.vmid, ids.collect()).await;
}

/// Precedes the first write of a VM, an export or an operation.
pub(super) async fn remove(guests: &Guests, vmid: Vmid, _export: &ExportLock<'_>) -> Result<(), Error> {
    local::remove(guests, vmid, FILE).await
}

/// The verdict, and the volumes that it covers.
async fn examine(guests: &Guests, vmid: Vmid) -> (Verdict, Vec<String>) {
    let Ok(Some(Witness { volumes })) = local::read(guests, vmid, FILE).await else {
        return (Verdict::Unknown, Vec::new());
    };
    let (mut verdict, ids) = (Verdict::Unchanged, volumes.keys().cloned().collect());
    for (id, reading) in volumes {
        let judged = async {
            let storage = guests.storages.storage(local::parse(&id)?.storage()).await?;
            storage.io_as(move || Ok::<_, Error>(reading.judge())).await
        };
        verdict = verdict.max(judged.await.unwrap_or(Verdict::Unknown));
    }
    (verdict, ids)
}

/// Whether this node's idle copy is provably as its last writer has left it.
pub(super) async fn is_unchanged(guests: &Guests, vmid: Vmid) -> bool {
    examine(guests, vmid).await.0 == Verdict::Unchanged
}

/// Turns a foreign write into the evidence from which the record is corrected: a copy that the guest has run on last is marked
/// as having writes of its own, and a replica loses its stamp.
pub(super) async fn review(
    guests: &Guests,
    driver: &Driver,
    record: &Record,
    export: &ExportLock<'_>,
) -> Result<(), Error> {
    let vmid = driver.vmid;
    if export.is_some() || has_qemu(guests, vmid) || examine(guests, vmid).await.0 != Verdict::Written {
        return Ok(());
    }
    if local::copy(guests, vmid, record).await?.check(record.first_generation, record.generation).is_ok() {
        if record.primary != guests.node && local::owned(guests, vmid, record).await?.is_replica {
            local::remove_stamp(guests, vmid).await?;
        } else {
            local::mark_alone(guests, driver, record).await?;
        }
        let message = format!("another program has changed the copy of its disks on node '{}'", guests.node);
        driver.announce(guests, Priority::Warning, &message);
    }
    remove(guests, vmid, export).await
}

/// Runs `change`, which does the same to both copies, and renews a witness that held before.
pub(super) async fn keep<T>(
    guests: &Guests,
    vmid: Vmid,
    record: &Record,
    change: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let driver = Driver::of(guests, vmid);
    let export = driver.export(guests).await;
    review(guests, &driver, record, &export).await?;
    let (verdict, ids) = examine(guests, vmid).await;
    remove(guests, vmid, &export).await?;
    drop(export);
    let changed = change.await?;
    let export = driver.export(guests).await;
    if verdict == Verdict::Unchanged && export.is_none() {
        after_export(guests, vmid, ids).await;
    }
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::FileExt as _, time::Duration};

    use quorate_state::Format;

    use super::*;

    #[test]
    fn a_write_in_place_is_found_although_the_time_of_modification_is_restored() {
        let directory = tempfile::tempdir().unwrap();
        let (path, other) = (directory.path().join("disk"), directory.path().join("other"));
        fs::write(&path, [1; 512]).unwrap();
        let reading = Reading::settled(&path).unwrap();
        #[expect(clippy::disallowed_methods, reason = "the kernel's clock for files advances in ticks")]
        std::thread::sleep(Duration::from_millis(20));
        fs::read(&path).unwrap();
        assert_eq!(reading.judge(), Verdict::Unchanged);

        let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
        let modified = file.metadata().unwrap().modified().unwrap();
        file.write_all_at(&[2], 7).and_then(|()| file.set_modified(modified)).unwrap();
        assert_eq!(reading.judge(), Verdict::Written);

        fs::rename(&path, &other).unwrap();
        assert_eq!(reading.judge(), Verdict::Unknown);
        fs::write(&path, [1; 512]).unwrap();
        assert_eq!(reading.judge(), Verdict::Unknown);
    }

    #[test]
    fn only_writes_and_discards_change_a_device() {
        let stat = " 1 2 3 4 5 6 700 8 9 10 11 12 13 1400 15 16 17\n";
        assert_eq!(changed_sectors(stat, "1\n").as_deref(), Some("700/1400"));
        assert_eq!(changed_sectors(&"0 ".repeat(17), "0\n"), None);
        assert_eq!(changed_sectors("1 2 3", "1\n"), None);
    }

    #[test]
    fn the_file_is_read_and_written_in_format_1() {
        let text = concat!(
            r#"{"format_version":1,"volumes":{"local:100/vm-100-disk-0.raw":"#,
            r#"{"path":"/var/lib/vz/images/100/vm-100-disk-0.raw","instance":"12-34","changes":"56.000000078/512"}}}"#
        );
        let witness: Witness = Format::V1.parse(FILE, text.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&Format::V1.marked(&witness)).unwrap(), text);
    }
}
