//! Reads the takeover marks on shared LVM and RBD, for which a guard has no plugins.
//!
//! While a VM runs, the mark of each such disk is recorded once. If that record exists, even an empty one, the guard thaws the VM only
//! after the marks have been read again in the lease's current epoch. So without guestd or the storage, the VM stays frozen.
//! The record precedes the first guard and the first such disk, and lasts until the VM exits.

use std::{collections::BTreeMap, fs, path::Path, sync::Arc, time::Duration};

use guestd_host::guard::{guard_epoch, lasts, require_volume_check};
use guestd_qemu::vm::kill_vm;
use guestd_registry::{Error, Registry, error::VolumeError};
use quorate_daemon::{atomic_file::AtomicWrite, clock::since_boot, telemetry::chain, tick};
use quorate_formats::guest::{
    VmConfig, VolumeId,
    references::{self, Reference, Target},
    runtime::RuntimeFiles,
    state_disk::TPM,
    takeover,
};
use quorate_types::Vmid;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    Fencing,
    fence::{FAST_INTERVAL, LEASE_ENDED},
};

/// Interval between scans for new and frozen VMs, and between the attempts of a check.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between scans for hot-plugged and moved disks.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// How long a start waits for the marks.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a VM for which [`is_unmarkable`] holds is killed instead of suspended.
pub(crate) const UNMARKABLE: &str = "disks that are paths of the host cannot show a takeover; to avoid that, add a writable volume on a shared storage";

/// The ID of the mark on each volume, if it has one.
type Ids = BTreeMap<VolumeId, Option<u64>>;

/// Whether a VM has writable disks, and each has `shared=1` and passes `test`. The guard does not see the file of a TPM state.
fn are_all_shared(config: &VmConfig, test: fn(&Reference) -> bool) -> bool {
    let mut disks = references::active(config);
    disks.retain(|one| one.is_attached() && !one.is_read_only && one.key != TPM);
    !disks.is_empty() && disks.iter().all(|one| one.is_shared && test(one))
}

/// Whether all writable disks of a VM are shared paths of the host, on which no takeover leaves a mark.
pub(crate) fn is_unmarkable(config: &VmConfig) -> bool {
    are_all_shared(config, |one| one.target == Target::HostPath)
}

/// Whether other nodes can use a VM's disks whatever storage.cfg says, and none of them is a file with a mark beside it.
fn is_declared_shared(config: &VmConfig) -> bool {
    are_all_shared(config, |one| one.volume().is_none_or(|volume| !volume.is_file()))
}

/// Runs one task for each guarded VM until shutdown, so that a hung storage delays no other VM.
pub(crate) async fn watch_marks(fencing: Arc<Fencing>, shutdown: CancellationToken) {
    let registry = &fencing.registry;
    let mut tasks: BTreeMap<Vmid, DropGuard> = BTreeMap::new();
    while shutdown.run_until_cancelled(tick(POLL_INTERVAL)).await.is_some() {
        let mut vmids = registry.vmids_with_process();
        vmids.retain(|vmid| {
            registry.containers.get(*vmid).is_none()
                && RuntimeFiles(&registry.guest_run_dir(*vmid)).guard_epoch().exists()
        });
        tasks.retain(|vmid, _| vmids.contains(vmid));
        for vmid in vmids {
            tasks.entry(vmid).or_insert_with(|| {
                let ended = CancellationToken::new();
                tokio::spawn(ended.clone().run_until_cancelled_owned(watch(fencing.clone(), vmid)));
                ended.drop_guard()
            });
        }
    }
}

