//! The CPUs and the memory of a VM whose `hotplug` lists `cpu` or `memory`. Source: QEMU's `docs/memory-hotplug.txt`.
//!
//! `-smp` has only the first CPU, and the others are devices. QEMU gives virtio disks a queue for each CPU of `-smp`, so with a
//! number that changes there, a migration target would have other disks.
//!
//! Memory is a fixed base and DIMMs of the sizes that Proxmox VE uses. A VM always has the first DIMMs of that sequence, so
//! their addresses follow from their number.

use std::fmt;

use quorate_formats::{
    guest::{
        VmConfig,
        consistency::{hot_plug_conflict, topology},
        keys::KeyError,
        values::hot_plugs,
    },
    syntax::property,
};

use super::{Line, Vm, memory_mib};

/// The least memory that cannot be removed, in MiB. The guest boots from it.
const BASE_MIB: u64 = 1024;
/// The size of the first DIMMs, in MiB. It doubles after each [`DIMMS_PER_SIZE`] of them.
const FIRST_DIMM_MIB: u64 = 512;
const DIMMS_PER_SIZE: u64 = 32;
/// The most DIMMs of a start. Each is a memory region, of which vhost takes 64 by default (`max_mem_regions`), and QEMU would not
/// start with more. The rest is left to the firmware, the devices and the DIMMs that are added later.
const DIMMS_AT_START_MAX: u64 = 32;
/// The most DIMMs that QEMU's ACPI tables describe.
const SLOTS_MAX: u64 = 255;
/// The width of a physical address that QEMU gives a CPU model.
const DEFAULT_BITS: u32 = 40;
/// With narrower addresses, the slots and the PCI windows do not fit together, and QEMU would not start.
const LEAST_BITS: u32 = 39;

/// The hardware that a running VM can gain or lose. It is empty for a VM that was started without these features.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pluggable {
    /// The number of its CPUs.
    pub cpus: Option<u64>,
    /// Its memory.
    pub memory: Option<Slots>,
}

/// Memory that consists of a base and of DIMMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slots {
    /// The base, in MiB.
    pub base_mib: u64,
    /// The most memory that the address space has room for, in MiB.
    pub max_mib: u64,
    /// The number of DIMMs.
    pub dimms: u64,
}

/// One DIMM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dimm {
    /// The ID of its device.
    pub id: String,
    /// The ID of its back end.
    pub backend: String,
    /// Its size in MiB.
    pub mib: u64,
}

impl Dimm {
    /// The DIMM that belongs in a slot.
    #[must_use]
    pub fn in_slot(slot: u64) -> Self {
        Self { id: format!("dimm{slot}"), backend: format!("mem-dimm{slot}"), mib: dimm_mib(slot) }
    }

    /// The NUMA node of a slot. The nodes take turns.
    #[must_use]
    pub fn node(config: &VmConfig, slot: u64) -> u64 {
        let sockets = topology(config).map_or(1, |(sockets, ..)| sockets);
        if config.flag("numa") { slot % sockets } else { 0 }
    }
}

fn dimm_mib(slot: u64) -> u64 {
    FIRST_DIMM_MIB << (slot.min(SLOTS_MAX) / DIMMS_PER_SIZE)
}

/// The most DIMMs that fit into so many MiB.
fn dimms_within(mib: u64) -> u64 {
    (1..=SLOTS_MAX).take_while(|count| mib_of(*count) <= mib).last().unwrap_or(0)
}

fn mib_of(dimms: u64) -> u64 {
    (0..dimms).map(dimm_mib).sum()
}

impl Slots {
    /// The layout of a start. The base takes what fills no DIMM, so that a VM starts with any `memory`.
    fn new(mib: u64, address_bits: u32) -> Option<Self> {
        // Half of the address space, and at most 4 TiB.
        let max_mib = 1 << ((address_bits & !1).clamp(21, 43) - 21);
        let dimms = dimms_within(mib.saturating_sub(BASE_MIB)).min(DIMMS_AT_START_MAX);
        let slots = Self { base_mib: mib - mib_of(dimms), max_mib, dimms };
        (address_bits >= LEAST_BITS && mib <= max_mib && slots.count() > 0).then_some(slots)
    }

