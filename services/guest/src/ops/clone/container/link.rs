//! Linked clones of a container template. A raw file has no overlay that the kernel could mount, so they need LVM-thin, ZFS or RBD.

use guest_core::container::{IdMap, copy::portable};
use guestd_container::stage;
use guestd_volumes::has_linked_clones;
use quorate_formats::guest::{VolumeId, container::Mount};
use quorate_proto::guest::v1::CloneGuestRequest;
use quorate_types::{GuestKind, Vmid};

use crate::{
    admit::{Caller, Intent, admit},
    checks::access::Access,
    error::Error,
    guests::Guests,
    ops::{
        clone::sequence::{check_before_conversion, may_link},
        disk::templates::make_bases,
    },
};

/// Whether a clone that may be linked is. If so, the template's volumes are base images afterwards.
pub(crate) async fn prepare_linked_clone(
    guests: &Guests,
    request: &CloneGuestRequest,
    access: Access,
) -> Result<bool, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    // The config lock is an obstacle only if volumes have to be converted.
    let mut guest =
        admit(guests, (vmid, GuestKind::Container), Intent::Configure, Caller::user(true)).await?;
    let mounts = Mount::all(&guest.config).map_err(Error::setting(vmid))?;
    let volumes = || mounts.iter().filter_map(Mount::volume);
    let ordinary: Vec<VolumeId> = volumes().filter(|volume| !volume.is_base()).cloned().collect();
    let storages = guests.storages.storage_config().await?;
    let obstacle = if !guest.config.flag("template") {
        Some(format!("container {vmid} is not a template; run 'pct template {vmid}'"))
    } else if !request.storage.is_empty() || !request.snapshot.is_empty() {
        Some("a storage or a snapshot is given; omit it".to_owned())
    } else if !ordinary.is_empty() && guest.config.snapshots().next().is_some() {
        Some("the template has snapshots; delete them".to_owned())
    } else if let Some(mount) = mounts.iter().find(|mount| mount.is_of_host()) {
        Some(format!("{} is a directory or device of the host; remove it", mount.key))
    } else if let Some(foreign) = ordinary.iter().find(|volume| volume.owner() != Some(vmid)) {
        Some(format!("{foreign} belongs to another guest; detach it"))
    } else {
        let unlinkable = volumes().find(|volume| volume.is_file() || !has_linked_clones(&storages, volume));
        unlinkable.map(|volume| format!("{volume} is not on LVM-thin, ZFS or RBD; move it there"))
    };
    if !may_link(request, obstacle)? {
        return Ok(false);
    }
    if ordinary.is_empty() {
        return Ok(true);
    }
    guest.widen(Intent::Convert, Caller::USER).await?;
    access.check_clone(GuestKind::Container, vmid, &portable(&guest.config))?;
    check_before_conversion(guests, request, access).await?;
    // This creates the directories of the mount points, which a backup needs in the read-only root. It finds no volume
    // after an interrupted conversion, which has done the same.
    match guests.containers.locate_mounts(vmid, mounts.clone()).await {
        Ok(located) if mounts.len() > 1 && ordinary.len() == mounts.len() => {
            let ids = IdMap::of(&guest.config).map_err(Error::setting(vmid))?;
            stage::with_mounted(&guests.storages, vmid, &located, ids, |_| Ok::<_, Error>(())).await?;
        }
        _ => {}
    }
    // A new name takes a volume away from others just as its deletion would.
    guests.volumes.check_removable(vmid, &ordinary).await?;
    make_bases(&mut guest, &ordinary).await?;
    Ok(true)
}