async fn watch(fencing: Arc<Fencing>, vmid: Vmid) {
    let directory = fencing.registry.guest_run_dir(vmid);
    let files = RuntimeFiles(&directory);
    let (mut next_scan, mut is_reported) = (Duration::ZERO, false);
    loop {
        let (mut interval, is_frozen) = (POLL_INTERVAL, files.frozen().exists());
        let is_final = is_frozen && files.seen_volume_marks().exists();
        if !is_final && since_boot() >= next_scan {
            match record(&fencing.registry, vmid).await {
                Ok(()) => next_scan = since_boot() + SCAN_INTERVAL,
                // A VM that migrates in has no configuration here yet.
                Err(error) => tracing::debug!(
                    vmid = vmid.get(),
                    error = chain(&error),
                    "cannot record the takeover marks"
                ),
            }
        }
        if is_frozen {
            match check(&fencing, vmid).await {
                Ok(()) => interval = FAST_INTERVAL,
                Err(error) if !is_reported => {
                    is_reported = true;
                    tracing::warn!(
                        vmid = vmid.get(),
                        error = chain(&error),
                        "fencing: the VM stays suspended until its takeover marks can be read"
                    );
                }
                Err(_) => {}
            }
        } else {
            is_reported = false;
        }
        tick(interval).await;
    }
}

/// The text of a file; `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>, Error> {
    quorate_daemon::if_found(fs::read_to_string(path)).map_err(Error::file(path))
}

impl Fencing {
    /// Records the marks of a VM that has not run here yet, so that an earlier takeover does not pass for a new one, and its guard
    /// waits for [`check`] even if guestd exits now. [`watch`] repeats a read that fails or is slow.
    pub async fn record_first_marks(&self, vmid: Vmid, config: &VmConfig) {
        let _ = tokio::time::timeout(FIRST_READ_TIMEOUT, record_for(&self.registry, vmid, config)).await;
    }
}

/// Creates the record before a running VM gets its first guard, unless it is known to need none. This waits for no storage.
pub(crate) async fn prepare_guard(registry: &Registry, vmid: Vmid) -> Result<(), Error> {
    let is_needed = async {
        let config = registry.load_config(vmid).await?.config;
        Ok::<_, Error>(
            is_declared_shared(&config) || !registry.volumes.marked_volumes(&config).await?.is_empty(),
        )
    };
    if !matches!(tokio::time::timeout(POLL_INTERVAL, is_needed).await, Ok(Ok(false))) {
        require_volume_check(&registry.guest_run_dir(vmid))?;
    }
    Ok(())
}

/// Records the marks of disks that are new to the running VM.
async fn record(registry: &Registry, vmid: Vmid) -> Result<(), Error> {
    record_for(registry, vmid, &registry.load_config(vmid).await?.config).await
}

async fn record_for(registry: &Registry, vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
    let directory = registry.guest_run_dir(vmid);
    let files = RuntimeFiles(&directory);
    let (pid, before) = (read(&files.pid())?, read(&files.seen_volume_marks())?);
    let mut seen: Ids = takeover::parse_seen(before.as_deref().unwrap_or_default());
    let mut volumes = registry.volumes.marked_volumes(config).await?;
    // An existing record may be for a disk that QEMU has opened and the configuration does not list yet.
    if before.is_none() && volumes.is_empty() && !is_declared_shared(config) {
        return Ok(());
    }
    seen.retain(|volume, _| volumes.contains(volume));
    volumes.retain(|volume| !seen.contains_key(volume));
    // The record is saved before the marks are read, so that the guard waits for `check` even if they hang.
    save(&files, pid.as_deref(), &seen)?;
    for volume in volumes {
        // The next scan repeats a read that has failed. One that ends during a suspension may show the mark of a takeover.
        if !files.frozen().exists()
            && let Ok(id) = registry.volumes.takeover_mark(vmid, &volume).await
            && !files.frozen().exists()
        {
            seen.insert(volume, id);
            save(&files, pid.as_deref(), &seen)?;
        }
    }
    Ok(())
}

/// Writes the record, unless the VM has been started again since it had this PID.
fn save(files: &RuntimeFiles<'_>, pid: Option<&str>, seen: &Ids) -> Result<(), Error> {
    let (path, text) = (files.seen_volume_marks(), takeover::print_seen(seen));
    if read(&path)?.as_ref() == Some(&text) || read(&files.pid())?.as_deref() != pid {
        return Ok(());
    }
    AtomicWrite::new().no_sync().write(&path, text).map_err(Error::file(&path))
}

