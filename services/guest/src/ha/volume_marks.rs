//! Reads the takeover marks on shared LVM and RBD, for which a guard has no plugins.
//!
//! While a VM runs, the mark of each such disk is recorded once. If that record exists, the guard thaws the VM only after the marks
//! have been read again in the lease's current epoch. So without guestd or the storage, the VM stays frozen.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind},
    path::Path,
    sync::Arc,
    time::Duration,
};

use guestd_host::guard::{guard_epoch, lasts};
use guestd_qemu::vm::kill_vm;
use quorate_daemon::{atomic_file::AtomicWrite, clock::since_boot, telemetry::chain};
use quorate_formats::guest::{
    VmConfig, VolumeId,
    references::{self, Target},
    runtime::RuntimeFiles,
    state_disk::TPM,
    takeover,
};
use quorate_types::Vmid;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::fence::{FAST_INTERVAL, LEASE_ENDED};
use crate::{
    error::{Error, VolumeError},
    registry::Guests,
};

/// Interval between looks for new and frozen VMs, and between the attempts of a check.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between looks for hot-plugged and moved disks.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// Why a VM for which [`is_unmarkable`] holds is killed instead of suspended.
pub(super) const UNMARKABLE: &str = "disks that are paths of the host cannot show a takeover";

/// The ID of the mark on each volume, if it has one.
type Ids = BTreeMap<VolumeId, Option<u64>>;

/// Whether another node can run a VM on its disks without leaving a mark. The guard does not see the file of a TPM state.
pub(super) fn is_unmarkable(config: &VmConfig) -> bool {
    let mut disks = references::active(config);
    disks.retain(|one| one.is_attached() && !one.is_read_only && one.key != TPM);
    !disks.is_empty() && disks.iter().all(|one| one.target == Target::HostPath && one.is_shared)
}

/// Runs one task for each guarded VM until shutdown, so that a hung storage delays no other VM.
pub(crate) async fn watch_marks(guests: Arc<Guests>, shutdown: CancellationToken) {
    let mut tasks: BTreeMap<Vmid, DropGuard> = BTreeMap::new();
    while shutdown.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
        let mut vmids = guests.vmids_with_process();
        vmids.retain(|vmid| {
            guests.containers.get(*vmid).is_none() && guard_epoch(&guests.guest_run_dir(*vmid)).is_some()
        });
        tasks.retain(|vmid, _| vmids.contains(vmid));
        for vmid in vmids {
            tasks.entry(vmid).or_insert_with(|| {
                let ended = CancellationToken::new();
                tokio::spawn(ended.clone().run_until_cancelled_owned(watch(guests.clone(), vmid)));
                ended.drop_guard()
            });
        }
    }
}

async fn watch(guests: Arc<Guests>, vmid: Vmid) {
    let frozen = RuntimeFiles(&guests.guest_run_dir(vmid)).frozen();
    let (mut next_scan, mut is_reported) = (Duration::ZERO, false);
    loop {
        let mut interval = POLL_INTERVAL;
        if frozen.exists() {
            match check(&guests, vmid).await {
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
        } else if since_boot() >= next_scan {
            if let Err(error) = record(&guests, vmid).await {
                tracing::debug!(vmid = vmid.get(), error = chain(&error), "cannot record the takeover marks");
            }
            (next_scan, is_reported) = (since_boot() + SCAN_INTERVAL, false);
        }
        sleep(interval).await;
    }
}

/// The text of a file; `None` if it does not exist.
fn read(path: &Path) -> Result<Option<String>, Error> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => text.map(Some).map_err(Error::file(path)),
    }
}

