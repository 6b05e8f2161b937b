//! Promotes this node's replica in a takeover that an operator has requested. The rules are those of HA's takeovers.

use quorate_client::Transaction;
use quorate_daemon::clock;
use quorate_formats::{
    guest::VmConfig,
    replication::{Mode, promotion},
};
use quorate_types::Vmid;

use crate::{
    error::Error,
    registry::Guests,
    replication::{
        rejected,
        store::{self, Read},
    },
};

/// The replica on this node has the guest's local volumes.
pub(crate) struct Promoted {
    /// The writes that it lacks, if it lacks any.
    pub(crate) warning: Option<String>,
}

/// Adds the change of the guest's record to the transaction that takes it from `owner`. `None` if no replica is involved.
/// Call this after a linearizable read.
pub(crate) async fn promote(
    guests: &Guests,
    (vmid, config): (Vmid, &VmConfig),
    owner: &str,
    transaction: &mut Transaction,
) -> Result<Option<Promoted>, Error> {
    let sync = store::sync_record(guests, vmid, Read::Local).await?;
    let scheduled = store::scheduled_record(guests, vmid, Read::Local).await?;
    if sync.is_none() && scheduled.is_none() {
        return Ok(None);
    }
    let (selection, cluster) = (store::selection(guests, vmid, config).await?, store::cluster(guests).await?);
    let needs_replica = selection.check_within(&[].into()).is_err();
    let (node, now) = (guests.node.as_str(), clock::now());
    let reject = |rejection: promotion::Rejection| {
        rejected(
            vmid,
            rejection.reason(),
            format!("{rejection}; if that is impossible, see 'pvesr promote --help'"),
        )
    };
    let (mode, text, version, warning) = match (sync, scheduled) {
        (Some(stored), _) => {
            let next = match needs_replica {
                true => {
                    promotion::recover(&stored.value, owner, &selection, node, cluster).map_err(reject)?
                }
                false => stored.value.moved_to(node, now),
            };
            (Mode::Sync, next.print(), stored.version, None)
        }
        (None, Some(stored)) if needs_replica => {
            let mut jobs = store::jobs(guests, Read::Local).await?.value.jobs();
            jobs.retain(|job| job.id.vmid == vmid);
            let recovery = stored.value.recover(owner, &selection, &jobs, node).map_err(reject)?;
            let age = recovery.age(now).as_secs();
            let warning = format!("its replica is {age} s old; its later writes on '{owner}' are lost");
            (Mode::Scheduled, recovery.record.print(), stored.version, Some(warning))
        }
        (None, Some(stored)) => {
            (Mode::Scheduled, stored.value.taken_over(node).print(), stored.version, None)
        }
        (None, None) => return Ok(None),
    };
    store::put_record(guests, transaction, (mode, vmid), text, version).await?;
    Ok(needs_replica.then_some(Promoted { warning }))
}
