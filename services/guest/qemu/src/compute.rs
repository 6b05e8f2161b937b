//! Adds and removes the CPUs and the memory of a running VM. Sources: QEMU's `docs/system/cpu-hotplug.rst` and
//! `docs/memory-hotplug.txt`.
//!
//! Each step starts from the devices that QEMU reports, so a change can be repeated after an interruption at any point. Devices
//! are added in their order and removed in reverse, one at a time, and so a number describes them to a migration target.

use std::collections::BTreeSet;

use guest_core::command_line::{
    self,
    pluggable::{Dimm, Pluggable, Slots},
};
use quorate_formats::guest::consistency;
use quorate_formats::guest::{VmConfig, settings};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    hot_plug::{set_balloon, text},
    parts::{POLL_INTERVAL, RELEASE_TIMEOUT, execute},
    vm::Vm,
};

/// Why a VM does not have the CPUs or the memory of its configuration.
#[derive(Debug)]
pub enum Failure {
    /// The VM cannot take the value.
    Rejected(String),
    /// The guest may still release a device.
    NotReleased(String),
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Rejected(reason)
    }
}

/// What a VM was started with.
fn started_with(vm: &Vm) -> Pluggable {
    vm.hardware().map(|hardware| hardware.running().pluggable).unwrap_or_default()
}

/// Gives a VM the value that `key`, which is `vcpus` or `memory`, has in `next`.
pub async fn set(vm: &Vm, next: &VmConfig, key: &str) -> Result<(), Failure> {
    let next = &settings::implemented(next);
    match (key, started_with(vm)) {
        ("vcpus", Pluggable { cpus: Some(_), .. }) => set_cpus(vm, next).await,
        ("memory", Pluggable { memory: Some(slots), .. }) => set_memory(vm, next, slots).await,
        _ => {
            let feature = if key == "vcpus" { "cpu" } else { key };
            Err(Failure::Rejected(match consistency::hot_plug_conflict(next, feature) {
                Some(setting) => format!("{feature} hot plug does not work with {setting}"),
                None => format!("it was started without {feature} hot plug; stop and start it"),
            }))
        }
    }
}

/// The value of `key` that describes the VM now; `None` if that cannot have changed since its start.
pub async fn amount(vm: &Vm, key: &str) -> Result<Option<u64>, String> {
    Ok(match (key, started_with(vm)) {
        ("vcpus", Pluggable { cpus: Some(_), .. }) => Some(present(&cpus(vm).await?).len() as u64),
        ("memory", Pluggable { memory: Some(slots), .. }) => {
            Some(slots.base_mib + dimms(vm).await?.iter().map(|slot| Dimm::in_slot(*slot).mib).sum::<u64>())
        }
        _ => None,
    })
}

/// The CPUs and DIMMs that a VM has now, for another QEMU that is to continue it.
pub(crate) async fn current(vm: &Vm) -> Result<Pluggable, String> {
    let count = |present: BTreeSet<u64>, what: &str| {
        let count = present.len() as u64;
        if present.into_iter().eq(0..count) {
            return Ok(count);
        }
        Err(format!("the guest has ejected a {what} that could not be put back; stop and start the VM"))
    };
    let mut pluggable = started_with(vm);
    if let Some(number) = &mut pluggable.cpus {
        *number = count(present(&cpus(vm).await?), "CPU")?;
    }
    if let Some(slots) = &mut pluggable.memory {
        slots.dimms = count(dimms(vm).await?, "DIMM")?;
    }
    Ok(pluggable)
}

/// Lists the key of a `DEVICE_DELETED` event as unfinished. The guest may release a device after its removal was reverted, or
/// unasked, and the VM must then get it back.
pub fn note_deletion(vm: &Vm, event: &Value) {
    let [id, path] = ["device", "path"].map(|name| event[name].as_str().unwrap_or_default());
    // QEMU reports the deletion of a CPU's local APIC, but not always that of the CPU.
    let key = match started_with(vm) {
        Pluggable { cpus: Some(_), .. } if path.ends_with("/lapic") => "vcpus",
        Pluggable { memory: Some(_), .. } if id.starts_with("dimm") => "memory",
        _ => return,
    };
    if let Err(error) = vm.update_unfinished(|all| all.insert(key.to_owned(), None)) {
        tracing::warn!(vmid = vm.vmid.get(), key, %error, "cannot persist an unfinished change");
    }
}

/// The places for CPUs, in the order in which they are filled.
async fn cpus(vm: &Vm) -> Result<Vec<Value>, String> {
    let mut all =
        execute(vm, "query-hotpluggable-cpus", Value::Null).await?.as_array().cloned().unwrap_or_default();
    all.sort_by_key(|cpu| ["socket-id", "core-id"].map(|name| cpu["props"][name].as_u64()));
    Ok(all)
}

/// The indexes of the places that have a CPU.
fn present(cpus: &[Value]) -> BTreeSet<u64> {
    (0..).zip(cpus).filter(|(_, cpu)| cpu["qom-path"].is_string()).map(|(index, _)| index).collect()
}

