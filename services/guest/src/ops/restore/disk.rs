//! `qm disk restore`: one disk of a backup becomes a new volume of an existing VM. Nothing else of the backup is used.

use std::sync::Arc;

use guest_core::archive::Trust;
use quorate_client::Priority;
use quorate_formats::guest::{VolumeId, drive::Slot};
use quorate_proto::guest::v1::{RestoreDiskRequest, RestoreRequest};
use quorate_types::{GuestKind, Vmid};

use super::{Input, Restorer, open, vm, warn_if_unverified};
use crate::{
    checks::access::Access,
    error::Error,
    guests::{Guests, Task},
    ops::{backup::earlier_guests, disk::import},
};

/// Returns the key and the volume.
pub(crate) async fn restore_disk(
    guests: &Arc<Guests>,
    task: &Task,
    request: RestoreDiskRequest,
    access: Access,
) -> Result<(String, VolumeId), Error> {
    let RestoreDiskRequest { vmid, archive, disk, storage, target_disk, bytes_per_second } = request;
    let request = RestoreRequest { vmid, archive, storage, bytes_per_second, ..RestoreRequest::default() };
    let vmid = Vmid::try_from(vmid)?;
    access.check_restore(GuestKind::Vm, &request)?;
    earlier_guests::check_archive(guests, access, &request.archive).await?;
    import::check_target(guests, vmid, &target_disk).await?;
    let (path, place, input) = open(guests, &request.archive).await?;
    if let Input::Repository(opened) = &input {
        opened.check_kind(GuestKind::Vm)?;
    }
    warn_if_unverified(task, &input);
    let restorer = Restorer {
        guests,
        task,
        request: &request,
        access,
        vmid,
        path: &path,
        place: &place,
        is_own_archive: false,
    };
    let (header, disks) = vm::read_header(&restorer, input).await?;
    let mut archived = vm::read_config(&header, vmid, &Trust::Nothing)?;
    let keys = Vec::from_iter(archived.disks.iter().map(|one| one.key.clone()));
    if !keys.contains(&disk) {
        let present = if keys.is_empty() { "none".to_owned() } else { keys.join(", ") };
        let reason = format!("the backup has no disk '{}'; it has {present}", disk.escape_debug());
        return Err(Error::invalid("disk", reason));
    }
    if !target_disk.is_empty() && Slot::of(&disk).is_none() && !disk.starts_with("unused") {
        return Err(Error::invalid(
            "target_disk",
            format!("{disk} is no drive; restore it as an unused disk"),
        ));
    }
    archived.disks.retain(|one| one.key == disk);
    let restored = async {
        let mut volumes = vm::allocate_disks(&restorer, &header, &archived).await?;
        import::check_not_migrating(guests, vmid).await?;
        vm::fill_disks(&restorer, &header, disks, &archived, &volumes).await?;
        let (volume, bytes) = volumes.remove(&disk).expect("the backup has this disk");
        Ok::<_, Error>((import::attach(guests, task, &target_disk, &volume, bytes).await?, volume))
    };
    let (key, volume) = task.run(Box::pin(restored)).await?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    guests.cluster_log(Priority::Info, format!("guest {vmid}: {disk} of {name} was restored as {key}")).await;
    Ok((key, volume))
}
