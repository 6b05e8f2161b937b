//! The hardware that a start derives from more than the VM's configuration.
//!
//! It must not change while the VM's memory lives on, so it is written to the configuration that a migration target receives,
//! and to a snapshot with memory. The keys are those of Proxmox VE, except for `running-hotplug`.

use std::collections::BTreeMap;

use quorate_formats::{
    guest::{VmConfig, network},
    syntax::property,
};

use super::Pluggable;

const MACHINE: &str = "runningmachine";
const CPU: &str = "runningcpu";
const HOST_MTUS: &str = "running-nets-host-mtu";
const PLUGGABLE: &str = "running-hotplug";

/// The hardware of a running VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Running {
    /// The versioned machine type. It ends in `+pveN` unless the VM has the hardware of release 0.1.0.
    pub machine: String,
    /// The value of `-cpu`; a custom model may have been edited since the start.
    pub cpu: Option<String>,
    /// The MTU that was announced to each virtio NIC on a bridge, by its number; 0 for none.
    pub host_mtus: BTreeMap<u32, u32>,
    /// Its CPUs and DIMMs. They differ from the configuration while a change is incomplete.
    pub pluggable: Pluggable,
}

impl Running {
    /// The keys that hold it.
    pub const KEYS: [&str; 4] = [MACHINE, CPU, HOST_MTUS, PLUGGABLE];

    /// Reads it from a snapshot, or from the configuration of a migration source.
    #[must_use]
    pub fn read(config: &VmConfig) -> Option<Self> {
        let parts = property::parts(config.get(HOST_MTUS).unwrap_or_default());
        let host_mtus =
            parts.filter_map(|part| Some((network::number_of(part.key?)?, part.value.parse().ok()?)));
        Some(Self {
            machine: config.get(MACHINE)?.to_owned(),
            cpu: config.get(CPU).map(str::to_owned),
            host_mtus: host_mtus.collect(),
            pluggable: Pluggable::parse(config.get(PLUGGABLE).unwrap_or_default()),
        })
    }

    /// Writes it to a configuration, in place of any earlier one.
    pub fn write(&self, config: &mut VmConfig) {
        let mtus: Vec<String> =
            self.host_mtus.iter().map(|(number, mtu)| format!("net{number}={mtu}")).collect();
        let values = [
            self.machine.clone(),
            self.cpu.clone().unwrap_or_default(),
            mtus.join(","),
            self.pluggable.to_string(),
        ];
        for (key, value) in Self::KEYS.into_iter().zip(values) {
            if value.is_empty() { drop(config.remove(key)) } else { config.set(key, &value) }
        }
    }

    /// Whether the VM has the hardware of release 0.1.0.
    #[must_use]
    pub fn is_legacy(&self) -> bool {
        !self.machine.contains("+pve")
    }
}
