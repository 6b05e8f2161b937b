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

use quorate_formats::guest::{
    VmConfig,
    references::{self, Target},
    runtime::RuntimeFiles,
};
use quorate_open_images::{FileSystem, OpenFiles, is_exiting};
use quorate_types::Vmid;
use rustix::process::Pid;
use tokio_util::task::AbortOnDropHandle;

use super::exemption::Admission;
use crate::{error::Error, registry::Guests};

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
pub(crate) type Risks = BTreeMap<String, String>;

/// Examines the file systems of a VM's writable files. With `image-locking 0`, the administrator has accepted the risk.
pub(crate) async fn examine(guests: &Guests, config: &VmConfig) -> Result<Risks, Error> {
    examine_with(guests, config, &OpenFiles::default()).await
}

/// Also finds the disks that are `open` without a lock: QEMU keeps the locking mode with which it has opened a file.
async fn examine_with(guests: &Guests, config: &VmConfig, open: &OpenFiles) -> Result<Risks, Error> {
    let mut risks = Risks::new();
    for disk in references::active(config).into_iter().filter(|it| it.is_attached() && !it.is_read_only) {
        let path = match disk.volume() {
            Some(volume)
                if volume.is_file() && guests.storages.storage(volume.storage()).await?.locks_images =>
            {
                guests.volumes.volume_path(volume).await?
            }
            None if disk.target == Target::HostPath && !disk.text.starts_with("/dev/") => {
                PathBuf::from(&disk.text)
            }
            _ => continue,
        };
        let place = guests.storages.place_of(&path).await;
        let inspect = move || {
            let found = FileSystem::of(&path).and_then(|it| Ok((it, path.canonicalize()?)));
            found.map_err(Error::file(&path))
        };
        let (file_system, path) = place.io_as(inspect).await?;
        if let Some(risk) =
            file_system.lock_risk().or_else(|| open.is_unlocked(&path).then(|| UNLOCKED.into()))
        {
            risks.insert(disk.text, format!("{} {risk}", disk.key));
        }
    }
    Ok(risks)
}

/// Waits until a running VM may write to a further disk. Keep the result until QEMU has opened that.
pub(crate) async fn admit<'a>(
    guests: &'a Guests,
    vmid: Vmid,
    key: &str,
    value: &str,
) -> Result<Admission<'a>, Error> {
    let (admission, mut disk) = (Admission::new(guests, vmid), VmConfig::default());
    if guarded_qemu(guests, vmid).is_some() {
        disk.set(key, value);
        admission.wait(examine(guests, &disk).await?.into_values().next()).await?;
    }
    Ok(admission)
}

/// Examines each VM when it gets its first guard, and again when storage.cfg changes, which holds `image-locking`.
#[derive(Default)]
pub(super) struct Examiner {
    storages_version: Option<u64>,
    examinations: BTreeMap<Vmid, (Pid, AbortOnDropHandle<()>)>,
}

impl Examiner {
    /// `storages_version` is that of storage.cfg, if it was read.
    pub(super) fn check(&mut self, guests: &Arc<Guests>, storages_version: Option<u64>) {
        if storages_version.is_some() && storages_version != self.storages_version {
            *self = Self { storages_version, ..Self::default() };
        }
        let mut earlier = std::mem::take(&mut self.examinations);
        for vmid in guests.vmids_with_process() {
            let Some(qemu) = guarded_qemu(guests, vmid) else { continue };
            let start =
                || (qemu, AbortOnDropHandle::new(tokio::spawn(examine_running(guests.clone(), vmid, qemu))));
            self.examinations
                .insert(vmid, earlier.remove(&vmid).filter(|it| it.0 == qemu).unwrap_or_else(start));
        }
    }
}

