//! The copies that are left on other nodes when a job is deleted with its replica, or its guest is destroyed.
//!
//! The record does not name every node that the replica has left, so the deletion leaves a file `NODE.VMID.FIRST_GENERATION` for
//! each node, and the node's own state shows whether it has a copy. A missing guest or job alone proves nothing: after a restore
//! of the config store, the replica may be the only copy.

use std::collections::BTreeSet;

use guestd_registry::Registry;
use quorate_client::{Priority, Transaction};
use quorate_formats::{guest::references, paths::REPLICATION};
use quorate_state::Format;
use quorate_types::Vmid;
use replication_core::Record;
use serde::{Deserialize, Serialize};

use super::{driver::Driver, local, replica, snapshots, volumes};
use crate::{
    Error, Result,
    error::failed,
    store::{self, Read},
};

/// The content of a request.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Request {
    /// The volumes of the job's last record.
    volumes: BTreeSet<String>,
}

fn directory() -> String {
    format!("{REPLICATION}/destroyed")
}

fn path(node: &str, vmid: Vmid, first_generation: u64) -> String {
    format!("{}/{node}.{vmid}.{first_generation}", directory())
}

/// Adds the requests for the copies' deletion to the transaction that destroys the guest.
pub async fn request_deletion(registry: &Registry, vmid: Vmid, transaction: &mut Transaction) -> Result<()> {
    let record = match store::sync_record(registry, vmid, Read::Local).await {
        // With a damaged record, it is unknown which node has the replica.
        Err(Error::Rejected { .. }) => None,
        stored => stored?.map(|stored| stored.value),
    };
    match record.filter(|record| record.primary == registry.node) {
        Some(record) => request(registry, vmid, &record, transaction).await,
        None => Ok(()),
    }
}

/// Adds the requests to delete the other nodes' copies, except a diverged one, to the transaction that deletes the record.
pub(super) async fn request(
    registry: &Registry,
    vmid: Vmid,
    record: &Record,
    transaction: &mut Transaction,
) -> Result<()> {
    let content = serde_json::to_string(&Format::V1.marked(&Request { volumes: record.volumes.clone() }))
        .map_err(|error| failed(vmid, error.to_string()))?;
    let is_kept = |node: &String| *node == record.primary || record.is_diverged && *node == record.replica;
    registry.store.ensure_dir(&directory()).await?;
    for node in registry.cluster_nodes().await?.into_keys().filter(|node| !is_kept(node)) {
        transaction.put(path(&node, vmid, record.first_generation), content.clone(), None);
    }
    Ok(())
}

/// The requests for this node: the guest, and the first generation of its job.
pub(super) async fn requests(registry: &Registry) -> Result<Vec<(Vmid, u64)>> {
    let parse = |name: &String| {
        let (vmid, generation) = name.strip_prefix(&registry.node)?.strip_prefix('.')?.split_once('.')?;
        Some((vmid.parse().ok()?, generation.parse().ok()?))
    };
    Ok(registry.store.names(&directory()).await?.iter().filter_map(parse).collect())
}

/// Deletes the volumes that such a request names, and then the request.
pub(super) async fn delete_replica(driver: &Driver) -> Result<()> {
    let (registry, vmid) = (&driver.registry, driver.vmid);
    for (_, generation) in requests(registry).await?.into_iter().filter(|(guest, _)| *guest == vmid) {
        let (mut export, path) = (driver.export().await, path(&registry.node, vmid, generation));
        if let Some(owned) = local::discardable(registry, vmid, generation).await? {
            replica::end(registry, vmid, &mut export).await?;
            // The request of an earlier release is empty, and spares the volumes of a former primary.
            let content = registry.store.get(&path).await?.map(|file| file.content).unwrap_or_default();
            let request: Request = Format::V1.parse(&path, &content).unwrap_or_default();
            let found = local::second_copies(registry, vmid, &owned, &request.volumes).await?;
            // A new guest with this VMID may have been given one of them.
            let named = references::all(&store::local_config(registry, vmid).await?.unwrap_or_default());
            for id in found.iter().filter(|id| !named.iter().any(|one| one.text == **id)) {
                volumes::free(registry, id).await?;
            }
            snapshots::discard(driver, None, &export).await?;
            local::forget(registry, vmid).await?;
            driver.announce(Priority::Info, "its replica was deleted, because the guest or its job is gone");
        }
        registry.store.delete(&path, None).await?;
    }
    Ok(())
}
