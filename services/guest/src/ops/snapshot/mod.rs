//! Taking, deleting and rolling back to the snapshots of a guest. Each holds the guest lock until the engine has settled it.
//!
//! | path | holds |
//! |---|---|
//! | `sections.rs` | snapshots in the configuration |
//! | `native.rs` | the snapshots that a storage takes |
//! | `vm/`, `container/` | how disks, memory and file systems are saved and reverted |

pub(crate) mod container;
pub(crate) mod native;
pub(crate) mod sections;
pub(crate) mod vm;

use std::sync::Arc;

use engine_core::Snapshot;
use guestd_registry::engine::Operation;
use quorate_daemon::clock::now;
use quorate_formats::guest::{
    VmConfig, VolumeId,
    config::ROLLBACK_LOCK,
    references::{self, Disk},
    text_limits,
};
use quorate_proto::guest::v1 as api;
use quorate_types::{GuestKind, Vmid};

use self::sections::find_snapshot;
use crate::{
    admit::{Admitted, Caller, Intent, admit},
    checks::access::Access,
    error::Error,
    guests::Guests,
    ops::{
        backup::stop_mode::record_restart,
        kind_of,
        power::{
            start::{self, StartOptions},
            through_ha,
        },
    },
};

/// A validated rollback that has not changed the guest yet.
struct Rollback {
    /// The configuration that it leads to.
    next: VmConfig,
    reverted: Reverted,
    /// The volumes for which `next` has new ones, and which the commit releases.
    replaced: Vec<VolumeId>,
}

/// The volumes that a rollback overwrites in place: a VM's disks, or a container's volumes that have a native snapshot.
enum Reverted {
    Vm(Vec<Disk>),
    Container(Vec<VolumeId>),
}

