//! Finds the VMs whose image locks keep no other host out, although their configuration does not show that.
//!
//! A start examines the configured files, because an incoming QEMU locks them only at the switchover. The files that QEMU has open
//! show the rest, such as a hot-plugged disk or the target of a move.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use guestd_registry::{Error, Registry};
use quorate_formats::{
    guest::{
        VmConfig,
        references::{self, Target},
        runtime::RuntimeFiles,
    },
    storage::Protection,
};
use quorate_open_images::{FileSystem, OpenFiles, is_exiting};
use quorate_types::{GuestKind, Vmid};
use rustix::process::Pid;
use tokio_util::task::AbortOnDropHandle;

use crate::{Fencing, exemption::RiskReport};

/// The VM's [`Risks`], in its run directory.
const FILE: &str = "guard.risks";
/// The last result of [`open_risk`], which applies while QEMU's exit waits for a storage.
const OPEN_RISK_FILE: &str = "guard.open-risk";
const UNLOCKED: &str = "was opened without a lock, as under 'image-locking 0' (restart or migrate the VM)";
/// Interval between examinations of a VM, until their result is final.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between checks whether a paused VM runs again.
const PAUSED_INTERVAL: Duration = Duration::from_secs(1);

/// For each volume or path that is at risk, the cause.
pub type Risks = BTreeMap<String, String>;

impl Fencing {
    /// Examines the file systems of a VM's writable files. With `image-locking 0`, the administrator has accepted the risk.
    pub async fn examine_locks(&self, config: &VmConfig) -> Result<Risks, Error> {
        examine_with(&self.registry, config, &OpenFiles::default()).await
    }

    /// Waits until a running VM may write to a further disk. Keep the result until QEMU has opened that.
    pub async fn cover_disk(&self, vmid: Vmid, key: &str, value: &str) -> Result<RiskReport<'_>, Error> {
        let (report, mut disk) = (RiskReport::new(self, vmid), VmConfig::default());
        if guarded_qemu(&self.registry, vmid).is_some() {
            disk.set(key, value);
            report.wait(self.examine_locks(&disk).await?.into_values().next()).await?;
        }
        Ok(report)
    }

    /// Keeps the result of [`Self::examine_locks`] for as long as the VM runs, and returns whether it is stored.
    pub fn record_risks(&self, vmid: Vmid, risks: &Risks) -> bool {
        let text: String =
            risks.iter().flat_map(|(disk, cause)| [cause.as_str(), "\t", disk.as_str(), "\n"]).collect();
        let path = self.registry.guest_run_dir(vmid).join(FILE);
        let has_changed = !read_record(&path).is_ok_and(|stored| stored.unwrap_or_default() == text);
        // A reader must never find it empty.
        let staged = path.with_extension("new-risks");
        if has_changed && let Err(error) = fs::write(&staged, text).and_then(|()| fs::rename(&staged, &path))
        {
            tracing::warn!(vmid = vmid.get(), %error, "cannot record which disks have no lock between hosts");
            return false;
        }
        if has_changed {
            self.registry.notify_changed(vmid);
        }
        true
    }
}

/// Also finds the disks that are `open` without a lock: QEMU keeps the locking mode with which it has opened a file.
async fn examine_with(registry: &Registry, config: &VmConfig, open: &OpenFiles) -> Result<Risks, Error> {
    let mut risks = Risks::new();
    for disk in references::active(config).into_iter().filter(|it| it.is_attached() && !it.is_read_only) {
        let (entry, path) = match disk.volume() {
            Some(volume) if volume.is_file() => {
                let entry = registry.storages.storage(volume.storage()).await?.entry.clone();
                if entry.protection(GuestKind::Vm, None) == Protection::Waived {
                    continue;
                }
                (Some(entry), registry.volumes.volume_path(volume).await?)
            }
            None if disk.target == Target::HostPath && !disk.text.starts_with("/dev/") => {
                (None, PathBuf::from(&disk.text))
            }
            _ => continue,
        };
        let place = registry.storages.place_of(&path).await;
        let inspect = move || {
            let found = FileSystem::of(&path).and_then(|it| Ok((it, path.canonicalize()?)));
            found.map_err(Error::file(&path))
        };
        let (file_system, path) = place.io_as(inspect).await?;
        let risk = match entry {
            Some(entry) => entry.protection(GuestKind::Vm, Some(file_system.locks())).risk(),
            None => file_system.lock_risk(),
        };
        if let Some(risk) = risk.or_else(|| open.is_unlocked(&path).then(|| UNLOCKED.into())) {
            risks.insert(disk.text, format!("{} {risk}", disk.key));
        }
    }
    Ok(risks)
}

/// Examines each VM when it gets its first guard, and again when storage.cfg changes, which holds `image-locking`.
#[derive(Default)]
pub(crate) struct Examiner {
    storages_version: Option<u64>,
    examinations: BTreeMap<Vmid, (Pid, AbortOnDropHandle<()>)>,
}

impl Examiner {
    /// `storages_version` is that of storage.cfg, if it was read.
    pub(crate) fn check(&mut self, fencing: &Arc<Fencing>, storages_version: Option<u64>) {
        if storages_version.is_some() && storages_version != self.storages_version {
            *self = Self { storages_version, ..Self::default() };
        }
        let mut earlier = std::mem::take(&mut self.examinations);
        for vmid in fencing.registry.vmids_with_process() {
            let Some(qemu) = guarded_qemu(&fencing.registry, vmid) else { continue };
            let start =
                || (qemu, AbortOnDropHandle::new(tokio::spawn(examine_running(fencing.clone(), vmid, qemu))));
            self.examinations
                .insert(vmid, earlier.remove(&vmid).filter(|it| it.0 == qemu).unwrap_or_else(start));
        }
    }
}

