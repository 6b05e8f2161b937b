//! Pools, named by the parameter `poolid` or, in the older form, by the path.

use std::collections::BTreeSet;

use quorate_proto::access::v1::{
    CreatePoolRequest, DeletePoolRequest, ListPoolsRequest, Pool, UpdatePoolRequest,
};
use serde_json::{Value, json};

use super::{only, optional, permission_service};
use crate::{
    Context, Error, Param, Result, Route,
    reply::{non_empty, object},
    routes::resources::resources,
};

const POOL: &str = "/pools/{*poolid}";

pub(super) fn routes() -> Vec<Route> {
    let id = || [Param::string("poolid").required()];
    let kind = || Param::choice("type", &["qemu", "lxc", "storage"]).describe("List only these members.");
    let changes = || {
        [
            Param::string("comment"),
            Param::list("vms"),
            Param::list("storage"),
            Param::boolean("delete").describe("Remove the guests and storages instead of adding them."),
            Param::boolean("allow-move").describe("Take guests out of their current pool."),
        ]
    };
    vec![
        Route::get("/pools", "List pools, or one pool with its members.", list)
            .params([Param::string("poolid"), kind()]),
        Route::post("/pools", "Create a pool.", create).params(id()).params([Param::string("comment")]),
        Route::put("/pools", "Change a pool or its members.", update).params(id()).params(changes()),
        Route::delete("/pools", "Delete an empty pool.", delete).params(id()),
        Route::get(POOL, "Get a pool with its members.", get).params([kind()]),
        Route::put(POOL, "Change a pool or its members.", update).params(changes()),
        Route::delete(POOL, "Delete an empty pool.", delete),
    ]
}

async fn fetch(c: &Context) -> Result<Vec<Pool>> {
    let request = ListPoolsRequest { id: c.text("poolid"), ..Default::default() };
    Ok(permission_service(c).list_pools(request).await?.into_inner().pools)
}

fn entry(pool: &Pool) -> Value {
    object(json!({ "poolid": pool.id, "comment": non_empty(&pool.comment) }))
}

async fn list(c: Context) -> Result<Value> {
    match c.str("poolid").and_then(non_empty) {
        Some(_) => Ok(json!([get(c.clone()).await?])),
        None if c.has("type") => Err(Error::param("type", "requires 'poolid'")),
        None => Ok(fetch(&c).await?.iter().map(entry).collect()),
    }
}

async fn get(c: Context) -> Result<Value> {
    let pool = only(fetch(&c).await?)?;
    let guests: BTreeSet<u64> = pool.guests.iter().map(|vmid| u64::from(*vmid)).collect();
    let mut storages: BTreeSet<&str> = pool.storages.iter().map(String::as_str).collect();
    let mut members = resources(&c).await?;
    // A storage is listed once, not for each node.
    members.retain(|resource| match resource["storage"].as_str() {
        Some(name) => storages.remove(name),
        None => resource["vmid"].as_u64().is_some_and(|vmid| guests.contains(&vmid)),
    });
    let storage = |name| json!({ "id": format!("storage/{name}"), "type": "storage", "storage": name });
    members.extend(storages.into_iter().map(storage));
    members.retain(|member| c.str("type").is_none_or(|kind| member["type"] == kind));
    let mut entry = entry(&pool);
    entry["members"] = members.into();
    Ok(entry)
}

async fn create(c: Context) -> Result<Value> {
    let request = CreatePoolRequest { id: c.text("poolid"), comment: c.text("comment") };
    permission_service(&c).create_pool(request).await?;
    Ok(Value::Null)
}

async fn update(c: Context) -> Result<Value> {
    let guests: Result<Vec<u32>, _> = c.list("vms").iter().map(|vmid| vmid.parse()).collect();
    let request = UpdatePoolRequest {
        id: c.text("poolid"),
        comment: optional(&c, "comment"),
        guests: guests.map_err(|_| Error::param("vms", "expected a list of VMIDs"))?,
        storages: c.list("storage"),
        delete: c.flag("delete"),
        allow_move: c.flag("allow-move"),
    };
    permission_service(&c).update_pool(request).await?;
    Ok(Value::Null)
}

async fn delete(c: Context) -> Result<Value> {
    permission_service(&c).delete_pool(DeletePoolRequest { id: c.text("poolid") }).await?;
    Ok(Value::Null)
}
