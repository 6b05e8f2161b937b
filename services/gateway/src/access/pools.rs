//! Pools of guests and storages.

use std::collections::BTreeSet;

use quorate_formats::{
    access::{
        AccessControl,
        Privilege::{PoolAllocate, PoolAudit},
        is_pool_name,
    },
    paths::STORAGE_CFG,
    storage::StorageConfig,
    users::PoolLine,
};
use quorate_proto::access::v1::{
    self as api, CreatePoolRequest, CreatePoolResponse, DeletePoolRequest, DeletePoolResponse,
    ListPoolsRequest, ListPoolsResponse, UpdatePoolRequest, UpdatePoolResponse,
};

use super::{
    Actor, acl, edit,
    input::{self, COMMENT_MAX},
};
use crate::{auth::sessions::content, error::Error};

fn path(pool: &str) -> String {
    format!("/pool/{pool}")
}

fn existing<'a>(access: &'a AccessControl, id: &str) -> Result<&'a PoolLine, Error> {
    access.pools.get(id).ok_or_else(|| Error::PoolUnknown(id.to_owned()))
}

pub(super) async fn list(actor: &Actor, request: ListPoolsRequest) -> Result<ListPoolsResponse, Error> {
    let accounts = actor.accounts().await?;
    let all = &accounts.access.pools;
    if !request.id.is_empty() {
        actor.require(&path(&request.id), PoolAudit)?;
        existing(&accounts.access, &request.id)?;
    }
    let visible = all.keys().filter(|id| actor.permissions.has(&path(id), PoolAudit));
    let (ids, next_page_token) = input::page(visible, &request.id, (request.page_size, &request.page_token))?;
    let pools = ids.into_iter().map(|id| &all[id]).map(|pool| api::Pool {
        id: pool.name.clone(),
        comment: pool.comment.clone(),
        guests: pool.vmids().collect(),
        storages: pool.storages.clone(),
    });
    Ok(ListPoolsResponse { pools: pools.collect(), next_page_token })
}

pub(super) async fn create(actor: &Actor, request: CreatePoolRequest) -> Result<CreatePoolResponse, Error> {
    let CreatePoolRequest { id, comment } = request;
    if !is_pool_name(&id) {
        let message = "expected up to three names of letters, digits, '.', '_' or '-', such as dev/web";
        return Err(Error::invalid_field("id", message));
    }
    actor.require(&path(&id), PoolAllocate)?;
    input::text("comment", Some(&comment), COMMENT_MAX)?;
    edit(actor, &mut |edit| {
        input::unused("pool", &edit.access.pools, &id)?;
        if let Some((parent, _)) = id.rsplit_once('/') {
            existing(&edit.access, parent)?;
        }
        edit.config.put_pool(&id, Some(&comment));
        Ok(format!("pool {id} was added"))
    })
    .await?;
    Ok(CreatePoolResponse {})
}

/// The guests and storages that exist.
async fn inventory(actor: &Actor) -> Result<(BTreeSet<u32>, BTreeSet<String>), Error> {
    let store = &actor.logins.node.store;
    let (guests, storages) = tokio::try_join!(store.guests(), store.get(STORAGE_CFG))?;
    let storages = StorageConfig::parse(&content(storages))
        .map(|config| config.all().iter().map(|one| one.name.clone()).collect());
    Ok((guests.iter().map(|guest| guest.vmid).collect(), storages.unwrap_or_default()))
}

pub(super) async fn update(actor: &Actor, request: UpdatePoolRequest) -> Result<UpdatePoolResponse, Error> {
    let UpdatePoolRequest { id, comment, guests, storages, delete, allow_move } = request;
    actor.require(&path(&id), PoolAllocate)?;
    input::text("comment", comment.as_deref(), COMMENT_MAX)?;
    guests.iter().try_for_each(|vmid| acl::require_modify(actor, &format!("/vms/{vmid}")))?;
    storages.iter().try_for_each(|storage| acl::require_modify(actor, &format!("/storage/{storage}")))?;
    let named: BTreeSet<u32> = guests.iter().copied().collect();
    let inventory = inventory(actor).await?;
    edit(actor, &mut |edit| {
        let pool = existing(&edit.access, &id)?;
        let members = (pool.vmids().collect(), pool.storages.iter().cloned().collect());
        let (known, fault) =
            if delete { (&members, "is not in the pool") } else { (&inventory, "does not exist") };
        if let Some(vmid) = named.difference(&known.0).next() {
            return Err(Error::invalid_field("guests", format!("VM {vmid} {fault}")));
        }
        if let Some(storage) = storages.iter().find(|storage| !known.1.contains(*storage)) {
            return Err(Error::invalid_field("storages", format!("storage '{storage}' {fault}")));
        }
        for other in edit.access.pools.values().filter(|other| !delete && other.name != id) {
            let Some(vmid) = other.vmids().find(|vmid| named.contains(vmid)) else { continue };
            if !allow_move {
                let message =
                    format!("VM {vmid} belongs already to pool '{}'; set allow-move to move it", other.name);
                return Err(Error::EntryInUse(message));
            }
            actor.require(&path(&other.name), PoolAllocate)?;
        }
        edit.config.put_pool(&id, comment.as_deref());
        if delete {
            edit.config.remove_members(&id, &guests, &storages);
        } else {
            edit.config.add_members(&id, &guests, &storages);
        }
        Ok(format!("pool {id} was updated"))
    })
    .await?;
    Ok(UpdatePoolResponse {})
}

pub(super) async fn delete(actor: &Actor, request: DeletePoolRequest) -> Result<DeletePoolResponse, Error> {
    let id = request.id;
    actor.require(&path(&id), PoolAllocate)?;
    let (guests, storages) = inventory(actor).await?;
    edit(actor, &mut |edit| {
        let (pool, prefix) = (existing(&edit.access, &id)?, format!("{id}/"));
        let guest = pool.vmids().find(|vmid| guests.contains(vmid)).map(|vmid| format!("VM {vmid}"));
        let storage =
            pool.storages.iter().find(|one| storages.contains(*one)).map(|one| format!("storage '{one}'"));
        let nested =
            edit.access.pools.keys().find(|one| one.starts_with(&prefix)).map(|one| format!("pool '{one}'"));
        if let Some(member) = guest.or(storage).or(nested) {
            return Err(Error::EntryInUse(format!(
                "pool '{id}' is not empty: it contains {member}; remove that first"
            )));
        }
        edit.config.remove_pool(&id);
        Ok(format!("pool {id} was removed"))
    })
    .await?;
    Ok(DeletePoolResponse {})
}
