//! Snapshots of a replicated VM on LVM-thin and ZFS.
//!
//! A current replica takes the snapshot in the same pause as the primary. Any other lacks it, and a rollback there is rejected.
//! Two snapshots of one name never differ: the replica deletes a leftover first, and one that it has taken too late.

use std::time::Duration;

use guestd_qemu::vm::Vm;
use guestd_registry::{Registry, error::VolumeError};
use quorate_client::Priority;
use quorate_daemon::{client::deadline, telemetry::chain};
use quorate_formats::{
    guest::{VmConfig, VolumeId, references},
    replication::sync::{Record, State},
};
use quorate_proto::guest::v1::{
    SnapshotReplicaRequest, SnapshotReplicaResponse, snapshot_replica_request::Action,
};
use quorate_storage::SnapshotAction;
use quorate_types::{Reason, Vmid};

use super::{is_replicated, own_record};
use crate::{
    Replication, Result,
    error::{failed, invalid_field, rejected},
    store::{self, Read},
    sync::{
        self, control,
        driver::Driver,
        replica,
        state_disks::{self, Unsent},
    },
};

/// How long the replica may take for each volume while the VM is paused.
const CREATE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long it may take to delete a snapshot.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);

/// Has the replica apply `action` to those of the `volumes` that it has a copy of.
async fn call(
    registry: &Registry,
    vmid: Vmid,
    record: &Record,
    (action, name): (Action, &str),
    volumes: &[VolumeId],
) -> Result<()> {
    let replicated = volumes.iter().filter(|volume| is_replicated(record, volume));
    let volume_ids: Vec<String> = replicated.map(ToString::to_string).collect();
    if volume_ids.is_empty() {
        return Ok(());
    }
    let timeout = match action {
        Action::Create => CREATE_TIMEOUT.saturating_mul(volume_ids.len().try_into().unwrap_or(u32::MAX)),
        _ => DELETE_TIMEOUT,
    };
    let (generation, name, action) = (record.generation, name.to_owned(), action.into());
    let request = SnapshotReplicaRequest { vmid: vmid.get(), generation, name, action, volume_ids };
    let done = sync::client(registry, &record.replica)?.snapshot_replica(deadline(request, timeout)).await;
    done.map(drop).map_err(|status| sync::peer_error(vmid, &record.replica, status))
}

/// Checks that a snapshot can be taken, and frees its name on the replica. The caller holds the guest lock.
pub async fn prepare(registry: &Registry, vmid: Vmid, name: &str, volumes: &[VolumeId]) -> Result<()> {
    let Some(stored) = own_record(registry, vmid).await? else { return Ok(()) };
    call(registry, vmid, &stored.value, (Action::Delete, name), volumes).await.map_err(|error| {
        let cause = format!(
            "a snapshot needs the replica on node '{}', which may have an older one of that name: {}; retry when that \
             is resolved, or delete the job with 'pvesr delete'",
            stored.value.replica,
            chain(&error)
        );
        failed(vmid, cause)
    })
}

/// Takes the replica's part of a snapshot. `vm` is paused, and stays so until this returns.
pub async fn create(
    replication: &Replication,
    vmid: Vmid,
    vm: Option<&Vm>,
    name: &str,
    volumes: &[VolumeId],
) -> Result<()> {
    let registry = &replication.registry;
    if own_record(registry, vmid).await?.is_none() {
        return Ok(());
    }
    let Some(record) = store::sync_record(registry, vmid, Read::Latest).await?.map(|stored| stored.value)
    else {
        return Ok(());
    };
    // Unfinished writes may have reached only one copy.
    let is_settled = match vm {
        Some(vm) => !has_failed_request(vm).await?,
        None => record.is_clean,
    };
    let cause = if record.state != State::Current {
        format!("it is {}", record.state)
    } else if !is_settled {
        "the VM has unfinished writes".to_owned()
    } else if vm.is_none() && !are_unchanged(registry, vmid, &record).await {
        "nothing proves that both copies are unchanged since the VM has stopped".to_owned()
    } else {
        let created = async {
            if let Some(vm) = vm {
                let sent = state_disks::send_if_current(&Driver::of(replication, vmid), vm).await;
                sent.map_err(Unsent::into_error)?;
            }
            call(registry, vmid, &record, (Action::Create, name), volumes).await
        };
        let Err(error) = created.await else { return Ok(()) };
        // The call may still take effect. The replica then finds this commit, and deletes its snapshot.
        drop(control::suspend(&Driver::of(replication, vmid)).await?);
        chain(&error)
    };
    let message =
        format!("guest {vmid}: the replica on node '{}' lacks snapshot '{name}': {cause}", record.replica);
    registry.cluster_log(Priority::Warning, message).await;
    Ok(())
}

