//! Warnings about VMs that lack KVM, or that need firmware which Debian 13 lacks. There is one of each per node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quorate_daemon::client::deadline;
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

use super::evaluate::{NodeReport, finding};
use crate::LocalNode;

const TIMEOUT: Duration = Duration::from_secs(3);

/// `None` if guestd does not respond, which has a finding of its own.
pub(super) async fn has_kvm(node: &LocalNode) -> Option<bool> {
    let mut guestd = MigrationSupportServiceClient::new(node.daemons.channel("guestd"));
    Some(guestd.get_host(deadline(GetHostRequest::default(), TIMEOUT)).await.ok()?.into_inner().kvm)
}

/// The VMs with each need, by node.
#[derive(Debug, Default)]
pub(super) struct Needs {
    kvm: BTreeMap<String, BTreeSet<Vmid>>,
    firmware_2m: BTreeMap<String, BTreeSet<Vmid>>,
}

impl Needs {
    pub(super) fn add(&mut self, vm: GuestPath<'_>, config: &VmConfig) {
        if advice::wants_kvm(config) && !config.flag("template") {
            self.kvm.entry(vm.node.to_owned()).or_default().insert(vm.vmid);
        }
        if advice::needs_2m_firmware(config) {
            self.firmware_2m.entry(vm.node.to_owned()).or_default().insert(vm.vmid);
        }
    }

    pub(super) fn warnings(&self, reports: &[NodeReport]) -> Vec<Finding> {
        let nodes = reports.iter().filter_map(|report| Some(&report.answer.as_ref().ok()?.facts));
        let emulated = nodes
            .filter(|node| node.kvm == Some(false))
            .filter_map(|node| self.kvm.get_key_value(&node.name));
        let obsolete = self
            .firmware_2m
            .iter()
            .map(|(node, vms)| warning(Reason::EfiTypeObsolete, EFI_TYPE_OBSOLETE, node, vms));
        emulated
            .map(|(node, vms)| warning(Reason::KvmMissing, KVM_MISSING, node, vms))
            .chain(obsolete)
            .collect()
    }
}

fn warning(id: Reason, advice: Advice, node: &str, vms: &BTreeSet<Vmid>) -> Finding {
    let vmids: Vec<String> = vms.iter().map(ToString::to_string).collect();
    // The text report prints only the reason of a warning, so that includes the remedy.
    finding(id, node, format!("VM {}: {advice}", vmids.join(", ")), advice.remedy)
}
