//! Decides which pending changes a running VM can take, and how.

use std::collections::BTreeSet;

use quorate_formats::{
    guest::{
        Drive, VmConfig,
        drive::{Bus, Medium, Slot},
        network::{self, Nic},
        references,
        settings::{self, Finding},
        values::hot_plugs,
    },
    settings::{Applies, VM},
    syntax::property::Properties,
};
use quorate_types::GuestKind;

use quorate_formats::guest::consistency::{memory_mib, topology};

/// How a pending change is applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// QEMU is not involved.
    Store,
    /// `cpulimit` or `cpuunits`.
    Cgroup,
    /// `balloon` or `shares`.
    Balloon,
    /// `vcpus` or `memory`.
    Compute,
    /// A drive has new limits, or new options that QEMU does not receive.
    Limits(Drive),
    /// A CD drive has another medium.
    Medium {
        /// The drive now.
        old: Drive,
        /// The drive afterwards.
        new: Drive,
    },
    /// A NIC stays in the VM, and its cable changes.
    Connection {
        /// The NIC now.
        old: Nic,
        /// The NIC afterwards.
        new: Nic,
    },
    /// A drive or NIC is added.
    Plug,
    /// A drive or NIC is removed.
    Unplug,
    /// A NIC is replaced by another one.
    Replug,
}

/// How to apply the pending change of a key; `None` if it waits for the next start.
#[must_use]
pub fn change_of(config: &VmConfig, key: &str) -> Option<Change> {
    if VM.policy(key).applies != Applies::Live {
        return None;
    }
    let pending = config.pending();
    let (old, new) = (config.get(key), pending.get(key));
    let is_rejected = |value| settings::of_entry(GuestKind::Vm, key, value).iter().any(Finding::is_rejected);
    if new.is_some_and(is_rejected) {
        return None;
    }
    let allows = |feature| hot_plugs(config.get("hotplug"), feature);
    // These need no pending change: the VM may have to return to the current value after a removal was reverted.
    if key == "vcpus" && allows("cpu") || key == "memory" && allows("memory") {
        return Some(Change::Compute);
    }
    if config.pending_keys().iter().all(|one| one != key) {
        return None;
    }
    if let Some(slot) = Slot::of(key) {
        let [old, new] = [old, new].map(|value| value.map(|value| Drive::parse(slot, value)).transpose());
        return of_drive(old.ok()?, new.ok()?, allows("disk"));
    }
    if let Some(number) = network::number_of(key) {
        let [old, new] = [old, new].map(|value| value.map(|value| Nic::parse(number, value)).transpose());
        return of_nic(old.ok()?, new.ok()?).filter(|_| allows("network"));
    }
    let has_balloon = |value: Option<&str>| value.and_then(|mib| mib.parse().ok()) != Some(0_u64);
    match key {
        // Only a start prepares a VM for these two features.
        "hotplug" if ["cpu", "memory"].iter().all(|one| hot_plugs(old, one) == hot_plugs(new, one)) => {
            Some(Change::Store)
        }
        "cpulimit" | "cpuunits" => Some(Change::Cgroup),
        "shares" => Some(Change::Balloon),
        "balloon" if has_balloon(old) && has_balloon(new) => Some(Change::Balloon),
        _ => None,
    }
}

/// The order in which to apply the changes of `keys`, so that `balloon` never exceeds `memory`.
#[must_use]
pub fn in_order<'a>(config: &VmConfig, keys: &BTreeSet<&'a str>) -> Vec<&'a str> {
    let needs_more_memory = config.pending().number("balloon", 0) > memory_mib(config);
    let mut keys: Vec<&str> = keys.iter().copied().collect();
    keys.sort_by_key(|key| *key == "balloon" && needs_more_memory);
    keys
}

