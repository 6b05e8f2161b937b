//! The replica of a guest that was destroyed while the replica's node was unreachable.
//!
//! The deletion leaves an empty file `NODE.VMID.FIRST_GENERATION` for that node. A missing guest alone proves nothing: after a
//! restore of the config store, the replica may be the only copy.

use quorate_client::{Priority, Transaction};
use quorate_formats::{guest::references, paths::REPLICATION};
use quorate_types::Vmid;

use super::{driver::Driver, local, replica, volumes};
use crate::{
    error::Error,
    registry::Guests,
    replication::store::{self, Read},
};

fn directory() -> String {
    format!("{REPLICATION}/destroyed")
}

/// Adds the request for the replica's deletion to the transaction that destroys the guest.
pub(crate) async fn declare(guests: &Guests, vmid: Vmid, transaction: &mut Transaction) -> Result<(), Error> {
    let record = match store::sync_record(guests, vmid, Read::Local).await {
        // With a damaged record, it is unknown which node has the replica.
        Err(Error::Replication { .. }) => None,
        stored => stored?.map(|stored| stored.value),
    };
    if let Some(record) = record.filter(|record| record.primary == guests.node && !record.is_diverged) {
        guests.store.ensure_dir(&directory()).await?;
        transaction.put(
            format!("{}/{}.{vmid}.{}", directory(), record.replica, record.first_generation),
            "",
            None,
        );
    }
    Ok(())
}

/// The requests for this node: the guest, and the first generation of its job.
pub(super) async fn requests(guests: &Guests) -> Result<Vec<(Vmid, u64)>, Error> {
    let parse = |name: &String| {
        let (vmid, generation) = name.strip_prefix(&guests.node)?.strip_prefix('.')?.split_once('.')?;
        Some((vmid.parse().ok()?, generation.parse().ok()?))
    };
    Ok(guests.store.names(&directory()).await?.iter().filter_map(parse).collect())
}

/// Deletes the volumes that such a request names, and then the request.
pub(super) async fn delete_replica(guests: &Guests, driver: &Driver) -> Result<(), Error> {
    let vmid = driver.vmid;
    for (_, generation) in requests(guests).await?.into_iter().filter(|(guest, _)| *guest == vmid) {
        let mut export = driver.export(guests).await;
        if let Some(owned) = local::discardable(guests, vmid, generation).await? {
            replica::end(guests, vmid, &mut export).await?;
            // A new guest with this VMID may have been given one of them.
            let named = match guests.load_config(vmid).await {
                Err(Error::OnOtherNode { .. } | Error::GuestUnknown(_)) => Vec::new(),
                loaded => references::all(&loaded?.config),
            };
            for id in owned.volumes.iter().filter(|id| !named.iter().any(|one| one.text == **id)) {
                volumes::free(guests, id).await?;
            }
            local::forget(guests, vmid).await?;
            driver.announce(guests, Priority::Info, "the replica of the destroyed guest was deleted");
        }
        guests.store.delete(&format!("{}/{}.{vmid}.{generation}", directory(), guests.node), None).await?;
    }
    Ok(())
}
