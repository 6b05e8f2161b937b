//! `/cluster/resources`, `/nodes`, a node's lists of guests, and a guest's status.

use quorate_proto::usage::v1::{
    GetGuestUsageRequest, GuestResource, ListResourcesRequest, ListResourcesResponse, NodeResource,
    ResourceType, StorageResource, guest_resource, node_resource, storage_resource,
    usage_service_client::UsageServiceClient,
};
use serde_json::{Value, json};

use crate::{
    Channel, Context, Error, MESSAGE_MAX, Param, Result, Route,
    reply::{flag, non_empty, object},
};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/cluster/resources", "List guests, nodes, storages and pools with their usage.", list)
            .params([Param::choice("type", &["vm", "node", "storage", "sdn"])]),
        Route::get("/nodes", "List the nodes with their usage.", nodes),
        Route::get("/nodes/{node}/qemu", "List the node's VMs.", |c| guests(c, "qemu"))
            .params([Param::boolean("full").describe("Also return qmpstatus.")]),
        Route::get("/nodes/{node}/lxc", "List the node's containers.", |c| guests(c, "lxc")),
        Route::get("/nodes/{node}/qemu/{vmid}/status/current", "Get the VM's state and usage.", |c| {
            guest_status(c, "qemu")
        }),
        Route::get("/nodes/{node}/lxc/{vmid}/status/current", "Get the container's state and usage.", |c| {
            guest_status(c, "lxc")
        }),
    ]
}

pub(super) async fn fetch(
    channel: Channel,
    types: &[ResourceType],
    node: &str,
) -> Result<ListResourcesResponse> {
    let types = types.iter().map(|&r#type| r#type.into()).collect();
    let request = ListResourcesRequest { types, node: node.to_owned(), ..ListResourcesRequest::default() };
    let mut client = UsageServiceClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
    Ok(client.list_resources(request).await?.into_inner())
}

/// All entries of `/cluster/resources`.
pub(super) async fn resources(c: &Context) -> Result<Vec<Value>> {
    Ok(entries(&fetch(c.local(), &[], "").await?))
}

async fn guest_status(c: Context, r#type: &'static str) -> Result<Value> {
    let response =
        UsageServiceClient::new(c.channel()).get_guest_usage(GetGuestUsageRequest { vmid: c.vmid() }).await?;
    let response = response.into_inner();
    let guest = response.guest.unwrap_or_default();
    if guest.r#type != r#type {
        let directory = if r#type == "lxc" { "lxc" } else { "qemu-server" };
        let path = format!("nodes/{}/{directory}/{}.conf", c.node(), guest.vmid);
        return Err(Error::failed(format!("Configuration file '{path}' does not exist")));
    }
    let mut status = node_guest(&guest);
    if r#type == "qemu" {
        status["qmpstatus"] = non_empty(&response.qmp_status).unwrap_or(qmp_status(&guest)).into();
    } else {
        status["swap"] = response.swap_used_bytes.into();
        status["maxswap"] = response.swap_bytes.into();
    }
    if response.agent {
        status["agent"] = 1.into();
    }
    status["ha"] =
        object(json!({ "managed": flag(!guest.ha_state.is_empty()), "state": non_empty(&guest.ha_state) }));
    Ok(status)
}

