//! Finds the VMs whose image locks keep no other host out, although their configuration does not show that.
//!
//! A start examines the configured files, because an incoming QEMU locks them only at the switchover. The files that QEMU has open
//! show the rest, such as a hot-plugged disk or the target of a move.

use std::{collections::BTreeMap, fs, path::PathBuf, sync::Arc};

use quorate_formats::guest::{
    VmConfig,
    references::{self, Target},
    runtime::RuntimeFiles,
};
use quorate_open_images::{FileSystem, OpenFiles, is_exiting};
use quorate_types::Vmid;
use rustix::process::Pid;

use super::exemption::Admission;
use crate::{error::Error, registry::Guests};

/// The [`Risks`] of the VM's start, in its run directory.
const FILE: &str = "guard.risks";
/// The last result of [`open_risk`], which applies while QEMU's exit waits for a storage.
const OPEN_RISK_FILE: &str = "guard.open-risk";

/// For each volume or path that is at risk, the cause.
pub(crate) type Risks = BTreeMap<String, String>;

/// Examines the file systems of a VM's writable files. With `image-locking 0`, the administrator has accepted the risk.
pub(crate) async fn examine(guests: &Guests, config: &VmConfig) -> Result<Risks, Error> {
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
        let file_system = place.io_as(move || FileSystem::of(&path).map_err(Error::file(&path))).await?;
        if let Some(risk) = file_system.lock_risk() {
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
        admission.wait_as_vm(examine(guests, &disk).await?.values().next()).await?;
    }
    Ok(admission)
}

/// Examines a VM that got its first guard while running. QEMU's files do not include the TPM state.
pub(super) async fn examine_running(guests: Arc<Guests>, vmid: Vmid) {
    match async { examine(&guests, &guests.load_config(vmid).await?.config).await }.await {
        Ok(risks) if risks.is_empty() => {}
        Ok(risks) => {
            record(&guests, vmid, &risks);
            guests.notify_changed(vmid);
        }
        Err(error) => tracing::warn!(vmid = vmid.get(), %error, "cannot examine the locks of the VM's disks"),
    }
}

/// Keeps the result of [`examine`] for as long as the VM runs.
pub(crate) fn record(guests: &Guests, vmid: Vmid, risks: &Risks) {
    let lines = risks.iter().map(|(disk, cause)| format!("{cause}\t{disk}")).collect::<Vec<_>>();
    if !lines.is_empty()
        && let Err(error) = fs::write(guests.guest_run_dir(vmid).join(FILE), lines.join("\n"))
    {
        tracing::warn!(vmid = vmid.get(), %error, "cannot record which disks have no lock between hosts");
    }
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
    let recorded = fs::read_to_string(guests.guest_run_dir(vmid).join(FILE)).unwrap_or_default();
    let found = recorded.lines().filter_map(|line| line.split_once('\t')).find(|(_, disk)| is_attached(disk));
    found.map(|(cause, _)| cause.to_owned()).or_else(|| open_risk(guests, vmid))
}

/// The risk that the open files show. This touches no storage.
pub(super) fn open_risk(guests: &Guests, vmid: Vmid) -> Option<String> {
    let qemu = guarded_qemu(guests, vmid)?;
    let found = OpenFiles::of(qemu, &guests.guest_run_dir(vmid)).and_then(|files| files.lock_risk(qemu));
    let path = guests.guest_run_dir(vmid).join(OPEN_RISK_FILE);
    let last = fs::read_to_string(&path).ok();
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
