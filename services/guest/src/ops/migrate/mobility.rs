//! What ties a guest to its node, and handing a new clone to another node.

use std::collections::BTreeSet;

use guestd_replication::migration::replicas;
use quorate_client::Transaction;
use quorate_formats::{
    guest::{
        VmConfig, keys,
        references::{self, Reference, Target},
    },
    settings::excerpt,
    syntax::property,
};
use quorate_proto::guest::v1::{
    GetMobilityResponse,
    get_mobility_response::{self as api, LocalVolume},
};
use quorate_types::Vmid;

use crate::{
    admit::{Caller, Intent, admit},
    error::{Error, RegistryError},
    guests::Guests,
};

/// `GetMobility`.
pub(crate) async fn mobility(guests: &Guests, vmid: Vmid) -> Result<GetMobilityResponse, Error> {
    let (config, storages) =
        (guests.load_config(vmid).await?.config, guests.storages.storage_config().await?);
    let mut all = references::active(&config);
    all.retain(|one| one.section == references::Section::Current);
    let is_local = |one: &&Reference| {
        let is_shared = |name| storages.get(name).is_some_and(|storage| storage.is_shared());
        !one.is_shared && !one.storage().is_some_and(is_shared)
    };
    let (paths, volumes): (Vec<&Reference>, Vec<&Reference>) =
        all.iter().filter(is_local).partition(|one| one.target == Target::HostPath);
    let devices = config.values().filter(|(key, value)| keys::needs_host_device(key, value));
    let resources: BTreeSet<&str> =
        devices.map(|(key, _)| key).chain(paths.iter().map(|one| &*one.key)).collect();
    let mut replicas = replicas(guests, vmid).await?;
    let volume = |one: &Reference| LocalVolume {
        replicas: one
            .volume()
            .and_then(|id| replicas.remove(&id.without_base().to_string()))
            .unwrap_or_default(),
        key: one.key.clone(),
        volume_id: one.text.clone(),
        bytes: config
            .get(&one.key)
            .and_then(|line| property::size(property::find(line, "size")?))
            .unwrap_or(0),
        cdrom: one.is_cdrom,
    };
    let used: BTreeSet<&str> = all.iter().filter_map(Reference::storage).collect();
    let target = |(node, online): (String, bool)| {
        let missing =
            used.iter().filter(|name| !storages.get(name).is_some_and(|storage| storage.is_for(&node)));
        api::Target { missing_storages: missing.map(|name| (*name).to_owned()).collect(), node, online }
    };
    let others = guests.cluster_nodes().await?.into_iter().filter(|(node, _)| *node != guests.node);
    Ok(GetMobilityResponse {
        running: guests.is_running(vmid),
        local_volumes: volumes.into_iter().map(volume).collect(),
        local_resources: resources.into_iter().map(str::to_owned).collect(),
        targets: others.map(target).collect(),
    })
}

/// Checks that `target` can use the volumes of a copy of `config`, which go to `storage` unless that is empty.
pub(crate) async fn check_clone_target(
    guests: &Guests,
    config: &VmConfig,
    storage: &str,
    target: &str,
) -> Result<(), Error> {
    if target.is_empty() || target == guests.node {
        return Ok(());
    }
    let invalid = |reason| Err(Error::invalid("target", reason));
    if guests.cluster_nodes().await?.get(target) != Some(&true) {
        return invalid(format!("'{}' is not an online node; see 'pvecm nodes'", excerpt(target)));
    }
    let storages = guests.storages.storage_config().await?;
    for one in references::active(config).iter().filter(|one| one.is_attached() && one.volume().is_some()) {
        let name = if storage.is_empty() { one.storage().unwrap_or_default() } else { storage };
        if !storages.get(name).is_some_and(|storage| storage.is_shared() && storage.is_for(target)) {
            return invalid(format!(
                "{} would be on storage '{}', which is not shared with node '{target}'; choose a shared storage, or \
                 clone on this node and migrate the clone",
                one.key,
                excerpt(name)
            ));
        }
    }
    Ok(())
}

/// Moves the configuration of a new clone to `target`, if that is another node.
pub(crate) async fn hand_over_clone(guests: &Guests, vmid: Vmid, target: &str) -> Result<(), Error> {
    if target.is_empty() || target == guests.node {
        return Ok(());
    }
    let guest = admit(guests, vmid, Intent::Configure, Caller::USER).await?;
    if guests.is_running(vmid) {
        return Err(RegistryError::Running(vmid.get()).into());
    }
    check_clone_target(guests, &guest.config, "", target).await?;
    Ok(guest.move_to(target, Transaction::default()).await.map(drop)?)
}
