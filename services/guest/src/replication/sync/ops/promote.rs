//! `pvesr promote`: moves the guest of a node that is powered off to a replica of either mode.

use std::sync::Arc;

use prost_types::Timestamp;
use quorate_client::{Priority, Transaction};
use quorate_daemon::clock::now;
use quorate_formats::{
    guest::lease as lease_file,
    paths,
    replication::{
        JobId, Mode, Selection,
        promotion::{self, Rejection},
    },
};
use quorate_proto::guest::v1::{PromoteReplicaRequest, PromoteReplicaResponse};
use quorate_types::{GuestKind, Reason, Vmid};
use tonic::Code;

use crate::{
    error::Error,
    ha,
    ops::recover::{commit_offline, remove_ended_lock, require_off, tool},
    registry::{Guests, config::check_lock, lease, parse_config},
    replication::{
        rejected,
        store::{self, Read, Stored},
    },
};

/// A permitted promotion.
struct Promotion {
    /// The node with the primary copy, and the node that gets the guest.
    from: String,
    to: String,
    mode: Mode,
    /// The next record, with the version that it replaces.
    record: Stored<String>,
    /// Writes after this Unix time may be lost; `None` if none are.
    data_time: Option<u64>,
}

/// Moves the configuration, the record and the lease in one transaction. Any node can do that.
pub(crate) async fn promote(
    guests: &Arc<Guests>,
    request: PromoteReplicaRequest,
) -> Result<PromoteReplicaResponse, Error> {
    let id = JobId { vmid: Vmid::try_from(request.vmid)?, number: request.number };
    let vmid = id.vmid;
    // The probe can take seconds, so it precedes the reads on which the transaction depends.
    let is_off = require_off(guests, vmid, &request.node_is_off).await;
    if !store::jobs(guests, Read::Latest).await?.value.contains(id) {
        let message = format!("replication job '{id}' does not exist; see 'pvesr list'");
        return Err(Error::Replication {
            code: Code::NotFound,
            reason: Reason::ReplicationJobUnknown,
            message,
        });
    }
    let unknown = || Error::GuestUnknown(vmid.get());
    let placement = guests.placement(vmid).await?.ok_or_else(unknown)?;
    let (path, kind) = (placement.config_path(vmid), GuestKind::of_index(&placement.kind));
    let mut loaded = parse_config(vmid, kind, guests.store.get(&path).await?.ok_or_else(unknown)?)?;
    let selection = store::selection(guests, vmid, &loaded.config).await?;
    let Promotion { from, to, mode, record, data_time } = decide(guests, id, &selection).await?;
    if request.node_is_off != from {
        let reason = format!(
            "guest {vmid} has its disks on node '{from}'; power it off, and add --node-is-off {from}"
        );
        return Err(Error::InvalidField { field: "node_is_off", reason });
    }
    if lease::is_online(guests, &from).await? {
        let cause = format!("node '{from}' is online; migrate the guest instead, or power that node off");
        return Err(rejected(vmid, Reason::ReplicationRoleMismatch, cause));
    }
    is_off?;
    if data_time.is_some() && !request.accept_data_loss {
        let cause = format!(
            "the replica on node '{to}' may lack acknowledged writes; wait for node '{from}', or add --accept-data-loss"
        );
        return Err(rejected(vmid, Reason::ReplicaNotCurrent, cause));
    }
    remove_ended_lock(&mut loaded.config);
    check_lock(vmid, &loaded.config, false)?;

    let mut transaction = Transaction::default();
    transaction.put(&path, loaded.config.to_string(), Some(loaded.version));
    // The operator may have moved the configuration there by hand.
    if placement.node != to {
        guests.store.ensure_dir(&paths::guest_directory(&to, kind)).await?;
        transaction.rename(&path, paths::guest_config(&to, kind, vmid));
    }
    match lease::holder(guests, vmid).await? {
        (Some(node), version) if node == from => transaction.delete(lease_file::path(vmid), Some(version)),
        (Some(node), _) => return Err(Error::LeaseHeld { vmid: vmid.get(), node }),
        (None, version) => transaction.check(lease_file::path(vmid), version),
    }
    store::put_record(guests, &mut transaction, (mode, vmid), record.value, record.version).await?;
    ha::takeover::declare(guests, vmid, &mut transaction).await?;
    commit_offline(guests, vmid, transaction).await?;
    guests.notify_changed(vmid);

    let loss = data_time.map_or_else(
        || "no write is lost".to_owned(),
        |time| format!("the writes of up to {} s are lost", now().saturating_sub(time)),
    );
    let message =
        format!("guest {vmid} was promoted on node '{to}', as node '{from}' is powered off; {loss}");
    guests.cluster_log(Priority::Warning, message).await;
    let mut warnings = vec![format!("start the guest with '{} start {vmid}', unless HA does", tool(kind))];
    if data_time.is_some() && mode == Mode::Sync {
        warnings.push(format!(
            "the copy on node '{from}' is kept, and the guest is unprotected until 'pvesr update {id} --discard-replica'"
        ));
    }
    let data_time =
        data_time.map(|time| Timestamp { seconds: time.try_into().unwrap_or(i64::MAX), nanos: 0 });
    Ok(PromoteReplicaResponse { node: to, data_time, warnings })
}

/// The promotion that loses the least.
async fn decide(guests: &Guests, id: JobId, selection: &Selection) -> Result<Promotion, Error> {
    let vmid = id.vmid;
    let reject = |rejection: Rejection| rejected(vmid, rejection.reason(), rejection);
    let cluster = store::cluster(guests).await?;
    if let Some(Stored { value: record, version }) = store::sync_record(guests, vmid, Read::Local).await? {
        selection.check_within(&record.volumes).map_err(reject)?;
        let (next, data_time) = match promotion::promote(&record, &record.replica, cluster) {
            Ok(next) => (next, None),
            Err(_) => {
                let since = record.unprotected.map_or_else(now, |unprotected| unprotected.since);
                (promotion::force(&record, now()).map_err(reject)?, Some(since))
            }
        };
        let (from, to, record) = (record.primary, record.replica, Stored { value: next.print(), version });
        return Ok(Promotion { from, to, mode: Mode::Sync, record, data_time });
    }
    let stored = store::scheduled_record(guests, vmid, Read::Local).await?;
    let Some((stored, state)) = stored.as_ref().and_then(|it| Some((it, it.value.jobs.get(&id.number)?)))
    else {
        let cause = format!("job '{id}' has not run yet; wait for the guest's node, or restore a backup");
        return Err(rejected(vmid, Reason::ReplicaNotCurrent, cause));
    };
    let to = state.target.clone();
    let replica = state.replica.as_ref().ok_or_else(|| reject(Rejection::NoReplica { node: to.clone() }))?;
    selection.check_within(&replica.volumes).map_err(reject)?;
    let record = Stored { value: stored.value.taken_over(&to).print(), version: stored.version };
    Ok(Promotion {
        from: stored.value.source.clone(),
        to,
        mode: Mode::Scheduled,
        record,
        data_time: Some(replica.time),
    })
}
