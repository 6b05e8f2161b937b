//! Promotes this node's replica in a takeover that an operator has requested. The rules are those of HA's takeovers.

use guestd_registry::{LoadedConfig, Registry};
use quorate_client::Transaction;
use quorate_daemon::clock;
use quorate_formats::replication::promotion;
use quorate_types::Vmid;

use crate::{
    Result,
    error::rejected,
    store::{self, Read, Stored},
};

/// The result of a takeover in which the replica on this node supplies the guest's local volumes.
pub struct Promoted {
    /// Describes the writes that the replica lacks, if there are any.
    pub warning: Option<String>,
}

/// Whether the guest has the record of a synchronous job, in this node's copy of the config store.
pub async fn is_synchronous(registry: &Registry, vmid: Vmid) -> Result<bool> {
    Ok(store::sync_record(registry, vmid, Read::Local).await?.is_some())
}

/// Adds the change of the guest's record to the transaction that takes it from its owner. `None` if no replica is involved.
/// Call this after a linearizable read.
pub async fn promote(
    registry: &Registry,
    guest: &LoadedConfig,
    transaction: &mut Transaction,
) -> Result<Option<Promoted>> {
    let (vmid, owner) = (guest.vmid, guest.node.as_str());
    let sync = store::sync_record(registry, vmid, Read::Local).await?;
    let scheduled = store::scheduled_record(registry, vmid, Read::Local).await?;
    if sync.is_none() && scheduled.is_none() {
        return Ok(None);
    }
    let (selection, cluster) =
        (store::selection(registry, vmid, &guest.config).await?, store::cluster(registry).await?);
    let needs_replica = selection.check_within(&[].into()).is_err();
    let (node, now) = (registry.node.as_str(), clock::now());
    let reject = |rejection: promotion::Rejection| {
        let cause = format!("{rejection}; if that is impossible, see 'pvesr promote --help'");
        rejected(vmid, rejection.reason(), cause)
    };
    let mut warning = None;
    if let Some(Stored { value, version }) = sync {
        let next = match needs_replica {
            true => promotion::recover(&value, owner, &selection, node, cluster).map_err(reject)?,
            false => value.moved_to(node, now),
        };
        store::put_sync(transaction, vmid, &next, version);
    } else if let Some(Stored { value, version }) = scheduled {
        let next = if needs_replica {
            let mut jobs = store::jobs(registry, Read::Local).await?.value.jobs();
            jobs.retain(|job| job.id.vmid == vmid);
            let recovery = value.recover(owner, &selection, &jobs, node).map_err(reject)?;
            let age = recovery.age(now).as_secs();
            warning = Some(format!("its replica is {age} s old; its later writes on '{owner}' are lost"));
            recovery.record
        } else {
            value.taken_over(node)
        };
        store::put_scheduled(transaction, vmid, &next, version);
    }
    Ok(needs_replica.then_some(Promoted { warning }))
}