async fn list(c: Context) -> Result<Value> {
    let r#type = match c.str("type") {
        None => return Ok(resources(&c).await?.into()),
        Some("vm") => ResourceType::Guest,
        Some("node") => ResourceType::Node,
        Some("storage") => ResourceType::Storage,
        // Quorate has no SDN zones.
        Some(_) => return Ok(json!([])),
    };
    Ok(entries(&fetch(c.local(), &[r#type], "").await?).into())
}

async fn nodes(c: Context) -> Result<Value> {
    let listed = fetch(c.local(), &[ResourceType::Node], "").await?;
    let entry =
        |resource: &NodeResource| with(node(resource), "ssl_fingerprint", &resource.certificate_fingerprint);
    Ok(listed.nodes.iter().map(entry).collect())
}

async fn guests(c: Context, r#type: &'static str) -> Result<Value> {
    let listed = fetch(c.channel(), &[ResourceType::Guest], c.node()).await?;
    let entry = |guest: &GuestResource| {
        with(node_guest(guest), "qmpstatus", if c.flag("full") { qmp_status(guest) } else { "" })
    };
    Ok(listed.guests.iter().filter(|guest| guest.r#type == r#type).map(entry).collect())
}

fn entries(listed: &ListResourcesResponse) -> Vec<Value> {
    let mut entries: Vec<Value> = listed.guests.iter().map(cluster_guest).collect();
    entries.extend(listed.nodes.iter().map(|resource| with(node(resource), "hastate", &resource.ha_state)));
    entries.extend(listed.storages.iter().map(storage));
    let pool = |name: &str| json!({ "id": format!("/pool/{name}"), "type": "pool", "pool": name });
    entries.extend(listed.pools.iter().map(|one| pool(&one.name)));
    entries
}

/// Adds a member to an object, unless it is empty.
fn with(mut entry: Value, key: &str, value: &str) -> Value {
    if !value.is_empty() {
        entry[key] = value.into();
    }
    entry
}

fn status(guest: &GuestResource) -> &'static str {
    match guest.state() {
        guest_resource::State::Unspecified => "unknown",
        guest_resource::State::Stopped => "stopped",
        guest_resource::State::Running | guest_resource::State::Paused => "running",
    }
}

fn qmp_status(guest: &GuestResource) -> &'static str {
    if guest.state() == guest_resource::State::Paused { "paused" } else { status(guest) }
}

/// The members that both kinds of list have. Clients read the usage of stopped guests too, so it is zero and not absent.
fn common(guest: &GuestResource) -> Value {
    let usage = guest.usage.unwrap_or_default();
    let entry = json!({
        "vmid": guest.vmid,
        "name": guest.name,
        "status": status(guest),
        "cpu": usage.cpu,
        "mem": usage.memory_used_bytes,
        "maxmem": guest.memory_bytes,
        "disk": usage.disk_used_bytes,
        "maxdisk": guest.disk_bytes,
        "uptime": usage.uptime_seconds,
        "netin": usage.network_in_bytes,
        "netout": usage.network_out_bytes,
        "diskread": usage.disk_read_bytes,
        "diskwrite": usage.disk_written_bytes,
    });
    with(with(entry, "tags", &guest.tags.join(";")), "lock", &guest.lock)
}

fn cluster_guest(guest: &GuestResource) -> Value {
    let mut entry = with(with(common(guest), "pool", &guest.pool), "hastate", &guest.ha_state);
    entry["id"] = format!("{}/{}", guest.r#type, guest.vmid).into();
    entry["type"] = guest.r#type.as_str().into();
    entry["node"] = guest.node.as_str().into();
    entry["template"] = flag(guest.template).into();
    entry["maxcpu"] = guest.cpus.into();
    entry
}

fn node_guest(guest: &GuestResource) -> Value {
    let mut entry = with(common(guest), "type", if guest.r#type == "lxc" { "lxc" } else { "" });
    entry["cpus"] = guest.cpus.into();
    if let Some(usage) = guest.usage {
        entry["pid"] = usage.pid.into();
    }
    if guest.template {
        entry["template"] = 1.into();
    }
    entry
}

fn node(node: &NodeResource) -> Value {
    let status = match node.state() {
        node_resource::State::Unspecified => "unknown",
        node_resource::State::Online => "online",
        node_resource::State::Offline => "offline",
    };
    let usage = node.usage.as_ref();
    object(json!({
        "id": format!("node/{}", node.name),
        "type": "node",
        "node": node.name,
        "status": status,
        "level": "",
        "cpu": usage.map(|usage| usage.cpu),
        "maxcpu": usage.map(|usage| usage.cpus),
        "mem": usage.map(|usage| usage.memory_used_bytes),
        "maxmem": usage.map(|usage| usage.memory_bytes),
        "disk": usage.map(|usage| usage.root_used_bytes),
        "maxdisk": usage.map(|usage| usage.root_bytes),
        "uptime": usage.map(|usage| usage.uptime_seconds),
    }))
}

fn storage(storage: &StorageResource) -> Value {
    json!({
        "id": format!("storage/{}/{}", storage.node, storage.name),
        "type": "storage",
        "storage": storage.name,
        "node": storage.node,
        "plugintype": storage.r#type,
        "content": storage.content.join(","),
        "shared": flag(storage.shared),
        "status": if storage.state() == storage_resource::State::Available { "available" } else { "unknown" },
        "disk": storage.used_bytes,
        "maxdisk": storage.total_bytes,
    })
}
