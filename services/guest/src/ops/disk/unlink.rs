//! `qm disk unlink`: deleting a guest's unused disks with their volumes.

use std::sync::Arc;

use quorate_formats::guest::{
    VolumeId,
    keys::KeyError,
    references::{self, Reference},
};
use quorate_proto::guest::v1::VolumeDeletion;
use quorate_types::Vmid;

use crate::{
    engine::{self, GuestLock},
    error::{Error, VolumeError},
    ops::configure::change::digest,
    registry::{Guests, config::check_lock},
};

/// The volumes that go with the keys in `delete`. The `unusedN` keys among them are taken out of `delete`, as they must
/// stay until [`delete_detached`].
pub(crate) async fn volumes_to_delete(
    guests: &Guests,
    vmid: Vmid,
    delete: &mut Vec<String>,
    deletion: VolumeDeletion,
) -> Result<Vec<VolumeId>, Error> {
    if deletion == VolumeDeletion::Unspecified || delete.is_empty() {
        return Ok(Vec::new());
    }
    let config = guests.load_latest_config(vmid).await?.config;
    let mut doomed = references::active(&config);
    doomed.retain(|one| {
        let is_own = one.volume().is_some() && one.owner() == Some(vmid) && !one.is_cdrom;
        is_own && delete.contains(&one.key) && (one.is_unused() || deletion == VolumeDeletion::All)
    });
    if !doomed.is_empty() && config.flag("protection") {
        return Err(Error::Protected(vmid.get()));
    }
    delete.retain(|key| !doomed.iter().any(|one| one.key == *key && one.is_unused()));
    Ok(doomed.iter().filter_map(Reference::volume).map(VolumeId::without_base).collect())
}

/// Deletes those of the volumes that are unused disks now; `None` if there is none.
pub(crate) async fn delete_detached(
    guests: &Arc<Guests>,
    vmid: Vmid,
    volumes: &[VolumeId],
    skip_lock: bool,
) -> Result<Option<(String, Vec<VolumeId>)>, Error> {
    if volumes.is_empty() {
        return Ok(None);
    }
    let loaded = guests.load_latest_config(vmid).await?;
    let is_doomed =
        |one: &Reference| one.volume().is_some_and(|volume| volumes.contains(&volume.without_base()));
    let unused =
        references::active(&loaded.config).into_iter().filter(|one| one.is_unused() && is_doomed(one));
    let keys: Vec<String> = unused.map(|one| one.key).collect();
    if keys.is_empty() {
        return Ok(None);
    }
    delete_unused(guests, vmid, &keys, &digest(&loaded.text), skip_lock).await.map(Some)
}

/// Removes `unusedN` keys and deletes their volumes, also while the guest runs. Returns the new digest, and the volumes.
pub(crate) async fn delete_unused(
    guests: &Arc<Guests>,
    vmid: Vmid,
    keys: &[String],
    expected_digest: &str,
    skip_lock: bool,
) -> Result<(String, Vec<VolumeId>), Error> {
    let guest_lock = guests.lock_guest(vmid).await;
    let mut loaded = guests.load_latest_config(vmid).await?;
    if !expected_digest.is_empty() && expected_digest != digest(&loaded.text) {
        return Err(Error::DigestMismatch(vmid.get()));
    }
    check_lock(vmid, &loaded.config, skip_lock)?;
    if loaded.config.flag("protection") {
        return Err(Error::Protected(vmid.get()));
    }
    let (present, mut volumes) = (references::active(&loaded.config), Vec::new());
    for key in keys {
        let unused = present.iter().find(|one| one.key == *key && one.is_unused());
        let Some(volume) = unused.and_then(Reference::volume).filter(|one| one.owner() == Some(vmid)) else {
            let reason =
                "expected an unused disk that the guest owns; 'qm set --delete' removes only the key";
            return Err(KeyError::new(key, reason).into());
        };
        volumes.push(volume.without_base());
        loaded.config.remove(key);
    }
    for reference in references::all(&loaded.config) {
        if let Some(volume) = reference.volume().filter(|one| volumes.contains(&one.without_base())) {
            let reason = format!("is still used by {}; delete that snapshot or key first", reference.label());
            return Err(VolumeError::VolumeReferenced { volume: volume.to_string(), reason }.into());
        }
    }
    guests.volumes.check_removable(vmid, &volumes).await?;
    let operation = guests.volumes.journal.begin(vmid);
    // A disk becomes unused only once QEMU has closed it.
    engine::commit(guests, &operation, &loaded, &loaded.config, &volumes).await?;
    drop(guest_lock);
    let report = engine::settle(guests, &operation, GuestLock::TakeExceptToDelete).await;
    let failure = report.kept.into_iter().map(|(_, error)| error.into()).chain(report.error).next();
    failure.map_or_else(|| Ok((digest(loaded.config.to_string().as_bytes()), volumes)), Err)
}
