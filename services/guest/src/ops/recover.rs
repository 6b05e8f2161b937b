//! The guests of an offline node: editing them, and taking them over once the operator has confirmed that the node is off.

use guestd_fencing::Identity;
use guestd_registry::{Change, LoadedConfig, Read, lease, offline::require_off, tool};
use guestd_replication::takeover as replica;
use quorate_client::{Priority, Transaction};
use quorate_daemon::{
    client::{DEADLINE, daemon_channel, deadline},
    status,
};
use quorate_formats::{
    guest::{
        VmConfig, keys, lease as lease_file,
        references::{self, Reference, Target},
    },
    ha::status::{self as ha_status, AgentState, AgentStatus},
};
use quorate_proto::{
    guest::v1::{ConfigEntry, SetConfigRequest, SetConfigResponse, VolumeDeletion},
    ha::v1::{
        ExplainGuestRequest, explain_guest_request::Scenario,
        placement_service_client::PlacementServiceClient,
    },
};
use quorate_types::{Reason, Vmid};
use tonic::Code;

use crate::{
    admit::Caller,
    checks::{access::Access, settings},
    error::{Error, RegistryError},
    guests::Guests,
    ops::{
        cloud_init,
        configure::change::{
            apply_changes, apply_supported_pending, check_changes, resolve_entries, revert_pending,
        },
        disk::templates,
    },
};

fn remedy(LoadedConfig { vmid, node, kind, .. }: &LoadedConfig) -> String {
    let tool = tool(*kind);
    format!(
        "if that node is definitely powered off, recover the guest with '{tool} start {vmid} --node-is-off {node}'"
    )
}

/// The error for an `action` that needs a guest's offline owner.
pub(crate) fn unreachable(guest: &LoadedConfig, action: &str) -> Error {
    let LoadedConfig { vmid, node, .. } = guest;
    let message = format!("cannot {action} guest {vmid}: its node '{node}' is offline; {}", remedy(guest));
    status::error(Code::Unavailable, Reason::NodeUnreachable, message, [("node", node.clone())]).into()
}

/// Whether setting a key allocates, converts or inspects a volume, which only the owner can do. A CD drive is exempt.
fn needs_owner(ConfigEntry { key, value }: &ConfigEntry) -> bool {
    let mut alone = VmConfig::default();
    alone.set(key, value);
    let is_iso = references::active(&alone).first().is_some_and(|one| one.target == Target::Iso);
    let is_empty = matches!(value.trim().split(',').next(), Some("none" | "file=none"));
    key == "template" || (references::is_volume_key(key) && !is_iso && !is_empty)
}

/// The guest, if another node owns it and is not in the ring. Requires quorum.
pub(crate) async fn offline_guest(guests: &Guests, vmid: Vmid) -> Result<Option<LoadedConfig>, Error> {
    // A read barrier.
    guests.store.get_linearizable(&lease_file::path(vmid)).await?;
    match guests.find_config(vmid, Read::Local).await? {
        Some(guest) if guest.node != guests.node && !lease::is_online(guests, &guest.node).await? => {
            Ok(Some(guest))
        }
        _ => Ok(None),
    }
}

/// Changes the configuration. If the guest may still run, the changes are pending until it starts or is recovered.
pub(crate) async fn set_offline_config(
    guests: &Guests,
    loaded: &LoadedConfig,
    request: &SetConfigRequest,
    access: Access,
) -> Result<SetConfigResponse, Error> {
    let (vmid, SetConfigRequest { entries, delete, revert, .. }) = (loaded.vmid, request);
    access.check_set_on(guests, request, loaded).await?;
    check_changes(loaded, request)?;
    let deletes_volumes = request.delete_volumes || request.volume_deletion() != VolumeDeletion::Unspecified;
    let removed =
        delete.iter().filter(|key| *key == "template" || (deletes_volumes && references::is_volume_key(key)));
    if let Some(key) = entries.iter().filter(|it| needs_owner(it)).map(|it| &it.key).chain(removed).next() {
        return Err(unreachable(loaded, &format!("change {key} of")));
    }
    let failover = loaded.admit_failover(Caller::user(request.skip_lock))?;
    loaded.check_digest(&request.digest)?;
    let resolved = resolve_entries(guests, loaded, entries, &guests.volumes.journal.begin(vmid)).await?;
    let mut transaction = Transaction::default();
    let changes_hardware =
        entries.iter().map(|it| &it.key).chain(delete).any(|key| !keys::takes_effect_at_once(key));
    let may_run = changes_hardware && may_still_run(guests, vmid, &mut transaction).await?;
    let mut config = loaded.config.clone();
    revert_pending(&mut config, revert);
    apply_changes(&mut config, &resolved, delete, may_run);
    cloud_init::complete(vmid, &mut config, entries)?;
    quorate_formats::guest::cloud_init::pending::record(&loaded.config, &mut config);
    guests.store_config(failover.write(loaded, Change::Replace(&config)).with(transaction)).await?;
    let (digest, pending) =
        (guests.written_digest(&loaded.path(), &config.to_string()).await, config.pending_keys());
    let mut warnings = settings::warnings_of(loaded.kind, entries);
    if may_run && !pending.is_empty() {
        let node = &loaded.node;
        warnings.push(format!("guest {vmid} may still run on the offline node '{node}'; {}", remedy(loaded)));
    }
    Ok(SetConfigResponse { pending, digest, warnings, ..Default::default() })
}

