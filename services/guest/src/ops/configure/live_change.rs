//! Applies pending changes to a running VM. [`guest_core::live`] decides which, and how.
//!
//! A change is stored as pending first, and becomes current once QEMU has it. Whatever fails in between, the next start applies it.

use std::{collections::BTreeSet, sync::Arc};

use guest_core::{
    command_line::{self, parts::Addition},
    live::{self, Change},
};
use guestd_qemu::{
    bridges, cgroup,
    hot_plug::{self, change_medium, only, reconnect, set_balloon, set_limits, set_link, unplug},
    plan,
    vm::Vm,
};
use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{
    Drive, VmConfig, cloud_init, drive,
    keys::KeyError,
    network::{self, Nic},
    references, settings,
};
use quorate_types::{GuestKind, Vmid};

use super::change::{self, ConfigUpdate};
use crate::{checks::firewall, error::Error, ops::disk::templates, registry::Guests};

/// A VM whose hardware can change. That of release 0.1.0 cannot: its devices have no fixed addresses.
fn changeable(guests: &Guests, vmid: Vmid) -> Option<Arc<Vm>> {
    guests.vm(vmid).filter(|vm| vm.hardware().is_some() && vm.run_state().incoming.is_none())
}

/// Fails if this node cannot provide a change, before the VM has lost the device or the medium that it replaces.
async fn check(guests: &Guests, vm: &Vm, change: &Change, next: &VmConfig, key: &str) -> Result<(), Error> {
    match change {
        Change::Replug => drop(addition(guests, vm, next, key, true).await?),
        Change::Connection { .. } => drop(addition(guests, vm, next, key, false).await?),
        Change::Medium { new, .. } => drop(plan::image(&guests.volumes, vm.vmid, new).await?),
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
    update.digest = change::digest(&loaded.text);
    Ok(())
}

/// Completes the removals that the guest had not responded to in time. Called when QEMU has deleted a device.
pub(crate) async fn finish_removals(guests: Arc<Guests>, vm: Arc<Vm>) {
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
        Some(Change::Cgroup) => cgroup::change(&guests.vms, vm, &settings::implemented(&next)).await?,
        Some(Change::Balloon) => set_balloon(vm, &next).await?,
        Some(Change::Limits(drive)) => set_limits(vm, &drive).await?,
        Some(Change::Medium { old, new }) => change_medium(&guests.volumes, vm, &old, &new).await?,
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

/// Like [`hot_plug::addition`], but first rejects a volume that must not be written and a NIC that cannot be filtered.
async fn addition(
    guests: &Guests,
    vm: &Vm,
    config: &VmConfig,
    key: &str,
    is_new: bool,
) -> Result<Option<Addition>, Error> {
    let (drives, nics) = (drive::drives(config)?, network::nics(config)?);
    let written = drives.iter().find(|drive| drive.slot.to_string() == key && !drive.is_read_only);
    if let Some(volume) = written.and_then(Drive::volume) {
        templates::check_writable(guests, vm.vmid, volume).await?;
    }
    if nics.iter().any(|nic| network::number_of(key) == Some(nic.number) && nic.bridge.is_none()) {
        firewall::check(guests, GuestKind::Vm, vm.vmid, &only(config, key)).await?;
    }
    Ok(hot_plug::addition(&guests.volumes, vm, config, key, is_new).await?)
}

async fn plug(guests: &Guests, vm: &Vm, next: &VmConfig, key: &str) -> Result<(), String> {
    hot_plug::plug(vm, next, key, addition(guests, vm, next, key, true).await.map_err(text)?).await
}

/// Like [`hot_plug::text`], for any error.
fn text(error: impl Into<Error>) -> String {
    match error.into() {
        Error::Vm(error) => hot_plug::text(error),
        Error::Key(KeyError { reason, .. }) => reason,
        Error::AboutKey { error, .. } => chain(&*error),
        other => chain(&other),
    }
}
