//! `hardware.json` in a VM's run directory: the hardware that QEMU was started with, which its configuration alone does not give.
//!
//! A VM without this file has the hardware of release 0.1.0. The file is separate from the run state, which that release would
//! rewrite without these fields after a downgrade.

use std::{collections::BTreeMap, path::Path};

use guest_core::{
    balloon::Bounds,
    command_line::{LaunchContext, Running, options_of, pluggable::Pluggable},
};
use quorate_formats::guest::{VmConfig, state_disk::TPM};
use serde::{Deserialize, Serialize};

use crate::{error::Error, state_file};

/// The file's name.
pub const FILE: &str = "hardware.json";

/// The hardware of a running VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hardware {
    machine: String,
    cpu: Option<String>,
    /// The number of each virtio NIC, and the MTU that it announces.
    host_mtus: Vec<(u32, u32)>,
    /// `balloon`, `memory` and `shares`, if the VM balloons.
    balloon: Option<[u64; 3]>,
    /// The keys of the drives whose writes are discarded.
    pub transient_drives: Vec<String>,
    /// A swtpm runs beside it.
    pub has_tpm: bool,
    /// It has a port for the guest agent.
    pub has_agent: bool,
    /// Its file systems are frozen for backups and snapshots.
    pub freezes: bool,
    /// Its local disks pause it after a failed write, unless they have `werror`. Release 0.2.1 did not start VMs so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_replicable: bool,
    /// The [`Pluggable`] hardware at its start. Release 0.2.1 started VMs without any.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pluggable: String,
    /// The number of CPUs that were added since then without KVM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) added_cpus: Option<u64>,
}

impl Hardware {
    /// `config` holds the VM's implemented settings.
    pub fn new(running: Running, config: &VmConfig, context: &LaunchContext) -> Self {
        let agent = options_of(config, "agent", "enabled");
        let has_agent = agent.boolean("enabled", false) == Ok(true);
        let may_freeze = |option: &str| agent.boolean(option, true) == Ok(true);
        let transient = context.disks.iter().filter(|disk| disk.drive.is_transient());
        Self {
            machine: running.machine,
            cpu: running.cpu,
            host_mtus: running.host_mtus.into_iter().collect(),
            balloon: Bounds::of(config).map(|bounds| [bounds.least, bounds.most, bounds.shares]),
            transient_drives: transient.map(|disk| disk.drive.slot.to_string()).collect(),
            has_tpm: config.get(TPM).is_some(),
            has_agent,
            freezes: has_agent
                && ["freeze-fs", "freeze-fs-on-backup", "guest-fsfreeze"].into_iter().all(may_freeze),
            is_replicable: true,
            pluggable: running.pluggable.to_string(),
            added_cpus: None,
        }
    }

    /// The part that another QEMU needs in order to continue this VM, with the CPUs and DIMMs of its start.
    pub fn running(&self) -> Running {
        let host_mtus: BTreeMap<u32, u32> = self.host_mtus.iter().copied().collect();
        Running {
            machine: self.machine.clone(),
            cpu: self.cpu.clone(),
            host_mtus,
            pluggable: Pluggable::parse(&self.pluggable),
        }
    }

    pub(crate) fn balloon(&self) -> Option<Bounds> {
        self.balloon.map(|[least, most, shares]| Bounds { least, most, shares })
    }

    pub(crate) fn set_balloon(&mut self, bounds: Option<Bounds>) {
        self.balloon = bounds.map(|bounds| [bounds.least, bounds.most, bounds.shares]);
    }

    /// `None` for a NIC that announces no MTU because it is gone, or not a virtio NIC on a bridge.
    pub(crate) fn set_host_mtu(&mut self, number: u32, mtu: Option<u32>) {
        self.host_mtus.retain(|(known, _)| *known != number);
        self.host_mtus.extend(mtu.map(|mtu| (number, mtu)));
    }

    pub(crate) fn save(&self, directory: &Path) -> Result<(), Error> {
        state_file::save(&directory.join(FILE), self)
    }

    pub(crate) async fn load(directory: &Path) -> Option<Self> {
        let consequence = "restart the VM, which has no guest agent, hot plug or hook script until then";
        state_file::load(&directory.join(FILE), consequence).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn version_1_is_read_and_written_unchanged() {
        let text = r#"{"format_version":1,"machine":"pc-q35-10.0+pve1","cpu":"qemu64","host_mtus":[[0,1500]],"balloon":[128,256,1000],"transient_drives":["scsi1"],"has_tpm":true,"has_agent":true,"freezes":false}"#;
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(Hardware::load(directory.path()).await, None);
        std::fs::write(directory.path().join(FILE), text).unwrap();

        let hardware = Hardware::load(directory.path()).await.unwrap();
        hardware.save(directory.path()).unwrap();

        assert_eq!(hardware.running().host_mtus[&0], 1500);
        assert_eq!(std::fs::read_to_string(directory.path().join(FILE)).unwrap(), text);
    }
}