    /// The number of slots. QEMU reserves 1 GiB of addresses for each, so there are no more than can be filled.
    fn count(self) -> u64 {
        dimms_within(self.max_mib.saturating_sub(self.base_mib))
    }

    /// The number of DIMMs with which the VM has so many MiB.
    ///
    /// # Errors
    /// The reason, with the nearest sizes that are possible.
    pub fn dimms_for(self, mib: u64) -> Result<u64, String> {
        let size = |dimms| self.base_mib + mib_of(dimms);
        let (least, most) = (self.base_mib, size(self.count()));
        if !(least..=most).contains(&mib) {
            return Err(format!("it can have {least} to {most} MiB until its next start"));
        }
        match dimms_within(mib - least) {
            dimms if size(dimms) == mib => Ok(dimms),
            dimms => Err(format!(
                "memory changes by whole DIMMs; the nearest sizes are {} and {} MiB",
                size(dimms),
                size(dimms + 1)
            )),
        }
    }

    /// The value of `-m`.
    pub(super) fn option(self) -> String {
        format!("size={}M,slots={},maxmem={}M", self.base_mib, self.count(), self.max_mib)
    }

    pub(super) fn add_dimms(self, config: &VmConfig, line: &mut Line) {
        for slot in 0..self.dimms {
            let (Dimm { id, backend, mib }, node) = (Dimm::in_slot(slot), Dimm::node(config, slot));
            line.add("memory", "-object", format!("memory-backend-ram,id={backend},size={mib}M"));
            line.device("memory", format!("pc-dimm,id={id},memdev={backend},slot={slot},node={node}"));
        }
    }
}

impl Pluggable {
    /// The hardware of a start. `cpu` is the value of `-cpu`. A VM whose memory lives on keeps the hardware that it has.
    pub(super) fn of(vm: &Vm<'_>, cpu: &str) -> Result<Self, KeyError> {
        if let Some(resumed) = &vm.context.resumed {
            return Ok(resumed.pluggable);
        }
        let (config, (.., online)) = (vm.config, topology(vm.config)?);
        // A stored conflict must not keep a VM from starting. A change of its memory then says why it stays pending.
        let lists = |feature| {
            hot_plugs(config.get("hotplug"), feature) && hot_plug_conflict(config, feature).is_none()
        };
        let memory = Slots::new(memory_mib(config), address_bits(vm, cpu)).filter(|_| lists("memory"));
        Ok(Self { cpus: lists("cpu").then_some(online), memory })
    }

    /// Reads what [`fmt::Display`] has written.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let number = |name| property::find(text, name)?.parse::<u32>().ok().map(u64::from);
        let memory = || {
            let dimms = number("dimms")?.min(SLOTS_MAX);
            Some(Slots { base_mib: number("base")?, max_mib: number("max")?, dimms })
        };
        Self { cpus: number("cpus"), memory: memory() }
    }
}

impl fmt::Display for Pluggable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpus = self.cpus.map(|cpus| format!("cpus={cpus}"));
        let memory =
            self.memory.map(|it| format!("base={},max={},dimms={}", it.base_mib, it.max_mib, it.dimms));
        f.write_str(&cpus.into_iter().chain(memory).collect::<Vec<_>>().join(","))
    }
}

/// Adds the CPUs after the first. `cpu` is the value of `-cpu`, whose flags apply to them too.
pub(super) fn add_cpus(cpu: &str, count: u64, cores: u64, line: &mut Line) {
    for index in 1..count {
        let place = format!("socket-id={},core-id={},thread-id=0", index / cores, index % cores);
        line.device("vcpus", format!("{}-x86_64-cpu,id=cpu{},{place}", super::first_option(cpu), index + 1));
    }
}

