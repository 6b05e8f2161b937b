//! Applies pending changes to a running VM. [`guest_core::live`] decides which, and how.
//!
//! A change is stored as pending first, and becomes current once QEMU has it. Whatever fails in between, the next start applies it.

use std::{collections::BTreeSet, sync::Arc};

use guest_core::{
    balloon::Bounds,
    command_line::{
        self, Disk, Host, LaunchContext,
        parts::{self as planned, Addition, Kind, Part},
    },
    live::{self, Change},
};
use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{
    Drive, VmConfig, cloud_init,
    drive::{self, Medium},
    keys::KeyError,
    network::{self, Nic},
    references, settings,
};
use quorate_types::{GuestKind, Vmid};
use serde_json::json;

use super::{
    bridges, cgroup,
    parts::{self, execute},
    plan,
    vm::Vm,
};
use crate::{config_change::ConfigUpdate, error::Error, firewall, guests::Guests, host};

/// A VM whose hardware can change. That of release 0.1.0 cannot: its devices have no fixed addresses.
fn changeable(guests: &Guests, vmid: Vmid) -> Option<Arc<Vm>> {
    guests.vm(vmid).filter(|vm| vm.hardware().is_some() && vm.run_state().incoming.is_none())
}

/// Fails if this node cannot provide a change, before the VM has lost the device or the medium that it replaces.
async fn check(guests: &Guests, vm: &Vm, change: &Change, next: &VmConfig, key: &str) -> Result<(), Error> {
    match change {
        Change::Replug => drop(addition(guests, vm, next, key, true).await?),
        Change::Connection { .. } => drop(addition(guests, vm, next, key, false).await?),
        Change::Medium { new, .. } => drop(plan::image(guests, vm.vmid, new).await?),
        Change::Balloon => command_line::check_balloon(next)?,
        _ => {}
    }
    Ok(())
}

/// Applies the pending changes of `keys`, and updates the response. The caller holds the guest lock.
pub(crate) async fn apply(
    guests: &Guests,
    vmid: Vmid,
    keys: &BTreeSet<&str>,
    update: &mut ConfigUpdate,
) -> Result<(), Error> {
    let has_work = keys
        .iter()
        .any(|key| network::number_of(key).is_some() || update.pending.iter().any(|one| one == key));
    let Some(vm) = changeable(guests, vmid).filter(|_| has_work) else { return Ok(()) };
    // A backup or a migration works with the VM's present devices, even if the caller skips its lock.
    if guests.load_latest_vm_config(vmid).await?.config.lock().is_some() {
        return Ok(());
    }
    for key in keys {
        if let Err(reason) = apply_one(guests, &vm, key).await {
            update.warnings.push(format!("{key}: the running VM has not taken the change: {reason}"));
        }
    }
    let loaded = guests.load_latest_vm_config(vmid).await?;
    update.pending = loaded.config.pending_keys();
    update.digest = crate::config_change::digest(&loaded.text);
    Ok(())
}

/// Completes the removals that the guest had not responded to in time. Called when QEMU has deleted a device.
pub(super) async fn finish_removals(guests: Arc<Guests>, vm: Arc<Vm>) {
    let _guest_lock = guests.lock_guest(vm.vmid).await;
    let keys = vm.take_late_removals();
    if keys.is_empty() || vm.cleaned_up.is_cancelled() {
        return;
    }
    let mut update = ConfigUpdate { pending: keys.iter().cloned().collect(), ..ConfigUpdate::default() };
    let keys: BTreeSet<&str> = keys.iter().map(String::as_str).collect();
    if let Err(error) = apply(&guests, vm.vmid, &keys, &mut update).await {
        update.warnings.push(chain(&error));
    }
    for warning in update.warnings {
        guests.cluster_log(Priority::Warning, format!("guest {}: {warning}", vm.vmid)).await;
    }
}

/// The reason for a warning, which names the key itself and must not say that the VM cannot start.
fn text(error: Error) -> String {
    match error {
        Error::HostLacks { reason, .. } | Error::Key(KeyError { reason, .. }) => reason,
        Error::AboutKey { error, .. } => chain(&*error),
        other => chain(&other),
    }
}

