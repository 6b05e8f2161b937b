//! Target side of a migration. The incoming QEMU resumes only after the config store shows that this node owns the VM.

use std::{sync::Arc, time::Duration};

use guest_core::command_line::Running;
use guestd_qemu::vm::{self, Vm};
use guestd_registry::{Read, lease};
use guestd_replication::{migration as replicated, vm::Purpose};
use quorate_formats::guest::{VmConfig, drive, references, settings, volume::Format};
use quorate_proto::guest::v1::{
    EndMigrationRequest, ResumeRequest, StartIncomingRequest, StartIncomingResponse, StopIncomingRequest,
    StopIncomingResponse,
};
use quorate_types::{GuestKind, Vmid};
use serde_json::Value;

use super::{
    ID, check_id, check_migration, conflict_error, container::finish_container_migration, mirror_targets,
    mismatch, volumes::map_volumes,
};
use crate::{
    admit::{Caller, Intent, admit, admit_incoming},
    checks,
    error::Error,
    guests::Guests,
    ops::power::{
        hookscript::{self, Phase},
        vm::{LaunchOptions, launch},
    },
};

/// Starts a QEMU that waits for an incoming migration.
pub(crate) async fn start_incoming(
    guests: &Arc<Guests>,
    request: StartIncomingRequest,
) -> Result<StartIncomingResponse, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    check_id(&request.migration_id)?;
    let mut config = VmConfig::parse(&request.config).map_err(Error::syntax(vmid))?;
    check_migration(vmid, &config, &request.migration_id)?;
    let _admitted = admit_incoming(guests, vmid).await?;
    let had_qcow2_variables = mirror_targets::has_qcow2_variables(&config);
    map_volumes(&mut config, &request.volumes)?;
    // A VM with the hardware of release 0.1.0 has only a machine type, which then selects that hardware.
    let machine = Some(request.machine).filter(|name| !name.is_empty());
    let resumed = machine.map(|machine| Running { machine, ..Running::read(&config).unwrap_or_default() });
    let ha = guests.fencing.state_of(vmid).await?;
    guests.fencing.withdraw_guard_claim(vmid, ha).await?;
    let guard_epoch = ha.guard_epoch();
    let has_hooks = hookscript::applies(resumed.as_ref());
    if has_hooks {
        hookscript::run_hook(guests, vmid, &config, Phase::PreStart).await?;
    }
    let id = &request.migration_id;
    let purpose = if request.swaps_replica { Purpose::ReceiveOnReplica(id) } else { Purpose::Receive(id) };
    let options =
        LaunchOptions { vmid, config: &config, resumed, purpose, guard_epoch, timeout: Duration::ZERO };
    let vm = launch(guests, options).await?;
    if has_hooks {
        hookscript::run_hook(guests, vmid, &config, Phase::PostStart).await?;
    }
    let raw = drive::drives(&config)?
        .into_iter()
        .filter(|drive| drive.volume().is_some_and(|one| one.format() == Format::Raw));
    let raw: Vec<String> = raw.map(|drive| drive.slot.to_string()).collect();
    // The node of a raw image's file keeps holes, even if the guest may not discard.
    let node = |key: String| {
        let name = format!("{}-{key}", if raw.contains(&key) { "file" } else { "drive" });
        (key, name)
    };
    let mut block_nodes = vm.written_disks().await?.into_iter().map(node).collect();
    // After a failure, migrationd stops this QEMU.
    mirror_targets::add(guests, &vm, &config, &request.disk_bytes, &mut block_nodes).await?;
    if had_qcow2_variables && !mirror_targets::has_qcow2_variables(&config) {
        mirror_targets::add_for_variables(&vm, &config, &request.disk_bytes, &mut block_nodes).await?;
    }
    let running = settings::of_next_start(GuestKind::Vm, &config.without_sections());
    checks::settings::log_findings(guests, vmid, &running).await;
    Ok(StartIncomingResponse {
        pid: vm.process.pid(),
        block_nodes,
        socket_directory: vm.directory.display().to_string(),
    })
}

/// Stops an incoming QEMU. Returns whether there was one, and its stderr.
pub(crate) async fn stop_incoming(
    guests: &Guests,
    request: &StopIncomingRequest,
) -> Result<StopIncomingResponse, Error> {
    let (vmid, id) = (Vmid::try_from(request.vmid)?, request.migration_id.as_str());
    if let Some(hung) = guests.hung(vmid).filter(|hung| hung.run_state.incoming.as_deref() == Some(id)) {
        hung.terminate().await?;
    }
    let _guest_lock = guests.lock_guest(vmid).await;
    let Some(vm) = guests.vm(vmid) else {
        replicated::settle_roles(&guests.replication, vmid).await;
        // The log stays until the next start.
        return Ok(StopIncomingResponse {
            was_running: false,
            stderr: vm::stderr(&guests.guest_run_dir(vmid)),
        });
    };
    if vm.run_state().incoming.as_deref() != Some(id) {
        return Err(mismatch(vmid, "its QEMU on this node does not belong to this migration"));
    }
    vm.terminate().await?;
    replicated::settle_roles(&guests.replication, vmid).await;
    Ok(StopIncomingResponse { was_running: true, stderr: vm.stderr() })
}

