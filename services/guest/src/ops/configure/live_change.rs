//! Applies pending changes to a running VM. [`guest_core::live`] decides which, and how.
//!
//! A change is stored as pending first, and becomes current once QEMU has it. In between, the VM's run state lists it as
//! unfinished, so that it is completed after a crash or a loss of quorum: a backup would omit a disk that is only pending.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use guest_core::{
    command_line::parts::Addition,
    live::{self, Change, applied},
};
use guestd_qemu::{
    bridges, cgroup, compute,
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
    settings,
};
use quorate_proto::guest::v1::SetConfigResponse;
use quorate_types::{GuestKind, Vmid};

use crate::{
    admit::{Admitted, Caller, Intent, admit_holding},
    checks::{capacity, firewall, network_trial},
    error::{Error, RegistryError},
    guests::Guests,
    ops::disk::templates,
};

/// Interval between attempts to store an unfinished change.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Why a change is not complete.
enum Failure {
    /// The node or QEMU has rejected it.
    Rejected(String),
    /// The guest may still release the device.
    NotReleased(String),
    /// The configuration could not be read or written, a network trial runs, or a step failed after QEMU had added the device.
    Interrupted(String),
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Rejected(reason)
    }
}

fn store_failure(error: Error) -> Failure {
    Failure::Interrupted(text(error))
}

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
        Change::Balloon => quorate_formats::guest::consistency::check_balloon(next)?,
        _ => {}
    }
    Ok(())
}

/// Applies the pending changes of `keys`, and updates the response.
pub(crate) async fn apply(
    guest: &mut Admitted<'_>,
    keys: &BTreeSet<&str>,
    update: &mut SetConfigResponse,
) -> Result<(), Error> {
    let has_work = keys
        .iter()
        .any(|key| network::number_of(key).is_some() || update.pending.iter().any(|one| one == key));
    let Some(vm) = changeable(guest.guests(), guest.vmid()).filter(|_| has_work) else { return Ok(()) };
    // A backup or a migration works with the VM's present devices, even if the caller skips its lock.
    if guest.admit(Intent::Control, Caller::USER).is_err() {
        return Ok(());
    }
    // All keys are listed first, so that the whole request is completed after a crash.
    vm.update_unfinished(|all| {
        for key in keys {
            all.entry((*key).to_owned()).or_default();
        }
    })?;
    if !apply_all(guest, &vm, keys, &mut update.warnings).await {
        tokio::spawn(finish(guest.guests().shared(), vm));
    }
    guest.reload().await?;
    update.pending = guest.config.pending_keys();
    update.digest = guest.digest();
    Ok(())
}

