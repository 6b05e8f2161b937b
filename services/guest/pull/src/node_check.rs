//! The obstacles that this node, rather than a file, puts in a guest's way.

use guestd_host::bridges;
use guestd_qemu::host::qemu_version;
use quorate_formats::{
    guest::{VmConfig, network},
    syntax::property::{self, Properties},
    version::too_old,
};
use quorate_types::GuestKind;

/// The missing bridges, and a QEMU that is missing or too old. Each begins with its key.
pub(crate) async fn obstacles(kind: GuestKind, config: &VmConfig) -> Vec<String> {
    let nics = config.values().filter(|(key, _)| network::number_of(key).is_some());
    let nics: Vec<_> =
        nics.filter_map(|(key, value)| Some((key, property::find(value, "bridge")?))).collect();
    let mut found = Vec::new();
    if !nics.is_empty() {
        let links = bridges::links().await;
        for (key, bridge) in nics {
            let mtu = links.as_ref().map_err(String::clone).and_then(|links| links.mtu(bridge));
            found.extend(mtu.err().map(|cause| format!("{key}: {cause} with --bridge")));
        }
    }
    if kind == GuestKind::Vm {
        let machine =
            Properties::parse(config.get("machine").unwrap_or_default(), Some("type")).unwrap_or_default();
        let cause = too_old(&qemu_version().await.unwrap_or_default(), machine.get("type").unwrap_or("pc"));
        found.extend(cause.map(|cause| format!("machine: this node {cause}")));
    }
    found
}