/// Takes a snapshot.
pub(crate) async fn create(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::CreateSnapshotRequest,
) -> Result<api::CreateSnapshotResponse, Error> {
    let kind = kind_of(request.r#type());
    if kind == GuestKind::Container && request.with_memory {
        return Err(Error::invalid("with_memory", "the memory of a container cannot be saved"));
    }
    guestd_volumes::check_snapshot_name(&request.name)?;
    text_limits::check("description", &request.description, None)?;
    let mut guest = admit(guests, (vmid, kind), Intent::WriteDisks, Caller::USER).await?;
    let operation = &guests.volumes.journal.begin(vmid);
    let taken = Box::pin(take(&mut guest, operation, &request)).await;
    guest.settle(operation).await;
    taken.map(|()| api::CreateSnapshotResponse {})
}

async fn take(
    guest: &mut Admitted<'_>,
    operation: &Operation,
    request: &api::CreateSnapshotRequest,
) -> Result<(), Error> {
    let (vmid, kind, name) = (guest.vmid(), guest.kind, request.name.as_str());
    if guest.config.snapshot(name).is_some() {
        return Err(Error::SnapshotExists { vmid: vmid.get(), name: name.to_owned() });
    }
    let mut snapshot = match kind {
        GuestKind::Vm => guest.config.without_sections(),
        GuestKind::Container => container::section(&guest.config),
    };
    snapshot.set("description", &request.description);
    snapshot.set("snaptime", &now().to_string());
    let _change = match kind {
        GuestKind::Vm => Some(vm::take(guest, operation, (name, &mut snapshot), request.with_memory).await?),
        GuestKind::Container => {
            container::take(guest, operation, (name, &mut snapshot)).await.map(|()| None)?
        }
    };
    guest.config.set_snapshot(name, &snapshot);
    guest.config.set("parent", name);
    guest.commit(operation, &[]).await
}

/// Deletes a snapshot.
pub(crate) async fn delete(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::DeleteSnapshotRequest,
    access: Access,
) -> Result<api::DeleteSnapshotResponse, Error> {
    // It may take over from an interrupted operation.
    guests.orphans.wait_briefly(vmid).await?;
    let mut guest = admit(guests, (vmid, kind_of(request.r#type())), Intent::Configure, Caller::USER).await?;
    let operation = &guests.volumes.journal.begin(vmid);
    let committed = Box::pin(commit_deletion(&mut guest, operation, &request, access)).await;
    let report = guest.settle(operation).await;
    committed?;
    report.error.map_or(Ok(api::DeleteSnapshotResponse {}), Err)
}

/// Commits the deletion of a snapshot and of the volumes that only it needs, which the engine then performs.
async fn commit_deletion(
    guest: &mut Admitted<'_>,
    operation: &Operation,
    request: &api::DeleteSnapshotRequest,
    access: Access,
) -> Result<(), Error> {
    let (guests, vmid, name, force) = (guest.guests(), guest.vmid(), request.name.as_str(), request.force);
    // Only for root, as it may be a snapshot that the host's admin has taken.
    if force
        && access == Access::Full
        && guest.config.snapshot(name).is_none()
        && native::delete_unlisted(guest, name).await?
    {
        return Ok(());
    }
    let mut snapshot = find_snapshot(vmid, &guest.config, name)?;
    let mut copies = match guest.kind {
        GuestKind::Vm => vm::plan_deletion(guest, (name, &snapshot), force).await?,
        GuestKind::Container => container::plan_deletion(guests, vmid, &snapshot, force).await?,
    };
    if !force {
        native::delete_native_snapshots(guests, vmid, name, &snapshot, true).await?;
    }
    let mut rest = guest.config.clone();
    rest.remove_snapshot(name);
    let needed = references::all(&rest);
    copies.retain(|copy| copy.owner() == Some(vmid) && needed.iter().all(|one| one.volume() != Some(copy)));
    // Makes room for the mark, so that a full config store does not prevent the deletion.
    snapshot.remove("snaptime");
    let (owned, next) =
        (Snapshot { name: name.to_owned(), force }, operation.record().committed(&rest, &copies));
    guest.mark_snapshot(operation, (owned, snapshot, "delete"), next).await
}

/// Rolls a guest back to a snapshot.
pub(crate) async fn roll_back(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::RollbackSnapshotRequest,
) -> Result<api::RollbackSnapshotResponse, Error> {
    // It may take over from an interrupted rollback.
    guests.orphans.wait_briefly(vmid).await?;
    let mut guest = admit(guests, (vmid, kind_of(request.r#type())), Intent::RollBack, Caller::USER).await?;
    let operation = &guests.volumes.journal.begin(vmid);
    let reverted = Box::pin(revert(&mut guest, operation, &request.name, request.start)).await;
    guest.settle(operation).await;
    reverted?;
    Ok(api::RollbackSnapshotResponse { status: Some(guests.status(vmid).await?) })
}

/// Rolls back a guest that was admitted for [`Intent::RollBack`]. It also completes an interrupted rollback.
pub(crate) async fn revert(
    guest: &mut Admitted<'_>,
    operation: &Operation,
    name: &str,
    start: bool,
) -> Result<(), Error> {
    let (guests, vmid, kind) = (&guest.guests().shared(), guest.vmid(), guest.kind);
    let snapshot = find_snapshot(vmid, &guest.config, name)?;
    native::check_complete(name, &snapshot)?;
    guestd_replication::snapshot::check_usable(guests, vmid, name, &snapshot).await?;
    let has_memory = kind == GuestKind::Vm && vm::has_memory(&snapshot);
    let (named, starts) = ((name, &snapshot), start || has_memory);
    let for_ha = starts && through_ha::check_start_after_rollback(guests, vmid).await?;
    let caller = Caller::of(for_ha, false);
    let options = StartOptions { caller, is_restart: guests.is_running(vmid), ..StartOptions::default() };
    let Rollback { next, reverted, replaced } = match kind {
        GuestKind::Vm => vm::plan_rollback(guest, named, starts).await?,
        GuestKind::Container => container::plan_rollback(guest, operation, named, starts).await?,
    };
    // A container that only switches to new volumes can still be left as it was.
    if !matches!(&reverted, Reverted::Container(volumes) if volumes.is_empty()) {
        lock_for_rollback(guest, operation, name, start).await?;
    }
    match &reverted {
        Reverted::Vm(disks) => vm::revert(guest, named, disks).await?,
        Reverted::Container(volumes) => {
            guest.allow_overwrite(volumes).await?;
            container::revert(guests, operation, name, volumes).await?;
        }
    }
    let former = std::mem::replace(&mut guest.config, next);
    if has_memory {
        guest.config.set("lock", ROLLBACK_LOCK);
        guest.commit(operation, &replaced).await?;
    } else {
        // HA starts its guests itself if the operation does not.
        guest.commit_before_start(operation, &replaced, start && !for_ha).await?;
    }
    match kind {
        GuestKind::Vm => vm::log_lost_memory(guests, vmid, named).await,
        GuestKind::Container => container::log_detached(guest, name, &former).await,
    }
    match reverted {
        Reverted::Vm(disks) if has_memory => vm::resume(guest, operation, named, disks, options).await,
        _ if start => {
            let started = start::start_holding_lock(guests, vmid, guest.guest_lock(), options).await;
            record_restart(guests, vmid, started)
        }
        _ => Ok(()),
    }
}

/// Keeps a guest from starting until the configuration of a snapshot replaces its own. From here on, the rollback is completed.
async fn lock_for_rollback(
    guest: &mut Admitted<'_>,
    operation: &Operation,
    name: &str,
    start: bool,
) -> Result<(), Error> {
    match start {
        true => guest.guests().tasks.request_restart(operation.vmid())?,
        false => guest.guests().tasks.forget_restart(operation.vmid()),
    }
    guest
        .lock(operation, ROLLBACK_LOCK, |record| record.rollback = Some(name.to_owned()))
        .await
        .inspect_err(|_| operation.withdraw_rollback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn a_container_is_not_rolled_back_for_a_start_that_its_settings_prevent() {
        let (configd, path) = (FakeStore::default(), "nodes/hp1/lxc/100.conf");
        let (_root, guests) = guests("hp1", &configd);
        let text = "rootfs: local:100/vm-100-disk-0.raw\n\n[s]\nentrypoint: /bin/sh\nrootfs: local:100/vm-100-disk-1.raw\n";
        configd.put(path, text);
        let request = api::RollbackSnapshotRequest {
            name: "s".into(),
            start: true,
            r#type: api::GuestType::Container.into(),
            ..Default::default()
        };

        let error = roll_back(&guests, Vmid::try_from(100).unwrap(), request).await.unwrap_err();

        let status = tonic::Status::from(error);
        assert!(status.message().contains("remove or change each such setting"), "{}", status.message());
        assert_eq!(configd.text(path).unwrap(), text);
    }
}
