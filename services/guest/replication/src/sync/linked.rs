//! Makes a linked clone independent of its template, whose base images the replica's node does not have.
//!
//! The job is the lasting request for that. Until each disk has been moved, the VM runs without replication and the replica stays
//! stale. A move is an ordinary task of guestd, so it has a log, and is rolled back after a failure or a crash.

use std::time::Duration;

use guestd_registry::{Caller, Intent, Registry};
use quorate_client::Priority;
use quorate_daemon::client::daemon_channel;
use quorate_formats::{
    guest::{VmConfig, references},
    replication::{Job, selection::Selected},
};
use quorate_proto::guest::v1::{MoveDiskRequest, backup_service_client::BackupServiceClient};
use quorate_types::Vmid;
use tokio::time::Instant;
use tonic::Status;

use super::{driver::Driver, live, round};
use crate::{Result, error::failed, store};

/// The pause after a failed move, which may have copied most of a disk.
const RETRY_DELAY: Duration = Duration::from_secs(300);

/// The disks to replicate that have a base image.
pub(super) async fn disks(registry: &Registry, vmid: Vmid, config: &VmConfig) -> Result<Vec<Selected>> {
    let mut volumes = store::selection(registry, vmid, &config.without_sections()).await?.volumes;
    volumes.retain(|selected| selected.is_required && selected.volume.base().is_some());
    Ok(volumes)
}

/// Whether a snapshot needs the volume of a disk.
fn has_snapshots(config: &VmConfig, disk: &Selected) -> bool {
    let mut others = references::all(config).into_iter().filter(|one| one.label() != disk.key);
    others.any(|one| one.volume().is_some_and(|volume| volume.without_base() == disk.volume.without_base()))
}

/// Gives the linked disks in `config` the form that they have after their moves. Returns a warning for each one that leaves
/// snapshots behind.
pub(super) async fn assume_moved(
    registry: &Registry,
    vmid: Vmid,
    config: &mut VmConfig,
) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for disk in disks(registry, vmid, config).await? {
        let Selected { key, volume, .. } = &disk;
        if has_snapshots(config, &disk) {
            warnings.push(format!(
                "the existing snapshots of {key} stay with its linked volume, so they cannot be rolled back on another node"
            ));
        }
        let line = config.get(key).unwrap_or_default().replacen(&volume.to_string(), &disk.id(), 1);
        config.set(key, &line);
    }
    Ok(warnings)
}

/// Moves the linked disks of a running VM to volumes of their own. Returns whether none is left.
pub(super) async fn make_independent(driver: &Driver, job: &Job) -> Result<bool> {
    let (registry, vmid) = (&driver.registry, driver.vmid);
    let loaded = registry.load_vm_config(vmid).await?;
    let (may_delete, config) = (loaded.admit(Intent::DeleteDisks, Caller::USER).is_ok(), loaded.config);
    for disk in disks(registry, vmid, &config).await? {
        let is_due = driver.status.lock().next_move.is_none_or(|time| Instant::now() >= time);
        let Some(vm) = round::live_vm(registry, vmid).filter(|_| is_due) else { return Ok(false) };
        if !live::is_settled(&vm, &config) {
            return Err(live::busy(driver));
        }
        let key = &disk.key;
        driver.announce(
            Priority::Info,
            &format!("copying the linked disk {key} in full, so that it can be replicated"),
        );
        let request = MoveDiskRequest {
            vmid: vmid.get(),
            disk: key.clone(),
            storage: disk.volume.storage().to_owned(),
            delete: may_delete && !has_snapshots(&config, &disk),
            bytes_per_second: driver.rate(job),
            ..Default::default()
        };
        if let Err(status) = move_disk(registry, request).await {
            driver.status.lock().next_move = Some(Instant::now() + RETRY_DELAY);
            let cause = super::without_guest(vmid, status.message());
            driver.announce_failure(&failed(vmid, format!("the linked disk {key} was not copied: {cause}")));
            return Ok(false);
        }
    }
    Ok(true)
}

async fn move_disk(registry: &Registry, request: MoveDiskRequest) -> Result<(), Status> {
    let mut guestd = BackupServiceClient::new(daemon_channel(&registry.root, guestd_registry::NAME));
    let mut events = guestd.move_disk(request).await?.into_inner();
    while events.message().await?.is_some() {}
    Ok(())
}