async fn set_cpus(vm: &Vm, next: &VmConfig) -> Result<(), Failure> {
    let all = cpus(vm).await?;
    let wanted = next.number("vcpus", all.len() as u64);
    if wanted > all.len() as u64 {
        return Err(format!("it can have {} CPUs until its next start", all.len()).into());
    }
    let before = present(&all);
    // In the emulator of QEMU 10.0, a removal followed by an addition makes every later migration hang.
    if before.range(wanted..).next().is_some() && !uses_kvm(vm).await? {
        return Err("without KVM, QEMU cannot remove a CPU; stop and start the VM".to_owned().into());
    }
    for (index, cpu) in (0..wanted).zip(&all).filter(|(index, _)| !before.contains(index)) {
        count_cpu_thread(vm).await?;
        let mut device = cpu["props"].clone();
        device["driver"] = cpu["type"].clone();
        device["id"] = format!("cpu{}", index + 1).into();
        execute(vm, "device_add", device).await?;
    }
    for index in before.range(wanted..).rev().copied() {
        let (name, path) = (format!("CPU {}", index + 1), &all[index as usize]["qom-path"]);
        execute(vm, "device_del", json!({ "id": path }))
            .await
            .map_err(|reason| format!("the guest cannot release {name}: {reason}"))?;
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while present(&cpus(vm).await?).contains(&index) {
            wait_for_release(&name, deadline).await?;
        }
    }
    Ok(())
}

async fn uses_kvm(vm: &Vm) -> Result<bool, String> {
    Ok(execute(vm, "query-kvm", Value::Null).await?["enabled"] == true)
}

/// Counts a CPU that is added without KVM, and rejects one after the guest has ejected another. QEMU would hang in a migration,
/// or abort in `tcg_register_thread`, because it has started more CPU threads than it has places for.
async fn count_cpu_thread(vm: &Vm) -> Result<(), String> {
    if uses_kvm(vm).await? {
        return Ok(());
    }
    let added = vm.hardware().and_then(|hardware| hardware.added_cpus).unwrap_or(0);
    if started_with(vm).cpus.unwrap_or(0) + added > present(&cpus(vm).await?).len() as u64 {
        return Err("without KVM, QEMU cannot replace a removed CPU; stop and start the VM".to_owned());
    }
    vm.update_hardware(|hardware| hardware.added_cpus = Some(added + 1)).map_err(text)
}

/// The slots that have a DIMM.
async fn dimms(vm: &Vm) -> Result<BTreeSet<u64>, String> {
    let list = execute(vm, "query-memory-devices", Value::Null).await?;
    let slot = |device: &Value| device["data"]["id"].as_str()?.strip_prefix("dimm")?.parse().ok();
    Ok(list.as_array().into_iter().flatten().filter_map(slot).collect())
}

async fn set_memory(vm: &Vm, next: &VmConfig, slots: Slots) -> Result<(), Failure> {
    remove_unused_backends(vm).await?;
    let wanted = slots.dimms_for(command_line::memory_mib(next))?;
    consistency::check_balloon(next).map_err(|_| "it is less than 'balloon'; lower that first".to_owned())?;
    let before = dimms(vm).await?;
    for slot in (0..wanted).filter(|slot| !before.contains(slot)) {
        let (Dimm { id, backend, mib }, node) = (Dimm::in_slot(slot), Dimm::node(next, slot));
        execute(
            vm,
            "object-add",
            json!({ "qom-type": "memory-backend-ram", "id": backend, "size": mib << 20 }),
        )
        .await?;
        let device = json!({ "driver": "pc-dimm", "id": id, "memdev": backend, "slot": slot, "node": node });
        if let Err(reason) = execute(vm, "device_add", device).await {
            remove_unused_backends(vm).await?;
            return Err(reason.into());
        }
    }
    for slot in before.range(wanted..).rev().copied() {
        let id = Dimm::in_slot(slot).id;
        execute(vm, "device_del", json!({ "id": id })).await?;
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while dimms(vm).await?.contains(&slot) {
            wait_for_release(&id, deadline).await?;
        }
        remove_unused_backends(vm).await?;
    }
    Ok(set_balloon(vm, next).await?)
}

/// Returns to the host the memory of DIMMs that are gone, or that an interrupted change has not added.
async fn remove_unused_backends(vm: &Vm) -> Result<(), String> {
    let (used, objects) = (dimms(vm).await?, execute(vm, "qom-list", json!({ "path": "/objects" })).await?);
    let slot = |object: &Value| object["name"].as_str()?.strip_prefix("mem-dimm")?.parse::<u64>().ok();
    let unused: Vec<u64> = objects
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(slot)
        .filter(|slot| !used.contains(slot))
        .collect();
    for slot in unused {
        execute(vm, "object-del", json!({ "id": Dimm::in_slot(slot).backend })).await?;
    }
    Ok(())
}

/// Pauses between two looks for a device, or gives up.
async fn wait_for_release(name: &str, deadline: Instant) -> Result<(), Failure> {
    if Instant::now() > deadline {
        let seconds = RELEASE_TIMEOUT.as_secs();
        return Err(Failure::NotReleased(format!("the guest has not released {name} within {seconds} s")));
    }
    sleep(POLL_INTERVAL).await;
    Ok(())
}