async fn apply_one(guests: &Guests, vm: &Vm, key: &str) -> Result<(), String> {
    let config = guests.load_latest_vm_config(vm.vmid).await.map_err(text)?.config;
    let next = applied(&config, key);
    let change = live::change_of(&config, key);
    if let Some(change) = &change {
        check(guests, vm, change, &next, key).await.map_err(text)?;
    }
    match change {
        // Setting an unchanged NIC again retries its firewall.
        None if network::number_of(key).is_some() && config.pending_keys().iter().all(|one| one != key) => {
            return activate(guests, vm, &config, key).await;
        }
        None => return Ok(()),
        Some(Change::Store) => {}
        Some(Change::Cgroup) => cgroup::apply(guests, vm, &settings::implemented(&next))?,
        Some(Change::Balloon) => set_balloon(vm, &next).await?,
        Some(Change::Limits(drive)) => set_limits(vm, &drive).await?,
        Some(Change::Medium { old, new }) => change_medium(guests, vm, &old, &new).await?,
        Some(Change::Connection { old, new }) => reconnect(vm, (&old, &config), (&new, &next)).await?,
        Some(Change::Unplug) => unplug(vm, &config, key).await?,
        Some(Change::Plug) => plug(guests, vm, &next, key).await?,
        Some(Change::Replug) => {
            unplug(vm, &config, key).await?;
            commit(guests, vm, |config| {
                let value = config.pending().get(key).unwrap_or_default().to_owned();
                config.remove(key);
                config.set_pending(key, &value);
            })
            .await?;
            plug(guests, vm, &next, key).await?;
        }
    }
    commit(guests, vm, |config| *config = applied(config, key)).await?;
    activate(guests, vm, &next, key).await
}

/// A configuration with the pending change of one key in effect.
fn applied(config: &VmConfig, key: &str) -> VmConfig {
    let mut next = config.clone();
    match config.pending().get(key) {
        Some(value) => next.set(key, value),
        None if config.pending_keys().iter().any(|one| one == key) => drop(next.remove(key)),
        None => {}
    }
    references::keep_as_unused(&mut next, &references::active(config));
    references::drop_stale_unused(&mut next);
    next
}

async fn commit(guests: &Guests, vm: &Vm, change: impl FnOnce(&mut VmConfig)) -> Result<(), String> {
    let mut loaded = guests.load_latest_vm_config(vm.vmid).await.map_err(text)?;
    let before = loaded.config.clone();
    change(&mut loaded.config);
    cloud_init::pending::record(&before, &mut loaded.config);
    let content = loaded.config.to_string();
    guests.save_config(vm.vmid, &loaded, content).await.map_err(text)
}

/// The running VM's drives, without their images.
fn context(vm: &Vm, config: &VmConfig) -> Result<LaunchContext, Error> {
    Ok(LaunchContext {
        vmid: vm.vmid,
        directory: vm.directory.clone(),
        host: Host { kvm_flag: host::kvm_flag(), has_vhost: host::has_vhost(), ..Host::default() },
        disks: drive::drives(config)?.into_iter().map(|drive| Disk { drive, image: None }).collect(),
        efi_disk: None,
        nics: network::nics(config)?,
        resumed: vm.hardware().map(|hardware| hardware.running()),
        is_incoming: false,
    })
}

/// The parts of a key of `config`. `is_new`: a NIC does not keep the MTU that its predecessor announced.
async fn addition(
    guests: &Guests,
    vm: &Vm,
    config: &VmConfig,
    key: &str,
    is_new: bool,
) -> Result<Option<Addition>, Error> {
    let mut context = context(vm, config)?;
    if let Some(disk) = context.disks.iter_mut().find(|disk| disk.drive.slot.to_string() == key) {
        if let Some(volume) = disk.drive.volume().filter(|_| !disk.drive.is_read_only) {
            guests.check_writable(vm.vmid, volume).await?;
        }
        disk.image = plan::image(guests, vm.vmid, &disk.drive).await?;
    }
    context.nics.retain(|nic| network::number_of(key) == Some(nic.number));
    if let (Some(nic), Some(running)) = (context.nics.first(), &mut context.resumed) {
        if is_new {
            running.host_mtus.remove(&nic.number);
        }
        context.host.bridge_mtus =
            bridges::check(vm.vmid, &context.nics, &settings::implemented(config)).await?;
        if nic.bridge.is_none() {
            firewall::check(guests, GuestKind::Vm, vm.vmid, &only(config, key)).await?;
        }
    }
    Ok(planned::addition(&super::iothreads::limit(config).await, &context, key)?)
}

fn only(config: &VmConfig, key: &str) -> VmConfig {
    let mut alone = VmConfig::default();
    alone.set(key, config.get(key).unwrap_or_default());
    alone
}

const NEEDS_START: &str = "a drive with snapshot=1, or behind a PCI bridge of its own, cannot be hot-plugged";

