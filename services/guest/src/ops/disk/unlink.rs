//! `qm disk unlink`: deleting a guest's unused disks with their volumes.

use std::sync::Arc;

use guestd_registry::engine;
use quorate_formats::guest::{
    VmConfig, VolumeId,
    keys::KeyError,
    references::{self, Reference},
};
use quorate_proto::guest::v1::{SetConfigRequest, VolumeDeletion};
use quorate_types::Vmid;

use crate::{
    admit::{Admitted, Caller, Intent, admit},
    error::{Error, VolumeError},
    guests::Guests,
    ops::configure::change::{apply_changes, revert_pending},
};

/// The volumes that go with the keys that a request deletes.
#[derive(Debug, Default)]
pub(crate) struct Doomed {
    /// All of them.
    pub(crate) requested: Vec<VolumeId>,
    /// Those that no other key keeps attached.
    pub(crate) released: Vec<VolumeId>,
}

/// Finds the volumes that a request deletes, and verifies that they can be deleted before anything is detached. Their `unusedN`
/// keys are taken out of `request.delete`, as they must stay until [`delete_detached`].
pub(crate) async fn volumes_to_delete(
    guests: &Guests,
    vmid: Vmid,
    request: &mut SetConfigRequest,
) -> Result<Doomed, Error> {
    let deletion = request.volume_deletion();
    if deletion == VolumeDeletion::Unspecified || request.delete.is_empty() {
        return Ok(Doomed::default());
    }
    super::templates::wait_for_renames(guests, vmid).await?;
    let caller = Caller::user(request.skip_lock);
    let mut guest = admit(guests, vmid, Intent::Configure, caller).await?;
    guest.check_digest(&request.digest)?;
    let mut doomed = references::active(&guest.config);
    doomed.retain(|one| {
        let is_own = one.volume().is_some() && one.owner() == Some(vmid) && !one.is_cdrom;
        is_own && request.delete.contains(&one.key) && (one.is_unused() || deletion == VolumeDeletion::All)
    });
    if doomed.is_empty() {
        return Ok(Doomed::default());
    }
    guest.widen(Intent::DeleteDisks, caller).await?;
    request.delete.retain(|key| !doomed.iter().any(|one| one.key == *key && one.is_unused()));
    let requested: Vec<VolumeId> =
        doomed.iter().filter_map(Reference::volume).map(VolumeId::without_base).collect();
    // Whether a running guest releases a disk is known only afterwards, so assume that it does.
    let config = &mut guest.config;
    let entries: Vec<(&str, String)> =
        request.entries.iter().map(|entry| (entry.key.as_str(), entry.value.clone())).collect();
    revert_pending(config, &request.revert);
    apply_changes(config, &entries, &request.delete, false);
    let keys = unused_keys(config, &requested);
    let released = remove_unused(&mut guest, &keys).await?;
    Ok(Doomed { requested, released })
}

/// The `unusedN` keys that name one of the volumes.
fn unused_keys(config: &VmConfig, volumes: &[VolumeId]) -> Vec<String> {
    let is_doomed =
        |one: &Reference| one.volume().is_some_and(|volume| volumes.contains(&volume.without_base()));
    let unused = references::active(config).into_iter().filter(|one| one.is_unused() && is_doomed(one));
    unused.map(|one| one.key).collect()
}

/// Removes `unusedN` keys from the configuration and returns their volumes. Fails if anything else needs one of them.
async fn remove_unused(guest: &mut Admitted<'_>, keys: &[String]) -> Result<Vec<VolumeId>, Error> {
    let (guests, vmid, config) = (guest.guests(), guest.vmid(), &mut guest.config);
    let (present, mut volumes) = (references::active(config), Vec::new());
    for key in keys {
        let unused = present.iter().find(|one| one.key == *key && one.is_unused());
        let Some(volume) = unused.and_then(Reference::volume).filter(|one| one.owner() == Some(vmid)) else {
            let reason =
                "expected an unused disk that the guest owns; 'qm set --delete' removes only the key";
            return Err(KeyError::new(key, reason).into());
        };
        volumes.push(volume.without_base());
        config.remove(key);
    }
    for reference in references::all(config) {
        if let Some(volume) = reference.volume().filter(|one| volumes.contains(&one.without_base())) {
            let reason = format!("is still used by {}; delete that snapshot or key first", reference.label());
            return Err(VolumeError::VolumeReferenced { volume: volume.to_string(), reason }.into());
        }
    }
    guests.volumes.check_removable(vmid, &volumes).await?;
    Ok(volumes)
}

/// Deletes those of the volumes that are unused disks now; `None` if there is none.
pub(crate) async fn delete_detached(
    guests: &Arc<Guests>,
    vmid: Vmid,
    volumes: &[VolumeId],
    caller: Caller,
) -> Result<Option<(String, Vec<VolumeId>)>, Error> {
    if volumes.is_empty() {
        return Ok(None);
    }
    let loaded = guests.load_latest_config(vmid).await?;
    let keys = unused_keys(&loaded.config, volumes);
    if keys.is_empty() {
        return Ok(None);
    }
    delete_unused(guests, vmid, &keys, &loaded.digest(), caller).await.map(Some)
}

/// Removes `unusedN` keys and deletes their volumes, also while the guest runs. Returns the new digest, and the volumes.
pub(crate) async fn delete_unused(
    guests: &Arc<Guests>,
    vmid: Vmid,
    keys: &[String],
    expected_digest: &str,
    caller: Caller,
) -> Result<(String, Vec<VolumeId>), Error> {
    super::templates::wait_for_renames(guests, vmid).await?;
    let mut guest = admit(guests, vmid, Intent::DeleteDisks, caller).await?;
    guest.check_digest(expected_digest)?;
    let volumes = remove_unused(&mut guest, keys).await?;
    let volumes = super::templates::with_renamed(guests, &guest.config, volumes).await;
    let operation = guests.volumes.journal.begin(vmid);
    // A disk becomes unused only once QEMU has closed it.
    guest.commit(&operation, &volumes).await?;
    let digest = guest.written_digest().await;
    drop(guest);
    let report = engine::settle(guests, &operation, None).await;
    let failure = report.kept.into_iter().map(|(_, error)| error.into()).chain(report.error).next();
    failure.map_or(Ok((digest, volumes)), Err)
}