/// Records the marks of disks that are new to the running VM. A read that is late can only miss a takeover.
async fn record(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let directory = guests.guest_run_dir(vmid);
    let files = RuntimeFiles(&directory);
    let (pid, path) = (read(&files.pid())?, files.seen_volume_marks());
    let (before, config) = (read(&path)?, guests.load_config(vmid).await?.config);
    let mut seen: Ids = takeover::parse_seen(before.as_deref().unwrap_or_default());
    let mut volumes = guests.volumes.marked_volumes(&config).await?;
    seen.retain(|volume, _| volumes.contains(volume));
    volumes.retain(|volume| !seen.contains_key(volume));
    for volume in volumes {
        // The next scan repeats a read that has failed.
        if let Ok(id) = guests.volumes.takeover_mark(vmid, &volume).await {
            seen.insert(volume, id);
        }
    }
    // An empty record keeps the guard from thawing a VM that `check` is to kill.
    let after = (!seen.is_empty() || is_unmarkable(&config)).then(|| takeover::print_seen(&seen));
    // The VM may have been started again meanwhile.
    if after == before || read(&files.pid())? != pid {
        return Ok(());
    }
    let written: io::Result<()> = match after {
        Some(text) => AtomicWrite::new().no_sync().write(&path, text),
        None => fs::remove_file(&path),
    };
    written.map_err(Error::file(&path))
}

/// Kills a frozen VM that must not resume, or lets its guard thaw it in the current epoch.
async fn check(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let directory = guests.guest_run_dir(vmid);
    let files = RuntimeFiles(&directory);
    let (pid, Some(seen)) = (read(&files.pid())?, read(&files.seen_volume_marks())?) else { return Ok(()) };
    let seen: Ids = takeover::parse_seen(&seen);
    // Before the marks: until the lease has continued, a takeover may still follow.
    let lease = super::local_lease(guests);
    let (epoch, checked) = (lease.epoch.to_string(), files.checked_epoch());
    let may_run = guard_epoch(&directory)
        .is_some_and(|armed| lasts(lease.verdict(vmid.into(), armed, since_boot()), Duration::ZERO));
    let cause = if seen.is_empty() {
        Some(format!("{LEASE_ENDED}, and {UNMARKABLE}"))
    } else if may_run && read(&checked)?.as_ref() != Some(&epoch) {
        find_takeover(guests, vmid, &seen, read(&files.own_mark())?.and_then(|text| takeover::parse(&text)))
            .await?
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
async fn find_takeover(
    guests: &Guests,
    vmid: Vmid,
    seen: &Ids,
    own: Option<u64>,
) -> Result<Option<String>, Error> {
    let config = guests.load_config(vmid).await?.config;
    for volume in guests.volumes.marked_volumes(&config).await? {
        let Some(&first) = seen.get(&volume) else { continue };
        let id = match guests.volumes.takeover_mark(vmid, &volume).await {
            // On LVM, its extents may belong to another guest by now.
            Err(VolumeError::VolumeUnknown(_)) => {
                return Ok(Some(format!("its disk '{volume}' was deleted during its suspension")));
            }
            id => id?,
        };
        if id.is_some() && id != first && id != own {
            return Ok(Some(format!("another node has taken the VM over, as the mark on '{volume}' shows")));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use quorate_formats::ha::LocalLease;

    use super::*;
    use crate::testing::{FakeStore, guests};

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
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let directory = guests.guest_run_dir(vmid);
        let files = RuntimeFiles(&directory);
        fs::create_dir_all(&directory).unwrap();
        fs::write(files.guard_epoch(), "1").unwrap();
        for (seconds, seen, is_ok, is_cleared) in [
            (0, "vm-100-disk-1", true, false),
            (100, "vm-100-disk-0", false, false),
            (100, "vm-100-disk-1", true, true),
        ] {
            let until =
                if seconds == 0 { Duration::ZERO } else { since_boot() + Duration::from_secs(seconds) };
            let lease =
                LocalLease { until, epoch: 2, continued: [(vmid.into(), 1)].into(), ..LocalLease::default() };
            fs::write(guests.root.run_dir().join(LocalLease::FILE), lease.print()).unwrap();
            fs::write(files.seen_volume_marks(), format!("format: 1\n- ceph:{seen}\n")).unwrap();
            assert_eq!(check(&guests, vmid).await.is_ok(), is_ok, "{seconds} {seen}");
            assert_eq!(read(&files.checked_epoch()).unwrap().as_deref(), is_cleared.then_some("2"));
        }
    }
}