/// Retries after an error, and while the VM is paused or has an unlocked disk.
async fn examine_running(guests: Arc<Guests>, vmid: Vmid, qemu: Pid) {
    let (mut has_result, mut has_warned) = (false, false);
    let directory = guests.guest_run_dir(vmid);
    while guarded_qemu(&guests, vmid) == Some(qemu) {
        // A migration and a suspension release the locks.
        let runs = || guests.vm(vmid).is_some_and(|vm| vm.status() == "running" && !vm.qmp.is_held());
        let is_running = runs();
        let examination = async {
            let open = match is_running {
                true => OpenFiles::of(qemu, &directory).map_err(Error::file(&directory))?,
                false => OpenFiles::default(),
            };
            examine_with(&guests, &guests.load_config(vmid).await?.config, &open).await
        };
        if is_running || !has_result {
            match examination.await {
                // The record of an exiting QEMU applies until its files are closed.
                Ok(_) if is_exiting(qemu) => return,
                Ok(_) if is_running && !runs() => {}
                Ok(risks) => {
                    let is_stored = (is_running || !risks.is_empty()) && record(&guests, vmid, &risks);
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

/// Keeps the result of [`examine`] for as long as the VM runs, and returns whether it is stored.
pub(crate) fn record(guests: &Guests, vmid: Vmid, risks: &Risks) -> bool {
    let text: String =
        risks.iter().flat_map(|(disk, cause)| [cause.as_str(), "\t", disk.as_str(), "\n"]).collect();
    let path = guests.guest_run_dir(vmid).join(FILE);
    let has_changed = !read_record(&path).is_ok_and(|stored| stored.unwrap_or_default() == text);
    // A reader must never find it empty.
    let staged = path.with_extension("new-risks");
    if has_changed && let Err(error) = fs::write(&staged, text).and_then(|()| fs::rename(&staged, &path)) {
        tracing::warn!(vmid = vmid.get(), %error, "cannot record which disks have no lock between hosts");
        return false;
    }
    if has_changed {
        guests.notify_changed(vmid);
    }
    true
}

/// Why the writes of a VM under HA could arrive after a takeover. `config` is empty while it is on another node.
pub(crate) fn risk(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Option<String> {
    // Read first, because a start removes its entry after it has registered the VM.
    if let Some(cause) = guests.starting_risks.lock().get(&vmid) {
        return Some(cause.clone());
    }
    guarded_qemu(guests, vmid)?;
    let is_attached = |disk: &str| {
        config.values().next().is_none()
            || references::active(config).iter().any(|it| it.is_attached() && it.text == disk)
    };
    let recorded = match read_record(&guests.guest_run_dir(vmid).join(FILE)) {
        Ok(recorded) => recorded.unwrap_or_default(),
        Err(cause) => return Some(cause),
    };
    let found = recorded.lines().filter_map(|line| line.split_once('\t')).find(|(_, disk)| is_attached(disk));
    found.map(|(cause, _)| cause.to_owned()).or_else(|| open_risk(guests, vmid))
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
pub(super) fn open_risk(guests: &Guests, vmid: Vmid) -> Option<String> {
    let qemu = guarded_qemu(guests, vmid)?;
    let found = OpenFiles::of(qemu, &guests.guest_run_dir(vmid)).and_then(|files| files.lock_risk(qemu));
    let path = guests.guest_run_dir(vmid).join(OPEN_RISK_FILE);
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

fn guarded_qemu(guests: &Guests, vmid: Vmid) -> Option<Pid> {
    let pid = guests.vm(vmid).map(|vm| vm.process.pid()).or_else(|| Some(guests.hung(vmid)?.pid()))?;
    Pid::from_raw(pid.cast_signed())
        .filter(|_| RuntimeFiles(&guests.guest_run_dir(vmid)).guard_epoch().exists())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn an_unreadable_record_is_a_risk_and_not_an_empty_result() {
        let (_root, guests) = guests("hp1", &FakeStore::default());
        let vmid = Vmid::try_from(100).unwrap();
        let path = guests.guest_run_dir(vmid).join(FILE);
        assert_eq!(read_record(&path), Ok(None));

        fs::create_dir_all(&path).unwrap();
        assert!(read_record(&path).unwrap_err().contains("cannot be read"));
        assert!(!record(&guests, vmid, &Risks::new()));
    }
}