/// The width of the physical addresses that both the guest's CPU and, under KVM, the host's can use.
fn address_bits(vm: &Vm<'_>, cpu: &str) -> u32 {
    let host = vm.context.host.address_bits.filter(|_| vm.uses_kvm());
    let follows_host = match property::find(cpu, "host-phys-bits") {
        Some(value) => value == "on",
        None => matches!(super::first_option(cpu), "host" | "max"),
    };
    let own = property::find(cpu, "phys-bits").and_then(|bits| bits.parse().ok()).unwrap_or(DEFAULT_BITS);
    host.map_or(own, |host| if follows_host { host } else { own.min(host) })
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            Running, build,
            tests::{context, line},
        },
        *,
    };

    const PLUGS: &str = "hotplug: cpu,memory\nnuma: 1\nsockets: 2\ncores: 2\nvcpus: 3\nmemory: 2048\n";

    fn resumed_line(text: &str, running: &str) -> String {
        let config =
            VmConfig::parse(format!("runningmachine: pc-i440fx-10.0+pve1\n{running}{text}").as_bytes());
        let config = config.unwrap();
        let mut context = context(&config);
        context.resumed = Running::read(&config);
        build(&config, &context).unwrap().line.arguments().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn memory_above_the_base_is_dimms_that_alternate_between_the_nodes() {
        let line = line(PLUGS);
        for part in [
            "-smp 1,sockets=2,cores=2,maxcpus=4 -device kvm64-x86_64-cpu,id=cpu2,socket-id=0,core-id=1,thread-id=0",
            "id=cpu3,socket-id=1,core-id=0,thread-id=0 -m size=1024M,slots=160,maxmem=524288M",
            "id=ram-node1,size=512M",
            "memory-backend-ram,id=mem-dimm0,size=512M -device pc-dimm,id=dimm0,memdev=mem-dimm0,slot=0,node=0",
            "pc-dimm,id=dimm1,memdev=mem-dimm1,slot=1,node=1",
        ] {
            assert!(line.contains(part), "{part}: {line}");
        }
        assert!(!line.contains("dimm2"));
    }

    #[test]
    fn a_resumed_vm_has_the_cpus_and_dimms_that_it_ran_with() {
        let line = resumed_line(PLUGS, "running-hotplug: cpus=4,base=1024,max=131072,dimms=3\n");
        assert!(line.contains("id=cpu4,") && line.contains("maxmem=131072M") && line.contains("id=dimm2"));
        // Release 0.2.1 ignored both features.
        let line = resumed_line(PLUGS, "");
        assert!(line.contains("-smp 3,sockets=2,cores=2,maxcpus=4 -m 2048 ") && !line.contains("dimm"));
    }

    #[test]
    fn every_size_starts_and_changes_by_whole_dimms() {
        for (mib, base_mib, dimms) in [(64, 64, 0), (1024, 1024, 0), (3000, 1464, 3), (17_408, 1024, 32)] {
            let slots = Slots::new(mib, 40).unwrap();
            assert_eq!((slots.base_mib, slots.dimms, slots.dimms_for(mib)), (base_mib, dimms, Ok(dimms)));
            let pluggable = Pluggable { cpus: Some(2), memory: Some(slots) };
            assert_eq!(Pluggable::parse(&pluggable.to_string()), pluggable);
        }
        let slots = Slots::new(2048, 39).unwrap();
        assert!(slots.dimms_for(2100).unwrap_err().ends_with("2048 and 2560 MiB"));
        assert!(slots.dimms_for(512).unwrap_err().contains("1024 to 128000 MiB"));
        assert_eq!([Slots::new(2048, 36), Slots::new(1 << 20, 40)], [None; 2]);
        assert_eq!(Slots::new(2048, 52).unwrap().count(), SLOTS_MAX);
    }

    #[test]
    fn a_large_vm_starts_with_fewer_dimms_than_vhost_has_regions() {
        let line = line("hotplug: memory\nmemory: 131072\n");
        assert!(line.contains("-m size=114688M,"), "{line}");
        assert_eq!(line.matches("pc-dimm").count(), 32);
        assert_eq!(Slots::new(131_072, 40).unwrap().dimms_for(139_264), Ok(40));
    }

    #[test]
    fn a_stored_conflict_does_not_keep_a_vm_from_starting() {
        for conflict in ["hugepages: 2", "numa0: cpus=0-3,memory=2048", "acpi: 0"] {
            let text = format!("{PLUGS}{conflict}\n");
            assert!(line(&text).contains(" -m 2048 "), "{conflict}");
            assert_eq!(
                quorate_formats::guest::consistency::check_hot_plug(
                    &VmConfig::parse(text.as_bytes()).unwrap()
                )
                .unwrap_err()
                .key,
                "hotplug"
            );
        }
    }
}
