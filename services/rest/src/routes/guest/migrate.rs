//! Migrating a guest, and what a client checks beforehand.

use quorate_proto::{
    guest::v1::{GetMobilityRequest, GetMobilityResponse, get_mobility_response::LocalVolume},
    migration::v1::{MigrateRequest, MigrationType},
};
use serde_json::{Value, json};

use super::{Kind, VM, bwlimit, bytes_per_second, guests, timeout, timeout_ms};
use crate::{Context, Error, Param, Result, Route, reply::flag};

pub(super) fn routes(kind: Kind) -> Vec<Route> {
    let own = if kind == VM {
        vec![
            Param::boolean("with-local-disks").describe("Copy local disks while the VM is running."),
            Param::boolean("with-conntrack-state")
                .describe("Accepted for compatibility; tracked connections stay behind."),
            Param::choice("migration_type", &["secure", "insecure"]),
            Param::string("migration_network").describe("The network for the migration, as a CIDR."),
        ]
    } else {
        vec![
            Param::boolean("restart").describe("Shut a running container down, and start it on the target."),
            timeout(),
        ]
    };
    let path = kind.path("/migrate");
    vec![
        Route::get(&path, "List what ties the guest to its node, and the possible targets.", move |c| {
            check(c, kind)
        })
        .params([Param::string("target").describe("Consider only this node.")]),
        Route::post(&path, "Migrate the guest.", move |c| migrate(c, kind)).params(own).params([
            Param::string("target").required(),
            Param::boolean("online").describe("Migrate a running VM live."),
            Param::string(storage_param(kind))
                .describe("The storage for all local disks; 1 keeps their storages."),
            bwlimit(),
        ]),
    ]
}

fn storage_param(kind: Kind) -> &'static str {
    if kind == VM { "targetstorage" } else { "target-storage" }
}

async fn mobility(c: &Context, kind: Kind) -> Result<GetMobilityResponse> {
    Ok(guests(c)
        .get_mobility(GetMobilityRequest { vmid: c.vmid(), r#type: kind.proto() })
        .await?
        .into_inner())
}

async fn check(c: Context, kind: Kind) -> Result<Value> {
    let mobility = mobility(&c, kind).await?;
    let (mut allowed, mut others) = (Vec::new(), json!({}));
    for target in
        mobility.targets.iter().filter(|target| c.str("target").is_none_or(|node| node == target.node))
    {
        if target.online && target.missing_storages.is_empty() {
            allowed.push(&target.node);
        } else {
            others[&target.node] = json!({ "unavailable_storages": target.missing_storages });
        }
    }
    // The reply for a container is younger, and spells its keys with hyphens.
    if kind != VM {
        return Ok(
            json!({ "running": flag(mobility.running), "allowed-nodes": allowed, "not-allowed-nodes": others }),
        );
    }
    let disk = |volume: &LocalVolume| {
        json!({
            "volid": volume.volume_id,
            "drivename": volume.key,
            "size": volume.bytes,
            "cdrom": flag(volume.cdrom),
            "is_unused": flag(volume.key.starts_with("unused")),
        })
    };
    Ok(json!({
        "running": flag(mobility.running),
        "allowed_nodes": allowed,
        "not_allowed_nodes": others,
        "local_disks": mobility.local_volumes.iter().map(disk).collect::<Value>(),
        "local_resources": mobility.local_resources,
        "mapped-resources": [],
    }))
}

async fn migrate(c: Context, kind: Kind) -> Result<Value> {
    let target_storage = c.str(storage_param(kind)).filter(|storage| *storage != "1").unwrap_or_default();
    if target_storage.contains([':', ',']) {
        return Err(Error::unsupported(
            "storage mappings are not implemented: name one storage for all disks",
        ));
    }
    // migrationd would follow the guest to any node, and accept either type.
    mobility(&c, kind).await?;
    let migration_type = match c.str("migration_type") {
        Some("secure") => MigrationType::Secure,
        Some(_) => MigrationType::Insecure,
        None => MigrationType::Unspecified,
    };
    let request = MigrateRequest {
        vmid: c.vmid(),
        target: c.text("target"),
        online: c.flag("online"),
        with_local_disks: c.flag("with-local-disks"),
        target_storage: target_storage.to_owned(),
        migration_network: c.text("migration_network"),
        migration_type: migration_type.into(),
        bytes_per_second: bytes_per_second(&c),
        restart: c.flag("restart"),
        shutdown_timeout_ms: timeout_ms(&c),
        hand_to_ha: true,
        for_ha: false,
    };
    c.task(c.channel(), "quorate.migration.v1.MigrationService/Migrate", &request).await
}
