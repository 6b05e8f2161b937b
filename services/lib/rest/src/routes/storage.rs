//! `/storage` and `/nodes/{node}/storage`: the definitions of storages and their state on a node.

use quorate_formats::{settings::STORAGE, storage::Storage as Definition};
use quorate_proto::guest::v1::{
    self as api, ConfigEntry, storage_config_service_client::StorageConfigServiceClient,
    storage_service_client::StorageServiceClient,
};
use serde_json::{Value, json};

use super::section;
use crate::{
    Context, Error, Param, Result, Route,
    reply::{flag, object},
};

pub(super) fn routes() -> Vec<Route> {
    let secrets = || {
        let access = "restic: the password of the REST server's user, or the secret key for S3.";
        [
            Param::string("password"),
            Param::string(quorate_formats::storage::restic::ACCESS_SECRET).describe(access),
        ]
    };
    vec![
        Route::get("/storage", "List the storage definitions.", list).params([Param::string("type")]),
        Route::post("/storage", "Define a storage. Reserved for root on a node.", add)
            .params([Param::string("storage").required(), Param::string("type").required()])
            .params(section::params(&STORAGE.keys, false))
            .params(secrets()),
        Route::get("/storage/{storage}", "Read a storage definition.", read),
        Route::put(
            "/storage/{storage}",
            "Change a storage definition. Most settings are reserved for root on a node.",
            update,
        )
        .params(section::params(&STORAGE.keys, true))
        .params(secrets()),
        Route::delete("/storage/{storage}", "Remove a storage definition and its secrets.", remove),
        Route::get("/nodes/{node}/storage", "List the state of the node's storages.", states).params([
            Param::list("content").describe("Only storages that allow one of these content types."),
            Param::boolean("enabled").describe("Only storages that are enabled on the node."),
            Param::string("storage").describe("Only this storage."),
            Param::string("target").describe("Only storages whose content this node also sees."),
            Param::boolean("format").describe("Also list the formats of new volumes."),
        ]),
        Route::get("/nodes/{node}/storage/{storage}/status", "Read the state of a storage.", state),
    ]
}

/// The definitions that the caller may see, and the digest of their file.
async fn definitions(c: &Context) -> Result<(Vec<Definition>, String)> {
    let mut client = StorageConfigServiceClient::new(c.local());
    let config = client.get_storage_config(api::GetStorageConfigRequest {}).await?.into_inner();
    let definitions = config.storages.into_iter().map(|storage| Definition {
        name: storage.name,
        kind: storage.r#type,
        settings: storage.entries.into_iter().map(|entry| (entry.key, entry.value)).collect(),
        repeated: Vec::new(),
    });
    Ok((definitions.collect(), config.digest))
}

/// The definition of the storage in the path.
async fn definition(c: &Context) -> Result<(Definition, String)> {
    let (name, (definitions, digest)) = (c.text("storage"), definitions(c).await?);
    let found = definitions.into_iter().find(|definition| definition.name == name);
    Ok((found.ok_or_else(|| unknown(c))?, digest))
}

fn unknown(c: &Context) -> Error {
    Error::failed(format!("storage '{}' does not exist", c.text("storage")))
}

fn describe(definition: &Definition, digest: &str) -> Value {
    let mut described = section::object(&STORAGE.keys, definition.settings.clone().into_iter());
    described["storage"] = json!(definition.name);
    described["type"] = json!(definition.kind);
    described["content"] = json!(definition.content().join(","));
    described["digest"] = json!(digest);
    if definition.is_shared() {
        described["shared"] = json!(1);
    }
    described
}

async fn list(c: Context) -> Result<Value> {
    let (definitions, digest) = definitions(&c).await?;
    let wanted = definitions.iter().filter(|one| c.str("type").is_none_or(|kind| kind == one.kind));
    Ok(wanted.map(|definition| describe(definition, &digest)).collect())
}

async fn read(c: Context) -> Result<Value> {
    let (definition, digest) = definition(&c).await?;
    Ok(describe(&definition, &digest))
}

fn entries(c: &Context) -> Result<Vec<ConfigEntry>> {
    let settings = section::settings(c, &["storage", "type"])?;
    Ok(settings.into_iter().map(|(key, value)| ConfigEntry { key, value }).collect())
}

fn changed(c: &Context, kind: &str, warnings: &[String]) -> Value {
    let warnings = (!warnings.is_empty()).then_some(warnings);
    object(json!({"storage": c.text("storage"), "type": kind, "warnings": warnings}))
}

