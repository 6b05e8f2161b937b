//! The copy on a node that has lost its role, because the job got another target.
//!
//! It is the only second copy until the new replica is current, so it is deleted only then.

use quorate_client::Priority;
use replication_core::replica::is_superseded;

use super::{driver::Driver, local, snapshots, upkeep, volumes};
use crate::{
    Result,
    store::{self, Read},
};

/// The outcome for this node's copy.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Copy {
    /// It is kept for now, and so is the state that describes it.
    Kept,
    /// There is nothing left for the job to delete.
    Settled,
}

/// Deletes the volumes of such a copy if that is due. One with writes or snapshots of its own is left to the admin.
pub(super) async fn delete_copy(driver: &Driver) -> Result<Copy> {
    let (registry, vmid) = (&driver.registry, driver.vmid);
    let export = driver.export().await;
    let Some(record) = store::sync_record(registry, vmid, Read::Latest).await?.map(|stored| stored.value)
    else {
        return Ok(Copy::Settled);
    };
    let Some(owned) = local::discardable(registry, vmid, record.first_generation).await? else {
        return Ok(Copy::Settled);
    };
    let found = local::second_copies(registry, vmid, &owned, &record.volumes).await?;
    if found.is_empty() {
        return Ok(Copy::Settled);
    }
    let is_involved = store::local_config(registry, vmid).await?.is_some()
        || upkeep::migration_source(registry, vmid).await?.is_some();
    if is_involved || !is_superseded(&record, &registry.node) {
        return Ok(Copy::Kept);
    }
    let node = &registry.node;
    snapshots::discard(driver, Some(&found), &export).await?;
    for id in &found {
        if snapshots::names(registry, &id.parse()?).await?.is_empty() {
            volumes::free(registry, id).await?;
            driver.announce(Priority::Info, &format!("its former replica {id} on node '{node}' was deleted"));
        } else {
            let message = format!(
                "its former replica {id} on node '{node}' has snapshots, and was kept; delete it with 'pvesm free'"
            );
            driver.announce(Priority::Warning, &message);
        }
    }
    Ok(Copy::Settled)
}
