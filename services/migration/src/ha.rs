//! Asks HA to migrate one of its guests. `hand_to_ha` follows the migration that HA then starts; `queue_for_ha` does not.

use std::time::Duration;

use quorate_daemon::client::deadline;
use quorate_formats::ha::{
    Sid,
    disarm::{self, Disarm},
    resources::{self, RequestedState, Resources},
    status::{self, ManagerStatus, State},
};
use quorate_proto::{
    ha::v1::{
        CommandRequest, ExplainGuestRequest,
        command_request::{Command, Move},
        explain_guest_request::Scenario,
    },
    migration::v1::{Ended, MigrateRequest, MigrateResponse, QueuedMigration, migrate_response::Event},
};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::{
    Node,
    error::{Error, Result},
    events::EventStream,
    local::WRITE_TIMEOUT,
    preflight,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long HA may take to begin the migration.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long HA may take to shut a container down for a move.
const RELOCATION_TIMEOUT: Duration = Duration::from_secs(900);

/// The events of the migration; `None` unless the request is for HA and HA manages the guest.
pub(crate) async fn migrate(node: &Node, request: &MigrateRequest) -> Result<Option<EventStream>> {
    let vmid = request.vmid;
    let Some(checked) = request_to_check(node, request).await? else { return Ok(None) };
    // HA would only log an obstacle.
    let id = preflight::new_id(vmid);
    let reservation = node.active.reserve(vmid, &id).ok_or(Error::AlreadyRunning(vmid))?;
    preflight::run(node, &checked, id, true).await?;
    drop(reservation);
    request_move(node, request).await?;
    let began = Instant::now();
    // A container on shared storage is relocated without a migration, and its shutdown may take longer.
    let mut is_expected = true;
    while is_expected {
        let waited = began.elapsed();
        is_expected =
            waited < BEGIN_TIMEOUT || waited < RELOCATION_TIMEOUT && is_relocating(node, vmid).await?;
        if let Some(events) = node.active.subscribe(vmid, "") {
            return Ok(Some(events));
        }
        // A short migration may begin and end between two polls.
        let has_moved = node.local.store.guest(vmid).await?.is_some_and(|guest| guest.node == request.target);
        if has_moved && !node.active.has(vmid) {
            let duration_ms = began.elapsed().as_millis().try_into().unwrap_or(u64::MAX);
            let event = Some(Event::Ended(Ended { moved: true, duration_ms, ..Ended::default() }));
            let ended = MigrateResponse { source: node.name.clone(), event, ..MigrateResponse::default() };
            return Ok(Some(Box::pin(tokio_stream::once(Ok(ended)))));
        }
        if quorate_task::cancellation().is_cancelled() {
            quorate_task::warn("HA has the request, and may still migrate the guest");
            return Err(Error::Cancelled(vmid));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let seconds = began.elapsed().as_secs();
    let obstacle = format!("HA has not migrated the guest within {seconds} s; see 'ha-manager status'");
    Err(Error::Preflight { vmid, obstacles: vec![obstacle], is_temporary: false })
}

/// Passes on a request that has failed with `rejection`, `HA_MANAGED`. That stays the result if this node's had does not respond, so
/// that the caller can turn to that of another node.
pub(crate) async fn queue(
    node: &Node,
    request: &MigrateRequest,
    rejection: Status,
) -> Result<EventStream, Status> {
    let queued = async {
        check_target_storage(node, request).await?;
        request_move(node, request).await
    };
    let queued = queued.await.map_err(|status| match status.code() {
        Code::Unavailable | Code::DeadlineExceeded => rejection,
        _ => status,
    })?;
    let response = MigrateResponse { queued_for_ha: Some(queued), ..MigrateResponse::default() };
    Ok(Box::pin(tokio_stream::once(Ok(response))))
}

/// Rejects a target storage that would have an effect without HA.
async fn check_target_storage(node: &Node, request: &MigrateRequest) -> Result<(), Status> {
    if request.target_storage.is_empty() {
        return Ok(());
    }
    let vmid = request.vmid;
    let query = ExplainGuestRequest { vmid, scenario: Scenario::Failure.into(), as_it_is: true };
    let nodes =
        node.local.placement().explain_guest(deadline(query, WRITE_TIMEOUT)).await?.into_inner().nodes;
    if nodes.iter().flat_map(|node| &node.objections).any(|objection| objection.code == "local-disk") {
        return Err(Status::invalid_argument(format!(
            "guest {vmid} is managed by HA, which copies its disks to the storages of the same name; omit the target storage, or first run 'ha-manager set {vmid} --state ignored'"
        )));
    }
    Ok(())
}

async fn request_move(node: &Node, request: &MigrateRequest) -> Result<QueuedMigration, Status> {
    let vmid = request.vmid;
    let command = Some(Command::Migrate(Move { sid: vmid.to_string(), node: request.target.clone() }));
    let command = quorate_task::on_behalf(deadline(CommandRequest { command }, WRITE_TIMEOUT));
    let comigrated = node.local.ha().command(command).await?.into_inner().comigrated;
    quorate_task::log(format!("guest {vmid} is managed by HA, which migrates it with its own options"));
    Ok(QueuedMigration { comigrated })
}

/// The request that the preflight checks see; `None` unless it is for HA and HA manages the guest.
pub(crate) async fn request_to_check(
    node: &Node,
    request: &MigrateRequest,
) -> Result<Option<MigrateRequest>> {
    if !request.hand_to_ha {
        return Ok(None);
    }
    if request.queue_for_ha {
        return Err(Error::invalid_field("queue_for_ha", "it excludes hand_to_ha; set only one"));
    }
    let Some(sid) = resource(node, request.vmid).await? else { return Ok(None) };
    if !request.target_storage.is_empty() {
        return Err(Error::invalid_field("target_storage", "HA migrates the guest, and keeps its storages"));
    }
    Ok(Some(MigrateRequest {
        for_ha: true,
        restart: request.restart || sid.is_container(),
        // The HA manager uses the network in datacenter.cfg.
        migration_network: String::new(),
        ..request.clone()
    }))
}

async fn resource(node: &Node, vmid: u32) -> Result<Option<Sid>> {
    let disarmed = node.local.store.get(disarm::PATH).await?;
    if disarmed.is_some_and(|file| Disarm::parse(&file.text()) == Disarm::Ignore) {
        return Ok(None);
    }
    let file = node.local.store.get(resources::PATH).await?;
    let all = file.and_then(|file| Resources::parse(&file.text()).ok());
    let managed = all.iter().flat_map(Resources::all).filter(|(_, it)| it.wanted != RequestedState::Ignored);
    Ok(managed.map(|(sid, _)| sid).find(|sid| sid.vmid() == vmid))
}

async fn is_relocating(node: &Node, vmid: u32) -> Result<bool> {
    let file = node.local.store.get(status::MANAGER).await?;
    let manager: ManagerStatus = file.and_then(|file| status::parse(&file.text())).unwrap_or_default();
    Ok(manager
        .service_status
        .iter()
        .any(|(sid, service)| sid.vmid() == vmid && service.state == State::Relocate))
}