/// Kills a frozen VM that must not resume, or lets its guard thaw it in the current epoch.
async fn check(fencing: &Fencing, vmid: Vmid) -> Result<(), Error> {
    let registry = &fencing.registry;
    let directory = registry.guest_run_dir(vmid);
    let files = RuntimeFiles(&directory);
    let (pid, Some(seen)) = (read(&files.pid())?, read(&files.seen_volume_marks())?) else { return Ok(()) };
    let seen: Ids = takeover::parse_seen(&seen);
    // The lease is read before the marks, because a takeover may still follow until the lease has continued.
    let lease = fencing.local_lease();
    let (epoch, checked) = (lease.epoch.to_string(), files.checked_epoch());
    let may_run = guard_epoch(&directory)
        .is_some_and(|armed| lasts(lease.verdict(vmid.into(), armed, since_boot()), Duration::ZERO));
    let cause = if seen.is_empty() && is_unmarkable(&registry.load_config(vmid).await?.config) {
        Some(format!("{LEASE_ENDED}, and {UNMARKABLE}"))
    } else if may_run && read(&checked)?.as_ref() != Some(&epoch) {
        let own = read(&files.own_mark())?.and_then(|text| takeover::parse(&text));
        find_takeover(registry, vmid, &seen, own).await?
    } else {
        return Ok(());
    };
    // The VM may have been started again meanwhile.
    if read(&files.pid())? != pid {
        return Ok(());
    }
    match cause {
        Some(cause) => kill_vm(&directory, &cause),
        None => fs::write(&checked, epoch).map_err(Error::file(&checked))?,
    }
    Ok(())
}

