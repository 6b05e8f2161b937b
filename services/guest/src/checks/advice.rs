//! Finds the [`Advice`] that applies to a guest on this host.

use std::fs;

use quorate_client::Priority;
use quorate_formats::guest::{
    VmConfig,
    advice::{self, Advice, EFI_TYPE_OBSOLETE, KVM_MISSING, NESTING_NEEDED},
};
use quorate_types::{GuestKind, Vmid};

use crate::guests::Guests;

/// Missing in a kernel without AppArmor.
const APPARMOR_ENABLED: &str = "/sys/module/apparmor/parameters/enabled";

/// The advice for a guest that has just been created or started.
pub(crate) fn advice(guests: &Guests, vmid: Vmid, kind: GuestKind, config: &VmConfig) -> Vec<Advice> {
    if kind == GuestKind::Container {
        let applies = guests.containers.init_systems.is_systemd(vmid)
            && advice::denies_nested_mounts(config)
            && fs::read(APPARMOR_ENABLED).is_ok_and(|flag| flag.starts_with(b"Y"));
        return applies.then_some(NESTING_NEEDED).into_iter().collect();
    }
    let kvm = is_kvm_missing(guests, vmid, config).then_some(KVM_MISSING);
    kvm.into_iter().chain(advice::needs_2m_firmware(config).then_some(EFI_TYPE_OBSOLETE)).collect()
}

/// Whether a VM runs emulated although its configuration asks for KVM.
pub(crate) fn is_kvm_missing(guests: &Guests, vmid: Vmid, config: &VmConfig) -> bool {
    advice::wants_kvm(config) && guests.vm(vmid).is_some_and(|vm| vm.process.has_option("-accel", "tcg"))
}

/// Logs the advice for a guest that has started, since a start by HA or at boot has no caller who reads it.
pub(crate) async fn log_advice(guests: &Guests, vmid: Vmid) {
    // The guest is gone, or the config store is down, and with it the cluster log.
    let Ok(loaded) = guests.load_config(vmid).await else { return };
    for advice in advice(guests, vmid, loaded.kind, &loaded.config) {
        tracing::warn!(vmid = vmid.get(), "{advice}");
        guests.cluster_log(Priority::Warning, format!("guest {vmid}: {advice}")).await;
    }
}
