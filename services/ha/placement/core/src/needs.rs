//! What a guest's config requires of a node.

use std::collections::BTreeSet;

use quorate_formats::{
    guest::{
        VmConfig, keys, network,
        references::{self, Reference, Section, Target},
    },
    syntax::property::{self, Properties},
};
use quorate_types::GuestKind;

/// The default of `memory` for VMs and containers, in MiB.
const MEMORY_DEFAULT: u64 = 512;
/// Bounds that keep sums over all guests far from an overflow: 256 TiB in MiB, and vCPUs.
const MEMORY_MAX: u64 = 1 << 28;
const CPUS_MAX: u64 = 1 << 16;

/// The requirements of a guest. The default is a VM that needs nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Needs {
    /// It is a container, which moves by a restart.
    pub is_container: bool,
    /// Its configured memory in bytes.
    pub memory: u64,
    /// The part of `memory` that it can do without: what its balloon gives back, or three quarters of a container's limit.
    pub spare_memory: u64,
    /// Its vCPUs.
    pub cpus: u32,
    /// Its volumes.
    pub disks: Vec<Disk>,
    /// The bridges of its NICs, sorted and each once. Every node holds this for every guest, and a set would be ten times as large.
    pub bridges: Vec<String>,
    /// Its CPU model.
    pub cpu: Cpu,
    /// The keys, such as `hostpci0`, that name a device or path of its node. Another node has another device there.
    pub host_devices: Vec<String>,
}

/// A volume of a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Disk {
    /// Its key, such as `scsi0`.
    pub key: String,
    /// Its storage.
    pub storage: String,
    /// Its `size` in bytes; 0 if the config does not state it, or if it is not attached.
    pub bytes: u64,
    /// A replication job copies it: it is no CD, and lacks `replicate=0`.
    pub is_replicated: bool,
    /// Every node with the storage has it, shared or not: `shared=1`, or a cloud-init drive, which a start generates.
    pub is_everywhere: bool,
    /// A start needs it. Unused volumes and those of snapshots matter only to a migration that copies them.
    pub is_attached: bool,
    /// A snapshot of the guest includes it.
    pub has_snapshots: bool,
    /// It has a template's base image, so a replication job first copies it in full.
    pub is_linked: bool,
    /// It is an ISO image, which no migration or replication copies.
    pub is_iso: bool,
    /// It is an ISO image in a CD drive, which a recovery ejects rather than wait for it.
    pub is_ejectable: bool,
}

/// The CPU that a guest needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Cpu {
    /// Any.
    #[default]
    Any,
    /// `host` or `max`: it starts anywhere, but migrates only to a CPU with all features of its present one.
    Host,
    /// A named model.
    Model(String),
}

impl Needs {
    /// The requirements in a guest's config. An invalid config has the default size and no other needs, so that its start
    /// reports the error.
    #[must_use]
    pub fn of(kind: GuestKind, config: &str) -> Self {
        let config = VmConfig::parse(config.as_bytes()).unwrap_or_default();
        let is_container = kind == GuestKind::Container;
        let memory = config.get("memory").and_then(|value| keys::memory_text(value).parse().ok());
        let all_cpus = config.number("cores", 1).saturating_mul(config.number("sockets", 1));
        let mut needs = Self {
            is_container,
            memory: memory.unwrap_or(MEMORY_DEFAULT).min(MEMORY_MAX) << 20,
            cpus: config.number("vcpus", all_cpus).min(CPUS_MAX) as u32,
            cpu: if is_container { Cpu::Any } else { cpu(&config) },
            ..Self::default()
        };
        needs.spare_memory = match config.number("balloon", 0).min(MEMORY_MAX) << 20 {
            _ if is_container => needs.memory / 4 * 3,
            0 => 0,
            least => needs.memory.saturating_sub(least),
        };
        let mut bridges = BTreeSet::new();
        for (key, value) in config.values() {
            let is_device = key.strip_prefix("dev").is_some_and(|number| number.parse::<u32>().is_ok());
            if keys::needs_host_device(key, value) || (is_container && is_device) {
                needs.host_devices.push(key.to_owned());
            } else if network::number_of(key).is_some() {
                bridges.extend(property::find(value, "bridge"));
            }
        }
        let snapshots: BTreeSet<&str> = config.snapshots().map(|(name, _)| name).collect();
        for reference in references::all(&config) {
            let has_snapshots =
                matches!(&reference.section, Section::Named(name) if snapshots.contains(name.as_str()));
            needs.add_volume(&reference, &config, has_snapshots);
        }
        needs.bridges = bridges.into_iter().map(str::to_owned).collect();
        needs.bridges.shrink_to_fit();
        needs.disks.shrink_to_fit();
        needs
    }

    fn add_volume(&mut self, reference: &Reference, config: &VmConfig, has_snapshots: bool) {
        let is_uefi = config.get("bios") == Some("ovmf");
        // SeaBIOS does not open the UEFI variables.
        let is_attached = reference.is_attached() && (is_uefi || reference.key != "efidisk0");
        let line = config.get(&reference.key).filter(|_| is_attached);
        match reference.storage() {
            // A migration does not copy ISO images. It checks that the target has the attached ones.
            Some(storage) if is_attached || reference.target != Target::Iso => self.disks.push(Disk {
                key: reference.label(),
                storage: storage.to_owned(),
                bytes: line.and_then(|line| property::size(property::find(line, "size")?)).unwrap_or(0),
                is_replicated: reference.is_replicated && reference.target != Target::Iso,
                is_everywhere: reference.is_shared || reference.is_cloudinit(),
                is_attached,
                has_snapshots,
                is_linked: reference.volume().is_some_and(|volume| volume.base().is_some()),
                is_iso: reference.target == Target::Iso,
                is_ejectable: reference.is_ejectable(),
            }),
            None if is_attached && !reference.is_shared => self.host_devices.push(reference.key.clone()),
            _ => {}
        }
    }
}

fn cpu(config: &VmConfig) -> Cpu {
    let options =
        Properties::parse(config.get("cpu").unwrap_or_default(), Some("cputype")).unwrap_or_default();
    match options.get("cputype") {
        _ if config.get("kvm").and_then(property::boolean) == Some(false) => Cpu::Any,
        None => Cpu::Any,
        Some("host" | "max") => Cpu::Host,
        Some(model) => Cpu::Model(model.to_owned()),
    }
}
