//! Synchronous replication: the driver of [`replication_core`] on the primary, and the export on the replica.
//!
//! The VM pauses when its replica is lost, so the reaction must not wait for the guest lock, which an operation can hold for
//! long. Each guest's [`driver::Driver`] therefore has two locks of its own: one for the primary's machine, and one, taken
//! second, for the export.
//!
//! | path | holds |
//! |---|---|
//! | `driver.rs` | a guest's state in memory, and its tasks |
//! | `job_changes.rs` | which drivers an edit of the jobs wakes |
//! | `round.rs`, `actions.rs` | building the core's views; executing its actions |
//! | `control.rs` | starts, offline writes, suspensions and migrations, for the rest of guestd |
//! | `linked.rs` | making a linked clone independent before its replication begins |
//! | `live.rs` | beginning and interrupting the replication of a running VM |
//! | `resync.rs`, `compare.rs` | opening an export and copying to it; comparing the copies |
//! | `view.rs`, `blocks.rs` | reading a volume of any format in parallel; reading and hashing one block |
//! | `baseline.rs` | the changes that LVM-thin and ZFS track, which shorten a comparison |
//! | `rate.rs` | the default limit of a copy |
//! | `catch_up.rs` | the resync of a stopped VM |
//! | `state_disks.rs`, `gates.rs`, `flash.rs` | copying the UEFI variables and the TPM's state; holding their writes; the flash chip's NBD server |
//! | `local.rs`, `witness.rs` | this node's stamp, marks and saved bitmaps; the proof that its idle copy is unchanged |
//! | `replica.rs`, `volumes.rs`, `service.rs` | the export; the replica's volumes; `SyncReplicaService` |
//! | `snapshots/` | the replica's copy of the guest's snapshots |
//! | `inspect.rs` | the evidence that the other node asks for |
//! | `upkeep.rs` | keeping the job, the record and the local state consistent |
//! | `destroyed.rs`, `superseded.rs` | deleting the copies of a guest or a job that is gone; a replica that another node has replaced |
//! | `eligibility.rs`, `status.rs` | what can be replicated; what `pvesr` shows |
//! | `ops/` | other operations on a replicated guest |

mod actions;
mod baseline;
pub(crate) mod blocks;
pub(crate) mod catch_up;
pub(crate) mod compare;
pub(crate) mod control;
pub(crate) mod destroyed;
pub(crate) mod driver;
pub(crate) mod eligibility;
mod flash;
pub(crate) mod gates;
mod inspect;
mod job_changes;
mod linked;
mod live;
mod local;
pub(crate) mod ops;
mod rate;
pub(crate) mod replica;
mod resync;
mod round;
mod service;
mod snapshots;
mod state_disks;
pub(crate) mod status;
mod superseded;
pub(crate) mod upkeep;
pub(crate) mod view;
mod volumes;
mod witness;

use std::time::Duration;

use guestd_registry::Registry;
use quorate_client::Transaction;
use quorate_daemon::client::{DaemonChannel, deadline};
use quorate_proto::guest::v1::{
    InspectReplicaRequest, InspectReplicaResponse, sync_replica_service_client::SyncReplicaServiceClient,
};
use quorate_types::{Reason, Vmid};
use replication_core::{Mismatch, Record};
use tonic::Status;

use crate::{Error, Result, error::rejected, peer, store};

/// Deadline of an ordinary call to the other node.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A client of the node with the other copy.
fn client(registry: &Registry, node: &str) -> Result<SyncReplicaServiceClient<DaemonChannel>> {
    Ok(SyncReplicaServiceClient::new(peer::channel(registry, node)?))
}

/// Queries the other node's copy. With `check_start`, that node also checks whether it could start the VM.
async fn inspect_peer(
    registry: &Registry,
    vmid: Vmid,
    node: &str,
    check_start: bool,
) -> Result<InspectReplicaResponse> {
    let request = deadline(InspectReplicaRequest { vmid: vmid.get(), check_start }, CALL_TIMEOUT);
    let found = client(registry, node)?.inspect_replica(request).await;
    Ok(found.map_err(|status| peer_error(vmid, node, status))?.into_inner())
}

/// The error for a failed call to the other node. It keeps those of that node's reasons on which an operator must act.
fn peer_error(vmid: Vmid, node: &str, status: Status) -> Error {
    let reason = quorate_daemon::status::reason_of(&status).filter(|reason| {
        matches!(reason, Reason::ReplicaVolumeExists | Reason::ReplicaDiverged | Reason::ReplicaCopyInvalid)
    });
    let cause = without_guest(vmid, status.message());
    rejected(vmid, reason.unwrap_or(Reason::ReplicationFailed), format!("node '{node}': {cause}"))
}

/// Replaces the record that has this version.
async fn commit(registry: &Registry, vmid: Vmid, version: u64, next: &Record) -> Result<()> {
    let mut transaction = Transaction::default();
    store::put_sync(&mut transaction, vmid, next, version);
    Ok(registry.store.transact(transaction).await.map(drop)?)
}

/// Rejects giving up a current replica under a quorum override, unless the operator has disabled the job. The absent nodes could
/// form a majority that never sees the commit, and promote the outdated replica.
async fn check_no_override(registry: &Registry, vmid: Vmid, record: &Record) -> Result<()> {
    let is_current = record.state == replication_core::State::Current;
    if !is_current
        || !store::can_minority_commit(registry).await?
        || upkeep::is_inactive(registry, vmid).await?
    {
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
fn other_node<'a>(registry: &Registry, record: &'a Record) -> &'a str {
    if record.primary == registry.node { &record.replica } else { &record.primary }
}

/// Whether the guest has a QEMU process on this node, even one that hangs.
fn has_qemu(registry: &Registry, vmid: Vmid) -> bool {
    registry.vm(vmid).is_some() || registry.hung(vmid).is_some()
}

/// The rejection of this node's copy, which is not the one that the record describes.
fn invalid_copy(registry: &Registry, vmid: Vmid, mismatch: Mismatch) -> Error {
    refused(vmid, &replication_core::Error::InvalidCopy { node: registry.node.clone(), mismatch })
}

/// The error for a request that the core has rejected.
fn refused(vmid: Vmid, error: &replication_core::Error) -> Error {
    use replication_core::Error as Core;
    let reason = match error {
        Core::Ineligible(_) => Reason::ReplicationUnsupported,
        Core::NotPrimary { .. } | Core::NotReplica { .. } | Core::WrongGeneration { .. } => {
            Reason::ReplicationRoleMismatch
        }
        Core::Diverged { .. } => Reason::ReplicaDiverged,
        // The volumes may still appear, and HA retries a start that has failed with this reason.
        Core::InvalidCopy { mismatch: Mismatch::Offline | Mismatch::Missing, .. } => Reason::StorageUnusable,
        Core::InvalidCopy { .. } => Reason::ReplicaCopyInvalid,
        Core::VmAlive { .. } => Reason::ReplicationBusy,
        Core::ExportEnded => Reason::ReplicationFailed,
        _ => Reason::ReplicaNotCurrent,
    };
    rejected(vmid, reason, error)
}

/// A message without the guest's name at its start, for use within another message about that guest.
fn without_guest(vmid: Vmid, message: &str) -> &str {
    message.strip_prefix(&format!("guest {vmid}: ")).unwrap_or(message)
}
