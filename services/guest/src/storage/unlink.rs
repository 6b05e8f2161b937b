//! `qm disk unlink`: deleting a guest's unused disks with their volumes.

use quorate_formats::guest::{
    VolumeId,
    keys::KeyError,
    references::{self, Reference},
};
use quorate_types::Vmid;

use crate::{config_change::digest, error::Error, guests::Guests, life_cycle::check_lock};

impl Guests {
    /// Removes `unusedN` keys and deletes their volumes, also while the guest runs. Returns the new digest, and the volumes.
    pub(crate) async fn delete_unused(
        &self,
        vmid: Vmid,
        keys: &[String],
        expected_digest: &str,
        skip_lock: bool,
    ) -> Result<(String, Vec<VolumeId>), Error> {
        let guest_lock = self.lock_guest(vmid).await;
        let mut loaded = self.load_latest_config(vmid).await?;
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
            let Some(volume) = unused.and_then(Reference::volume).filter(|one| one.owner() == Some(vmid))
            else {
                let reason =
                    "expected an unused disk that the guest owns; 'qm set --delete' removes only the key";
                return Err(KeyError::new(key, reason).into());
            };
            volumes.push(volume.without_base());
            loaded.config.remove(key);
        }
        for reference in references::all(&loaded.config) {
            if let Some(volume) = reference.volume().filter(|one| volumes.contains(&one.without_base())) {
                let reason =
                    format!("is still used by {}; delete that snapshot or key first", reference.label());
                return Err(Error::VolumeReferenced { volume: volume.to_string(), reason });
            }
        }
        self.check_removable(vmid, &volumes).await?;
        self.volume_journal.record(vmid, &volumes)?;
        let text = loaded.config.to_string();
        let new_digest = digest(text.as_bytes());
        self.save_config(vmid, &loaded, text).await?;
        // A wipe can take hours, for which a stop must not wait.
        volumes.iter().for_each(|volume| self.volume_journal.keep(volume));
        drop(guest_lock);
        // A disk becomes unused only once QEMU has closed it.
        let freed = self.free_volumes(&volumes, true).await;
        let freed = freed.and_then(|all| all.into_iter().try_for_each(|(_, outcome)| outcome.map(drop)));
        freed.inspect_err(|_| volumes.iter().for_each(|volume| self.volume_journal.retry(volume)))?;
        Ok((new_digest, volumes))
    }
}
