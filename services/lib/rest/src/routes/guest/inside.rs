//! What reaches into a guest: the QEMU guest agent, cloud-init, the keyboard, and the interfaces of a container.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_proto::guest::v1::{
    CallAgentRequest, CloudInitKey, ContainerInterface, DumpCloudInitRequest, ListCloudInitKeysRequest,
    ListInterfacesRequest, SendKeyRequest, UpdateCloudInitRequest,
    container_service_client::ContainerServiceClient,
};
use serde_json::{Value, json};

use super::{Kind, VM, guests, skiplock};
use crate::{
    Context, Error, Param, Result, Route,
    reply::{flag, object},
};

/// Agent commands without arguments that only read, without their prefix `guest-`.
const QUERIES: [&str; 10] = [
    "info",
    "get-fsinfo",
    "get-host-name",
    "get-memory-block-info",
    "get-memory-blocks",
    "get-osinfo",
    "get-time",
    "get-timezone",
    "get-users",
    "network-get-interfaces",
];
/// Those that are called with POST.
const ACTIONS: [&str; 6] =
    ["ping", "fsfreeze-freeze", "fsfreeze-status", "fsfreeze-thaw", "fstrim", "shutdown"];

pub(super) fn routes(kind: Kind) -> Vec<Route> {
    if kind != VM {
        return vec![Route::get(
            kind.path("/interfaces"),
            "List the network interfaces of the container.",
            interfaces,
        )];
    }
    let path = |command: &str| kind.path(&format!("/agent/{command}"));
    let summary = |command: &str| format!("Send guest-{command} to the guest agent.");
    let mut routes = vec![
        Route::post(path("exec"), "Start a program through the guest agent.", exec).params([
            Param::array("command").required().describe("The program and its arguments."),
            Param::string("input-data").describe("Its standard input."),
        ]),
        Route::get(path("exec-status"), "Get the state and the output of a program.", exec_status)
            .params([Param::integer("pid").required()]),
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
    ];
    routes.extend(
        QUERIES.map(|command| Route::get(path(command), summary(command), move |c| simple(c, command))),
    );
    routes.extend(
        ACTIONS.map(|command| Route::post(path(command), summary(command), move |c| simple(c, command))),
    );
    routes
}

async fn call_agent(c: &Context, command: &str, arguments: Value) -> Result<Value> {
    let request = CallAgentRequest {
        vmid: c.vmid(),
        command: format!("guest-{command}"),
        arguments: arguments.to_string(),
    };
    let result = guests(c).call_agent(request).await?.into_inner().result;
    serde_json::from_str(&result).map_err(|_| Error::failed("the reply of the guest agent is malformed"))
}

async fn simple(c: Context, command: &'static str) -> Result<Value> {
    let result = call_agent(&c, command, json!({})).await?;
    Ok(json!({ "result": result }))
}

async fn exec(c: Context) -> Result<Value> {
    let words = c.list("command");
    let (program, rest) = words.split_first().ok_or_else(|| Error::param("command", "expected a program"))?;
    let input = c.str("input-data").map(|text| STANDARD.encode(text));
    let arguments =
        object(json!({ "path": program, "arg": rest, "input-data": input, "capture-output": true }));
    let started = call_agent(&c, "exec", arguments).await?;
    Ok(json!({ "pid": started["pid"].as_i64() }))
}

async fn exec_status(c: Context) -> Result<Value> {
    let arguments = json!({ "pid": c.int("pid") });
    let status = call_agent(&c, "exec-status", arguments).await?;
    let text =
        |key: &str| Some(String::from_utf8_lossy(&STANDARD.decode(status[key].as_str()?).ok()?).into_owned());
    let is = |key: &str| status[key].as_bool().map(flag);
    Ok(object(json!({
        "exited": is("exited").unwrap_or(0),
        "exitcode": status["exitcode"].as_i64(),
        "signal": status["signal"].as_i64(),
        "out-data": text("out-data"),
        "err-data": text("err-data"),
        "out-truncated": is("out-truncated"),
        "err-truncated": is("err-truncated"),
    })))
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
