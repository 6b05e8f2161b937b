//! Enforces the support table at a start: a rejected setting prevents it, an ignored one draws a warning.
//!
//! A guest may already run with a rejected setting, since an earlier release started it or its file was edited. It is not lost for
//! that: a start that only continues its life logs the rejection instead. Rejected pending changes stay pending.

use guest_core::command_line::cpu;
use guestd_registry::LoadedConfig;
use quorate_client::Priority;
use quorate_formats::{
    guest::{
        VmConfig,
        consistency::Change,
        drive::Slot,
        keys::KeyError,
        references::{self, Target},
        settings::{self, Finding, REFERENCE},
    },
    ha::{
        Sid,
        status::{self, ManagerStatus},
    },
    settings::CPU_MODELS,
};
use quorate_proto::guest::v1::ConfigEntry;
use quorate_types::{GuestKind, Vmid};

use super::advice;
use crate::{
    error::{Error, VolumeError},
    guests::Guests,
};

/// Fails, naming each of them, if the next start of a guest would have rejected settings.
pub(crate) fn check(vmid: Vmid, kind: GuestKind, config: &VmConfig) -> Result<(), Error> {
    let found = settings::of_next_start(kind, config);
    let mut rejected = found.iter().filter(|finding| finding.is_rejected());
    let Some(first) = rejected.next() else { return Ok(()) };
    let others: String = rejected.map(|finding| format!("; {finding}")).collect();
    let reason = format!("{}{others}; remove or change each such setting ({REFERENCE})", first.reason);
    Err(Error::setting(vmid)(KeyError { key: first.key.clone(), reason }))
}

/// Rejects a change with which a VM could not start on this node.
pub(crate) async fn check_change(guests: &Guests, before: &VmConfig, after: &VmConfig) -> Result<(), Error> {
    let change = Change::new(before, after);
    change.check()?;
    let Some(name) = change.new_cpu_type() else { return Ok(()) };
    let custom_models = guests.store.get(CPU_MODELS.path).await?.map(|file| file.text()).unwrap_or_default();
    match cpu::required_model(&name, &custom_models)? {
        Some(model) if guestd_qemu::host::lacks_cpu_model(&model).await => {
            let reason = format!(
                "QEMU on node {} has no CPU model '{model}'; 'qemu-system-x86_64 -cpu help' lists its models",
                guests.node
            );
            Err(KeyError::new("cpu", reason).into())
        }
        _ => Ok(()),
    }
}

/// The warnings about keys that were just set.
pub(crate) fn warnings_of(kind: GuestKind, entries: &[ConfigEntry]) -> Vec<String> {
    let found = entries.iter().flat_map(|entry| settings::of_entry(kind, &entry.key, &entry.value));
    Finding::collect(found).iter().map(ToString::to_string).collect()
}

/// The warnings about a new boot order, which depend on the VM's devices.
pub(crate) fn boot_warnings(config: &VmConfig, entries: &[ConfigEntry]) -> Vec<String> {
    if !entries.iter().any(|entry| entry.key == "boot" && entry.value.contains("order=")) {
        return Vec::new();
    }
    let found = settings::of_next_start(GuestKind::Vm, config);
    found.iter().filter(|one| one.key == "boot").map(ToString::to_string).collect()
}

/// Checks the settings of a guest that is about to start, and returns those without effect.
pub(crate) async fn check_settings(
    guests: &Guests,
    &LoadedConfig { vmid, kind, ref config, .. }: &LoadedConfig,
    for_ha: bool,
    was_running: bool,
) -> Result<Vec<Finding>, Error> {
    if let Err(error) = check(vmid, kind, config)
        && !(was_running || for_ha && has_run_under_ha(guests, vmid).await?)
    {
        return Err(error);
    }
    let mut next = config.clone();
    settings::apply_supported_pending(kind, &mut next);
    check_storage_types(guests, vmid, &next).await?;
    let mut found = settings::of_restart(kind, config);
    found.extend(guestd_qemu::withheld::findings(config).await);
    found.extend(guestd_qemu::passthrough::unplugged(config));
    Ok(found)
}

/// Logs the settings without effect of a guest that has started or is arriving.
pub(crate) async fn log_findings(guests: &Guests, vmid: Vmid, found: &[Finding]) {
    let Some(worst) = found.first() else { return };
    let list: Vec<String> = found.iter().map(ToString::to_string).collect();
    let message = format!("guest {vmid} has settings without effect: {}", list.join("; "));
    tracing::warn!(vmid = vmid.get(), "{message}");
    let priority = if worst.is_rejected() { Priority::Error } else { Priority::Warning };
    guests.cluster_log(priority, message).await;
}

/// The warnings about a guest's configuration, for the caller that has started it.
pub(crate) async fn warnings(guests: &Guests, vmid: Vmid) -> Result<Vec<String>, Error> {
    let loaded = guests.load_config(vmid).await?;
    let mut found = settings::of_next_start(loaded.kind, &loaded.config);
    found.extend(guestd_qemu::withheld::findings(&loaded.config).await);
    found.extend(guestd_qemu::passthrough::unplugged(&loaded.config));
    let advice = advice::advice(guests, vmid, loaded.kind, &loaded.config);
    Ok(found.iter().map(ToString::to_string).chain(advice.iter().map(ToString::to_string)).collect())
}

async fn has_run_under_ha(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    let Some(file) = guests.store.get(status::MANAGER).await? else { return Ok(false) };
    let manager: ManagerStatus = status::parse(&String::from_utf8_lossy(&file.content)).unwrap_or_default();
    Ok(manager.service_status.get(&Sid::from(vmid)).is_some_and(|service| service.has_run))
}

/// Blames the storage for a volume such as `san:0.0.1.scsi-36001`, which would otherwise be reported as a syntax error.
async fn check_storage_types(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
    for reference in references::active(config) {
        if reference.target == Target::Unsupported
            && (Slot::of(&reference.key).is_some() || reference.key == "rootfs")
            && let Some(name) = reference.storage()
            && let Err(error @ VolumeError::StorageUnusable { .. }) = guests.storages.storage(name).await
        {
            return Err(Error::setting(vmid)(KeyError { key: reference.key, reason: error.to_string() }));
        }
    }
    Ok(())
}
