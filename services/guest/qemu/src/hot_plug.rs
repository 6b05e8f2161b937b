//! Changes the devices of a running VM. An error is the reason for a warning.

use guest_core::{
    balloon::Bounds,
    command_line::{
        self, Disk, Host, LaunchContext,
        parts::{self as planned, Addition, Kind, Part},
    },
    live,
};
use guestd_host::Error as HostError;
use guestd_volumes::Volumes;
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{
    Drive, VmConfig,
    drive::{self, Medium},
    keys::KeyError,
    network::{self, Nic},
    settings,
};
use serde_json::json;

use crate::{
    bridges,
    error::Error,
    host,
    parts::{self, execute},
    plan,
    vm::Vm,
};

/// The reason for a warning, which names the key itself and must not say that the VM cannot start.
pub fn text(error: Error) -> String {
    match error {
        Error::HostLacks { reason, .. } | Error::Key(KeyError { reason, .. }) => reason,
        Error::Host(HostError::AboutKey { error, .. }) => chain(&error),
        other => chain(&other),
    }
}

/// The running VM's drives, without their images.
fn context(vm: &Vm, config: &VmConfig) -> Result<LaunchContext, Error> {
    Ok(LaunchContext {
        vmid: vm.vmid,
        directory: vm.directory.clone(),
        host: Host { kvm_flag: host::kvm_flag(), has_vhost: host::has_vhost(), ..Host::default() },
        disks: drive::drives(config)?.into_iter().map(|drive| Disk { drive, image: None }).collect(),
        efi_disk: None,
        efi_disk_is_padded: false,
        nics: network::nics(config)?,
        resumed: vm.hardware().map(|hardware| hardware.running()),
        is_incoming: false,
        replicated: Default::default(),
    })
}

/// The parts of a key of `config`. `is_new`: a NIC does not keep the MTU that its predecessor announced.
pub async fn addition(
    volumes: &Volumes,
    vm: &Vm,
    config: &VmConfig,
    key: &str,
    is_new: bool,
) -> Result<Option<Addition>, Error> {
    let mut context = context(vm, config)?;
    if let Some(disk) = context.disks.iter_mut().find(|disk| disk.drive.slot.to_string() == key) {
        disk.image = plan::image(volumes, vm.vmid, &disk.drive).await?;
    }
    context.nics.retain(|nic| network::number_of(key) == Some(nic.number));
    if let (Some(nic), Some(running)) = (context.nics.first(), &mut context.resumed) {
        if is_new {
            running.host_mtus.remove(&nic.number);
        }
        context.host.bridge_mtus =
            bridges::check(vm.vmid, &context.nics, &settings::implemented(config)).await?;
    }
    let limited = super::withheld::limit_running(config, &mut context.disks, vm);
    Ok(planned::addition(&limited, &context, key)?)
}

/// A configuration with only this key.
pub fn only(config: &VmConfig, key: &str) -> VmConfig {
    let mut alone = VmConfig::default();
    alone.set(key, config.get(key).unwrap_or_default());
    alone
}

const NEEDS_START: &str = "a drive with snapshot=1, or behind a PCI bridge of its own, cannot be hot-plugged";

/// Adds the device of a key, from its [`addition`], or completes an interrupted addition of the same value.
pub async fn plug(vm: &Vm, next: &VmConfig, key: &str, addition: Option<Addition>) -> Result<(), String> {
    let Addition { parts, host_mtu } = addition.ok_or(NEEDS_START)?;
    // Removing a device needs the guest, so everything that may fail comes before the first one.
    let (devices, backends): (Vec<Part>, Vec<Part>) =
        parts.iter().cloned().partition(|part| part.kind == Kind::Device);
    let value = next.get(key).map(str::to_owned);
    let has_begun = vm.run_state().unfinished_changes.get(key) == Some(&value);
    let mut missing = Vec::new();
    for device in &devices {
        if !parts::exists(vm, device).await? {
            missing.push(device.clone());
        } else if !has_begun {
            // After an edit of the file. The guest may be using that device.
            return Err(format!(
                "it has a device {} that its configuration lacks; stop and start it",
                device.id
            ));
        }
    }
    let needs_backends = missing.len() == devices.len();
    if needs_backends {
        parts::remove(vm, &backends).await?;
        parts::add(vm, &backends).await?;
    }
    let record = |value| vm.update_unfinished(|all| all.insert(key.to_owned(), value)).map_err(text);
    let added = async {
        let context = context(vm, &only(next, key)).map_err(text)?;
        for nic in if needs_backends { &context.nics[..] } else { &[] } {
            bridges::attach(vm.vmid, nic, &settings::implemented(next)).await?;
            vm.update_hardware(|hardware| hardware.set_host_mtu(nic.number, host_mtu)).map_err(text)?;
        }
        record(value)?;
        parts::add(vm, &missing).await?;
        for disk in &context.disks {
            set_limits(vm, &disk.drive).await?;
        }
        Ok(())
    };
    let added: Result<(), String> = added.await;
    // The guest may be using a device that was already there. One that is being removed must not be adopted.
    if added.is_err()
        && !missing.is_empty()
        && let Err(reason) = record(None).and(parts::remove(vm, &parts).await)
    {
        tracing::warn!(vmid = vm.vmid.get(), key, reason, "cannot undo a hot plug");
    }
    added
}

