//! Destroying a guest, with its volumes and the entries that name it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use guestd_registry::{creation, engine::Report};
use guestd_replication::destroy::{forget_guest, remove_replicas, request_deletion};
use quorate_client::{Contention, Priority, Transaction};
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    access::Privilege::DatastoreAllocate,
    guest::{
        VmConfig, VolumeId, purge,
        references::{self, Target},
    },
    paths::REPLICATION_CFG,
};
use quorate_proto::guest::v1::{DestroyRequest, DestroyResponse};
use quorate_types::Vmid;

use crate::{
    admit::{Caller, Intent, admit, check_ahead},
    checks::{firewall, privileges},
    error::Error,
    guests::Guests,
    ops::{
        disk::templates,
        power::{
            stop,
            through_ha::{Handover, stop_through_ha},
        },
    },
};

/// Removes a guest and its disks, with `force` after stopping it. Returns the volumes that were deleted.
pub(crate) async fn destroy(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: DestroyRequest,
) -> Result<DestroyResponse, Error> {
    let (caller, purge) = (Caller::user(request.skip_lock), request.purge);
    let intent = if purge { Intent::Purge } else { Intent::Destroy };
    if request.force && guests.is_running(vmid) {
        stop_for_destroy(guests, vmid, intent, caller).await?;
    }
    // A tool finds its volume by name, which the next guest with this VMID gets. It may also rename a template's volume.
    guests.orphans.wait_briefly(vmid).await?;
    let guest = admit(guests, vmid, intent, caller).await?;
    let mut volumes = own_volumes(guests, vmid, &guest.config).await?;
    let named: Vec<VolumeId> = volumes.iter().cloned().collect();
    volumes.extend(templates::with_renamed(guests, &guest.config, named).await);
    if request.unreferenced_disks {
        // They may be of an earlier guest, and anybody who may create a guest can choose its VMID.
        let held = privileges::current(guests).await?;
        let may_use = |storage: &str| held.has(&privileges::storage_path(storage), DatastoreAllocate);
        volumes.extend(guests.volumes.unreferenced(vmid, &may_use).await?);
    }
    let volumes: Vec<VolumeId> = volumes.into_iter().collect();
    guests.volumes.check_removable(vmid, &volumes).await?;
    // A full config store must not prevent a deletion.
    if let Err(error) = creation::record_exclusions(guests, vmid, purge).await {
        tracing::warn!(%vmid, error = chain(&error), "cannot record the backup jobs that exclude a guest");
    }
    remove_replicas(&guests.replication, vmid).await;
    // First the configuration: a guest without disks could not be told from one whose disks are lost.
    let (operation, mut contention) = (guests.volumes.journal.begin(vmid), Contention::default());
    let mut has_room = true;
    loop {
        let mut entries = delete_entries(guests, vmid, purge).await?;
        if has_room {
            request_deletion(guests, vmid, &mut entries).await?;
        }
        match guest.delete(&operation, &volumes, entries).await {
            // Other guests share the files of HA and of the jobs. A change of this guest's own configuration voids the checks above.
            Err(Error::Registry(error))
                if error.conflict().is_some()
                    && guests.load_latest_config(vmid).await?.version == guest.version
                    && contention.retry().await => {}
            Err(Error::Registry(guestd_registry::Error::ConfigStore(status)))
                if has_room && status.code() == tonic::Code::ResourceExhausted =>
            {
                has_room = false;
                quorate_task::warn(format!(
                    "the config store is full, so a copy of guest {vmid} may stay on another node; delete it with 'pvesm free'"
                ));
            }
            deleted => break deleted?,
        }
    }
    guests.outages.end(vmid);
    guests.fencing.complete_takeover(vmid).await;
    guests.fencing.forget_fences(vmid).await;
    if let Some(warning) = guestd_backup::served::release(guests, vmid, &guest.config).await {
        quorate_task::warn(warning);
    }
    let Report { deleted, kept, error, .. } = guest.settle(&operation).await;
    let reasons = kept.iter().map(|(volume, error)| format!("{volume}: {}", chain(error)));
    let reasons: Vec<String> = reasons.chain(error.map(|error| chain(&error))).collect();
    let freed = deleted.iter().map(ToString::to_string).collect();
    guests.cluster_log(Priority::Info, format!("guest {vmid} was removed")).await;
    if !reasons.is_empty() {
        return Err(Error::VolumesLeft { vmid: vmid.get(), reasons });
    }
    Ok(DestroyResponse { freed })
}

/// The writes that delete what other files store about a guest.
async fn delete_entries(guests: &Guests, vmid: Vmid, purge: bool) -> Result<Transaction, Error> {
    let mut transaction = Transaction::default();
    firewall::delete_rules(guests, vmid, &mut transaction).await?;
    forget_guest(guests, vmid, &mut transaction).await?;
    if purge {
        self::purge(guests, vmid, &mut transaction).await?;
    }
    Ok(transaction)
}

async fn own_volumes(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<BTreeSet<VolumeId>, Error> {
    let mut volumes = BTreeSet::new();
    for reference in references::all(config).into_iter().filter(|one| one.owner() == Some(vmid)) {
        let Target::Volume(volume) = &reference.target else {
            let remedy = "delete that volume yourself, and remove its line from the configuration";
            return Err(guests.storages.unsupported(&reference, remedy).await.into());
        };
        volumes.insert(volume.without_base());
    }
    Ok(volumes)
}

/// Stops a guest that is about to be destroyed, unless its protection, HA, its volumes or a storage tool would prevent that.
async fn stop_for_destroy(guests: &Guests, vmid: Vmid, intent: Intent, caller: Caller) -> Result<(), Error> {
    // The stop that follows checks the config lock.
    let config = check_ahead(guests, vmid, intent, caller.skipping_lock()).await?.config;
    guests.orphans.wait_briefly(vmid).await?;
    // The checks of `check_removable` that hold for open volumes.
    let volumes = Vec::from_iter(own_volumes(guests, vmid, &config).await?);
    let users = guests.volumes.users_of(&volumes).await?;
    volumes.iter().try_for_each(|volume| users.check(volume, Some(vmid)))?;
    guests.volumes.check_no_overlays(&volumes).await?;
    match stop::stop(guests, vmid, caller).await {
        Err(Error::HaManaged(_)) if intent == Intent::Purge => {
            stop_through_ha(guests, vmid, Duration::ZERO, true, Handover::Wait(caller)).await.map(drop)
        }
        stopped => stopped.map(drop),
    }
}

/// Adds the writes that remove a guest from HA and from backup jobs.
async fn purge(guests: &Guests, vmid: Vmid, transaction: &mut Transaction) -> Result<(), Error> {
    // Every destruction removes the replication jobs.
    for path in purge::FILES.into_iter().filter(|path| *path != REPLICATION_CFG) {
        let Some(file) = guests.store.get_linearizable(path).await? else { continue };
        let invalid = |why| Error::invalid("purge", format!("{path}: {why}"));
        if let Some(text) = purge::without_guest(path, &file.text(), vmid).map_err(invalid)? {
            transaction.put(path, text, Some(file.version));
        }
    }
    Ok(())
}
