//! Warnings about VMs that lack KVM, or that need firmware which Debian 13 lacks. There is one of each per node.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use clusterd_base::{NodeAccess, error::Result};
use quorate_daemon::{client::deadline, findings};
use quorate_formats::{
    guest::{
        VmConfig,
        advice::{self, Advice, EFI_TYPE_OBSOLETE, KVM_MISSING},
    },
    paths::GuestPath,
};
use quorate_proto::{
    gateway::v1::Finding,
    guest::v1::{GetHostRequest, migration_support_service_client::MigrationSupportServiceClient},
};
use quorate_types::{Reason, Vmid};

use super::{
    evaluate::{NodeReport, from_check, some_of},
    facts::KVM,
};

const TIMEOUT: Duration = Duration::from_secs(3);
/// The most VMs that a warning about KVM names.
const NAMED_MAX: usize = 10;

/// A cheap sign that the result of [`has_kvm`], which reads all of `/proc/cpuinfo`, may have changed. It uses sysfs, because
/// clusterd's private `/dev` never has the device.
pub(super) fn is_kvm_loaded() -> bool {
    Path::new("/sys/class/misc/kvm").exists()
}

pub(super) async fn has_kvm(node: &NodeAccess) -> Result<bool> {
    let mut guestd = MigrationSupportServiceClient::new(node.daemons.channel("guestd"));
    Ok(guestd.get_host(deadline(GetHostRequest::default(), TIMEOUT)).await?.into_inner().kvm)
}

/// The host requirements of one VM.
#[derive(Debug, Clone, Copy)]
pub(super) struct VmNeeds {
    kvm: bool,
    firmware_2m: bool,
}

impl VmNeeds {
    pub(super) fn of(config: &VmConfig) -> Self {
        Self {
            kvm: advice::wants_kvm(config) && !config.flag("template"),
            firmware_2m: advice::needs_2m_firmware(config),
        }
    }
}

/// The VMs with each need, by node.
#[derive(Debug, Default)]
pub(super) struct Needs {
    kvm: BTreeMap<String, BTreeSet<Vmid>>,
    firmware_2m: BTreeMap<String, BTreeSet<Vmid>>,
}

impl Needs {
    pub(super) fn add(&mut self, vm: GuestPath<'_>, needs: VmNeeds) {
        if needs.kvm {
            self.kvm.entry(vm.node.to_owned()).or_default().insert(vm.vmid);
        }
        if needs.firmware_2m {
            self.firmware_2m.entry(vm.node.to_owned()).or_default().insert(vm.vmid);
        }
    }

    pub(super) fn warnings(&self, reports: &[NodeReport]) -> Vec<Finding> {
        let nodes = reports.iter().filter_map(NodeReport::facts);
        let emulated = nodes
            .filter(|node| node.kvm == Some(false))
            .filter_map(|node| self.kvm.get_key_value(&node.name));
        let obsolete = self
            .firmware_2m
            .iter()
            .map(|(node, vms)| warning(Reason::EfiTypeObsolete, EFI_TYPE_OBSOLETE, node, vms));
        emulated
            .map(|(node, vms)| from_check(KVM, warning(Reason::KvmMissing, KVM_MISSING, node, vms)))
            .chain(obsolete)
            .collect()
    }
}

fn warning(id: Reason, advice: Advice, node: &str, vms: &BTreeSet<Vmid>) -> Finding {
    // One repair gives KVM to all VMs, so naming a few is enough. Each EFI disk needs its own, so all of those are named.
    let limit = if id == Reason::KvmMissing { NAMED_MAX } else { vms.len() };
    findings::warning(
        id,
        node,
        "",
        format!("VM {}: {}", some_of(vms.iter(), limit), advice.problem),
        advice.remedy,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_states_its_remedy_once() {
        let vms = BTreeSet::from([Vmid::try_from(100).unwrap()]);
        let finding = warning(Reason::KvmMissing, KVM_MISSING, "hp1", &vms);
        assert_eq!(finding.reason, format!("VM 100: {}", KVM_MISSING.problem));
        assert_eq!(finding.way_out, KVM_MISSING.remedy);
    }
}