/// Removes the device of a key.
pub async fn unplug(vm: &Vm, config: &VmConfig, key: &str) -> Result<(), String> {
    let parts = planned::removal(config, &context(vm, config).map_err(text)?, key).ok_or(NEEDS_START)?;
    parts::remove(vm, &parts).await?;
    match network::number_of(key) {
        Some(number) => vm.update_hardware(|hardware| hardware.set_host_mtu(number, None)).map_err(text),
        None => Ok(()),
    }
}

/// Moves a NIC's tap device, and leaves it down. After a failure, it is back where it was.
pub async fn reconnect(vm: &Vm, old: (&Nic, &VmConfig), new: (&Nic, &VmConfig)) -> Result<(), String> {
    if !live::needs_reconnect(old.0, new.0) {
        return Ok(());
    }
    // The lost carrier makes the guest renew its DHCP lease.
    if (&old.0.bridge, old.0.options.get("tag")) != (&new.0.bridge, new.0.options.get("tag")) {
        set_link(vm, old.0, false).await?;
    }
    let Err(reason) = reattach(vm, new).await else { return Ok(()) };
    let restored = async {
        reattach(vm, old).await?;
        bridges::set_up(vm.vmid, old.0).await?;
        let is_isolated = vm.run_state().isolated_nics.contains(&old.0.number);
        set_link(vm, old.0, !old.0.is_down() && !is_isolated).await
    };
    match restored.await {
        Ok(()) => Err(reason),
        Err(second) => Err(format!("{reason}; the NIC is disconnected: {second}")),
    }
}

async fn reattach(vm: &Vm, (nic, config): (&Nic, &VmConfig)) -> Result<(), String> {
    bridges::detach(vm.vmid, nic).await?;
    bridges::attach(vm.vmid, nic, &settings::implemented(config)).await
}

/// Sets the link state that a NIC shows the guest.
pub async fn set_link(vm: &Vm, nic: &Nic, is_up: bool) -> Result<(), String> {
    execute(vm, "set_link", json!({ "name": format!("net{}", nic.number), "up": is_up })).await.map(drop)
}

/// Applies a drive's I/O limits.
pub async fn set_limits(vm: &Vm, drive: &Drive) -> Result<(), String> {
    if drive.medium == Medium::Empty {
        return Ok(());
    }
    let limits = command_line::throttle(drive).unwrap_or_else(|| command_line::no_throttle(drive));
    execute(vm, "block_set_io_throttle", limits).await.map(drop)
}

/// Applies the bounds of the balloon.
pub async fn set_balloon(vm: &Vm, next: &VmConfig) -> Result<(), String> {
    let bounds = Bounds::of(&settings::implemented(next));
    if bounds.is_none() && next.number("balloon", 1) != 0 {
        execute(vm, "balloon", json!({ "value": command_line::memory_mib(next) << 20 })).await?;
    }
    vm.update_hardware(|hardware| hardware.set_balloon(bounds)).map_err(text)
}

/// Changes a CD. After a failure, the old one is inserted again.
pub async fn change_medium(volumes: &Volumes, vm: &Vm, old: &Drive, new: &Drive) -> Result<(), String> {
    let Err(reason) = load(volumes, vm, new).await else { return Ok(()) };
    match load(volumes, vm, old).await {
        Ok(()) => Err(reason),
        Err(second) => Err(format!("{reason}; the drive is empty: {second}")),
    }
}

/// Ejects a CD, even if the guest has locked the tray, and inserts the drive's medium.
pub async fn load(volumes: &Volumes, vm: &Vm, drive: &Drive) -> Result<(), String> {
    let key = drive.slot.to_string();
    let image = plan::image(volumes, vm.vmid, drive).await.map_err(text)?;
    execute(vm, "eject", json!({ "id": key, "force": true })).await?;
    parts::remove(vm, &planned::nodes(&key)).await?;
    if let Some(image) = image {
        parts::add(vm, &planned::of_image(drive, &image)).await?;
        execute(vm, "blockdev-insert-medium", json!({ "id": key, "node-name": drive.block_node() })).await?;
    }
    execute(vm, "blockdev-close-tray", json!({ "id": key })).await?;
    set_limits(vm, drive).await
}