async fn plug(guests: &Guests, vm: &Vm, next: &VmConfig, key: &str) -> Result<(), String> {
    let Addition { parts, host_mtu } =
        addition(guests, vm, next, key, true).await.map_err(text)?.ok_or(NEEDS_START)?;
    // Removing a device needs the guest, so everything that may fail comes before the first one.
    let (devices, backends): (Vec<Part>, Vec<Part>) =
        parts.iter().cloned().partition(|part| part.kind == Kind::Device);
    // After an edit of the file, or a crash of guestd. The guest may be using that device.
    for device in &devices {
        if parts::exists(vm, device).await? {
            return Err(format!(
                "it has a device {} that its configuration lacks; stop and start it",
                device.id
            ));
        }
    }
    parts::remove(vm, &backends).await?;
    parts::add(vm, &backends).await?;
    let added = async {
        let context = context(vm, &only(next, key)).map_err(text)?;
        for nic in &context.nics {
            bridges::attach(vm.vmid, nic, &settings::implemented(next)).await?;
            vm.update_hardware(|hardware| hardware.set_host_mtu(nic.number, host_mtu)).map_err(text)?;
        }
        parts::add(vm, &devices).await?;
        for disk in &context.disks {
            set_limits(vm, &disk.drive).await?;
        }
        Ok(())
    };
    let added: Result<(), String> = added.await;
    if added.is_err()
        && let Err(reason) = parts::remove(vm, &parts).await
    {
        tracing::warn!(vmid = vm.vmid.get(), key, reason, "cannot undo a hot plug");
    }
    added
}

async fn unplug(vm: &Vm, config: &VmConfig, key: &str) -> Result<(), String> {
    let parts = planned::removal(config, &context(vm, config).map_err(text)?, key).ok_or(NEEDS_START)?;
    parts::remove(vm, &parts).await.inspect_err(|_| vm.add_late_removal(key))?;
    match network::number_of(key) {
        Some(number) => vm.update_hardware(|hardware| hardware.set_host_mtu(number, None)).map_err(text),
        None => Ok(()),
    }
}

/// Moves a NIC's tap device, and leaves it down. After a failure, it is back where it was.
async fn reconnect(vm: &Vm, old: (&Nic, &VmConfig), new: (&Nic, &VmConfig)) -> Result<(), String> {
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

/// Lets a NIC pass traffic. filterd compiles the rules from the current configuration, so this follows the commit.
async fn activate(guests: &Guests, vm: &Vm, config: &VmConfig, key: &str) -> Result<(), String> {
    let (Some(number), Some(value)) = (network::number_of(key), config.get(key)) else { return Ok(()) };
    let nic = Nic::parse(number, value).map_err(|error| error.to_string())?;
    if let Err(error) = firewall::check(guests, GuestKind::Vm, vm.vmid, &only(config, key)).await {
        let reason = match error {
            Error::FirewallNotInstalled { reason, .. } => reason,
            other => text(other),
        };
        return Err(format!("it is not connected until it is set again with a working firewall: {reason}"));
    }
    vm.clear_isolation(number).map_err(text)?;
    bridges::set_up(vm.vmid, &nic).await?;
    set_link(vm, &nic, !nic.is_down()).await
}

async fn set_link(vm: &Vm, nic: &Nic, is_up: bool) -> Result<(), String> {
    execute(vm, "set_link", json!({ "name": format!("net{}", nic.number), "up": is_up })).await.map(drop)
}

async fn set_limits(vm: &Vm, drive: &Drive) -> Result<(), String> {
    if drive.medium == Medium::Empty {
        return Ok(());
    }
    let limits = command_line::throttle(drive).unwrap_or_else(|| command_line::no_throttle(drive));
    execute(vm, "block_set_io_throttle", limits).await.map(drop)
}

async fn set_balloon(vm: &Vm, next: &VmConfig) -> Result<(), String> {
    let bounds = Bounds::of(&settings::implemented(next));
    if bounds.is_none() && next.number("balloon", 1) != 0 {
        execute(vm, "balloon", json!({ "value": command_line::memory_mib(next) << 20 })).await?;
    }
    vm.update_hardware(|hardware| hardware.set_balloon(bounds)).map_err(text)
}

async fn change_medium(guests: &Guests, vm: &Vm, old: &Drive, new: &Drive) -> Result<(), String> {
    let Err(reason) = load(guests, vm, new).await else { return Ok(()) };
    match load(guests, vm, old).await {
        Ok(()) => Err(reason),
        Err(second) => Err(format!("{reason}; the drive is empty: {second}")),
    }
}

/// Ejects a CD, even if the guest has locked the tray, and inserts the drive's medium.
pub(crate) async fn load(guests: &Guests, vm: &Vm, drive: &Drive) -> Result<(), String> {
    let key = drive.slot.to_string();
    let image = plan::image(guests, vm.vmid, drive).await.map_err(text)?;
    execute(vm, "eject", json!({ "id": key, "force": true })).await?;
    parts::remove(vm, &planned::nodes(&key)).await?;
    if let Some(image) = image {
        parts::add(vm, &planned::of_image(drive, &image)).await?;
        execute(vm, "blockdev-insert-medium", json!({ "id": key, "node-name": drive.block_node() })).await?;
    }
    execute(vm, "blockdev-close-tray", json!({ "id": key })).await?;
    set_limits(vm, drive).await
}
