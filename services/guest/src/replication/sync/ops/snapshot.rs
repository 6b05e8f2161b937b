//! Snapshots of a replicated VM on LVM-thin and ZFS.
//!
//! A current replica takes the snapshot in the same pause as the primary. Any other lacks it, and a rollback there is rejected.
//! Two snapshots of one name never differ: the replica deletes a leftover first, and one that it has taken too late.

use std::{sync::Arc, time::Duration};

use guestd_qemu::vm::Vm;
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
    error::{Error, VolumeError},
    ops::snapshot::{
        native::{has_native_snapshot, snapshot_volume},
        sections::check_name,
    },
    registry::Guests,
    replication::{
        rejected,
        store::{self, Read},
        sync::{
            self,
            driver::Driver,
            replica,
            state_disks::{self, Unsent},
        },
    },
};

/// How long the replica may take for each volume while the VM is paused.
const CREATE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long it may take to delete a snapshot.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);

/// Has the replica apply `action` to those of the `volumes` that it has a copy of.
async fn call(
    guests: &Guests,
    vmid: Vmid,
    record: &Record,
    (action, name): (Action, &str),
    volumes: &[VolumeId],
) -> Result<(), Error> {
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
    let done = sync::client(guests, &record.replica)?.snapshot_replica(deadline(request, timeout)).await;
    done.map(drop).map_err(|status| sync::peer_error(vmid, &record.replica, status))
}

/// Checks that a snapshot can be taken, and frees its name on the replica. The caller holds the guest lock.
pub(crate) async fn prepare(
    guests: &Guests,
    vmid: Vmid,
    name: &str,
    volumes: &[VolumeId],
) -> Result<(), Error> {
    let Some(stored) = own_record(guests, vmid).await? else { return Ok(()) };
    call(guests, vmid, &stored.value, (Action::Delete, name), volumes).await.map_err(|error| {
        let cause = format!(
            "a snapshot needs the replica on node '{}', which may have an older one of that name: {}; retry when that \
             is resolved, or delete the job with 'pvesr delete'",
            stored.value.replica,
            chain(&error)
        );
        rejected(vmid, Reason::ReplicationFailed, cause)
    })
}

/// Takes the replica's part of a snapshot. `vm` is paused, and stays so until this returns.
pub(crate) async fn create(
    guests: &Guests,
    vmid: Vmid,
    vm: Option<&Vm>,
    name: &str,
    volumes: &[VolumeId],
) -> Result<(), Error> {
    if own_record(guests, vmid).await?.is_none() {
        return Ok(());
    }
    let guests = &guests.shared();
    let Some(record) = store::sync_record(guests, vmid, Read::Latest).await?.map(|stored| stored.value)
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
    } else if vm.is_none() && !are_unchanged(guests, vmid, &record).await {
        "nothing proves that both copies are unchanged since the VM has stopped".to_owned()
    } else {
        let created = async {
            if let Some(vm) = vm {
                let sent = state_disks::send_if_current(guests, &Driver::of(guests, vmid), vm).await;
                sent.map_err(Unsent::into_error)?;
            }
            call(guests, vmid, &record, (Action::Create, name), volumes).await
        };
        let Err(error) = created.await else { return Ok(()) };
        // The call may still take effect. The replica then finds this commit, and deletes its snapshot.
        drop(sync::suspend(guests, vmid).await?);
        chain(&error)
    };
    let message =
        format!("guest {vmid}: the replica on node '{}' lacks snapshot '{name}': {cause}", record.replica);
    guests.cluster_log(Priority::Warning, message).await;
    Ok(())
}

/// Whether no other program can have written to either copy of a stopped VM.
async fn are_unchanged(guests: &Guests, vmid: Vmid, record: &Record) -> bool {
    sync::witness::is_unchanged(guests, vmid).await
        && super::migration::inspect(guests, vmid, record).await.is_ok_and(|found| found.is_some())
}

/// Whether a request of the paused VM waits for its retry.
pub(super) async fn has_failed_request(vm: &Vm) -> Result<bool, Error> {
    let seen = guestd_qemu::replication::observe::observe(vm).await?.vm;
    Ok(seen.fault.is_some() || seen.graph == replication_core::primary::Graph::Broken)
}

/// Deletes a snapshot from the replica. If that fails, it stays there with a warning.
pub(crate) async fn delete(
    guests: &Guests,
    vmid: Vmid,
    name: &str,
    snapshot: &VmConfig,
) -> Result<(), Error> {
    let Some(stored) = own_record(guests, vmid).await? else { return Ok(()) };
    let volumes = Vec::from_iter(references::active(snapshot).iter().filter_map(|one| one.volume().cloned()));
    if let Err(error) = call(guests, vmid, &stored.value, (Action::Delete, name), &volumes).await {
        let (node, cause) = (&stored.value.replica, chain(&error));
        let message =
            format!("guest {vmid}: snapshot '{name}' stays in the replica on node '{node}': {cause}");
        guests.cluster_log(Priority::Warning, message).await;
    }
    Ok(())
}

/// `SnapshotReplica`.
pub(crate) async fn snapshot(
    guests: &Arc<Guests>,
    caller: &str,
    request: SnapshotReplicaRequest,
) -> Result<SnapshotReplicaResponse, Error> {
    let (vmid, name) = (Vmid::try_from(request.vmid)?, request.name.as_str());
    check_name(name)?;
    // Orders a late creation and the deletion that follows it.
    let _guest_lock = guests.lock_guest(vmid).await;
    let record = replica::authorize(guests, vmid, caller, request.generation).await?;
    let mut volumes = Vec::new();
    for id in &request.volume_ids {
        // Before its first resync, the replica has no volumes.
        let has_none = match has_native_snapshot(guests, &id.parse()?, name).await {
            Err(Error::Volume(VolumeError::VolumeUnknown(_))) => true,
            found => !found?,
        };
        if !(has_none && request.action() == Action::Delete) {
            volumes.push(replica::check_owned(guests, vmid, &record, id).await?);
        }
    }
    match request.action() {
        Action::Create => create_here(guests, vmid, &record, name, &volumes).await?,
        Action::Delete => delete_here(guests, name, &volumes).await?,
        Action::Rollback | Action::Unspecified => {
            let reason = "expected CREATE or DELETE; a resync brings a rollback to the replica".to_owned();
            return Err(Error::InvalidField { field: "action", reason });
        }
    }
    Ok(SnapshotReplicaResponse {})
}

/// Snapshots all volumes while the record stays as it is, or none.
async fn create_here(
    guests: &Guests,
    vmid: Vmid,
    record: &Record,
    name: &str,
    volumes: &[VolumeId],
) -> Result<(), Error> {
    let outdated =
        || rejected(vmid, Reason::ReplicaNotCurrent, "the replica became stale during the snapshot");
    if record.state != State::Current {
        return Err(outdated());
    }
    let created = async {
        for volume in volumes {
            snapshot_volume(guests, volume, SnapshotAction::Create, name).await?;
        }
        let now = store::sync_record(guests, vmid, Read::Latest).await?;
        if now.is_some_and(|stored| stored.value == *record) { Ok(()) } else { Err(outdated()) }
    };
    let Err(error) = created.await else { return Ok(()) };
    delete_here(guests, name, volumes).await.and(Err(error))
}

async fn delete_here(guests: &Guests, name: &str, volumes: &[VolumeId]) -> Result<(), Error> {
    for volume in volumes {
        if has_native_snapshot(guests, volume, name).await? {
            snapshot_volume(guests, volume, SnapshotAction::Delete, name).await?;
        }
    }
    Ok(())
}
