//! The snapshots of a guest.

pub(crate) mod container;
pub(crate) mod vm;

use std::sync::Arc;

use quorate_proto::guest::v1 as api;
use quorate_types::Vmid;

use self::{
    container::{delete_container_snapshot, roll_back_container, snapshot_container},
    vm::delete_snapshot,
};
use crate::{engine, error::Error, registry::Guests};

/// Takes a snapshot.
pub(crate) async fn create(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::CreateSnapshotRequest,
) -> Result<api::CreateSnapshotResponse, Error> {
    let (operation, name) = (&guests.volumes.journal.begin(vmid), &request.name);
    let work = async {
        match request.r#type() {
            api::GuestType::Container if request.with_memory => {
                let reason = "the memory of a container cannot be saved".to_owned();
                Err(Error::InvalidField { field: "with_memory", reason })
            }
            api::GuestType::Container => {
                snapshot_container(guests, operation, name, &request.description).await
            }
            _ => vm::snapshot(guests, operation, name, &request.description, request.with_memory).await,
        }
    };
    engine::run_locked(guests, operation, work).await?;
    Ok(api::CreateSnapshotResponse {})
}

/// Deletes a snapshot.
pub(crate) async fn delete(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::DeleteSnapshotRequest,
) -> Result<api::DeleteSnapshotResponse, Error> {
    let (operation, name) = (&guests.volumes.journal.begin(vmid), &request.name);
    let work = async {
        match request.r#type() {
            api::GuestType::Container => {
                delete_container_snapshot(guests, operation, name, request.force).await
            }
            _ => delete_snapshot(guests, operation, name, request.force).await,
        }
    };
    let ((), report) = engine::run_locked(guests, operation, work).await?;
    report.error.map_or(Ok(api::DeleteSnapshotResponse {}), Err)
}

/// Rolls a guest back to a snapshot.
pub(crate) async fn roll_back(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::RollbackSnapshotRequest,
) -> Result<api::RollbackSnapshotResponse, Error> {
    let (operation, name) = (&guests.volumes.journal.begin(vmid), &request.name);
    let work = async {
        match request.r#type() {
            api::GuestType::Container => roll_back_container(guests, operation, name, request.start).await,
            _ => vm::roll_back(guests, operation, name, request.start).await,
        }
    };
    engine::run_locked(guests, operation, work).await?;
    Ok(api::RollbackSnapshotResponse { status: Some(guests.status(vmid).await?) })
}