/// Examines a running VM's locks. It retries after an error, and while the VM is paused or has an unlocked disk.
async fn examine_running(fencing: Arc<Fencing>, vmid: Vmid, qemu: Pid) {
    let registry = &fencing.registry;
    let (mut has_result, mut has_warned) = (false, false);
    let directory = registry.guest_run_dir(vmid);
    while guarded_qemu(registry, vmid) == Some(qemu) {
        // A migration and a suspension release the locks.
        let runs = || registry.vm(vmid).is_some_and(|vm| vm.status() == "running" && !vm.qmp.is_held());
        let is_running = runs();
        let examination = async {
            let open = match is_running {
                true => OpenFiles::of(qemu, &directory).map_err(Error::file(&directory))?,
                false => OpenFiles::default(),
            };
            examine_with(registry, &registry.load_config(vmid).await?.config, &open).await
        };
        if is_running || !has_result {
            match examination.await {
                // The record of an exiting QEMU applies until its files are closed.
                Ok(_) if is_exiting(qemu) => return,
                Ok(_) if is_running && !runs() => {}
                Ok(risks) => {
                    let is_stored = (is_running || !risks.is_empty()) && fencing.record_risks(vmid, &risks);
                    if is_running && is_stored && !risks.values().any(|cause| cause.ends_with(UNLOCKED)) {
                        return;
                    }
                    has_result = true;
                }
                // The configuration of an incoming VM is still on another node.
                Err(_) if has_warned || !is_running => {}
                Err(error) => {
                    tracing::warn!(vmid = vmid.get(), %error, "cannot examine the locks of the VM's disks; retrying");
                    has_warned = true;
                }
            }
        }
        tokio::time::sleep(if is_running { RETRY_INTERVAL } else { PAUSED_INTERVAL }).await;
    }
}

/// Why the writes of a VM under HA could arrive after a takeover. `config` is empty while it is on another node.
pub(crate) fn risk(fencing: &Fencing, vmid: Vmid, config: &VmConfig) -> Option<String> {
    let registry = &fencing.registry;
    // Read first, because a start removes its entry after it has registered the VM.
    if let Some(cause) = fencing.starting_risks.lock().get(&vmid) {
        return Some(cause.clone());
    }
    guarded_qemu(registry, vmid)?;
    let is_attached = |disk: &str| {
        config.values().next().is_none()
            || references::active(config).iter().any(|it| it.is_attached() && it.text == disk)
    };
    let recorded = match read_record(&registry.guest_run_dir(vmid).join(FILE)) {
        Ok(recorded) => recorded.unwrap_or_default(),
        Err(cause) => return Some(cause),
    };
    let found = recorded.lines().filter_map(|line| line.split_once('\t')).find(|(_, disk)| is_attached(disk));
    found.map(|(cause, _)| cause.to_owned()).or_else(|| open_risk(registry, vmid))
}

/// The text of a record; `None` if there is none. An unreadable one counts as a risk, whose cause is the error.
fn read_record(path: &Path) -> Result<Option<String>, String> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => {
            Err(format!("the record of its disk locks, {}, cannot be read: {error}", path.display()))
        }
    }
}

/// The risk that the open files show. This touches no storage.
pub(crate) fn open_risk(registry: &Registry, vmid: Vmid) -> Option<String> {
    let qemu = guarded_qemu(registry, vmid)?;
    let found = OpenFiles::of(qemu, &registry.guest_run_dir(vmid)).and_then(|files| files.lock_risk(qemu));
    let path = registry.guest_run_dir(vmid).join(OPEN_RISK_FILE);
    let last = read_record(&path).unwrap_or_else(Some);
    if is_exiting(qemu) {
        return last;
    }
    let risk = found.unwrap_or_else(|error| Some(format!("its open files cannot be listed: {error}")));
    if risk != last
        && let Err(error) =
            risk.as_ref().map_or_else(|| fs::remove_file(&path), |risk| fs::write(&path, risk))
    {
        tracing::warn!(vmid = vmid.get(), %error, "cannot record which disks have no lock between hosts");
    }
    risk
}

fn guarded_qemu(registry: &Registry, vmid: Vmid) -> Option<Pid> {
    let pid = registry.vm(vmid).map(|vm| vm.process.pid()).or_else(|| Some(registry.hung(vmid)?.pid()))?;
    Pid::from_raw(pid.cast_signed())
        .filter(|_| RuntimeFiles(&registry.guest_run_dir(vmid)).guard_epoch().exists())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, fencing};

    #[tokio::test]
    async fn an_unreadable_record_is_a_risk_and_not_an_empty_result() {
        let (_root, fencing) = fencing("hp1", &FakeStore::default());
        let vmid = Vmid::try_from(100).unwrap();
        let path = fencing.registry.guest_run_dir(vmid).join(FILE);
        assert_eq!(read_record(&path), Ok(None));

        fs::create_dir_all(&path).unwrap();
        assert!(read_record(&path).unwrap_err().contains("cannot be read"));
        assert!(!fencing.record_risks(vmid, &Risks::new()));
    }
}