/// Whether no other program can have written to either copy of a stopped VM.
async fn are_unchanged(registry: &Registry, vmid: Vmid, record: &Record) -> bool {
    sync::witness::is_unchanged(registry, vmid).await
        && super::migration::inspect(registry, vmid, record).await.is_ok_and(|found| found.is_some())
}

/// Whether a request of the paused VM waits for its retry.
pub(super) async fn has_failed_request(vm: &Vm) -> Result<bool> {
    let seen = guestd_qemu::replication::observe::observe(vm).await?.vm;
    Ok(seen.fault.is_some() || seen.graph == replication_core::primary::Graph::Broken)
}

/// Deletes a snapshot from the replica. If that fails, it stays there with a warning.
pub async fn delete(registry: &Registry, vmid: Vmid, name: &str, snapshot: &VmConfig) -> Result<()> {
    let Some(stored) = own_record(registry, vmid).await? else { return Ok(()) };
    let volumes = Vec::from_iter(references::active(snapshot).iter().filter_map(|one| one.volume().cloned()));
    if let Err(error) = call(registry, vmid, &stored.value, (Action::Delete, name), &volumes).await {
        let (node, cause) = (&stored.value.replica, chain(&error));
        let message =
            format!("guest {vmid}: snapshot '{name}' stays in the replica on node '{node}': {cause}");
        registry.cluster_log(Priority::Warning, message).await;
    }
    Ok(())
}

/// Serves `SnapshotReplica`: creates or deletes a snapshot of this node's replica.
pub(in crate::sync) async fn snapshot(
    registry: &Registry,
    caller: &str,
    request: SnapshotReplicaRequest,
) -> Result<SnapshotReplicaResponse> {
    let (vmid, name) = (Vmid::try_from(request.vmid)?, request.name.as_str());
    guestd_volumes::check_snapshot_name(name)?;
    // The lock makes a deletion wait for an earlier creation that the primary has given up on.
    let _guest_lock = registry.lock_guest(vmid).await;
    let record = replica::authorize(registry, vmid, caller, request.generation).await?;
    let mut volumes = Vec::new();
    for id in &request.volume_ids {
        // Before its first resync, the replica has no volumes.
        let has_none = match registry.storages.has_native_snapshot(&id.parse()?, name).await {
            Err(VolumeError::VolumeUnknown(_)) => true,
            found => !found?,
        };
        if !(has_none && request.action() == Action::Delete) {
            volumes.push(replica::check_owned(registry, vmid, &record, id).await?);
        }
    }
    match request.action() {
        Action::Create => create_here(registry, vmid, &record, name, &volumes).await?,
        Action::Delete => delete_here(registry, name, &volumes).await?,
        Action::Rollback | Action::Unspecified => {
            let reason = "expected CREATE or DELETE; a resync brings a rollback to the replica".to_owned();
            return Err(invalid_field("action", reason));
        }
    }
    Ok(SnapshotReplicaResponse {})
}

/// Snapshots all volumes. If one fails, or the record changes meanwhile, the snapshots are deleted again.
async fn create_here(
    registry: &Registry,
    vmid: Vmid,
    record: &Record,
    name: &str,
    volumes: &[VolumeId],
) -> Result<()> {
    let outdated =
        || rejected(vmid, Reason::ReplicaNotCurrent, "the replica became stale during the snapshot");
    if record.state != State::Current {
        return Err(outdated());
    }
    let created = async {
        for volume in volumes {
            registry.storages.snapshot_volume(volume, SnapshotAction::Create, name).await?;
        }
        let now = store::sync_record(registry, vmid, Read::Latest).await?;
        if now.is_some_and(|stored| stored.value == *record) { Ok(()) } else { Err(outdated()) }
    };
    let Err(error) = created.await else { return Ok(()) };
    delete_here(registry, name, volumes).await.and(Err(error))
}

async fn delete_here(registry: &Registry, name: &str, volumes: &[VolumeId]) -> Result<()> {
    for volume in volumes {
        if registry.storages.has_native_snapshot(volume, name).await? {
            registry.storages.snapshot_volume(volume, SnapshotAction::Delete, name).await?;
        }
    }
    Ok(())
}
