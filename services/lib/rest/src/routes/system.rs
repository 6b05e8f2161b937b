//! A node's services, disks, packages and support report.

use std::{collections::BTreeMap, time::Duration};

use quorate_daemon::client::deadline;
use quorate_proto::system::v1::{self as api, SmartHealth, system_service_client::SystemServiceClient};
use quorate_types::Reason;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::{
    Channel, Context, Error, MESSAGE_MAX, Param, Result, Route,
    reply::{flag, non_empty, object},
};

/// The deadline of calls that wait for disks or for apt.
const SLOW: Duration = Duration::from_secs(60);

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/nodes/{node}/services", "List the node's services.", services),
        Route::get("/nodes/{node}/services/{service}/state", "Get the state of a service.", services),
        Route::get("/nodes/{node}/disks/list", "List the node's disks with their health.", disks).params([
            Param::boolean("include-partitions"),
            Param::boolean("skipsmart"),
            Param::choice("type", &["unused"]),
        ]),
        Route::get("/nodes/{node}/disks/smart", "Get the SMART data of a disk.", smart)
            .params([Param::string("disk").required(), Param::boolean("healthonly")]),
        Route::get(
            "/nodes/{node}/apt/update",
            "List the updates that the last 'apt-get update' found.",
            updates,
        ),
        Route::get(
            "/nodes/{node}/apt/versions",
            "List the installed packages that matter to a node.",
            versions,
        ),
        Route::get("/nodes/{node}/apt/repositories", "List the enabled package repositories.", repositories),
        Route::get("/nodes/{node}/report", "Get the node's support report.", report),
    ]
}

pub(super) fn client(c: &Context) -> SystemServiceClient<Channel> {
    SystemServiceClient::new(c.channel()).max_decoding_message_size(MESSAGE_MAX)
}

/// The unit that does the work of a service of Proxmox VE.
pub(super) fn unit(service: &str) -> &str {
    match service.strip_suffix(".service").unwrap_or(service) {
        "corosync" => "quorate-membershipd",
        "pve-cluster" => "quorate-configd",
        "pve-firewall" => "quorate-filterd",
        "pve-ha-crm" | "pve-ha-lrm" => "quorate-had",
        "pvedaemon" | "pveproxy" => "quorate-gatewayd",
        "pvescheduler" | "pvestatd" => "quorate-guestd",
        "sshd" => "ssh",
        "syslog" => "rsyslog",
        other => other,
    }
}

async fn services(c: Context) -> Result<Value> {
    let services = client(&c).list_services(api::ListServicesRequest {}).await?.into_inner().services;
    let entry = |one: &api::HostService| {
        json!({
            "service": one.name, "name": one.name, "desc": one.description,
            "state": one.state, "active-state": one.active_state, "unit-state": one.unit_state,
        })
    };
    let Some(name) = c.str("service") else { return Ok(services.iter().map(entry).collect()) };
    let found = services.iter().find(|one| one.name == unit(name));
    found.map(entry).ok_or_else(|| Error::param("service", "the node does not list this service"))
}

fn health(smart: &api::Smart) -> &'static str {
    match smart.health() {
        SmartHealth::Passed => "PASSED",
        SmartHealth::Failed => "FAILED",
        SmartHealth::Unspecified | SmartHealth::Standby | SmartHealth::Unsupported => {
            Reason::Unknown.as_str()
        }
    }
}

async fn disks(c: Context) -> Result<Value> {
    let request = api::ListDisksRequest {
        skip_smart: c.flag("skipsmart"),
        include_partitions: c.flag("include-partitions"),
    };
    let disks = client(&c).list_disks(deadline(request, SLOW)).await?.into_inner().disks;
    let entry = |disk: api::HostDisk| {
        let smart = disk.smart.unwrap_or_default();
        object(json!({
            "devpath": disk.path,
            "type": disk.r#type,
            "size": disk.size_bytes,
            "vendor": non_empty(&disk.vendor).unwrap_or("unknown"),
            "model": non_empty(&disk.model).unwrap_or("unknown"),
            "serial": non_empty(&disk.serial).unwrap_or("unknown"),
            "wwn": non_empty(&disk.wwn).unwrap_or("unknown"),
            "used": non_empty(&disk.usage),
            "gpt": flag(disk.gpt),
            "mounted": flag(disk.mounted),
            "parent": non_empty(&disk.parent),
            "health": health(&smart),
            "problem": non_empty(&smart.detail),
            "wearout": smart.life_left_percent.map_or(json!("N/A"), Value::from),
        }))
    };
    Ok(disks.into_iter().filter(|disk| !c.has("type") || disk.usage.is_empty()).map(entry).collect())
}

