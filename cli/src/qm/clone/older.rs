//! `qm clone --target` for a VM on a node of release 0.2.0 or older: the command migrates the clone itself.

use quorate_daemon::client::deadline;
use quorate_formats::{paths, storage::StorageConfig};
use quorate_proto::{guest::v1 as api, migration::v1::MigrateRequest};
use tonic::Code;

use super::VOLUMES;
use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, remark},
    qm::migrate::carry_out,
};

/// Whether the VM's node would ignore `CloneGuestRequest.migrate`.
pub(super) async fn needs_migration(client: &Client, vmid: u32) -> Result<bool, Error> {
    match client.guests().get_features(client.request(api::GetFeaturesRequest { vmid })).await {
        Ok(features) => Ok(!features.get_ref().clone_migration),
        Err(status) if status.code() == Code::Unimplemented => Ok(true),
        Err(status) => Err(client.failure()(status)),
    }
}

/// The migration that takes the clone from `node` to `target`, and to the requested storage if `node` lacks it.
pub(super) async fn plan_migration(
    client: &Client,
    node: &str,
    target: String,
    request: &mut api::CloneGuestRequest,
) -> Result<MigrateRequest, Error> {
    let bytes_per_second = Some(request.bytes_per_second).filter(|limit| *limit > 0);
    let mut migration = MigrateRequest { target, bytes_per_second, ..MigrateRequest::default() };
    let file = client
        .store()
        .get(paths::STORAGE_CFG)
        .await
        .map_err(|error| client.failure()(error.into_status()))?;
    // guestd reports an invalid file.
    let storages = file.and_then(|file| StorageConfig::parse(&file.content).ok()).unwrap_or_default();
    if storages.get(&request.storage).is_some_and(|storage| !storage.is_for(node)) {
        // A migration leaves a volume on a shared storage where it is.
        let staging = storages.all().iter().find(|storage| {
            !storage.is_shared()
                && storage.is_for(node)
                && storage.path().is_some()
                && storage.content().contains(&"images")
        });
        if let Some(staging) = staging {
            migration.target_storage = std::mem::replace(&mut request.storage, staging.name.clone());
        }
    }
    Ok(migration)
}

/// Migrates the clone, or else destroys it.
pub(super) async fn migrate(
    request: MigrateRequest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let (vmid, client) = (request.vmid, client.with_new_deadline());
    let migrated = carry_out(request, &client, out).await;
    if !matches!(migrated, Ok(Exit::Success)) {
        discard(&client, vmid).await;
    }
    migrated
}

/// Destroys a clone that did not reach its target.
async fn discard(client: &Client, vmid: u32) {
    let request = deadline(api::DestroyRequest { vmid, ..Default::default() }, VOLUMES);
    match client.guests().destroy(request).await {
        Ok(_) => remark("note", &format!("the clone, VM {vmid}, was removed because its migration failed")),
        Err(status) => {
            remark("warning", &format!("the clone, VM {vmid}, was not removed: {}", status.message()))
        }
    }
}
