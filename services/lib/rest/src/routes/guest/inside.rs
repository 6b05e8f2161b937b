//! Routes for cloud-init, the keyboard, and the interfaces of a container.

use quorate_proto::guest::v1::{
    CloudInitKey, ContainerInterface, DumpCloudInitRequest, ListCloudInitKeysRequest, ListInterfacesRequest,
    SendKeyRequest, UpdateCloudInitRequest, container_service_client::ContainerServiceClient,
};
use serde_json::{Value, json};

use super::{Kind, VM, guests, skiplock};
use crate::{Context, Param, Result, Route, reply::object};

pub(super) fn routes(kind: Kind) -> Vec<Route> {
    if kind != VM {
        return vec![Route::get(
            kind.path("/interfaces"),
            "List the network interfaces of the container.",
            interfaces,
        )];
    }
    vec![
        Route::get(
            kind.path("/cloudinit"),
            "List the cloud-init keys with their pending changes.",
            cloud_init_keys,
        ),
        Route::put(kind.path("/cloudinit"), "Regenerate the cloud-init drive.", update_cloud_init),
        Route::get(kind.path("/cloudinit/dump"), "Get a generated cloud-init file.", dump_cloud_init)
            .params([Param::choice("type", &["user", "network", "meta"]).required()]),
        Route::put(kind.path("/sendkey"), "Press a key.", send_key).params([
            Param::string("key").required().describe("QEMU's key names, joined by '-'."),
            skiplock(),
        ]),
    ]
}

async fn cloud_init_keys(c: Context) -> Result<Value> {
    let listed =
        guests(&c).list_cloud_init_keys(ListCloudInitKeysRequest { vmid: c.vmid() }).await?.into_inner();
    let row = |key: &CloudInitKey| {
        object(json!({
            "key": key.key,
            "value": key.current,
            "pending": key.next.as_ref().filter(|_| key.changed),
            "delete": (key.changed && key.next.is_none()).then_some(1),
        }))
    };
    Ok(listed.keys.iter().map(row).collect())
}

async fn update_cloud_init(c: Context) -> Result<Value> {
    guests(&c).update_cloud_init(UpdateCloudInitRequest { vmid: c.vmid() }).await?;
    Ok(Value::Null)
}

async fn dump_cloud_init(c: Context) -> Result<Value> {
    let files = guests(&c).dump_cloud_init(DumpCloudInitRequest { vmid: c.vmid() }).await?.into_inner();
    let file = match c.str("type") {
        Some("user") => files.user_data,
        Some("network") => files.network_data,
        _ => files.meta_data,
    };
    Ok(String::from_utf8_lossy(&file).into())
}

async fn send_key(c: Context) -> Result<Value> {
    guests(&c)
        .send_key(SendKeyRequest { vmid: c.vmid(), key: c.text("key"), skip_lock: c.flag("skiplock") })
        .await?;
    Ok(Value::Null)
}

async fn interfaces(c: Context) -> Result<Value> {
    let request = ListInterfacesRequest { vmid: c.vmid() };
    let listed = ContainerServiceClient::new(c.channel()).list_interfaces(request).await?.into_inner();
    let address = |cidr: &String| {
        let (ip, prefix) = cidr.split_once('/').unwrap_or((cidr.as_str(), ""));
        json!({ "ip-address": ip, "ip-address-type": if ip.contains(':') { "inet6" } else { "inet" }, "prefix": prefix })
    };
    let entry = |interface: &ContainerInterface| {
        let first = |is_v6: bool| interface.addresses.iter().find(|cidr| cidr.contains(':') == is_v6);
        object(json!({
            "name": interface.name,
            "hwaddr": interface.mac_address,
            "hardware-address": interface.mac_address,
            "inet": first(false),
            "inet6": first(true),
            "ip-addresses": interface.addresses.iter().map(address).collect::<Value>(),
        }))
    };
    Ok(listed.interfaces.iter().map(entry).collect())
}