async fn smart(c: Context) -> Result<Value> {
    let request = deadline(api::GetSmartRequest { disk: c.text("disk") }, SLOW);
    let smart = client(&c).get_smart(request).await?.into_inner().smart.unwrap_or_default();
    let mut reply = object(json!({ "health": health(&smart), "problem": non_empty(&smart.detail) }));
    if c.flag("healthonly") {
        return Ok(reply);
    }
    if smart.attributes.iter().any(|one| one.id > 0) {
        reply["type"] = "ata".into();
        reply["attributes"] = smart.attributes.iter().map(attribute).collect();
    } else {
        let text: String =
            smart.attributes.iter().map(|one| format!("{}: {}\n", one.name, one.raw)).collect();
        reply["type"] = "text".into();
        reply["text"] = text.into();
    }
    Ok(reply)
}

fn attribute(one: &api::SmartAttribute) -> Value {
    let fail = match one.when_failed.as_str() {
        "now" => "NOW",
        "past" => "Past",
        _ => "-",
    };
    json!({
        "id": one.id.to_string(), "name": one.name, "raw": one.raw, "flags": one.flags, "fail": fail,
        "value": one.value, "normalized": one.value, "worst": one.worst, "threshold": one.threshold,
    })
}

async fn updates(c: Context) -> Result<Value> {
    let response = client(&c).list_package_updates(deadline(api::ListPackageUpdatesRequest {}, SLOW)).await?;
    let entry = |one: &api::PackageUpdate| {
        object(json!({
            "Package": one.package, "Version": one.version, "OldVersion": non_empty(&one.old_version),
            "Arch": one.architecture, "Origin": one.origin, "Title": one.title, "Description": one.description,
            "Section": one.section, "Priority": one.priority, "Held": one.held.then_some(1),
        }))
    };
    Ok(response.get_ref().updates.iter().map(entry).collect())
}

async fn versions(c: Context) -> Result<Value> {
    let response =
        client(&c).list_package_versions(deadline(api::ListPackageVersionsRequest {}, SLOW)).await?;
    // Clients read the installed version from `OldVersion`.
    let entry = |one: &api::InstalledPackage| {
        json!({
            "Package": one.package, "Version": one.version, "OldVersion": one.version, "CurrentState": "Installed",
            "Arch": one.architecture, "Origin": "unknown", "Title": one.title, "Description": one.title,
            "Section": one.section, "Priority": one.priority,
        })
    };
    Ok(response.get_ref().packages.iter().map(entry).collect())
}

async fn repositories(c: Context) -> Result<Value> {
    let response =
        client(&c).list_package_repositories(deadline(api::ListPackageRepositoriesRequest {}, SLOW)).await?;
    let file_type = |path: &str| if path.ends_with(".sources") { "sources" } else { "list" };
    let mut files = BTreeMap::<&str, Vec<Value>>::new();
    for one in &response.get_ref().repositories {
        files.entry(&one.file).or_default().push(json!({
            "Types": [one.r#type], "URIs": [one.uri], "Suites": [one.suite], "Components": one.components,
            "FileType": file_type(&one.file), "Enabled": 1,
        }));
    }
    let file = |(path, repositories)| json!({ "path": path, "file-type": file_type(path), "repositories": repositories });
    let files: Value = files.into_iter().map(file).collect();
    let digest = data_encoding::HEXLOWER.encode(&Sha256::digest(files.to_string()));
    Ok(json!({ "files": files, "errors": [], "infos": [], "standard-repos": [], "digest": digest }))
}

async fn report(c: Context) -> Result<Value> {
    Ok(client(&c).get_report(deadline(api::GetReportRequest {}, SLOW)).await?.into_inner().text.into())
}
