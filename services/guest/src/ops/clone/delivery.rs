//! `CloneGuestRequest.migrate`: migrationd takes a new clone to its node, or the clone is destroyed.

use std::{mem, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_daemon::{
    client::{DEADLINE, DaemonChannel, daemon_channel, deadline},
    status,
};
use quorate_formats::guest::VmConfig;
use quorate_proto::{
    guest::v1::{CloneGuestRequest, DestroyRequest},
    migration::v1::{
        CancelRequest, Ended, MigrateRequest, MigrateResponse, WatchRequest, migrate_response::Event,
        migration_service_client::MigrationServiceClient,
    },
};
use quorate_task::on_behalf;
use quorate_types::{Reason, Vmid};
use tonic::{Code, Request, Status, Streaming};

use crate::{
    checks::access::Access,
    error::{Error, RegistryError},
    guests::Guests,
    ops::{create, migrate::mobility},
};

/// How often the stream of a migration is reopened, as after a restart of migrationd.
const RECONNECTS_MAX: usize = 60;
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

type Migrations = MigrationServiceClient<DaemonChannel>;

/// Turns the request into one for a clone on this node, and returns the migration that follows it, without a VMID.
pub(crate) async fn plan(
    guests: &Guests,
    access: Access,
    request: &mut CloneGuestRequest,
) -> Result<MigrateRequest, Error> {
    let target = mem::take(&mut request.target);
    // Only the node: the migration checks the volumes.
    mobility::check_clone_target(guests, &VmConfig::default(), "", &target).await?;
    let bytes_per_second = Some(request.bytes_per_second).filter(|limit| *limit > 0);
    let mut migration = MigrateRequest { target, bytes_per_second, ..Default::default() };
    let storages = guests.storages.storage_config().await?;
    if storages.get(&request.storage).is_some_and(|storage| !storage.is_for(&guests.node)) {
        access.require_root(
            "storage",
            "the copy would pass through another storage; choose one that the source's node has",
        )?;
        // A migration leaves a volume on a shared storage where it is.
        let staging = storages.all().iter().find(|storage| {
            !storage.is_shared()
                && storage.is_for(&guests.node)
                && storage.path().is_some()
                && storage.content().contains(&"images")
        });
        if let Some(staging) = staging {
            migration.target_storage = mem::replace(&mut request.storage, staging.name.clone());
        }
    }
    Ok(migration)
}

/// Migrates the clone, and passes the events to `relay`. A failure keeps the migration's reason.
pub(crate) async fn deliver(
    guests: &Arc<Guests>,
    vmid: Vmid,
    planned: MigrateRequest,
    relay: impl Fn(MigrateResponse),
) -> Result<(), Error> {
    quorate_task::log(format!("migrating the clone, VM {vmid}, to node '{}'", planned.target));
    let migrations = Migrations::new(daemon_channel(&guests.root, "migrationd"));
    let failure = match migrate(migrations, MigrateRequest { vmid: vmid.get(), ..planned }, relay).await {
        Ok(ended) if ended.moved => {
            ended.problems.iter().for_each(quorate_task::warn);
            return Ok(());
        }
        Ok(ended) => status::error_named(Code::Aborted, &ended.reason, ended.message),
        Err(status) => status,
    };
    // Outside the task, which may be cancelled. A clone that is still migrating or has moved is not destroyed.
    let destroy = create::destroy(guests, vmid, DestroyRequest::default());
    let outcome = match quorate_task::as_user(quorate_task::user(), destroy).await {
        Ok(_) => "was removed".to_owned(),
        Err(error) => format!("was not removed ({error})"),
    };
    let message =
        format!("the clone, VM {vmid}, {outcome} after its migration failed: {}", failure.message());
    Err(Status::with_details(failure.code(), message, Bytes::copy_from_slice(failure.details())).into())
}

/// Runs a migration to its end. Cancelling the current task cancels it.
async fn migrate(
    mut migrations: Migrations,
    request: MigrateRequest,
    relay: impl Fn(MigrateResponse),
) -> Result<Ended, Status> {
    let (vmid, cancellation) = (request.vmid, quorate_task::cancellation());
    if cancellation.is_cancelled() {
        return Err(RegistryError::Cancelled(vmid).into());
    }
    let responses = migrations.migrate(on_behalf(Request::new(request))).await?.into_inner();
    let mut followed = pin!(follow(migrations.clone(), vmid, responses, relay));
    if let Some(ended) = cancellation.run_until_cancelled(&mut followed).await {
        return ended;
    }
    if let Err(status) = migrations.cancel(on_behalf(deadline(CancelRequest { vmid }, DEADLINE))).await {
        quorate_task::log(format!("cannot cancel the migration: {}", status.message()));
    }
    followed.await
}

async fn follow(
    mut migrations: Migrations,
    vmid: u32,
    mut responses: Streaming<MigrateResponse>,
    relay: impl Fn(MigrateResponse),
) -> Result<Ended, Status> {
    let outcome = move |response: MigrateResponse| {
        relay(response.clone());
        if let Some(Event::Ended(ended)) = response.event { Some(ended) } else { None }
    };
    let mut watch = WatchRequest { vmid, ..Default::default() };
    while let Ok(Some(response)) = responses.message().await {
        watch.migration_id.clone_from(&response.migration_id);
        watch.source.clone_from(&response.source);
        if let Some(ended) = outcome(response) {
            return Ok(ended);
        }
    }
    for _ in 0..RECONNECTS_MAX {
        tokio::time::sleep(RECONNECT_INTERVAL).await;
        let Ok(mut responses) = migrations.watch(watch.clone()).await else { continue };
        while let Ok(Some(response)) = responses.get_mut().message().await {
            if let Some(ended) = response.told.and_then(&outcome) {
                return Ok(ended);
            }
        }
    }
    let message = "migrationd has not reported its outcome; see 'qm migrations' and 'pvecm guests'";
    Err(status::plain(Code::Unavailable, Reason::MigrationOutOfSight, message))
}
