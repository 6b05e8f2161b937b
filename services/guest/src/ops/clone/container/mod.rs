//! `pct clone`: a copy of a container or of one of its snapshots, or a linked clone of a template.

mod link;

use guest_core::container::{
    IdMap,
    copy::{portable, unshared},
    setup,
};
use guestd_container::stage;
use quorate_client::Priority;
use quorate_formats::guest::{
    VmConfig,
    container::{Mount, ROOTFS, keys},
};
use quorate_proto::guest::v1::CloneContainerRequest;
use quorate_types::{GuestKind, Vmid};

use self::link::prepare_linked_clone;
use crate::{
    checks::{access::Access, firewall},
    engine::{self, Reservation},
    error::Error,
    ops::{
        configure::container::renew_mac_addresses,
        disk::files::copy_files,
        migrate::mobility,
        snapshot::{
            self,
            container::unsupported,
            vm::{
                find_snapshot,
                native::{check_complete, has_native_snapshot},
            },
        },
    },
    registry::{Guests, vmid},
    task::Task,
};

/// Clones a container. `task` belongs to the source, `clone_task` to the new container.
pub(crate) async fn clone_container(
    guests: &Guests,
    task: &Task,
    clone_task: &Task,
    request: &CloneContainerRequest,
    access: Access,
) -> Result<(), Error> {
    let (vmid, new_vmid) = (Vmid::try_from(request.vmid)?, Vmid::try_from(request.new_vmid)?);
    access.check_vmid(guests, new_vmid).await?;
    let is_linked = prepare_linked_clone(guests, request, access).await?;
    let cloned = async {
        let original =
            engine::lock_to_read(guests, &task.operation, GuestKind::Container, "clone", None).await?;
        let mut config = match request.snapshot.as_str() {
            "" => portable(&original),
            name => {
                let snapshot = find_snapshot(vmid, &original, name)?;
                check_complete(name, &snapshot)?;
                portable(&snapshot)
            }
        };
        access.check_container_clone(vmid, &config)?;
        mobility::check_clone_target(guests, &config, &request.storage, &request.target).await?;
        config.remove("template");
        for (key, value) in [("hostname", &request.hostname), ("description", &request.description)] {
            if !value.is_empty() {
                keys::check(key, value)?;
                config.set(key, value);
            }
        }
        renew_mac_addresses(guests, vmid, &mut config).await?;
        let reservation =
            Reservation::new(guests, &clone_task.operation, GuestKind::Container, false, &request.pool)
                .await?;
        let config = copy_container(guests, task, &reservation, request, config, is_linked).await?;
        let rules = firewall::rules(guests, vmid).await?;
        reservation.with_rules(rules).commit(&config, &[]).await
    };
    task.run(clone_task.run(cloned)).await?;
    guests.cluster_log(Priority::Info, format!("guest {new_vmid} was cloned from guest {vmid}")).await;
    for warning in vmid::inherited(guests, new_vmid).await {
        task.progress.log(warning);
    }
    mobility::hand_over_clone(guests, new_vmid, &request.target).await
}

async fn copy_container(
    guests: &Guests,
    task: &Task,
    reservation: &Reservation<'_>,
    request: &CloneContainerRequest,
    mut config: VmConfig,
    is_linked: bool,
) -> Result<VmConfig, Error> {
    let (vmid, new_vmid) = (Vmid::try_from(request.vmid)?, reservation.vmid);
    let mounts = Mount::all(&config).map_err(Error::setting(vmid))?;
    if let Some(mount) = mounts.iter().find(|mount| mount.is_of_host()) {
        return Err(unsupported(
            mount,
            "a directory or device of the host cannot be cloned; remove it first",
        ));
    }
    let (mut copies, mut new_volumes) = (Vec::new(), Vec::new());
    let (linked, copied): (Vec<Mount>, Vec<Mount>) = mounts.into_iter().partition(|_| is_linked);
    for mount in &linked {
        let Some(base) = mount.volume() else { continue };
        task.progress.log(format!("{}: linked to {base}", mount.key));
        new_volumes.push(reservation.link(&mut config, mount, base).await?);
    }
    let mut sources = guests.containers.locate_mounts(vmid, copied).await?;
    if !request.snapshot.is_empty() {
        snapshot::container::native::switch_to_snapshot(guests, vmid, &mut sources, &request.snapshot)
            .await?;
    } else if guests.is_running(vmid) {
        snapshot::container::native::switch_to_temporary(guests, vmid, &mut sources).await?;
    }
    for from in sources {
        let Some(volume) = from.mount.volume() else { continue };
        let storage = if request.storage.is_empty() { volume.storage() } else { &request.storage };
        // The volume may have been resized since the snapshot.
        let name = request.snapshot.as_str();
        let bytes = match !name.is_empty() && has_native_snapshot(guests, volume, name).await? {
            true => guests.volumes.open_snapshot(volume, name).await?.virtual_bytes,
            false => guests.volumes.check_volume(volume).await?.virtual_bytes,
        };
        let line = if storage == volume.storage() { from.mount.clone() } else { unshared(&from.mount)? };
        let new = reservation.allocate(&mut config, &line, storage, bytes).await?;
        task.progress.log(format!("{}: {bytes} bytes to {}", from.mount.key, new.path.display()));
        if from.is_subvolume() {
            task.check_cancelled()?;
            copy_files(guests, &from, &new).await?;
        } else {
            copies.push((from, guests.containers.destination(&new).await?));
        }
        new_volumes.push(new);
    }
    let copied = task.cancelled.run_until_cancelled(guests.containers.copy_images(vmid, &copies)).await;
    copied.ok_or(Error::Cancelled(vmid.get()))??;
    let ids = IdMap::of(&config).map_err(Error::setting(vmid))?;
    let config = stage::with_mounted(&guests.storages, new_vmid, &new_volumes[..1], ids, move |stage| {
        setup::reset_machine_id(&mut stage.files()?, &config).map_err(Error::container(new_vmid, ROOTFS))?;
        Ok::<_, Error>(config)
    });
    config.await
}
