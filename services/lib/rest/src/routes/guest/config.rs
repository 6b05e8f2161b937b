//! Reading and changing a guest's configuration.

use std::{collections::BTreeMap, time::Duration};

use quorate_proto::guest::v1::{GetConfigRequest, GetConfigResponse, SetConfigRequest, VolumeDeletion};
use serde_json::{Value, json};

use super::{Kind, VM, digest, guests, keys, skiplock, task};
use crate::{Context, Error, Param, Result, Route, routes::tasks};

pub(super) fn routes(kind: Kind) -> Vec<Route> {
    let changes = || {
        keys::params(kind).into_iter().chain([
            Param::list("delete").describe("Keys to remove. Removing an unused disk deletes its volume."),
            Param::list("revert").describe("Keys whose pending change is discarded."),
            Param::boolean("force").describe("Also delete the volumes of the attached disks in 'delete'."),
            digest(),
            skiplock(),
        ])
    };
    let path = kind.path("/config");
    let mut routes = vec![
        Route::get(&path, "Get the configuration, with its pending changes applied.", move |c| get(c, kind))
            .params([
                Param::boolean("current").describe("Leave the pending changes out."),
                Param::string("snapshot").describe("Get the configuration of this snapshot."),
            ]),
        Route::get(
            kind.path("/snapshot/{snapname}/config"),
            "Get the configuration of a snapshot.",
            move |c| get(c, kind),
        ),
        Route::get(kind.path("/pending"), "List the keys with their pending changes.", move |c| {
            pending(c, kind)
        }),
        Route::put(&path, "Change the configuration, and wait for that.", move |c| put(c, kind))
            .params(changes()),
    ];
    if kind == VM {
        let delay = Param::integer("background_delay").min(1).max(30);
        let delay =
            delay.describe("Seconds to wait for the task; the reply is null if it succeeds in that time.");
        routes.push(
            Route::post(&path, "Change the configuration in a task.", post).params(changes()).params([delay]),
        );
    }
    routes
}

async fn read(c: &Context, kind: Kind, current: bool) -> Result<GetConfigResponse> {
    let snapshot = c.str("snapname").or(c.str("snapshot")).filter(|name| *name != "current");
    let snapshot = snapshot.unwrap_or_default().to_owned();
    let request = GetConfigRequest { vmid: c.vmid(), current, r#type: kind.proto(), snapshot };
    Ok(guests(c).get_config(request).await?.into_inner())
}

async fn get(c: Context, kind: Kind) -> Result<Value> {
    let config = read(&c, kind, c.flag("current")).await?;
    // Proxmox VE stores every container's `arch`, so a provider would plan to add a missing one.
    let mut reply = if kind == VM { json!({}) } else { json!({ "arch": "amd64" }) };
    for entry in &config.entries {
        reply[&entry.key] = keys::to_json(kind, &entry.key, &entry.value);
    }
    if !config.lxc.is_empty() {
        reply["lxc"] = config.lxc.iter().map(|line| json!([line.key, line.value])).collect();
    }
    reply["digest"] = config.digest.into();
    Ok(reply)
}

async fn pending(c: Context, kind: Kind) -> Result<Value> {
    let config = read(&c, kind, true).await?;
    let mut rows: BTreeMap<&str, Value> = BTreeMap::new();
    let mut set = |key, member: &str, value: Value| {
        rows.entry(key).or_insert_with(|| json!({ "key": key }))[member] = value;
    };
    for (member, entries) in [("value", &config.entries), ("pending", &config.pending)] {
        for entry in entries {
            set(entry.key.as_str(), member, keys::to_json(kind, &entry.key, &entry.value));
        }
    }
    config.pending_deletions.iter().for_each(|key| set(key.as_str(), "delete", json!(1)));
    set("digest", "value", json!(config.digest));
    Ok(rows.into_values().collect())
}

fn change(c: &Context, kind: Kind) -> Result<SetConfigRequest> {
    let keys::Given { entries, cleared } = keys::given(c, kind)?;
    let (mut delete, revert) = ([c.list("delete"), cleared].concat(), c.list("revert"));
    for key in delete.iter_mut().filter(|key| kind == VM && key.as_str() == "cdrom") {
        "ide2".clone_into(key);
    }
    if let Some(entry) = entries.iter().find(|entry| delete.contains(&entry.key)) {
        return Err(Error::param("delete", format!("'{}' cannot be set and deleted at once", entry.key)));
    }
    if entries.is_empty() && delete.is_empty() && revert.is_empty() {
        return Err(Error::failed("no options specified"));
    }
    let deletion = if c.flag("force") { VolumeDeletion::All } else { VolumeDeletion::Unused };
    Ok(SetConfigRequest {
        vmid: c.vmid(),
        entries,
        delete,
        revert,
        digest: c.text("digest"),
        skip_lock: c.flag("skiplock"),
        r#type: kind.proto(),
        volume_deletion: deletion.into(),
        delete_volumes: false,
    })
}

async fn put(c: Context, kind: Kind) -> Result<Value> {
    guests(&c).set_config(change(&c, kind)?).await?;
    Ok(Value::Null)
}

async fn post(c: Context) -> Result<Value> {
    let upid = task(&c, "GuestService/SetConfig", change(&c, VM)?).await?;
    let Some(seconds) = c.uint("background_delay")? else { return Ok(upid) };
    tasks::wait(&c, upid, Duration::from_secs(seconds)).await
}
