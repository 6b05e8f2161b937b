//! Snapshots of a VM that has volumes with [native](super::native) snapshots, or a synchronous replica.

use guestd_qemu::{replication::graph::without_quorum, vm::Vm};
use guestd_replication::snapshot as replicated;
use quorate_formats::guest::{VmConfig, VolumeId, references::Disk};
use quorate_storage::SnapshotAction;

use super::{block_nodes, memory, run_job, snapshot_qcow2_disks, while_frozen};
use crate::{error::Error, guests::Guests};

/// Snapshots these volumes, and the qcow2 disks `live` of a running VM, at one instant. The VM is paused meanwhile, which
/// also flushes QEMU's caches. Its memory is saved if `snapshot` has a `vmstate`.
pub(super) async fn snapshot_together(
    guests: &Guests,
    change: &mut replicated::Change,
    vm: Option<&Vm>,
    (name, snapshot): (&str, &VmConfig),
    volumes: &[VolumeId],
    live: &[Disk],
) -> Result<(), Error> {
    let flush = guests.prepare_flush(if vm.is_some() { volumes } else { &[] }).await?;
    let create = async {
        flush.await?;
        for volume in volumes {
            guests.storages.snapshot_volume(volume, SnapshotAction::Create, name).await?;
        }
        Ok::<_, Error>(change.create(vm, name, snapshot).await?)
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
                without_quorum(vm, run_job(vm, "snapshot-save", name, &nodes)).await
            })
            .await
        };
        let saved = saved.await;
        return saved.and(memory::detach(vm).await);
    }
    let take = vm.while_paused(async {
        create.await?;
        if live.is_empty() { Ok(()) } else { without_quorum(vm, snapshot_qcow2_disks(vm, name, live)).await }
    });
    while_frozen(guests, vm, name, take).await
}
