//! `InspectReplica`: what the guest's node may ask of the other node before it relies on a copy.

use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::{
    guest::VmConfig,
    ha::status::{self, AgentStatus, Mode},
};
use quorate_proto::guest::v1 as api;
use quorate_types::{GuestKind, Reason, Vmid};

use super::{driver::Driver, local, replica, volumes::snapshots, witness};
use crate::{
    error::Error,
    ha,
    ops::power::start::check_can_take_over,
    registry::{Guests, parse_config},
    replication::{
        rejected,
        store::{self, Read},
    },
};

/// The seconds after which an HA agent counts as gone. An idle one writes its status every ten.
const AGENT_SILENCE_MAX: u64 = 25;

/// Describes this node's copy.
pub(super) async fn inspect(
    guests: &Guests,
    caller: &str,
    request: api::InspectReplicaRequest,
) -> Result<api::InspectReplicaResponse, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    if store::sync_record(guests, vmid, Read::Latest).await?.is_none() {
        return namesakes(guests, vmid, &config_of(guests, vmid, caller).await?).await;
    }
    let record = replica::record_for(guests, vmid, caller).await?.value;
    let driver = Driver::of(guests, vmid);
    let export = driver.export(guests).await;
    witness::review(guests, &driver, &record, &export).await?;
    let export_id = replica::id_of(&export);
    let may_have_changed = export.is_none() && !witness::is_unchanged(guests, vmid).await;
    drop(export);
    let mut response = api::InspectReplicaResponse { export_id, may_have_changed, ..Default::default() };
    let described = async {
        let found = local::identity(guests, &record.volumes).await?;
        let stamp = local::stamp(guests, vmid).await?.filter(|stamp| stamp.volumes == found);
        response.generation = stamp.map(|stamp| stamp.generation);
        for id in found.into_keys() {
            let volume = local::parse(&id)?;
            let bytes = guests.volumes.volume(&volume).await?.virtual_bytes;
            let snapshots = snapshots(guests, &volume).await?;
            response.volumes.push(api::ReplicaVolume { key: String::new(), volume_id: id, bytes, snapshots });
        }
        if request.check_start {
            check_start(guests, vmid, &config_of(guests, vmid, caller).await?).await?;
            response.can_start = true;
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = described.await {
        response.problem = chain(&error);
    }
    Ok(response)
}

/// This node's volumes with the IDs that a job for this configuration would copy.
pub(super) async fn namesakes(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<api::InspectReplicaResponse, Error> {
    let (mut ids, storages) =
        (store::selection(guests, vmid, config).await?.required(), guests.storages.storage_config().await?);
    ids.retain(|id| {
        id.split_once(':').and_then(|(name, _)| storages.get(name)).is_some_and(|it| it.is_for(&guests.node))
    });
    let mut response = api::InspectReplicaResponse::default();
    for volume_id in local::identity(guests, &ids).await?.into_keys() {
        let volume = local::parse(&volume_id)?;
        if volume.is_file() {
            let time = super::state_disks::modified(guests, &volume_id, &mut None).await?;
            let seconds = jiff::Timestamp::try_from(time).ok().map(jiff::Timestamp::as_second);
            response.modified_time = response.modified_time.max(seconds);
        }
        response.volumes.push(api::ReplicaVolume { volume_id, ..api::ReplicaVolume::default() });
    }
    Ok(response)
}

/// The configuration of a VM that `caller` owns. Call this after a linearizable read.
async fn config_of(guests: &Guests, vmid: Vmid, caller: &str) -> Result<VmConfig, Error> {
    let file = guests.store.get(&quorate_formats::paths::guest_config(caller, GuestKind::Vm, vmid)).await?;
    let not_owner =
        || rejected(vmid, Reason::ReplicationRoleMismatch, format!("it is not a VM of node '{caller}'"));
    Ok(parse_config(vmid, GuestKind::Vm, file.ok_or_else(not_owner)?)?.config)
}

/// Fails if this node lacks something that a start needs, such as an ISO image, a bridge, a device or the hookscript.
async fn check_start(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
    if guests.sync_replication.leaving.is_cancelled() {
        return Err(rejected(vmid, Reason::ReplicationBusy, "the host is shutting down"));
    }
    if ha::state_of(guests, vmid).await?.is_managed {
        check_ha_starts(guests, vmid).await?;
    }
    Box::pin(check_can_take_over(guests, vmid, config)).await
}

/// Fails unless this node's HA agent executes starts. Nothing else starts a managed guest.
async fn check_ha_starts(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    ha::check_ha_armed(guests, vmid).await?;
    let file = guests.store.get(&status::agent_path(&guests.node)).await?;
    let agent = file.and_then(|file| status::parse::<AgentStatus>(&file.text()));
    if agent
        .is_some_and(|it| it.mode == Mode::Active && now().saturating_sub(it.timestamp) < AGENT_SILENCE_MAX)
    {
        return Ok(());
    }
    Err(rejected(vmid, Reason::HaNoLease, "had is not active there; see 'ha-manager status'"))
}

#[cfg(test)]
mod tests {
    use quorate_formats::ha::disarm;

    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn an_ha_guest_needs_an_armed_and_active_agent() {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp2", &configd);
        let starts = async |mode, timestamp| {
            let agent = AgentStatus { mode, timestamp, ..AgentStatus::default() };
            configd.put(&status::agent_path("hp2"), status::print(&agent));
            check_ha_starts(&guests, Vmid::try_from(100).unwrap()).await.is_ok()
        };
        assert!(starts(Mode::Active, now()).await);
        assert!(!starts(Mode::Restart, now()).await);
        assert!(!starts(Mode::Active, now() - AGENT_SILENCE_MAX).await);
        configd.put(disarm::PATH, "");
        assert!(!starts(Mode::Active, now()).await);
    }
}
