//! A VM of the ESXi host, as it would be here.

use quorate_foreign::{DiskContent, Plan, PlannedNic, vmware::vim_cmd::Power};
use quorate_formats::guest::{VmConfig, keys, volume::Format};
use quorate_types::GuestKind;

use super::{Esxi, inventory::Vm, retire::State};
use crate::{
    Error, Result,
    source::{Disk, Guest, Options, Origin},
    ssh::printable,
};

/// Describes the VM with this name or ID.
pub(super) async fn guest(host: &Esxi, name: &str, options: &Options) -> Result<Guest> {
    let vm = host.vm_named(name).await?;
    let file = vm.registration.file.clone();
    let blocked = |cause: String| Error::blocked(format!("{file}: {cause}"));
    if vm.power == Power::Suspended {
        return Err(blocked("the VM is suspended, and its memory cannot be imported; resume it".to_owned()));
    }
    let path = file.clone();
    let foreign = host.blocking(move |host| host.read_vmx(&path, path.as_str())).await?;
    let plan = Plan::of(&foreign).map_err(|error| blocked(error.to_string()))?;
    let state = serde_json::to_value(State::new(&file, &foreign)).map_err(Error::blocked)?;
    let mut guest = Guest {
        vmid: None,
        kind: GuestKind::Vm,
        config: VmConfig::default(),
        disks: Vec::new(),
        notes: power_notes(&vm, host.has_autostart(&vm).await?),
        origin: Origin { is_running: vm.power == Power::On, state },
    };
    guest.notes.extend(plan.warnings.into_iter().map(|warning| warning.message));
    for (key, value) in &plan.settings {
        guest.config.set(key, value);
    }
    // The files come first, so that a check without options finds their obstacles.
    let (storage, mut missing) = (options.storage.as_deref().unwrap_or_default(), Vec::new());
    if storage.is_empty() && !plan.disks.is_empty() {
        missing.push("its disks need a storage here, so add --storage".to_owned());
    }
    for disk in plan.disks {
        add_disk(host, &mut guest, disk.key, disk.content, storage).await?;
    }
    for nic in &plan.nics {
        match nic_value(nic, options) {
            Ok(value) => guest.config.set(&nic.key, &value),
            Err(obstacle) => missing.push(obstacle),
        }
    }
    if missing.is_empty() { Ok(guest) } else { Err(blocked(missing.join("; "))) }
}

fn power_notes(vm: &Vm, has_autostart: bool) -> Vec<String> {
    let is_running = vm.power == Power::On;
    let notes = [
        (is_running, "the VM is down for the whole copy, because ESXi locks the disks of a running VM"),
        (
            is_running && !vm.has_tools,
            "VMware Tools do not run in the VM, so ESXi cannot shut it down; do that in the guest, or use --force-stop",
        ),
        (
            has_autostart,
            "the VM leaves the autostart list of ESXi, even if the pull is undone; set onboot here",
        ),
    ];
    notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned()).collect()
}

async fn add_disk(
    host: &Esxi,
    guest: &mut Guest,
    key: String,
    content: DiskContent,
    storage: &str,
) -> Result<()> {
    let DiskContent::Image { file: location, .. } = content else {
        guest.config.set(&key, &content.new_volume(storage, None));
        return Ok(());
    };
    let descriptor = location.clone();
    let layers = host.blocking(move |host| host.layers(&descriptor)).await?;
    if layers.len() > 1 {
        let count = layers.len();
        guest
            .notes
            .push(format!("{key} is merged from a chain of {count} files; its snapshots stay on the source"));
    }
    // The pull replaces this volume with the copy.
    guest.config.set(&key, &format!("{storage}:0"));
    let bytes = layers.first().map_or(0, |base| base.layer.disk_bytes);
    guest.disks.push(Disk { key, location, bytes, format: Format::Raw, storage: storage.to_owned() });
    Ok(())
}

/// A NIC's line. A network without an entry keeps its name, if a bridge can have that.
fn nic_value(nic: &PlannedNic, options: &Options) -> Result<String, String> {
    if nic.network.is_empty() {
        return Ok(nic.value(None));
    }
    let bridge = options.bridges.get(&nic.network).unwrap_or(&nic.network);
    let value = nic.value(Some(bridge));
    if bridge.contains(',') || keys::check(&nic.key, &value).is_err() {
        let network = printable(&nic.network);
        return Err(format!(
            "the network '{network}' of {} needs a bridge here, so add --bridge '{network}=BRIDGE'",
            nic.key
        ));
    }
    Ok(value)
}
