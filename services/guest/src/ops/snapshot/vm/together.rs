//! Snapshots of a VM that has volumes with [native](super::native) snapshots.

use std::fs::File;

use guestd_qemu::vm::Vm;
use guestd_replication::snapshot as replicated;
use quorate_formats::guest::{VmConfig, VolumeId, references::Disk, volume::Access};
use quorate_storage::SnapshotAction;
use quorate_types::Vmid;

use super::{block_nodes, memory, run_job, snapshot_qcow2_disks, while_frozen};
use crate::{error::Error, guests::Guests};

/// Snapshots these volumes, and the qcow2 disks `live` of a running VM, at one instant. The VM is paused meanwhile, which
/// also flushes QEMU's caches. Its memory is saved if `snapshot` has a `vmstate`.
pub(super) async fn snapshot_together(
    guests: &Guests,
    vmid: Vmid,
    vm: Option<&Vm>,
    (name, snapshot): (&str, &VmConfig),
    volumes: &[VolumeId],
    live: &[Disk],
) -> Result<(), Error> {
    let mut devices = Vec::new();
    for volume in volumes.iter().filter(|_| vm.is_some()) {
        let (storage, image) = guests.volumes.open_volume(volume).await?;
        if image.access == Access::Device {
            devices.push((storage, image.path));
        }
    }
    let create = async {
        // With `cache=unsafe`, the pause leaves writes in the page cache, which ZFS and Ceph do not see.
        for (storage, path) in devices {
            let sync =
                move || File::open(&path).and_then(|device| device.sync_data()).map_err(Error::file(&path));
            storage.io_as(sync).await?;
        }
        for volume in volumes {
            guests.storages.snapshot_volume(volume, SnapshotAction::Create, name).await?;
        }
        Ok::<_, Error>(replicated::create(&guests.replication, vmid, vm, name, volumes).await?)
    };
    let Some(vm) = vm else { return create.await };
    if snapshot.get("vmstate").is_some() {
        let saved = async {
            let mut nodes = block_nodes(live);
            if let Some(volume) = memory::volume_of(snapshot) {
                nodes.insert(0, memory::create(guests, vm, &volume, snapshot).await?);
            }
            vm.while_paused(async {
                create.await?;
                run_job(vm, "snapshot-save", name, &nodes).await
            })
            .await
        };
        let saved = saved.await;
        return saved.and(memory::detach(vm).await);
    }
    let take = vm.while_paused(async {
        create.await?;
        snapshot_qcow2_disks(vm, name, live).await
    });
    while_frozen(guests, vm, name, take).await
}