/// The cause for which a VM must be killed, if one of its disks shows a takeover. `own` is the ID of its own start.
///
/// One of the disks must be able to show it even if all nodes are present, because a merge may have discarded its record.
async fn find_takeover(
    registry: &Registry,
    vmid: Vmid,
    seen: &Ids,
    own: Option<u64>,
) -> Result<Option<String>, Error> {
    let config = registry.load_config(vmid).await?.config;
    let volumes = registry.volumes.marked_volumes(&config).await?;
    if volumes.is_empty() && is_declared_shared(&config) {
        return Ok(Some(
            "its disks cannot show a takeover; to avoid that, set 'shared 1' on their storage".to_owned(),
        ));
    }
    for volume in volumes {
        let first = seen.get(&volume).copied();
        let id = match registry.volumes.takeover_mark(vmid, &volume).await {
            Err(VolumeError::VolumeUnknown(_)) => {
                // A move or an unplug may have been committed during the read.
                let config = registry.load_config(vmid).await?.config;
                if !registry.volumes.marked_volumes(&config).await?.contains(&volume) {
                    continue;
                }
                // On LVM, its extents may belong to another guest by now.
                return Ok(Some(format!("its disk '{volume}' was deleted during its suspension")));
            }
            id => id?,
        };
        if id.is_some() && Some(id) != first && id != own {
            let verb = if first.is_some() { "has" } else { "may have" };
            return Ok(Some(format!(
                "another node {verb} taken the VM over, as the mark on '{volume}' shows"
            )));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use quorate_formats::ha::LocalLease;

    use super::*;
    use crate::testing::{FakeStore, fencing};

    #[test]
    fn a_vm_is_unmarkable_only_if_all_its_writable_disks_are_shared_paths() {
        for (disks, expected) in [
            ("scsi0: /dev/sdb,shared=1\n", true),
            ("scsi0: /nas/a.raw,shared=1\ntpmstate0: nas:100/vm-100-disk-0.raw\n", true),
            ("scsi0: /dev/sdb,shared=1\nscsi1: san:vm-100-disk-0,ro=1\n", true),
            ("scsi0: /dev/sdb,shared=1\nefidisk0: san:vm-100-disk-0\n", false),
            ("scsi0: /dev/sdb\n", false),
            ("ide2: nas:iso/a.iso,media=cdrom\n", false),
        ] {
            assert_eq!(is_unmarkable(&VmConfig::parse(disks.as_bytes()).unwrap()), expected, "{disks}");
        }
    }

    #[tokio::test]
    async fn a_vm_is_cleared_only_with_a_lease_and_not_while_its_storage_fails() {
        let configd = FakeStore::default();
        // Without `monhost` or ceph.conf, the storage is unusable.
        configd.put("storage.cfg", "rbd: ceph\n\tpool rbd\n");
        configd.put("nodes/hp1/qemu-server/100.conf", "scsi0: ceph:vm-100-disk-0\n");
        let (_root, fencing) = fencing("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let directory = fencing.registry.guest_run_dir(vmid);
        let files = RuntimeFiles(&directory);
        fs::create_dir_all(&directory).unwrap();
        fs::write(files.guard_epoch(), "1").unwrap();
        fencing.record_first_marks(vmid, &fencing.registry.load_config(vmid).await.unwrap().config).await;
        assert!(files.seen_volume_marks().exists());
        for (seconds, seen, is_ok, is_cleared) in [
            (0, "vm-100-disk-1", true, false),
            (100, "vm-100-disk-0", false, false),
            (100, "vm-100-disk-1", false, false),
            (100, "vm-100-disk-0", true, true),
        ] {
            if is_cleared {
                configd.put("nodes/hp1/qemu-server/100.conf", "unused0: ceph:vm-100-disk-0\n");
            }
            let until =
                if seconds == 0 { Duration::ZERO } else { since_boot() + Duration::from_secs(seconds) };
            let lease =
                LocalLease { until, epoch: 2, continued: [(vmid.into(), 1)].into(), ..LocalLease::default() };
            fs::write(fencing.registry.root.run_dir().join(LocalLease::FILE), lease.print()).unwrap();
            fs::write(files.seen_volume_marks(), format!("format: 1\n- ceph:{seen}\n")).unwrap();
            assert_eq!(check(&fencing, vmid).await.is_ok(), is_ok, "{seconds} {seen}");
            assert_eq!(read(&files.checked_epoch()).unwrap().as_deref(), is_cleared.then_some("2"));
        }
    }

    #[tokio::test]
    async fn the_record_covers_disks_that_the_configuration_does_not_show() {
        let configd = FakeStore::default();
        let (_root, fencing) = fencing("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let directory = fencing.registry.guest_run_dir(vmid);
        let path = RuntimeFiles(&directory).seen_volume_marks();
        fs::create_dir_all(&directory).unwrap();
        prepare_guard(&fencing.registry, vmid).await.unwrap();
        assert!(path.exists(), "the configuration cannot be read");

        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
        record(&fencing.registry, vmid).await.unwrap();
        require_volume_check(&directory).unwrap();
        assert_eq!(fs::read_to_string(path).unwrap(), "format: 1\n", "it is neither deleted nor truncated");
    }

    #[tokio::test]
    async fn neither_an_unreadable_mark_nor_a_shared_disk_without_marks_clears_a_vm() {
        let configd = FakeStore::default();
        configd.put(
            "storage.cfg",
            "rbd: ceph\n\tpool rbd\n\nrbd: away\n\tpool rbd\n\tnodes hp2\n\nlvm: own\n\tvgname a\n",
        );
        let (_root, fencing) = fencing("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let directory = fencing.registry.guest_run_dir(vmid);
        fs::create_dir_all(&directory).unwrap();
        let seen = Ids::from([("away:vm-100-disk-0".parse().unwrap(), None)]);
        // Whether the VM is killed; `None` if it stays frozen.
        for (disk, is_recorded, is_killed) in [
            ("ceph:vm-100-disk-0", true, None),
            ("away:vm-100-disk-0", true, None),
            ("own:vm-100-disk-0,shared=1", true, Some(true)),
            ("own:vm-100-disk-0", false, Some(false)),
        ] {
            configd.put("nodes/hp1/qemu-server/100.conf", format!("scsi0: {disk}\n"));
            let path = RuntimeFiles(&directory).seen_volume_marks();
            prepare_guard(&fencing.registry, vmid).await.unwrap();
            assert_eq!(fs::remove_file(&path).is_ok(), is_recorded, "{disk}");
            record(&fencing.registry, vmid).await.unwrap();
            assert_eq!(fs::remove_file(&path).is_ok(), is_recorded, "{disk}");
            let found = find_takeover(&fencing.registry, vmid, &seen, None).await;
            assert_eq!(found.ok().map(|cause| cause.is_some()), is_killed, "{disk}");
        }
    }
}
