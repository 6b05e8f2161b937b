//! `pct move-volume`, for a stopped container. It commits and rolls back like [a VM's move](crate::storage).

use guest_core::container::copy::unshared;
use guestd_container::stage::{self, Located};
use quorate_client::Priority;
use quorate_formats::guest::{
    VmConfig, VolumeId,
    container::{Mount, ROOTFS},
    keys::KeyError,
    references,
};
use quorate_proto::guest::v1::MoveDiskRequest;
use quorate_types::Vmid;

use crate::{
    engine::{self, CREATE_LOCK},
    error::Error,
    ops::{
        configure::{change::digest, container::allocate_for},
        disk::files::copy_files,
    },
    registry::{Guests, config::check_lock},
    task::Task,
};

/// Moves a volume to another storage, and returns the new volume.
pub(crate) async fn move_container_volume(
    guests: &Guests,
    task: &Task,
    request: &MoveDiskRequest,
) -> Result<VolumeId, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let guest_lock = guests.lock_guest(vmid).await;
    let mut loaded = guests.load_container_config(vmid).await?;
    if !request.digest.is_empty() && request.digest != digest(&loaded.text) {
        return Err(Error::DigestMismatch(vmid.get()));
    }
    check_lock(vmid, &loaded.config, false)?;
    if guests.is_running(vmid) {
        return Err(Error::Running(vmid.get()));
    }
    let (mount, old) = movable(vmid, &loaded.config, request)?;
    if request.delete {
        guests.volumes.check_removable(vmid, &[old.without_base()]).await?;
    }
    let moved = async {
        let locked = engine::lock(guests, &task.operation, &mut loaded, CREATE_LOCK, |_| ()).await;
        drop(guest_lock);
        locked?;
        let (line, new) = copy_to_storage(guests, task, request, &mount, &old).await?;
        let _guest_lock = guests.lock_guest(vmid).await;
        let mut now = guests.load_container_config(vmid).await?;
        let is_unchanged = now.config.get(&mount.key) == loaded.config.get(&mount.key);
        if now.config.lock() != Some(CREATE_LOCK) || !is_unchanged || guests.is_running(vmid) {
            let reason = "the container was changed or started during the copy; retry";
            return Err(Error::from(KeyError::new(&mount.key, reason)));
        }
        let former = references::active(&now.config);
        now.config.set(&mount.key, &line);
        if !request.delete {
            references::keep_as_unused(&mut now.config, &former);
        }
        let released = request.delete.then_some(old);
        engine::commit(guests, &task.operation, &now, &now.config, released.as_slice()).await?;
        Ok(new)
    };
    let new = task.run(moved).await?;
    guests.cluster_log(Priority::Info, format!("guest {vmid}: {} was moved to {new}", mount.key)).await;
    Ok(new)
}

/// Returns the line of the copy, and its volume.
async fn copy_to_storage(
    guests: &Guests,
    task: &Task,

    request: &MoveDiskRequest,
    mount: &Mount,
    old: &VolumeId,
) -> Result<(String, VolumeId), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let bytes = guests.volumes.check_volume(old).await?.virtual_bytes;
    let from = Located { mount: mount.clone(), path: guests.volumes.volume_path(old).await? };
    stage::check_unused(&guests.storages, vmid, std::slice::from_ref(&from)).await?;
    let mut new = allocate_for(guests, &task.operation, &unshared(mount)?, &request.storage, bytes).await?;
    let volume = new.mount.volume().cloned().expect("it was allocated");
    task.progress.log(format!("{}: {bytes} bytes to {volume}", mount.key));
    let line = new.mount.to_string();
    new.mount.is_read_only = false;
    if from.is_subvolume() {
        copy_files(guests, &from, &new).await?;
    } else {
        let copies = [(from, guests.containers.destination(&new).await?)];
        let copied = task.cancelled.run_until_cancelled(guests.containers.copy_images(vmid, &copies)).await;
        copied.ok_or(Error::Cancelled(vmid.get()))??;
    }
    task.check_cancelled()?;
    guests.volumes.check_copy(&volume).await?;
    Ok((line, volume))
}

/// The line that a request names, and its volume, if that may be moved.
fn movable(vmid: Vmid, config: &VmConfig, request: &MoveDiskRequest) -> Result<(Mount, VolumeId), KeyError> {
    let key = request.disk.as_str();
    let reject = |reason: &str| Err(KeyError::new(key, reason));
    if !request.format.is_empty() || request.bytes_per_second != 0 {
        return reject("a container's volume moves without a format or a bandwidth limit; omit it");
    }
    let Some(line) = config.get(key).filter(|_| Mount::is_key(key)) else {
        return reject(&format!("the container has no such volume; expected {ROOTFS} or a key such as mp0"));
    };
    let mount = Mount::parse(key, line)?;
    let Some(volume) = mount.volume().cloned() else {
        return reject("a directory or device of the host cannot be moved");
    };
    if volume.storage() == request.storage && volume.base().is_none() {
        return reject("it is already on that storage");
    }
    if config.pending_keys().iter().any(|pending| pending == key) {
        return reject("it has a pending change; restart the container first");
    }
    let is_same = |other: &VolumeId| other.without_base() == volume.without_base();
    let mut mentions = references::all(config);
    mentions.retain(|one| one.label() != key && one.volume().is_some_and(is_same));
    if let Some(other) = mentions.iter().find(|one| request.delete || one.is_attached()) {
        return reject(&format!("its volume is also used by {}", other.label()));
    }
    if request.delete && (volume.owner() != Some(vmid) || config.flag("protection")) {
        return reject("--delete needs an unprotected container that owns the volume");
    }
    Ok((mount, volume))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_volume_that_nothing_else_needs_is_moved() {
        let text = "rootfs: thin:vm-100-disk-0,size=1G\nmp0: /srv,mp=/srv\nmp1: thin:vm-101-disk-0,mp=/other\n\
            mp2: thin:vm-100-disk-1,mp=/data\n\n[old]\nrootfs: thin:vm-100-disk-0,size=1G\n";
        let config = VmConfig::parse(text.as_bytes()).unwrap();
        let outcome = |disk: &str, storage: &str, delete| {
            let request =
                MoveDiskRequest { disk: disk.into(), storage: storage.into(), delete, ..Default::default() };
            match movable("100".parse().unwrap(), &config, &request) {
                Ok((_, volume)) => volume.to_string(),
                Err(error) => error.to_string(),
            }
        };
        assert_eq!(outcome("rootfs", "local", false), "thin:vm-100-disk-0");
        assert_eq!(outcome("mp2", "local", true), "thin:vm-100-disk-1");
        for (disk, storage, delete, reason) in [
            ("rootfs", "local", true, "also used by old.rootfs"),
            ("rootfs", "thin", false, "already on that storage"),
            ("mp0", "local", false, "of the host"),
            ("mp1", "local", true, "owns the volume"),
            ("mp3", "local", false, "no such volume"),
        ] {
            assert!(outcome(disk, storage, delete).contains(reason), "{}", outcome(disk, storage, delete));
        }
    }
}
