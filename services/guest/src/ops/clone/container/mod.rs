//! `pct clone`: a copy of a container or of one of its snapshots, or a linked clone of a template.

pub(super) mod link;

use guest_core::container::{IdMap, copy::unshared, setup};
use guestd_container::stage;
use quorate_formats::guest::{
    VmConfig,
    container::{Mount, ROOTFS},
};
use quorate_types::Vmid;

use super::sequence::Cloner;
use crate::{
    admit::Reservation,
    error::Error,
    guests::Task,
    ops::{
        configure::container::renew_mac_addresses,
        create::container::host_key,
        disk::files::copy_files,
        snapshot::container::{native, unsupported},
    },
};

/// Creates the volumes, and returns the clone's configuration.
pub(super) async fn copy(
    cloner: &Cloner<'_>,
    clone_task: &Task,
    reservation: &Reservation<'_>,
) -> Result<VmConfig, Error> {
    let Cloner { guests, request, is_linked, .. } = *cloner;
    let (vmid, new_vmid) = (Vmid::try_from(request.vmid)?, reservation.vmid);
    let (task, mut config) = (cloner.task.unwrap_or(clone_task), cloner.original.clone());
    renew_mac_addresses(guests, vmid, &mut config).await?;
    let mounts = Mount::all(&config).map_err(Error::setting(vmid))?;
    if let Some(mount) = mounts.iter().find(|mount| mount.is_of_host()) {
        return Err(unsupported(
            mount,
            "a directory or device of the host cannot be cloned; remove it first",
        ));
    }
    let (mut copies, mut subvolumes, mut new_volumes) = (Vec::new(), Vec::new(), Vec::new());
    let (linked, copied): (Vec<Mount>, Vec<Mount>) = mounts.into_iter().partition(|_| is_linked);
    for mount in &linked {
        let Some(base) = mount.volume() else { continue };
        task.progress.log(format!("{}: linked to {base}", mount.key));
        new_volumes.push(reservation.link(&mut config, mount, base).await?);
    }
    let mut sources = guests.containers.locate_mounts(vmid, copied).await?;
    let (mut snapshotted, mut pause) = (Vec::new(), native::Pause::default());
    if !request.snapshot.is_empty() {
        native::switch_to_snapshot(guests, vmid, &mut sources, &request.snapshot).await?;
    } else if guests.is_running(vmid) {
        (snapshotted, pause) = native::switch_to_temporary(guests, &task.operation, &mut sources).await?;
    }
    for from in sources {
        let Some(volume) = from.mount.volume() else { continue };
        let storage = if request.storage.is_empty() { volume.storage() } else { &request.storage };
        // The volume may have been resized since the snapshot.
        let name = request.snapshot.as_str();
        let bytes = match !name.is_empty() && guests.storages.has_native_snapshot(volume, name).await? {
            true => guests.volumes.open_snapshot(volume, name).await?.virtual_bytes,
            false => guests.volumes.check_volume(volume).await?.virtual_bytes,
        };
        let line = if storage == volume.storage() { from.mount.clone() } else { unshared(&from.mount)? };
        let new = reservation.allocate(&mut config, &line, storage, bytes).await?;
        task.progress.log(format!("{}: {bytes} bytes to {}", from.mount.key, new.path.display()));
        if from.is_subvolume() {
            subvolumes.push((from, new.clone()));
        } else {
            copies.push((from, guests.containers.destination(&new).await?));
        }
        new_volumes.push(new);
    }
    // The container waits only for the volumes without a snapshot.
    let (later, first): (Vec<_>, Vec<_>) =
        copies.into_iter().partition(|(from, _)| snapshotted.contains(&from.mount.key));
    let images = async {
        guests.containers.copy_images(vmid, &first).await?;
        pause.end().await;
        guests.containers.copy_images(vmid, &later).await
    };
    task.until_cancelled(images).await??;
    for (from, new) in &subvolumes {
        copy_files(guests, task, from, new).await?;
    }
    let ids = IdMap::of(&config).map_err(Error::setting(vmid))?;
    let config = stage::with_mounted(&guests.storages, new_vmid, &new_volumes, ids, move |stage| {
        setup::renew_identity(&mut stage.files()?, &config, |kind| host_key(stage, &config, kind))
            .map_err(Error::container(new_vmid, ROOTFS))?;
        stage.sync()?;
        Ok::<_, Error>(config)
    });
    config.await
}
