//! The guest operations on a synchronously replicated VM. Each keeps the record true, or is rejected.
//!
//! | file | holds |
//! |---|---|
//! | `guard.rs` | the check of every change of a configuration, and the operations that are rejected |
//! | `migration.rs` | what a migration copies, and the record in its commit |
//! | `resize.rs`, `snapshot.rs` | the two operations that change both copies |
//! | `verify.rs`, `promote.rs` | `pvesr verify` and `pvesr promote` |

pub(crate) mod guard;
pub(crate) mod migration;
mod promote;
pub(crate) mod resize;
pub(crate) mod snapshot;
mod verify;

use quorate_client::Transaction;
use quorate_formats::{
    guest::VolumeId,
    replication::{Mode, sync::Record},
};
use quorate_types::{Reason, Vmid};

pub(crate) use self::{promote::promote, resize::resize, snapshot::snapshot, verify::verify};
use crate::{
    error::Error,
    registry::Guests,
    replication::{
        rejected,
        store::{self, Read, Stored},
    },
};

/// The record of a guest that this node owns. The caller has read the guest's configuration linearizably.
///
/// Fails if the configuration was moved here without the record: this node's volumes may then be outdated.
pub(crate) async fn own_record(guests: &Guests, vmid: Vmid) -> Result<Option<Stored<Record>>, Error> {
    let stored = store::sync_record(guests, vmid, Read::Local).await?;
    if let Some(Stored { value, .. }) = &stored {
        check_primary(guests, vmid, value)?;
    }
    Ok(stored)
}

fn check_primary(guests: &Guests, vmid: Vmid, Record { primary, .. }: &Record) -> Result<(), Error> {
    if *primary == guests.node {
        return Ok(());
    }
    let cause = format!(
        "its configuration is on node '{}', but its disks are on node '{primary}'; move the configuration back, or if \
         that node is off, run 'pvesr promote'",
        guests.node
    );
    Err(rejected(vmid, Reason::ReplicationRoleMismatch, cause))
}

/// Whether the record describes this volume.
fn is_replicated(record: &Record, volume: &VolumeId) -> bool {
    record.volumes.contains(&volume.without_base().to_string())
}

/// Adds the write of a record that replaces `version`.
async fn put(
    guests: &Guests,
    vmid: Vmid,
    transaction: &mut Transaction,
    record: &Record,
    version: u64,
) -> Result<(), Error> {
    store::put_record(guests, transaction, (Mode::Sync, vmid), record.print(), version).await
}
