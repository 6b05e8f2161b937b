//! Synchronous replication: the driver of [`replication_core`] on the primary, and the export on the replica.
//!
//! A lost replica must not wait for the guest lock, which an operation can hold for long. Each guest's [`driver::Driver`]
//! therefore has two locks of its own: one for the primary's machine, and one, taken second, for the export.
//!
//! | path | holds |
//! |---|---|
//! | `driver.rs` | a guest's state in memory, and its tasks |
//! | `round.rs`, `actions.rs` | building the core's views; executing its actions |
//! | `control.rs` | starts, offline writes, suspensions and migrations, for the rest of guestd |
//! | `resync.rs`, `compare.rs`, `blocks.rs` | opening an export and copying to it; comparing the copies; hashing a volume |
//! | `state_disks.rs` | the copy of the UEFI variables and the TPM's state |
//! | `local.rs`, `witness.rs` | this node's stamp, marks and saved bitmaps; the proof that its idle copy is unchanged |
//! | `replica.rs`, `volumes.rs`, `service.rs` | the export; the replica's volumes; `SyncReplicaService` |
//! | `inspect.rs` | the evidence that the other node asks for |
//! | `upkeep.rs` | keeping the job, the record and the local state consistent |
//! | `destroyed.rs` | deleting a replica whose node has missed the guest's deletion |
//! | `eligibility.rs`, `status.rs` | what can be replicated; what `pvesr` shows |
//! | `ops/` | other operations on a replicated guest |

mod actions;
mod blocks;
pub(crate) mod compare;
mod control;
pub(crate) mod destroyed;
mod driver;
mod eligibility;
mod inspect;
mod local;
pub(crate) mod ops;
pub(crate) mod replica;
mod resync;
mod round;
mod service;
mod state_disks;
mod status;
mod upkeep;
mod volumes;
mod witness;

use std::{fmt::Display, time::Duration};

use quorate_client::Transaction;
use quorate_daemon::client::{DaemonChannel, deadline};
use quorate_formats::replication::Mode;
use quorate_proto::guest::v1::{
    InspectReplicaRequest, InspectReplicaResponse, sync_replica_service_client::SyncReplicaServiceClient,
};
use quorate_types::{Reason, Vmid};
use replication_core::{Mismatch, Record};
use tonic::Status;

pub(crate) use self::{
    control::{
        Purpose, WritePermit, allow_write, freeze, migration_ended, permit_launch, suspend, switchover,
    },
    driver::{Drivers, exited, run, supervise},
    eligibility::{check, check_start, start_obstacle, vote_obstacle},
    ops::{promote, verify},
    replica::leave,
    service::Service,
    status::{describe, log, run_now},
    upkeep::remove_replicas,
};
use super::{peer, rejected, store};
use crate::{error::Error, registry::Guests};

/// Deadline of an ordinary call to the other node.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A client of the node with the other copy.
pub(crate) fn client(guests: &Guests, node: &str) -> Result<SyncReplicaServiceClient<DaemonChannel>, Error> {
    Ok(SyncReplicaServiceClient::new(peer::channel(guests, node)?))
}

/// Asks that node about its copy, and with `check_start` whether it could start the VM.
async fn inspect_peer(
    guests: &Guests,
    vmid: Vmid,
    node: &str,
    check_start: bool,
) -> Result<InspectReplicaResponse, Error> {
    let request = deadline(InspectReplicaRequest { vmid: vmid.get(), check_start }, CALL_TIMEOUT);
    let found = client(guests, node)?.inspect_replica(request).await;
    Ok(found.map_err(|status| peer_error(vmid, node, status))?.into_inner())
}

/// The failure of a call to that node.
pub(crate) fn peer_error(vmid: Vmid, node: &str, status: Status) -> Error {
    let reason = quorate_daemon::status::reason_of(&status).filter(|reason| {
        matches!(reason, Reason::ReplicaVolumeExists | Reason::ReplicaDiverged | Reason::ReplicaCopyInvalid)
    });
    let cause = status.message().strip_prefix(&format!("guest {vmid}: ")).unwrap_or(status.message());
    rejected(vmid, reason.unwrap_or(Reason::ReplicationFailed), format!("node '{node}': {cause}"))
}

/// Replaces the record that has this version.
pub(crate) async fn commit(guests: &Guests, vmid: Vmid, version: u64, next: &Record) -> Result<(), Error> {
    let mut transaction = Transaction::default();
    store::put_record(guests, &mut transaction, (Mode::Sync, vmid), next.print(), version).await?;
    Ok(guests.store.transact(transaction).await.map(drop)?)
}

/// Under an override, only an operator may give up a current replica. The absent nodes can form a majority that never learns of
/// it, and promote that replica.
async fn check_no_override(guests: &Guests, vmid: Vmid, record: &Record) -> Result<(), Error> {
    let is_current = record.state == replication_core::State::Current;
    if !is_current || !store::can_minority_commit(guests).await? || upkeep::is_inactive(guests, vmid).await? {
        return Ok(());
    }
    let cause = format!(
        "quorum is overridden, so the absent nodes would still take the replica on node '{}' for current; restore a majority, \
         or continue without the replica by 'pvesr disable', and then start the absent nodes only while they reach this one",
        record.replica
    );
    Err(rejected(vmid, Reason::ReplicaNotCurrent, cause))
}

/// The node with the other copy.
fn other_node<'a>(guests: &Guests, record: &'a Record) -> &'a str {
    if record.primary == guests.node { &record.replica } else { &record.primary }
}

fn failed(vmid: Vmid, cause: impl Display) -> Error {
    rejected(vmid, Reason::ReplicationFailed, cause)
}

/// A rejection by the core.
fn refused(vmid: Vmid, error: &replication_core::Error) -> Error {
    use replication_core::Error as Core;
    let reason = match error {
        Core::Ineligible(_) => Reason::ReplicationUnsupported,
        Core::NotPrimary { .. } | Core::NotReplica { .. } | Core::WrongGeneration { .. } => {
            Reason::ReplicationRoleMismatch
        }
        Core::Diverged { .. } => Reason::ReplicaDiverged,
        // The volumes may yet appear, and HA repeats a start for this reason.
        Core::InvalidCopy { mismatch: Mismatch::Offline | Mismatch::Missing, .. } => Reason::StorageUnusable,
        Core::InvalidCopy { .. } => Reason::ReplicaCopyInvalid,
        Core::VmAlive { .. } => Reason::ReplicationBusy,
        Core::ExportEnded => Reason::ReplicationFailed,
        _ => Reason::ReplicaNotCurrent,
    };
    rejected(vmid, reason, error)
}
