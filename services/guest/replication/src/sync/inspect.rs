//! `InspectReplica`: describes this node's copy to the guest's node, before that node relies on it.

use guestd_fencing::Fencing;
use guestd_registry::{LoadedConfig, Registry};
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::{
    guest::{VmConfig, VolumeId},
    ha::status::{self, AgentStatus, Mode},
};
use quorate_proto::guest::v1 as api;
use quorate_types::{GuestKind, Reason, Vmid};

use super::{driver::Driver, local, replica, witness};
use crate::{
    Error, Replication, Result,
    error::{rejected, wrong_role},
    store::{self, Read},
};

/// The seconds after which an HA agent counts as gone. An idle one writes its status every ten.
const AGENT_SILENCE_MAX: u64 = 25;

/// Describes this node's copy.
pub(super) async fn inspect(
    replication: &Replication,
    caller: &str,
    request: api::InspectReplicaRequest,
) -> Result<api::InspectReplicaResponse> {
    let (registry, vmid) = (&replication.registry, Vmid::try_from(request.vmid)?);
    if store::sync_record(registry, vmid, Read::Latest).await?.is_none() {
        return namesakes(registry, vmid, &config_of(registry, vmid, caller).await?).await;
    }
    let record = replica::record_for(registry, vmid, caller).await?.value;
    let driver = Driver::of(replication, vmid);
    let export = driver.export().await;
    witness::review(&driver, &record, &export).await?;
    let export_id = replica::id_of(&export);
    let may_have_changed = export.is_none() && !witness::is_unchanged(registry, vmid).await;
    drop(export);
    let mut response = api::InspectReplicaResponse { export_id, may_have_changed, ..Default::default() };
    let described = async {
        let found = local::identity(registry, &record.volumes).await?;
        let stamp = local::stamp(registry, vmid).await?.filter(|stamp| stamp.volumes == found);
        response.generation = stamp.map(|stamp| stamp.generation);
        for id in found.into_keys() {
            let volume: VolumeId = id.parse()?;
            let bytes = registry.volumes.volume(&volume).await?.virtual_bytes;
            let snapshots = registry.storages.native_snapshots(&volume).await?;
            response.volumes.push(api::ReplicaVolume { key: String::new(), volume_id: id, bytes, snapshots });
        }
        if request.check_start {
            let config = config_of(registry, vmid, caller).await?;
            response.problem = start_obstacle(replication, vmid, &config).await?.unwrap_or_default();
            response.can_start = response.problem.is_empty();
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
    registry: &Registry,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<api::InspectReplicaResponse> {
    let (mut ids, storages) = (
        store::selection(registry, vmid, config).await?.required(),
        registry.storages.storage_config().await?,
    );
    ids.retain(|id| {
        id.split_once(':')
            .and_then(|(name, _)| storages.get(name))
            .is_some_and(|it| it.is_for(&registry.node))
    });
    let mut response = api::InspectReplicaResponse::default();
    for volume_id in local::identity(registry, &ids).await?.into_keys() {
        let volume: VolumeId = volume_id.parse()?;
        if volume.is_file() {
            let time = super::state_disks::modified(registry, &volume_id, &mut None).await?;
            let seconds = jiff::Timestamp::try_from(time).ok().map(jiff::Timestamp::as_second);
            response.modified_time = response.modified_time.max(seconds);
        }
        response.volumes.push(api::ReplicaVolume { volume_id, ..api::ReplicaVolume::default() });
    }
    Ok(response)
}

/// The configuration of a VM that `caller` owns. Call this after a linearizable read.
async fn config_of(registry: &Registry, vmid: Vmid, caller: &str) -> Result<VmConfig> {
    let file = registry.store.get(&quorate_formats::paths::guest_config(caller, GuestKind::Vm, vmid)).await?;
    let not_owner = || wrong_role(vmid, format!("it is not a VM of node '{caller}'"));
    Ok(LoadedConfig::parse(vmid, caller, GuestKind::Vm, file.ok_or_else(not_owner)?)?.config)
}

/// Why this node could not start the VM now, if there is a reason.
async fn start_obstacle(replication: &Replication, vmid: Vmid, config: &VmConfig) -> Result<Option<String>> {
    replication.drivers.check_not_leaving(vmid)?;
    if replication.fencing.state_of(vmid).await?.is_managed {
        check_ha_starts(&replication.registry, &replication.fencing, vmid).await?;
    }
    let Some(starter) = replication.starter.upgrade() else {
        return Ok(Some("guestd is exiting".to_owned()));
    };
    Ok(starter.obstacle(vmid, config).await)
}

/// Fails unless this node's HA agent executes starts. Nothing else starts a managed guest.
async fn check_ha_starts(registry: &Registry, fencing: &Fencing, vmid: Vmid) -> Result<()> {
    fencing.check_ha_armed(vmid).await?;
    let file = registry.store.get(&status::agent_path(&registry.node)).await?;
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
    use guestd_registry::testing::{FakeStore, registry};
    use quorate_formats::ha::disarm;

    use super::*;

    #[tokio::test]
    async fn an_ha_guest_needs_an_armed_and_active_agent() {
        let configd = FakeStore::default();
        let (_root, registry) = registry("hp2", &configd);
        let fencing = Fencing::new(registry.clone());
        let starts = async |mode, timestamp| {
            let agent = AgentStatus { mode, timestamp, ..AgentStatus::default() };
            configd.put(&status::agent_path("hp2"), status::print(&agent));
            check_ha_starts(&registry, &fencing, Vmid::try_from(100).unwrap()).await.is_ok()
        };
        assert!(starts(Mode::Active, now()).await);
        assert!(!starts(Mode::Restart, now()).await);
        assert!(!starts(Mode::Active, now() - AGENT_SILENCE_MAX).await);
        configd.put(disarm::PATH, "");
        assert!(!starts(Mode::Active, now()).await);
    }
}
