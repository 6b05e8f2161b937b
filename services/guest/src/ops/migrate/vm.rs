//! What a VM takes with it in a migration, and what prevents one.

use guestd_qemu::{isolation, vm::Vm};
use quorate_formats::guest::{
    VmConfig, VolumeId, cloud_init, drive, keys,
    references::{self, Target},
    state_disk::{EFI, TPM},
};
use quorate_proto::guest::v1::{BeginMigrationResponse, GuestVolume};
use quorate_types::Vmid;

use super::{
    source::check_not_importing,
    volumes::{backing_file_obstacles, guest_volumes, unsupported_volume_obstacles},
};
use crate::{
    error::Error,
    ops::{cloud_init::ensure_cloud_init_volume, configure::live_change},
    registry::Guests,
};

/// The volumes and obstacles that follow from the configuration.
pub(super) async fn inspect(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<BeginMigrationResponse, Error> {
    if config.lock().is_none() {
        check_not_importing(guests, vmid).await?;
        live_change::check_settled(guests, vmid, config, |_| true)?;
    }
    ensure_cloud_init_volume(guests, vmid, config).await?;
    let volumes = guest_volumes(guests, config).await?;
    let mut obstacles = local_device_obstacles(config);
    obstacles.extend(unsupported_volume_obstacles(guests, config).await?);
    obstacles.extend(backing_file_obstacles(guests, &volumes, config.snapshots().next().is_some()).await?);
    Ok(BeginMigrationResponse { volumes, obstacles, ..BeginMigrationResponse::default() })
}

/// Adds the obstacles to a live migration, and writes the running hardware into the target's copy of the configuration.
pub(super) async fn inspect_running(
    vm: &Vm,
    config: &mut VmConfig,
    begun: &mut BeginMigrationResponse,
) -> Result<(), Error> {
    let BeginMigrationResponse { volumes, obstacles, machine, .. } = begun;
    let running = vm.running().await?;
    running.write(config);
    *machine = running.machine;
    mark_state_disks(vm, volumes).await?;
    obstacles.extend(unflushed_disk_obstacles(vm.vmid, config, volumes)?);
    obstacles.extend(vm.transient_drives().iter().map(|key| {
        format!(
            "disk {key} has snapshot=1, and its temporary writes cannot be migrated; migrate the VM offline"
        )
    }));
    // A drive mirror copies only the current state, not internal snapshots.
    if config.snapshots().next().is_some()
        && volumes.iter().any(|v| !v.shared && !v.read_only && !cloud_init::is_volume(&v.volume_id))
        // On a storage without files, they have an obstacle of their own.
        && volumes.iter().any(|v| !v.shared && v.volume_id.parse().is_ok_and(|id: VolumeId| id.is_file()))
    {
        let lost = "it has snapshots on local disks, which a live migration would lose; migrate it offline to keep them";
        obstacles.push(lost.to_owned());
    }
    isolation::mark_link_down(config, &vm.run_state().isolated_nics);
    Ok(())
}

/// Marks how the UEFI variables and the TPM's state of a running VM travel: as a mirrored disk, and with its memory.
async fn mark_state_disks(vm: &Vm, volumes: &mut [GuestVolume]) -> Result<(), Error> {
    for volume in volumes {
        if volume.key == EFI && vm.written_disks().await?.contains(EFI) {
            volume.block_node = format!("drive-{EFI}");
        }
        volume.in_vm_state = volume.key == TPM && vm.hardware().is_some_and(|hardware| hardware.has_tpm);
    }
    Ok(())
}

/// An obstacle for each device or path of this node that the VM uses.
fn local_device_obstacles(config: &VmConfig) -> Vec<String> {
    let is_local = |key: &str, value: &str| {
        keys::needs_host_device(key, value) || key.starts_with("parallel") || key == "ivshmem"
    };
    let devices = config.values().filter(|(key, value)| is_local(key, value));
    let devices = devices.map(|(key, value)| {
        format!("{key} ({value}) is a local device of this node; remove it, and restart the VM if it runs")
    });
    let paths =
        references::active(config).into_iter().filter(|one| one.target == Target::HostPath && !one.is_shared);
    let paths = paths
        .map(|one| format!("{one} is a path of this node; remove it, or add shared=1 if all nodes have it"));
    devices.chain(paths).collect()
}

/// An obstacle for each shared block volume whose last writes would stay in this node's cache: QEMU does not flush it at
/// the switchover. Files and host paths only get a warning, as release 0.1.0 migrates them.
fn unflushed_disk_obstacles(
    vmid: Vmid,
    config: &VmConfig,
    volumes: &[GuestVolume],
) -> Result<Vec<String>, Error> {
    let mut obstacles = Vec::new();
    for drive in drive::drives(config)? {
        let key = drive.slot.to_string();
        let volume = volumes.iter().find(|volume| volume.key == key);
        let is_shared = drive.is_shared || volume.is_some_and(|volume| volume.shared);
        if !is_shared || drive.is_read_only || drive.options.get("cache") != Some("unsafe") {
            continue;
        }
        let risk =
            format!("disk {key} is shared and has cache=unsafe, so the target could read outdated blocks");
        if volume.is_some_and(|volume| volume.volume_id.parse().is_ok_and(|id: VolumeId| !id.is_file())) {
            obstacles
                .push(format!("{risk}; choose another cache mode and restart the VM, or migrate it offline"));
        } else {
            tracing::warn!(%vmid, "{risk}");
        }
    }
    Ok(obstacles)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shared_writable_block_volume_must_be_flushed() {
        let text = "scsi0: san:vm-100-disk-0,cache=unsafe\nscsi1: san:vm-100-disk-1,cache=writeback\n\
            scsi2: san:vm-100-disk-2,cache=unsafe,ro=1\nscsi3: thin:vm-100-disk-0,cache=unsafe\n\
            scsi4: /dev/sdb,cache=unsafe,shared=1\nscsi5: nfs:100/vm-100-disk-0.raw,cache=unsafe\n";
        let volumes = [
            ("scsi0", "san:vm-100-disk-0", true),
            ("scsi1", "san:vm-100-disk-1", true),
            ("scsi2", "san:vm-100-disk-2", true),
            ("scsi3", "thin:vm-100-disk-0", false),
            ("scsi5", "nfs:100/vm-100-disk-0.raw", true),
        ]
        .map(|(key, id, shared)| GuestVolume {
            key: key.to_owned(),
            volume_id: id.to_owned(),
            shared,
            ..GuestVolume::default()
        });
        let config = VmConfig::parse(text.as_bytes()).unwrap();
        let found = unflushed_disk_obstacles("100".parse().unwrap(), &config, &volumes).unwrap();
        let keys: Vec<&str> = found.iter().filter_map(|obstacle| obstacle.split(' ').nth(1)).collect();
        assert_eq!(keys, ["scsi0"]);
    }
}
