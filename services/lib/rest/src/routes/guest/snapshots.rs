//! The snapshots of a guest.

use quorate_proto::guest::v1::{
    CreateSnapshotRequest, DeleteSnapshotRequest, GetStatusRequest, GuestState, ListSnapshotsRequest,
    RollbackSnapshotRequest, Snapshot,
};
use serde_json::{Value, json};

use super::{Kind, VM, guests, task};
use crate::{
    Context, Param, Result, Route,
    reply::{flag, object},
};

pub(super) fn routes(kind: Kind) -> Vec<Route> {
    let (all, one) = (kind.path("/snapshot"), kind.path("/snapshot/{snapname}"));
    vec![
        Route::get(&all, "List the snapshots, and last the current state.", move |c| list(c, kind)),
        Route::post(&all, "Take a snapshot.", move |c| create(c, kind))
            .params([Param::string("snapname").required(), Param::string("description")])
            .params((kind == VM).then(|| Param::boolean("vmstate").describe("Also save the memory."))),
        Route::delete(&one, "Delete a snapshot.", move |c| delete(c, kind))
            .params([Param::boolean("force").describe("Delete it even if a disk no longer contains it.")]),
        Route::post(format!("{one}/rollback"), "Roll the guest back to a snapshot.", move |c| {
            roll_back(c, kind)
        })
        .params([Param::boolean("start").describe("Start the guest afterwards.")]),
    ]
}

async fn list(c: Context, kind: Kind) -> Result<Value> {
    let (vmid, r#type) = (c.vmid(), kind.proto());
    let listed = guests(&c).list_snapshots(ListSnapshotsRequest { vmid, r#type }).await?.into_inner();
    let status = guests(&c).get_status(GetStatusRequest { vmid, r#type }).await?.into_inner().status;
    let parent = |name: &str| Some(name.to_owned()).filter(|name| !name.is_empty());
    let entry = |snapshot: &Snapshot| {
        object(json!({
            "name": snapshot.name,
            "description": snapshot.description,
            "snaptime": snapshot.time,
            "vmstate": (kind == VM).then_some(flag(snapshot.with_memory)),
            "parent": parent(&snapshot.parent),
        }))
    };
    let current = object(json!({
        "name": "current",
        "description": "The current state",
        "running": flag(status.is_some_and(|status| status.state() != GuestState::Stopped)),
        "parent": parent(&listed.current_parent),
    }));
    Ok(listed.snapshots.iter().map(entry).chain([current]).collect())
}

async fn create(c: Context, kind: Kind) -> Result<Value> {
    let request = CreateSnapshotRequest {
        vmid: c.vmid(),
        name: c.text("snapname"),
        description: c.text("description"),
        with_memory: c.flag("vmstate"),
        r#type: kind.proto(),
    };
    task(&c, "GuestService/CreateSnapshot", request).await
}

async fn delete(c: Context, kind: Kind) -> Result<Value> {
    let (vmid, name, r#type) = (c.vmid(), c.text("snapname"), kind.proto());
    let request = DeleteSnapshotRequest { vmid, name, force: c.flag("force"), r#type };
    task(&c, "GuestService/DeleteSnapshot", request).await
}

async fn roll_back(c: Context, kind: Kind) -> Result<Value> {
    let (vmid, name, r#type) = (c.vmid(), c.text("snapname"), kind.proto());
    let request = RollbackSnapshotRequest { vmid, name, start: c.flag("start"), r#type };
    task(&c, "GuestService/RollbackSnapshot", request).await
}
