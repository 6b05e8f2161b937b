//! The guest operations on a synchronously replicated VM. Each keeps the record true, or is rejected.
//!
//! | file | holds |
//! |---|---|
//! | `guard.rs` | the check of every change of a configuration, and the operations that are rejected |
//! | `migration.rs` | what a migration copies, and the record in its commit |
//! | `resize.rs`, `snapshot.rs` | the two operations that change both copies |
//! | `verify.rs` | `pvesr verify` |

pub(crate) mod guard;
pub(crate) mod migration;
pub(crate) mod resize;
pub(crate) mod snapshot;
pub(crate) mod verify;

use guestd_registry::Registry;
use quorate_formats::{guest::VolumeId, replication::sync::Record};
use quorate_types::Vmid;

use crate::{
    Result,
    error::wrong_role,
    store::{self, Read, Stored},
};

/// The record of a guest that this node owns. The caller has read the guest's configuration linearizably.
///
/// Fails if the configuration was moved here without the record: this node's volumes may then be outdated.
async fn own_record(registry: &Registry, vmid: Vmid) -> Result<Option<Stored<Record>>> {
    let stored = store::sync_record(registry, vmid, Read::Local).await?;
    if let Some(Stored { value, .. }) = &stored {
        check_primary(registry, vmid, value)?;
    }
    Ok(stored)
}

fn check_primary(registry: &Registry, vmid: Vmid, Record { primary, .. }: &Record) -> Result<()> {
    if *primary == registry.node {
        return Ok(());
    }
    let cause = format!(
        "its configuration is on node '{}', but its disks are on node '{primary}'; move the configuration back, or if \
         that node is off, run 'pvesr promote'",
        registry.node
    );
    Err(wrong_role(vmid, cause))
}

/// Whether the record describes this volume.
fn is_replicated(record: &Record, volume: &VolumeId) -> bool {
    record.volumes.contains(&volume.without_base().to_string())
}