/// False if the guest has no lease, or HA has fenced it. `transaction` then fails unless that still holds.
async fn may_still_run(guests: &Guests, vmid: Vmid, transaction: &mut Transaction) -> Result<bool, Error> {
    let (holder, version) = lease::holder(guests, vmid).await?;
    transaction.check(lease_file::path(vmid), version);
    let Some(holder) = holder else { return Ok(false) };
    let path = ha_status::agent_path(&holder);
    let Some(file) = guests.store.get(&path).await? else { return Ok(true) };
    let is_fenced = ha_status::parse::<AgentStatus>(&file.text())
        .is_some_and(|agent| agent.state == AgentState::Fenced && agent.guarded.contains(&vmid.into()));
    if is_fenced {
        // As in a takeover: a suspended instance must not continue with other hardware than its configuration has.
        transaction.check(path, file.version);
        transaction.delete(lease_file::path(vmid), Some(version));
    }
    Ok(!is_fenced)
}

/// Takes a guest's configuration and lease from a node that the operator declares powered off, in one transaction.
/// Returns warnings, or `None` if that node has neither.
pub(crate) async fn take_over(
    guests: &Guests,
    vmid: Vmid,
    node: &str,
    caller: Caller,
) -> Result<Option<Vec<String>>, Error> {
    if node.is_empty() || node == guests.node {
        return Ok(None);
    }
    // The probe can take seconds, so it precedes the reads on which the transaction depends.
    let is_off = require_off(guests, vmid, node).await;
    let _guest_lock = guests.lock_guest(vmid).await;
    let guest = offline_guest(guests, vmid).await?;
    let (holder, lease_version) = lease::holder(guests, vmid).await?;
    let (mut transaction, mut warnings) = (Transaction::default(), Vec::new());
    match holder {
        Some(holder) if holder == node && lease::is_online(guests, node).await? => {
            return Err(Error::LeaseHolderOnline { vmid: vmid.get(), node: holder });
        }
        Some(holder) if holder == node => transaction.delete(lease_file::path(vmid), Some(lease_version)),
        _ if guest.is_none() => return Ok(None),
        Some(holder) if holder != guests.node => {
            return Err(RegistryError::LeaseHeld { vmid: vmid.get(), node: holder }.into());
        }
        _ => transaction.check(lease_file::path(vmid), lease_version),
    }
    if let Some(guest) = guest.as_ref().filter(|guest| guest.node != node) {
        return Err(unreachable(guest, "start"));
    }
    is_off?;
    let (failover, loaded) = match guest {
        Some(mut guest) if !is_stray(guests, vmid) => {
            let failover = guest.admit_takeover(caller)?;
            warnings = prepare_takeover(guests, &mut guest, &mut transaction).await?;
            (failover, guest)
        }
        // A stray instance continues with the hardware and the config lock that it has.
        Some(guest) => {
            if let Some(identity) = Identity::of(&guests.registry, vmid).await
                && identity.differs_from(&guests.registry, &guest.config).await?
            {
                return Err(RegistryError::Running(vmid.get()).into());
            } else if replica::is_synchronous(guests, vmid).await? {
                replica::promote(guests, &guest, &mut transaction).await?;
            }
            (guest.admit_failover(Caller::Recovery)?, guest)
        }
        // The configuration was moved here by hand, and stays as it is.
        None => {
            let guest = guests.load_config(vmid).await?;
            (guest.admit_failover(caller)?, guest)
        }
    };
    if !is_stray(guests, vmid) {
        guests.fencing.declare_takeover(vmid, &mut transaction).await?;
    }
    let config = (loaded.node != guests.node).then_some(&loaded.config);
    let write = failover.write(&loaded, Change::Move { to: &guests.node, config });
    guests.store_config(write.with(transaction)).await?;
    let message =
        format!("guest {vmid} was taken over from node '{node}', which was confirmed to be powered off");
    guests.cluster_log(Priority::Notice, message).await;
    for warning in &warnings {
        guests.cluster_log(Priority::Warning, format!("guest {vmid}: {warning}")).await;
    }
    Ok(Some(warnings))
}

