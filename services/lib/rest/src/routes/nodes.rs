//! A node's status, power state, options and network interfaces.

use quorate_formats::settings::NODE;
use quorate_proto::cluster::v1::{
    GetNodeOptionsRequest, PowerAction, SetNodeOptionsRequest, SetNodePowerRequest,
    node_options_service_client::NodeOptionsServiceClient, power_service_client::PowerServiceClient,
};
use quorate_proto::usage::v1::{
    GetNodeStatusRequest, ListBridgesRequest, ListNetworkInterfacesRequest, NetworkInterface,
    usage_service_client::UsageServiceClient,
};
use serde_json::{Value, json};

use crate::{
    Context, Error, Param, Result, Route,
    reply::{flag, object},
    routes::section,
};

/// The filters of Proxmox VE. Quorate has no interfaces of the other types, so those select nothing.
const TYPES: &[&str] = &[
    "bridge",
    "bond",
    "eth",
    "alias",
    "vlan",
    "fabric",
    "OVSBridge",
    "OVSBond",
    "OVSPort",
    "OVSIntPort",
    "vnet",
    "any_bridge",
    "any_local_bridge",
    "include_sdn",
];

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/nodes/{node}/status", "Get the node's hardware and usage.", status),
        Route::post("/nodes/{node}/status", "Reboot or shut down the node.", power).params([
            Param::choice("command", &["reboot", "shutdown"]).required(),
            Param::boolean("force").describe("Proceed even if the other nodes lose quorum."),
        ]),
        Route::get("/nodes/{node}/config", "Get the node's options.", options)
            .params([Param::string("property").describe("Return only this option.")]),
        Route::put("/nodes/{node}/config", "Change the node's options.", set_options)
            .params(section::params(&NODE, true)),
        Route::get("/nodes/{node}/network", "List the node's network interfaces.", network)
            .params([Param::choice("type", TYPES)]),
        Route::get("/nodes/{node}/network/{iface}", "Get a network interface.", network),
    ]
}

async fn power(c: Context) -> Result<Value> {
    let action = if c.str("command") == Some("reboot") { PowerAction::Reboot } else { PowerAction::Shutdown };
    let request = SetNodePowerRequest { action: action.into(), force: c.flag("force"), dry_run: false };
    PowerServiceClient::new(c.channel()).set_node_power(request).await?;
    Ok(Value::Null)
}

async fn options(c: Context) -> Result<Value> {
    let only = c.str("property");
    if only.is_some_and(|key| !NODE.knows(key)) {
        return Err(Error::param("property", "no such option"));
    }
    let response = NodeOptionsServiceClient::new(c.channel())
        .get_node_options(GetNodeOptionsRequest {})
        .await?
        .into_inner();
    let entries = [("digest".to_owned(), response.digest)].into_iter().chain(response.options);
    Ok(section::object(&NODE, entries.filter(|(key, _)| only.is_none_or(|only| only == key))))
}

async fn set_options(c: Context) -> Result<Value> {
    let options = section::settings(&c, &["node"])?.into_iter().collect();
    let request = SetNodeOptionsRequest { options, digest: c.text("digest") };
    NodeOptionsServiceClient::new(c.channel()).set_node_options(request).await?;
    Ok(Value::Null)
}

async fn status(c: Context) -> Result<Value> {
    let status =
        UsageServiceClient::new(c.channel()).get_node_status(GetNodeStatusRequest {}).await?.into_inner();
    let usage = status.usage.unwrap_or_default();
    let load: Vec<String> = usage.load_averages.iter().map(|load| format!("{load:.2}")).collect();
    // An older node reports neither its architecture nor its firmware.
    let machine = Some(&status.machine).filter(|machine| !machine.is_empty());
    let boot = machine.map(|_| match status.efi {
        true => json!({ "mode": "efi", "secureboot": flag(status.secure_boot) }),
        false => json!({ "mode": "legacy-bios" }),
    });
    Ok(object(json!({
        "boot-info": boot,
        // Clients require an integer, which is always 0 in Proxmox VE.
        "idle": 0,
        "uptime": usage.uptime_seconds,
        "cpu": usage.cpu,
        "wait": usage.io_wait,
        "loadavg": load,
        "kversion": format!("Linux {} {}", status.kernel_release, status.kernel_version),
        "current-kernel": object(json!({
            "sysname": "Linux", "release": status.kernel_release, "version": status.kernel_version, "machine": machine,
        })),
        "pveversion": format!("pve-manager/{}/quorate-{}", crate::API_VERSION, status.version),
        "cpuinfo": { "cpus": usage.cpus, "cores": status.cpu_cores, "sockets": status.cpu_sockets, "model": status.cpu_model },
        "memory": {
            "total": usage.memory_bytes,
            "used": usage.memory_used_bytes,
            "free": usage.memory_free_bytes,
            "available": usage.memory_bytes.saturating_sub(usage.memory_used_bytes),
        },
        "swap": {
            "total": usage.swap_bytes,
            "used": usage.swap_used_bytes,
            "free": usage.swap_bytes.saturating_sub(usage.swap_used_bytes),
        },
        "rootfs": {
            "total": usage.root_bytes,
            "used": usage.root_used_bytes,
            "free": usage.root_bytes.saturating_sub(usage.root_used_bytes),
            "avail": usage.root_available_bytes,
        },
    })))
}

/// All interfaces; for a caller that may not audit the node, the bridges that it may use.
async fn interfaces(c: &Context) -> Result<Vec<Value>> {
    let mut client = UsageServiceClient::new(c.channel());
    match client.list_network_interfaces(ListNetworkInterfacesRequest {}).await {
        Err(status) if status.code() == tonic::Code::PermissionDenied => {}
        listed => return Ok(listed?.get_ref().interfaces.iter().map(interface).collect()),
    }
    let bridges = client.list_bridges(ListBridgesRequest {}).await?.into_inner().bridges.into_iter();
    let entries = bridges.map(|bridge| {
        json!({ "iface": bridge.name, "type": "bridge", "bridge_vlan_aware": bridge.vlan_aware.then_some(1) })
    });
    Ok(entries.map(object).collect())
}

async fn network(c: Context) -> Result<Value> {
    let mut interfaces = interfaces(&c).await?.into_iter();
    if let Some(name) = c.str("iface") {
        let found = interfaces.find(|interface| interface["iface"] == name);
        return found.ok_or_else(|| Error::param("iface", "interface does not exist"));
    }
    let wanted = c.str("type").filter(|wanted| *wanted != "include_sdn");
    let wanted = wanted.map(|wanted| if wanted.starts_with("any_") { "bridge" } else { wanted });
    Ok(interfaces.filter(|one| wanted.is_none_or(|wanted| one["type"] == wanted)).collect())
}

fn interface(interface: &NetworkInterface) -> Value {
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
        if let Some((address, prefix)) = cidr.and_then(|cidr| cidr.split_once('/')) {
            entry[format!("address{suffix}")] = address.into();
            entry[format!("netmask{suffix}")] = prefix.into();
            entry[format!("cidr{suffix}")] = format!("{address}/{prefix}").into();
        }
    }
    entry
}