/// Completes the unfinished changes. Called at reattach, and when QEMU has deleted a device.
pub(crate) async fn finish(guests: Arc<Guests>, vm: Arc<Vm>) {
    let mut logged = BTreeSet::new();
    while !vm.run_state().unfinished_changes.is_empty() {
        let mut warnings = Vec::new();
        let is_done = try_finish(&guests, &vm, &mut warnings).await.unwrap_or_else(|error| {
            warnings.push(format!("cannot complete an interrupted change yet: {}", text(error)));
            false
        });
        let before = std::mem::replace(&mut logged, BTreeSet::from_iter(warnings));
        for warning in logged.difference(&before) {
            guests.cluster_log(Priority::Warning, format!("guest {}: {warning}", vm.vmid)).await;
        }
        if is_done {
            return;
        }
        // No event announces the return of a storage.
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns false if it must be retried.
async fn try_finish(guests: &Guests, vm: &Vm, warnings: &mut Vec<String>) -> Result<bool, Error> {
    let guest_lock = guests.lock_guest(vm.vmid).await;
    let unfinished = vm.run_state().unfinished_changes;
    if unfinished.is_empty() || vm.cleaned_up.is_cancelled() {
        return Ok(true);
    }
    let keys = unfinished.keys().map(String::as_str).collect();
    match admit_holding(guests, (vm.vmid, GuestKind::Vm), &guest_lock, Intent::Configure, Caller::USER).await
    {
        Err(Error::Registry(RegistryError::Locked { .. })) => Ok(false),
        guest => Ok(apply_all(&mut guest?, vm, &keys, warnings).await),
    }
}

/// Returns false if a change was interrupted.
async fn apply_all(
    guest: &mut Admitted<'_>,
    vm: &Vm,
    keys: &BTreeSet<&str>,
    warnings: &mut Vec<String>,
) -> bool {
    let mut is_complete = true;
    for key in live::in_order(&guest.config, keys) {
        match apply_recorded(guest, vm, key).await {
            Ok(()) => {}
            Err(Failure::Rejected(reason) | Failure::NotReleased(reason)) => {
                warnings.push(format!("{key}: the running VM has not taken the change: {reason}"));
            }
            Err(Failure::Interrupted(reason)) => {
                warnings.push(format!("{key}: the change was interrupted, and is being retried: {reason}"));
                is_complete = false;
            }
        }
    }
    is_complete
}

/// Keeps the key listed as unfinished for as long as QEMU and the configuration may differ.
async fn apply_recorded(guest: &mut Admitted<'_>, vm: &Vm, key: &str) -> Result<(), Failure> {
    let result = apply_one(guest, vm, key).await;
    let is_plugged = vm.run_state().unfinished_changes.get(key).is_some_and(Option::is_some);
    match result {
        Err(Failure::Rejected(reason)) if is_plugged => return Err(Failure::Interrupted(reason)),
        Ok(()) | Err(Failure::Rejected(_)) => vm.update_unfinished(|all| all.remove(key)).map_err(text)?,
        Err(_) => {}
    }
    result
}

async fn apply_one(guest: &mut Admitted<'_>, vm: &Vm, key: &str) -> Result<(), Failure> {
    guest.reload().await.map_err(store_failure)?;
    let (guests, config) = (guest.guests(), guest.config.clone());
    let next = applied(&config, key);
    let change = live::change_of(&config, key);
    let _no_trial = match change {
        // It is completed after the trial, without keeping the guest lock meanwhile.
        Some(Change::Plug | Change::Replug | Change::Connection { .. }) => {
            Some(network_trial::admit(guests, vm.vmid, Duration::ZERO).await.map_err(store_failure)?)
        }
        _ => None,
    };
    if let Some(change) = &change {
        check(guests, vm, change, &next, key).await.map_err(text)?;
    }
    match change {
        // Setting an unchanged NIC again retries its firewall.
        None if network::number_of(key).is_some() && config.pending_keys().iter().all(|one| one != key) => {
            return Ok(activate(guests, vm, &config, key).await?);
        }
        None => return Ok(()),
        Some(Change::Store) => {}
        Some(Change::Cgroup) => cgroup::change(&guests.vms, vm, &settings::implemented(&next)).await?,
        Some(Change::Balloon) => set_balloon(vm, &next).await?,
        Some(Change::Compute) => resize(guest, vm, &next, key).await?,
        Some(Change::Limits(drive)) => set_limits(vm, &drive).await?,
        Some(Change::Medium { old, new }) => change_medium(&guests.volumes, vm, &old, &new).await?,
        Some(Change::Connection { old, new }) => reconnect(vm, (&old, &config), (&new, &next)).await?,
        Some(Change::Unplug) => unplug(vm, &config, key).await.map_err(Failure::NotReleased)?,
        Some(Change::Plug) => plug(guests, vm, &next, key).await?,
        Some(Change::Replug) => {
            unplug(vm, &config, key).await.map_err(Failure::NotReleased)?;
            commit(guest, |config| {
                let value = config.pending().get(key).unwrap_or_default().to_owned();
                config.remove(key);
                config.set_pending(key, &value);
            })
            .await?;
            plug(guests, vm, &next, key).await?;
        }
    }
    if next != config {
        commit(guest, |config| *config = applied(config, key)).await?;
    }
    vm.update_unfinished(|all| all.insert(key.to_owned(), None)).map_err(text)?;
    Ok(activate(guests, vm, &next, key).await?)
}

/// Changes the CPUs or the memory. If the VM takes only a part of that, the part becomes current and the rest stays pending.
async fn resize(guest: &mut Admitted<'_>, vm: &Vm, next: &VmConfig, key: &str) -> Result<(), Failure> {
    let result = match capacity::check_added_memory(guest.guests(), vm.vmid, &guest.config, next).await {
        Ok(()) => compute::set(vm, next, key).await,
        Err(reason) => Err(compute::Failure::Rejected(reason)),
    };
    let Err(failure) = result else { return Ok(()) };
    let amount = compute::amount(vm, key).await.map_err(Failure::Interrupted)?;
    // A VM that was started without the feature still has the current value.
    if amount.is_none() && guest.config.pending_keys().iter().all(|one| one != key) {
        return Ok(());
    }
    if let Some(partial) = amount.and_then(|amount| live::partly_applied(&guest.config, key, amount)) {
        commit(guest, |config| *config = partial).await?;
    }
    Err(match failure {
        compute::Failure::Rejected(reason) => Failure::Rejected(reason),
        compute::Failure::NotReleased(reason) => Failure::NotReleased(reason),
    })
}

async fn commit(guest: &mut Admitted<'_>, change: impl FnOnce(&mut VmConfig)) -> Result<(), Failure> {
    guest.reload().await.map_err(store_failure)?;
    let before = guest.config.clone();
    change(&mut guest.config);
    cloud_init::pending::record(&before, &mut guest.config);
    guest.save().await.map_err(store_failure)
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
    let addition = addition(guests, vm, next, key, true).await.map_err(text)?;
    let value = next.get(key).unwrap_or_default();
    let _report = guests.fencing.cover_disk(vm.vmid, key, value).await.map_err(text)?;
    hot_plug::plug(vm, next, key, addition).await
}

/// Like [`hot_plug::text`], for any error.
fn text(error: impl Into<Error>) -> String {
    match error.into() {
        Error::Registry(RegistryError::Vm(error)) => hot_plug::text(error),
        Error::Registry(RegistryError::Key(KeyError { reason, .. })) => reason,
        Error::Registry(RegistryError::AboutKey { error, .. }) => chain(&*error),
        other => chain(&other),
    }
}
