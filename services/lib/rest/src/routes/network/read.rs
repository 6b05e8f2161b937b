//! The interfaces of the kernel, overlaid with their configuration and its pending changes.

use std::collections::BTreeMap;

use quorate_proto::cluster::v1::{
    GetHostNetworkRequest, HostInterface, network_service_client::NetworkServiceClient,
};
use quorate_proto::usage::v1::{
    ListBridgesRequest, ListNetworkInterfacesRequest, NetworkInterface,
    usage_service_client::UsageServiceClient,
};
use serde_json::{Value, json};

use crate::{
    Context, Result,
    reply::{flag, object},
};

/// The entries of the reply, by the name of their interface.
type Entries = BTreeMap<String, Value>;

pub(super) async fn get(c: Context) -> Result<Value> {
    let mut entries = entries(&c).await?;
    if let Some(name) = c.str("iface") {
        return entries.remove(name).ok_or_else(super::unknown_interface);
    }
    let wanted = c.str("type").filter(|wanted| *wanted != "include_sdn");
    let wanted = wanted.map(|wanted| if wanted.starts_with("any_") { "bridge" } else { wanted });
    Ok(entries.into_values().filter(|one| wanted.is_none_or(|wanted| one["type"] == wanted)).collect())
}

/// All interfaces; for a caller that may not audit the node, the bridges that it may use.
async fn entries(c: &Context) -> Result<Entries> {
    let mut usage = UsageServiceClient::new(c.channel());
    let running = match usage.list_network_interfaces(ListNetworkInterfacesRequest {}).await {
        Err(status) if status.code() == tonic::Code::PermissionDenied => return bridges(c).await,
        listed => listed?.into_inner().interfaces,
    };
    let mut entries = running.iter().map(|one| (one.name.clone(), of_kernel(one))).collect();
    match NetworkServiceClient::new(c.channel()).get_host_network(GetHostNetworkRequest {}).await {
        // Under another network manager, the file may describe nothing that runs.
        Ok(network) if !network.get_ref().read_only_reason.is_empty() => {}
        Ok(network) => {
            let network = network.into_inner();
            for interface in &network.interfaces {
                overlay(&mut entries, interface);
            }
            if !network.diff.is_empty() {
                c.set_changes(network.diff);
            }
        }
        // The node's clusterd is down.
        Err(status) => tracing::debug!(%status, "listing interfaces without their configuration"),
    }
    Ok(entries)
}

async fn bridges(c: &Context) -> Result<Entries> {
    let listed = UsageServiceClient::new(c.channel()).list_bridges(ListBridgesRequest {}).await?;
    let entries = listed.into_inner().bridges.into_iter().map(|bridge| {
        let aware = bridge.vlan_aware.then_some(1);
        let entry = json!({ "iface": bridge.name, "type": "bridge", "bridge_vlan_aware": aware });
        (bridge.name, object(entry))
    });
    Ok(entries.collect())
}

fn of_kernel(interface: &NetworkInterface) -> Value {
    let ports = |r#type: &str| (interface.r#type == r#type).then(|| interface.ports.join(" "));
    let mut entry = object(json!({
        "iface": interface.name,
        "type": interface.r#type,
        "active": interface.active.then(|| flag(true)),
        "mtu": interface.mtu.to_string(),
        "bridge_ports": ports("bridge"),
        "bridge_vlan_aware": interface.vlan_aware.then(|| flag(true)),
        "slaves": ports("bond"),
    }));
    for (suffix, is_v6) in [("", false), ("6", true)] {
        let cidr = interface.addresses.iter().find(|cidr| cidr.contains(':') == is_v6);
        entry[format!("method{suffix}")] = if cidr.is_some() { "static" } else { "manual" }.into();
        if let Some(cidr) = cidr {
            set_address(&mut entry, suffix, cidr);
        }
    }
    entry
}

fn set_address(entry: &mut Value, suffix: &str, cidr: &str) {
    if let Some((address, prefix)) = cidr.split_once('/') {
        entry[format!("address{suffix}")] = address.into();
        entry[format!("netmask{suffix}")] = prefix.into();
        entry[format!("cidr{suffix}")] = cidr.into();
    }
}

/// Adds the settings of an interface. With a pending change they replace the kernel's, because clients read back what they wrote.
fn overlay(entries: &mut Entries, interface: &HostInterface) {
    let HostInterface { name, r#type, settings, pending, .. } = interface;
    let (is_removed, is_nic) = (pending == "removed", r#type == "eth" && interface.exists);
    if !pending.is_empty() {
        entries.remove(name);
    }
    if r#type == "loopback" || (is_removed && !is_nic) {
        return;
    }
    let entry = entries.entry(name.clone()).or_insert_with(|| {
        let active = interface.active.then_some(1);
        object(json!({ "iface": name, "type": r#type, "active": active, "method": "manual", "method6": "manual" }))
    });
    if is_nic {
        (entry["type"], entry["exists"]) = ("eth".into(), 1.into());
    }
    if is_removed || interface.file.is_empty() {
        return;
    }
    entry["priority"] = interface.line.into();
    entry["families"] =
        if settings.contains_key("method6") { json!(["inet", "inet6"]) } else { json!(["inet"]) };
    for (key, value) in settings {
        match key.as_str() {
            "autostart" | "bridge_vlan_aware" if value == "1" => entry[key] = 1.into(),
            "autostart" | "bridge_vlan_aware" => {}
            "cidr" => set_address(entry, "", value),
            "cidr6" => set_address(entry, "6", value),
            "comments" => entry[key] = format!("{value}\n").into(),
            _ => entry[key] = value.as_str().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The entry of a running bridge with an address, whose stanza has only a gateway.
    fn entry(pending: &str) -> Option<Value> {
        let (name, r#type) = ("vmbr0".to_owned(), "bridge".to_owned());
        let addresses = vec!["192.0.2.11/24".to_owned()];
        let running = NetworkInterface {
            name: name.clone(),
            r#type: r#type.clone(),
            addresses,
            mtu: 1500,
            ..Default::default()
        };
        let mut entries = Entries::from([(name.clone(), of_kernel(&running))]);
        let settings = [("gateway".to_owned(), "192.0.2.1".to_owned())].into();
        let (file, pending) = ("interfaces".to_owned(), pending.to_owned());
        overlay(&mut entries, &HostInterface { name, r#type, settings, file, pending, ..Default::default() });
        entries.remove("vmbr0").map(|entry| json!([entry["cidr"], entry["mtu"], entry["gateway"]]))
    }

    #[test]
    fn the_values_of_the_kernel_stay_unless_a_change_is_pending() {
        assert_eq!(entry(""), Some(json!(["192.0.2.11/24", "1500", "192.0.2.1"])));
        assert_eq!(entry("changed"), Some(json!([null, null, "192.0.2.1"])));
        assert_eq!(entry("removed"), None);
    }
}
