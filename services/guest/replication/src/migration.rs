//! The replicas' part in a migration, for both modes.

use std::collections::HashMap;

use guestd_registry::LoadedConfig;
use quorate_client::Transaction;
use quorate_formats::guest::VmConfig;
use quorate_proto::guest::v1::{BeginMigrationRequest, BeginMigrationResponse};
use quorate_types::{GuestKind, Vmid};

use crate::{Replication, Result, scheduled, sync};
pub use crate::{
    jobs::list::replicas,
    scheduled::{migration::clean_up_snapshots, takeover::note_departure},
    sync::{
        control::settle_roles,
        ops::migration::{before_mirror, keep_replica},
    },
};

/// Marks in `begun` the volumes that the target already has or receives as snapshots, and adds the obstacles to the migration.
/// The caller holds the guest lock.
pub async fn plan(
    replication: &Replication,
    vmid: Vmid,
    request: &BeginMigrationRequest,
    config: &VmConfig,
    begun: &mut BeginMigrationResponse,
) -> Result<()> {
    sync::ops::migration::plan(&replication.registry, vmid, request, config, begun).await?;
    scheduled::migration::plan(replication, vmid, request, begun).await
}

/// Returns the changes of the records that the commit of migration `id` must include. `loaded` is the source's configuration, and
/// `copied` maps the volumes that were copied to their IDs on the target. The caller holds the guest lock.
pub async fn records(
    replication: &Replication,
    loaded: &LoadedConfig,
    (id, target): (&str, &str),
    copied: &HashMap<String, String>,
) -> Result<Transaction> {
    let (vmid, mut records) = (loaded.vmid, Transaction::default());
    if loaded.kind == GuestKind::Vm {
        sync::ops::migration::commit(replication, vmid, (id, target), (&loaded.config, copied), &mut records)
            .await?;
    }
    scheduled::migration::commit(replication, vmid, target, &mut records).await?;
    Ok(records)
}