async fn add(c: Context) -> Result<Value> {
    let storage =
        api::StorageDefinition { name: c.text("storage"), r#type: c.text("type"), entries: entries(&c)? };
    let request = api::AddStorageRequest { storage: Some(storage) };
    let added = StorageConfigServiceClient::new(c.local()).add_storage(request).await?.into_inner();
    Ok(changed(&c, &c.text("type"), &added.warnings))
}

async fn update(c: Context) -> Result<Value> {
    let (definition, _) = definition(&c).await?;
    let request = api::UpdateStorageRequest {
        name: definition.name,
        entries: entries(&c)?,
        delete: Vec::new(),
        digest: c.text("digest"),
    };
    let updated = StorageConfigServiceClient::new(c.local()).update_storage(request).await?.into_inner();
    Ok(changed(&c, &definition.kind, &updated.warnings))
}

async fn remove(c: Context) -> Result<Value> {
    let request = api::RemoveStorageRequest { name: c.text("storage") };
    StorageConfigServiceClient::new(c.local()).remove_storage(request).await?;
    Ok(Value::Null)
}

fn describe_state(storage: &api::Storage, is_enabled: bool) -> Value {
    let (total, used) = (storage.total_bytes, storage.total_bytes.saturating_sub(storage.free_bytes));
    object(json!({
        "storage": storage.name,
        "type": storage.r#type,
        "content": storage.content.join(","),
        "enabled": flag(is_enabled),
        "active": flag(storage.active),
        "shared": flag(storage.shared),
        "total": total,
        "used": used,
        "avail": storage.free_bytes,
        "used_fraction": (total > 0).then(|| used as f64 / total as f64),
        "problem": (!storage.problem.is_empty()).then_some(&storage.problem),
    }))
}

async fn states(c: Context) -> Result<Value> {
    let request = api::GetStorageStatusRequest { all_nodes: false };
    let mut reply =
        StorageConfigServiceClient::new(c.channel()).get_storage_status(request).await?.into_inner();
    let api::NodeStorages { storages, disabled, .. } = reply.nodes.pop().unwrap_or_default();
    let content = c.list("content");
    let target = c.str("target").filter(|target| *target != c.node());
    let defined = if target.is_some() || c.flag("format") { definitions(&c).await?.0 } else { Vec::new() };
    let definition = |storage: &api::Storage| defined.iter().find(|one| one.name == storage.name);
    let wanted = storages.iter().filter(|storage| {
        c.str("storage").is_none_or(|name| name == storage.name)
            && (content.is_empty() || content.iter().any(|kind| storage.content.contains(kind)))
            && target.is_none_or(|target| {
                definition(storage)
                    .is_some_and(|one| one.is_shared() && one.is_for(target) && one.is_for(c.node()))
            })
            && !(c.flag("enabled") && disabled.contains(&storage.name))
    });
    let entry = |storage: &api::Storage| {
        let mut entry = describe_state(storage, !disabled.contains(&storage.name));
        if let Some((supported, default)) = definition(storage).filter(|_| c.flag("format")).map(formats) {
            entry["formats"] = json!({ "supported": supported, "default": default });
            // The form of Proxmox VE 8.
            entry["format"] = json!([Value::from_iter(supported.iter().map(|name| (*name, 1))), default]);
        }
        entry
    };
    Ok(wanted.map(entry).collect())
}

/// The formats of new volumes, and the default one.
fn formats(definition: &Definition) -> (&'static [&'static str], &'static str) {
    let can = definition.capabilities();
    match definition.settings.get("format").map(String::as_str) {
        Some("qcow2") if can.has_files => (&["qcow2", "raw"], "qcow2"),
        _ if can.has_files => (&["qcow2", "raw"], "raw"),
        _ if can.has_subvolumes => (&["raw", "subvol"], "raw"),
        _ => (&["raw"], "raw"),
    }
}

async fn state(c: Context) -> Result<Value> {
    let (definition, _) = definition(&c).await?;
    // Unlike the list, this waits for the storage to respond.
    let request = api::ListStoragesRequest { names: vec![definition.name.clone()] };
    let listed = StorageServiceClient::new(c.channel()).list_storages(request).await?.into_inner().storages;
    let storage = listed.iter().find(|storage| storage.name == definition.name).ok_or_else(|| unknown(&c))?;
    Ok(describe_state(storage, definition.is_for(c.node())))
}