/// Resumes a migrated guest after the commit. If the configuration was moved here by hand instead, the incoming QEMU has
/// incomplete state and is stopped.
pub(crate) async fn resume(guests: &Arc<Guests>, vmid: Vmid, request: &ResumeRequest) -> Result<(), Error> {
    let id = request.migration_id.as_str();
    let mut guest = admit(guests, vmid, Intent::Configure, Caller::Recovery).await?;
    if guest.kind == GuestKind::Container {
        return finish_container_migration(&mut guest, id).await;
    }
    let vm = guests.vm(vmid);
    let incoming = vm.as_ref().and_then(|vm| vm.run_state().incoming);
    let is_unlocked = guest.config.get(ID).is_none();
    if is_unlocked && incoming.is_none() {
        // A retry of a completed request.
        return Ok(());
    }
    if !is_unlocked {
        check_migration(vmid, &guest.config, id)?;
    }
    if incoming.as_ref().is_some_and(|incoming| incoming != id) {
        return Err(mismatch(vmid, "its QEMU on this node does not belong to this migration"));
    }
    match vm {
        Some(vm) if incoming.is_some() && !may_resume(guests, &vm, is_unlocked).await? => {
            tracing::warn!(
                vmid = vmid.get(),
                "the incoming migration is incomplete or uncommitted; stopping its QEMU"
            );
            vm.terminate().await?;
        }
        Some(vm) => {
            if lease::check_not_elsewhere(guests, vmid).await? == 0 {
                lease::restore(guests, vmid).await?;
            }
            let resumed = async {
                match request.stay_paused {
                    true => vm.activate_images().await,
                    false => vm.execute("cont", Value::Null).await.map(drop),
                }
            };
            match incoming {
                Some(_) => Box::pin(guests.backup_changes.arrive(&vm, &guest.config, id, resumed)).await?,
                None => resumed.await?,
            }
            vm.clear_incoming()?;
            vm.query_status().await.map_err(Error::qmp(vmid))?;
            guests.notify_changed(vmid);
            if let Err(error) = mirror_targets::remove(&vm).await {
                tracing::warn!(vmid = vmid.get(), %error, "cannot delete the block nodes of a migration");
            }
            if incoming.is_some() && has_local_disks(guests, &guest.config).await {
                guestd_qemu::agent::trim_after_copy(vm, &guest.config);
            }
        }
        // The lease came with the commit, but the process has since exited.
        None => lease::release(guests, vmid).await,
    }
    replicated::settle_roles(&guests.replication, vmid).await;
    if request.keep_lock || is_unlocked { Ok(()) } else { super::remove_lock(&mut guest).await }
}

/// Whether a live migration copies disks of this VM.
async fn has_local_disks(guests: &Guests, config: &VmConfig) -> bool {
    let Ok(storages) = guests.storages.storage_config().await else { return false };
    references::active(config).iter().any(|one| {
        let is_local = one.storage().and_then(|name| storages.get(name)).is_some_and(|it| !it.is_shared());
        is_local && one.is_attached() && !one.is_cdrom && !one.is_shared
    })
}

/// Whether the incoming QEMU has the complete state and no other node holds the lease. If the lock and the migration ID
/// were removed by hand, only the lease proves the commit.
async fn may_resume(guests: &Guests, vm: &Vm, is_unlocked: bool) -> Result<bool, Error> {
    if !has_received_state(vm).await? {
        return Ok(false);
    }
    Ok(lease::holder(guests, vm.vmid).await?.0.map_or(!is_unlocked, |node| node == guests.node))
}

/// Aborts a migration whose source is not in the ring by unlocking its configuration. Without quorum the source cannot
/// commit, and it sees the abort when it returns.
pub(crate) async fn abort_for_offline_source(
    guests: &Guests,
    request: &EndMigrationRequest,
) -> Result<(), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let (id, owner) = (request.migration_id.as_str(), request.owner.as_str());
    check_id(id)?;
    if lease::is_online(guests, owner).await? {
        return Err(Error::OwnerOnline { vmid: vmid.get(), node: owner.to_owned() });
    }
    // A read barrier, so that the owner is not looked up in an outdated replica.
    guests.store.get_linearizable(&guests.vm_config_path(vmid)).await?;
    let found = guests.find_config(vmid, Read::Local).await?.filter(|loaded| loaded.node == owner);
    let mut loaded = found.ok_or_else(|| mismatch(vmid, format!("node '{owner}' no longer owns it")))?;
    check_migration(vmid, &loaded.config, id)?;
    let failover = loaded.admit_failover(Caller::Recovery)?;
    loaded.config.remove("lock");
    loaded.config.remove(ID);
    guests.write(failover.save(&loaded)).await.map(drop).map_err(|error| conflict_error(vmid, error))
}

/// Whether an incoming QEMU has left `inmigrate`. Before that, QEMU would remember a `cont` and could run an incomplete VM.
async fn has_received_state(vm: &Vm) -> Result<bool, Error> {
    vm.query_status().await.map_err(Error::qmp(vm.vmid))?;
    Ok(vm.status() != "inmigrate")
}