/// Whether the guest has a process here that was reported as stray.
pub(crate) fn is_stray(guests: &Guests, vmid: Vmid) -> bool {
    guests.is_running(vmid) && !guests.fencing.conflict(vmid).is_empty()
}

/// Turns the configuration into the one with which the guest starts here, and returns warnings. Rejects a guest that needs its
/// node: this node may have another disk or device under the same name.
async fn prepare_takeover(
    guests: &Guests,
    guest: &mut LoadedConfig,
    transaction: &mut Transaction,
) -> Result<Vec<String>, Error> {
    apply_supported_pending(guest.kind, &mut guest.config);
    let storages = guests.storages.storage_config().await?;
    let promoted = replica::promote(guests, guest, transaction).await?;
    let (vmid, kind, node, config) = (guest.vmid, guest.kind, &guest.node, &mut guest.config);
    let has_replica = promoted.is_some();
    let (mut warnings, mut obstacles) = (Vec::from_iter(promoted.and_then(|it| it.warning)), Vec::new());
    let is_readable = |one: &Reference| {
        let storage = one.storage().and_then(|name| storages.get(name));
        // A start generates the cloud-init drive.
        let is_shared = one.is_shared || one.is_cloudinit() || storage.is_some_and(|it| it.is_shared());
        let is_replicated = has_replica && !one.is_cdrom && one.target != Target::Iso;
        (is_shared || is_replicated)
            && (one.storage().is_none() || storage.is_some_and(|it| it.is_for(&guests.node)))
    };
    for one in references::eject_isos(config, is_readable) {
        warnings.push(format!(
            "{} was ejected from {}: its storage is not shared with this node",
            one.text,
            one.label()
        ));
    }
    for one in references::active(config).iter().filter(|one| one.is_attached() && !is_readable(one)) {
        obstacles.push(format!("{} ({}) is not shared with this node", one.key, one.text));
    }
    let is_device = |(key, value): &(&str, &str)| {
        keys::needs_host_device(key, value)
            || key.strip_prefix("dev").is_some_and(|it| it.parse::<u32>().is_ok())
    };
    obstacles
        .extend(config.values().filter(is_device).map(|(key, _)| format!("{key} is a device of '{node}'")));
    obstacles.extend(ha_obstacles(guests, vmid).await?);
    if !obstacles.is_empty() {
        let message = format!(
            "cannot recover guest {vmid} on node '{}': {}; nothing was changed; detach what it can do without ('{} set \
             {vmid} --delete KEY'), choose another node, or restore a backup",
            guests.node,
            obstacles.join("; "),
            tool(kind)
        );
        return Err(Error::of_guest(vmid, Code::FailedPrecondition, Reason::GuestNotRecoverable, message));
    }
    templates::check_startable(guests, vmid, config).await?;
    Ok(warnings)
}

/// What keeps HA from running a guest on this node.
async fn ha_obstacles(guests: &Guests, vmid: Vmid) -> Result<Vec<String>, Error> {
    if !guests.fencing.state_of(vmid).await?.is_managed {
        return Ok(Vec::new());
    }
    if guests.store.get(quorate_formats::ha::disarm::PATH).await?.is_some() {
        return Ok(vec![
            "HA is disarmed, and starts nothing before 'ha-manager crm-command arm-ha'".to_owned(),
        ]);
    }
    let request =
        ExplainGuestRequest { vmid: vmid.get(), scenario: Scenario::Failure.into(), as_it_is: true };
    let mut had = PlacementServiceClient::new(daemon_channel(&guests.root, "had"));
    let nodes = had.explain_guest(deadline(request, DEADLINE)).await?.into_inner().nodes;
    let objections = nodes.into_iter().filter(|it| it.node == guests.node).flat_map(|it| it.objections);
    Ok(objections.filter(|it| it.code == "node-affinity").map(|it| it.message).collect())
}