/// A configuration with the pending change of one key in effect.
#[must_use]
pub fn applied(config: &VmConfig, key: &str) -> VmConfig {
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

/// A configuration in which `vcpus` or `memory` is the `amount` that the VM has, and the wanted value is pending. `None` if it
/// already says so.
#[must_use]
pub fn partly_applied(config: &VmConfig, key: &str, amount: u64) -> Option<VmConfig> {
    let current = if key == "memory" { memory_mib(config) } else { topology(config).ok()?.2 };
    let mut partial = config.clone();
    partial.set(key, &amount.to_string());
    match applied(config, key).get(key) {
        Some(wanted) => partial.set_pending(key, wanted),
        None => partial.remove_pending(key),
    }
    (amount != current).then_some(partial)
}

fn of_drive(old: Option<Drive>, new: Option<Drive>, may_plug: bool) -> Option<Change> {
    // A CD drive with a volume of the VM holds cloud-init data, which a start generates.
    let is_generated = |drive: &Drive| drive.is_cdrom && drive.volume().is_some_and(|one| !one.is_iso());
    if old.iter().chain(&new).any(|drive| is_generated(drive) || matches!(drive.medium, Medium::New { .. })) {
        return None;
    }
    let can_plug = |drive: &Drive| may_plug && matches!(drive.slot.bus, Bus::Scsi | Bus::Virtio);
    match (old, new) {
        (None, Some(new)) if can_plug(&new) => Some(Change::Plug),
        (Some(old), None) if can_plug(&old) => Some(Change::Unplug),
        (Some(old), Some(new))
            if old.is_cdrom == new.is_cdrom && fixed_options(&old) == fixed_options(&new) =>
        {
            if old.medium == new.medium {
                Some(Change::Limits(new))
            } else {
                (new.is_cdrom && new.slot.bus != Bus::Virtio).then_some(Change::Medium { old, new })
            }
        }
        _ => None,
    }
}

/// The options that a drive's device and block nodes are created with.
fn fixed_options(drive: &Drive) -> Vec<(&str, &str)> {
    let is_live = |name: &str| {
        matches!(name, "backup" | "replicate" | "shared" | "size")
            || ["bps", "iops", "mbps"].iter().any(|limit| name.starts_with(limit))
    };
    drive.options.iter().filter(|(name, _)| !is_live(name)).collect()
}

fn of_nic(old: Option<Nic>, new: Option<Nic>) -> Option<Change> {
    let is_same_device = |old: &Nic, new: &Nic| {
        let has_same = |name| old.options.get(name) == new.options.get(name);
        (old.device, &old.mac, old.bridge.is_some()) == (new.device, &new.mac, new.bridge.is_some())
            && has_same("mtu")
            && has_same("queues")
    };
    match (old, new) {
        (Some(old), Some(new)) if is_same_device(&old, &new) => Some(Change::Connection { old, new }),
        (old, new) if old.iter().chain(&new).any(|nic| nic.device == "ne2k_isa") => None,
        (None, _) => Some(Change::Plug),
        (_, None) => Some(Change::Unplug),
        _ => Some(Change::Replug),
    }
}

/// Whether a NIC's tap device must be connected again, as opposed to a change of its link state alone.
#[must_use]
pub fn needs_reconnect(old: &Nic, new: &Nic) -> bool {
    let port = |nic: &Nic| -> Properties {
        let mut options = nic.options.clone();
        options.take("link_down");
        options
    };
    port(old) != port(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> VmConfig {
        VmConfig::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn the_part_of_a_removal_that_the_guest_has_released_becomes_current() {
        let config = parse("cores: 4\nmemory: 3072\n[PENDING]\nmemory: 1024\n");
        let partial = partly_applied(&config, "memory", 2048).unwrap();
        assert_eq!(partial, parse("cores: 4\nmemory: 2048\n[PENDING]\nmemory: 1024\n"));
        assert_eq!(partly_applied(&config, "vcpus", 4), None);
        assert_eq!(partly_applied(&config, "vcpus", 3).unwrap().pending_keys().len(), 2);
    }

    #[test]
    fn the_balloon_grows_after_the_memory_and_shrinks_before_it() {
        let order = |pending| {
            let config = parse(&format!("memory: 2048\nballoon: 2000\n[PENDING]\nballoon: {pending}\n"));
            in_order(&config, &["balloon", "memory"].into())
        };
        assert_eq!([order(3000), order(512)], [["memory", "balloon"], ["balloon", "memory"]]);
    }

    #[test]
    fn only_what_a_running_vm_can_take_leaves_the_pending_section() {
        let (disk, nic) = ("scsi0: local:100/a.raw", "net0: virtio=BC:24:11:00:00:01,bridge=a");
        let (disk_with, nic_with) = (|more| format!("{disk},{more}"), |more| format!("{nic},{more}"));
        for (current, pending, expected) in [
            ("", disk, "Plug"),
            ("hotplug: network", disk, "None"),
            ("", "sata0: local:100/a.raw", "None"),
            (disk, "delete: scsi0", "Unplug"),
            (disk, "scsi0: local:100/b.raw", "None"),
            (disk, &disk_with("mbps=1,backup=0"), "Limits"),
            (disk, &disk_with("mbps=1,cache=unsafe"), "None"),
            ("hotplug: 0\nide2: none,media=cdrom", "ide2: local:iso/a.iso,media=cdrom", "Medium"),
            ("ide2: none,media=cdrom", "ide2: local:100/vm-100-cloudinit.qcow2,media=cdrom", "None"),
            ("hotplug: cpu,network", nic, "Plug"),
            (nic, &nic_with("tag=5,rate=1,link_down=1"), "Connection"),
            (nic, &nic_with("tga=5"), "None"),
            (nic, &nic_with("mtu=1400"), "Replug"),
            (nic, "net0: virtio=BC:24:11:00:00:02,bridge=a", "Replug"),
            (nic, "net0: virtio=BC:24:11:00:00:01", "Replug"),
            (nic, "delete: net0", "Unplug"),
            ("hotplug: 0", nic, "None"),
            ("", "balloon: 64", "Balloon"),
            ("", "balloon: 0", "None"),
            ("cpulimit: 1", "delete: cpulimit", "Cgroup"),
            ("", "memory: 64", "None"),
            ("hotplug: memory", "memory: 64", "Compute"),
            ("hotplug: memory\ncores: 2", "vcpus: 1", "None"),
            ("hotplug: cpu\nvcpus: 1", "delete: vcpus", "Compute"),
            ("", "hotplug: disk,memory", "None"),
            ("hotplug: cpu", "hotplug: cpu,disk", "Store"),
        ] {
            let config = VmConfig::parse(format!("{current}\n[PENDING]\n{pending}\n").as_bytes()).unwrap();
            let found = change_of(&config, &config.pending_keys()[0]);
            let found = found.map_or_else(|| "None".to_owned(), |change| format!("{change:?}"));
            assert!(found.starts_with(expected), "{current} -> {pending}: {found}");
            assert_eq!(change_of(&config, "cpuunits"), None);
        }
    }
}
