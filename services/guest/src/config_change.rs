//! Create, set, unlock, destroy: what changes a configuration.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate_client::{Priority, Transaction};
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        container::{self, Mount},
        keys, purge,
        references::{self, Target},
        settings,
    },
    syntax::property,
};
use quorate_proto::guest::v1::ConfigEntry;
use quorate_types::{GuestKind, Vmid};
use sha1::{Digest as _, Sha1};
use tokio_util::sync::CancellationToken;

use crate::{
    backup::restore::{commit_config, reserve},
    cloud_init,
    error::Error,
    guests::{Guests, LoadedConfig},
    life_cycle::check_lock,
    migration, new_values,
    qemu::hot_plug,
    task::{ProgressSink, Task, UndoRecord},
};

/// GiB in thousandths.
pub(crate) const THOUSANDTH_GIB: u64 = (1 << 30) / 1000;
/// Sizes of new disks are multiples of this.
pub(crate) const SIZE_ALIGNMENT: u64 = 1 << 20;

/// What a change did.
#[derive(Debug, Default)]
pub(crate) struct ConfigUpdate {
    /// Keys that wait for the next start.
    pub(crate) pending: Vec<String>,
    /// Digest of the new file.
    pub(crate) digest: String,
    /// One for each setting that was stored and is ignored.
    pub(crate) warnings: Vec<String>,
}

/// SHA-1 of a file, in hex: what callers compare.
pub(crate) fn digest(text: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&Sha1::digest(text))
}

/// Refuses keys and values that cannot be.
fn check(entries: &[ConfigEntry]) -> Result<(), Error> {
    for ConfigEntry { key, value } in entries {
        keys::check(key, value)?;
    }
    Ok(())
}

impl Guests {
    /// Creates a VM and its disks, in a pool unless `pool` is empty. `abandoned` cancels its imports.
    pub(crate) async fn create(
        self: &Arc<Self>,
        vmid: Vmid,
        entries: &[ConfigEntry],
        pool: &str,
        abandoned: &CancellationToken,
    ) -> Result<(), Error> {
        let mut entries = entries.to_vec();
        self.expand_volume_names(&mut entries).await;
        check(&entries)?;
        let placement = self.placement(vmid).await?;
        let exists = |node| Error::GuestExists { vmid: vmid.get(), node };
        if let Some(placement) = placement {
            return Err(exists(placement.node));
        }
        let task =
            Task::begin(self, vmid, ProgressSink::new(|_| ())).map_err(|_| exists(self.node.clone()))?;
        task.cancel_with(abandoned);
        // configd rejects a VMID that any node uses, so the first writer wins.
        let reservation = reserve(self, &task, vmid, false, pool).await?;
        let mut undo = UndoRecord::AbortCreate { volumes: Vec::new(), is_new: true };
        let mut allocated = Vec::new();
        let created = async {
            self.import_entries(&task, &mut undo, vmid, &mut entries).await?;
            let mut config = VmConfig::default();
            self.apply_entries(vmid, &mut config, &entries, &mut allocated).await?;
            config.remove("lock");
            commit_config(self, &task, vmid, &reservation, &config).await
        };
        if let Err(error) = created.await {
            self.discard_new(&allocated).await;
            task.undo(undo).await;
            return Err(error);
        }
        self.cluster_log(Priority::Info, format!("guest {vmid} was created")).await;
        Ok(())
    }

    /// The error for a failed attempt to create a configuration, which may have lost a race for the VMID.
    pub(crate) async fn create_conflict(&self, vmid: Vmid, error: quorate_client::Error) -> Error {
        let node = if error.status().code() == tonic::Code::AlreadyExists {
            self.placement(vmid).await.ok().flatten().map_or_else(|| "unknown".to_owned(), |owner| owner.node)
        } else if error.is_version_mismatch() {
            self.node.clone()
        } else {
            return error.into();
        };
        Error::GuestExists { vmid: vmid.get(), node }
    }

    async fn apply_entries(
        &self,
        vmid: Vmid,
        config: &mut VmConfig,
        entries: &[ConfigEntry],
        allocated: &mut Vec<VolumeId>,
    ) -> Result<(), Error> {
        for ConfigEntry { key, value } in entries {
            config.set(key, &self.resolve_value(vmid, key, value, allocated).await?);
        }
        new_values::add_defaults(config).await;
        cloud_init::complete(vmid, config, entries)
    }

    /// Sets and removes keys.
    pub(crate) async fn set_config(
        &self,
        vmid: Vmid,
        entries: &[ConfigEntry],
        delete: &[String],
        expected_digest: &str,
        skip_lock: bool,
    ) -> Result<ConfigUpdate, Error> {
        self.change_config(vmid, entries, delete, &[], expected_digest, skip_lock).await
    }

    /// Removes the entries that repeat a container's volume lines, as clients do that send a whole configuration. Such a line
    /// would be rejected as a change.
    pub(crate) async fn drop_repeated_mounts(
        &self,
        vmid: Vmid,
        entries: &mut Vec<ConfigEntry>,
    ) -> Result<(), Error> {
        if !entries.iter().any(|entry| Mount::is_key(&entry.key)) {
            return Ok(());
        }
        let LoadedConfig { kind, config, .. } = self.load_latest_config(vmid).await?;
        let options = |line: &str| {
            let parsed = property::Properties::parse(line.trim(), Some("volume")).ok()?;
            Some(parsed.iter().map(|(key, value)| format!("{key}={value}")).collect::<BTreeSet<_>>())
        };
        let pending = config.pending_keys();
        entries.retain(|ConfigEntry { key, value }| {
            let is_settled = kind == GuestKind::Container && Mount::is_key(key) && !pending.contains(key);
            let (Some(old), Some(new)) =
                (config.get(key).filter(|_| is_settled).and_then(options), options(value))
            else {
                return true;
            };
            // The size only describes the volume.
            !(new.is_subset(&old) && old.difference(&new).all(|option| option.starts_with("size=")))
        });
        Ok(())
    }

    /// Like [`Self::set_config`], and discards the pending changes of the keys in `revert`.
    pub(crate) async fn change_config(
        &self,
        vmid: Vmid,
        entries: &[ConfigEntry],
        delete: &[String],
        revert: &[String],
        expected_digest: &str,
        skip_lock: bool,
    ) -> Result<ConfigUpdate, Error> {
        let _guest_lock = self.lock_guest(vmid).await;
        let mut loaded = self.load_latest_config(vmid).await?;
        match loaded.kind {
            GuestKind::Vm => {
                check(entries)?;
                entries.iter().try_for_each(|entry| new_values::check_tpm_version(&loaded.config, entry))?;
                delete.iter().try_for_each(|key| keys::check_delete(key))?;
            }
            GuestKind::Container => {
                entries
                    .iter()
                    .try_for_each(|entry| container::keys::check_change(&entry.key, &entry.value))?;
                delete.iter().try_for_each(|key| container::keys::check_delete(key))?;
            }
        }
        let changed: BTreeSet<&String> = entries.iter().map(|entry| &entry.key).chain(delete).collect();
        for key in revert {
            keys::check_delete(key)?;
            if changed.contains(key) {
                return Err(keys::KeyError::new(key, "the key cannot be changed and reverted at once").into());
            }
        }
        if !expected_digest.is_empty() && expected_digest != digest(&loaded.text) {
            return Err(Error::DigestMismatch(vmid.get()));
        }
        check_lock(vmid, &loaded.config, skip_lock)?;
        let is_running = self.is_running(vmid);
        let template = entries.iter().rfind(|entry| entry.key == "template");
        let deletes_template = delete.iter().any(|key| key == "template").then_some(false);
        if let Some(is_template) =
            template.and_then(|entry| property::boolean(entry.value.trim())).or(deletes_template)
        {
            self.check_template_change(vmid, &loaded.config, is_template).await?;
        }
        let mut allocated = Vec::new();
        let mut resolved = Vec::new();
        for ConfigEntry { key, value } in entries {
            let value = match loaded.kind {
                GuestKind::Vm => self.resolve_value(vmid, key, value, &mut allocated).await,
                GuestKind::Container => {
                    self.resolve_container_value(vmid, &loaded.config, (key, value), &mut allocated).await
                }
            };
            match value {
                Ok(value) => resolved.push((key.as_str(), value)),
                Err(error) => {
                    self.discard_new(&allocated).await;
                    return Err(error);
                }
            }
        }
        let before = loaded.config.clone();
        revert_pending(&mut loaded.config, revert);
        apply_changes(&mut loaded.config, &resolved, delete, is_running);
        if is_running && loaded.kind == GuestKind::Container {
            crate::container::defer_dns_changes(&before, &mut loaded.config);
        }
        if let Err(error) = cloud_init::complete(vmid, &mut loaded.config, entries) {
            self.discard_new(&allocated).await;
            return Err(error);
        }
        let warnings = crate::settings::warnings_of(loaded.kind, entries);
        quorate_formats::guest::cloud_init::pending::record(&before, &mut loaded.config);
        let pending = loaded.config.pending_keys();
        let text = loaded.config.to_string();
        let digest = digest(text.as_bytes());
        let keys: BTreeSet<&str> =
            resolved.iter().map(|(key, _)| *key).chain(delete.iter().map(String::as_str)).collect();
        if let Err(error) = self.save_config(vmid, &loaded, text).await {
            self.discard_new(&allocated).await;
            return Err(error);
        }
        let mut update = ConfigUpdate { pending, digest, warnings };
        hot_plug::apply(self, vmid, &keys, &mut update).await?;
        self.hot_plug_cloud_init(vmid, &loaded.config, &mut update).await;
        Ok(update)
    }

    /// Writes a configuration if it is still what was read.
    pub(crate) async fn save_config(
        &self,
        vmid: Vmid,
        loaded: &LoadedConfig,
        text: String,
    ) -> Result<(), Error> {
        if text.as_bytes() == loaded.text {
            return Ok(());
        }
        self.save_in_pool(vmid, loaded, text, "").await
    }

    /// Like [`Self::save_config`]; the same transaction adds the guest to a pool unless `pool` is empty.
    pub(crate) async fn save_in_pool(
        &self,
        vmid: Vmid,
        loaded: &LoadedConfig,
        text: String,
        pool: &str,
    ) -> Result<(), Error> {
        let detached = cloud_init::detached_volumes(vmid, &loaded.text, text.as_bytes());
        let path = self.config_path(loaded.kind, vmid);
        if pool.is_empty() {
            self.store.compare_and_swap(&path, text, loaded.version).await.map_err(|error| {
                if error.is_version_mismatch() { Error::DigestMismatch(vmid.get()) } else { error.into() }
            })?;
        } else {
            let mut transaction = Transaction::default();
            transaction.put(path, text, Some(loaded.version));
            self.join_pool(transaction, vmid, pool).await?;
        }
        self.notify_changed(vmid);
        self.discard_new(&detached).await;
        Ok(())
    }

    /// Removes the lock; says which one there was.
    pub(crate) async fn unlock(&self, vmid: Vmid) -> Result<String, Error> {
        let _guest_lock = self.lock_guest(vmid).await;
        let mut loaded = self.load_latest_config(vmid).await?;
        let lock = loaded.config.remove("lock").unwrap_or_default();
        loaded.config.remove(migration::ID);
        let text = loaded.config.to_string();
        self.save_config(vmid, &loaded, text).await?;
        Ok(lock)
    }

    /// Removes a guest and its disks; gives the volumes that were deleted.
    pub(crate) async fn destroy(
        self: &Arc<Self>,
        vmid: Vmid,
        unreferenced: bool,
        skip_lock: bool,
        purge: bool,
    ) -> Result<Vec<String>, Error> {
        if !purge {
            self.check_not_ha_resource(vmid).await?;
        }
        let _guest_lock = self.lock_guest(vmid).await;
        let loaded = self.load_latest_config(vmid).await?;
        if self.is_running(vmid) {
            return Err(Error::Running(vmid.get()));
        }
        check_lock(vmid, &loaded.config, skip_lock)?;
        if loaded.config.flag("protection") {
            return Err(Error::Protected(vmid.get()));
        }
        let mut volumes = BTreeSet::new();
        for reference in references::all(&loaded.config).into_iter().filter(|one| one.owner() == Some(vmid)) {
            let Target::Volume(volume) = &reference.target else {
                let remedy = "delete that volume yourself, and remove its line from the configuration";
                return Err(self.unsupported(&reference, remedy).await);
            };
            volumes.insert(volume.without_base());
        }
        if unreferenced {
            volumes.extend(self.unreferenced(vmid).await?);
        }
        let volumes: Vec<VolumeId> = volumes.into_iter().collect();
        self.check_removable(vmid, &volumes).await?;
        // First the configuration: a guest without disks could not be told from one whose disks are lost.
        let mut transaction = Transaction::default();
        transaction.delete(self.config_path(loaded.kind, vmid), Some(loaded.version));
        crate::firewall::delete_rules(self, vmid, &mut transaction).await?;
        if purge {
            self.purge(vmid, &mut transaction).await?;
        }
        self.drop_permissions(transaction, vmid).await?;
        self.notify_changed(vmid);
        let (freed, reasons) = self.free_and_report(&volumes).await;
        self.cluster_log(Priority::Info, format!("guest {vmid} was removed")).await;
        if reasons.is_empty() { Ok(freed) } else { Err(Error::VolumesLeft { vmid: vmid.get(), reasons }) }
    }

    /// Stops a guest that is about to be destroyed, unless its protection would prevent that.
    pub(crate) async fn stop_for_destroy(
        &self,
        vmid: Vmid,
        skip_lock: bool,
        purge: bool,
    ) -> Result<(), Error> {
        if self.load_latest_config(vmid).await?.config.flag("protection") {
            return Err(Error::Protected(vmid.get()));
        }
        if !purge {
            self.check_not_ha_resource(vmid).await?;
        }
        match self.stop(vmid, skip_lock, false).await {
            Err(Error::HaManaged(_)) if purge => {
                self.stop_through_ha(vmid, Duration::ZERO, true, skip_lock).await
            }
            stopped => stopped,
        }
        .map(drop)
    }

    /// Adds the writes that remove a guest from HA and from jobs.
    async fn purge(&self, vmid: Vmid, transaction: &mut Transaction) -> Result<(), Error> {
        for path in purge::FILES {
            let Some(file) = self.store.get_linearizable(path).await? else { continue };
            let invalid = |why| Error::InvalidField { field: "purge", reason: format!("{path}: {why}") };
            if let Some(text) = purge::without_guest(path, &file.text(), vmid).map_err(invalid)? {
                transaction.put(path, text, Some(file.version));
            }
        }
        Ok(())
    }
}

/// Removes and sets keys. A volume that loses its line stays the guest's as `unusedN`, unless that entry is removed.
fn apply_changes(config: &mut VmConfig, entries: &[(&str, String)], delete: &[String], is_running: bool) {
    let deleted: BTreeSet<&str> = delete.iter().map(String::as_str).collect();
    let mut former = references::active(config);
    former.retain(|reference| !(reference.is_unused() && deleted.contains(reference.key.as_str())));
    let is_deferred = |key: &str| is_running && !keys::takes_effect_at_once(key);
    for key in delete {
        if is_deferred(key) { config.remove_pending(key) } else { drop(config.remove(key)) }
    }
    for (key, value) in entries {
        if is_deferred(key) { config.set_pending(key, value) } else { config.set(key, value) }
    }
    references::drop_stale_unused(config);
    references::keep_as_unused(config, &former);
}

/// Discards pending changes. A pending disk becomes an unused one.
fn revert_pending(config: &mut VmConfig, keys: &[String]) {
    keeping_volumes(config, |config| {
        for key in keys {
            // A change to the current state replaces the pending one.
            match config.get(key).map(str::to_owned) {
                Some(value) => config.set_pending(key, &value),
                None => config.remove_pending(key),
            }
        }
        true
    });
}

/// Puts pending changes into effect; says whether there were any.
pub(crate) fn apply_pending(config: &mut VmConfig) -> bool {
    keeping_volumes(config, VmConfig::apply_pending)
}

/// The same for the start of a VM: rejected changes stay pending.
pub(crate) fn apply_supported_pending(config: &mut VmConfig) -> bool {
    keeping_volumes(config, |config| settings::apply_supported_pending(GuestKind::Vm, config))
}

/// Keeps the volumes that `apply` detaches as unused ones.
pub(crate) fn keeping_volumes(config: &mut VmConfig, apply: impl FnOnce(&mut VmConfig) -> bool) -> bool {
    let former = references::active(config);
    let any = apply(config);
    references::drop_stale_unused(config);
    references::keep_as_unused(config, &former);
    any
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> VmConfig {
        VmConfig::parse(text.as_bytes()).unwrap()
    }

    fn set(config: &mut VmConfig, key: &str, value: &str, is_running: bool) {
        apply_changes(config, &[(key, value.to_owned())], &[], is_running);
    }

    fn remove(config: &mut VmConfig, key: &str, is_running: bool) {
        apply_changes(config, &[], &[key.to_owned()], is_running);
    }

    #[test]
    fn no_kind_of_volume_is_forgotten_unless_its_unused_entry_is_removed() {
        let mut config = config("efidisk0: local:100/e.raw,efitype=4m\n[PENDING]\nscsi0: local:100/p.raw\n");
        remove(&mut config, "efidisk0", false);
        remove(&mut config, "scsi0", true);
        assert_eq!(config.to_string(), "unused0: local:100/e.raw\nunused1: local:100/p.raw\n");
        remove(&mut config, "unused0", false);
        assert_eq!(config.to_string(), "unused1: local:100/p.raw\n");
    }

    #[test]
    fn the_volume_of_a_disk_that_is_taken_away_stays_the_guests() {
        let mut config = config("virtio0: local:100/a.raw,size=1G\n");
        remove(&mut config, "virtio0", false);
        assert_eq!(config.to_string(), "unused0: local:100/a.raw\n");
    }

    #[test]
    fn a_disk_whose_options_alone_are_changed_is_not_unused() {
        let mut config = config("virtio0: local:100/a.raw,size=1G\n");
        set(&mut config, "virtio0", "local:100/a.raw,shared=1", false);
        assert_eq!(config.to_string(), "virtio0: local:100/a.raw,shared=1\n");
        set(&mut config, "virtio0", "local:100/b.raw", false);
        assert_eq!(config.to_string(), "unused0: local:100/a.raw\nvirtio0: local:100/b.raw\n");
    }

    #[test]
    fn a_disk_that_was_taken_from_a_running_guest_is_unused_from_its_next_start_on() {
        let mut config = config("virtio0: local:100/a.raw\nvirtio1: local:100/b.raw\n");
        remove(&mut config, "virtio1", true);
        set(&mut config, "virtio0", "local:100/c.raw", true);
        assert!(apply_pending(&mut config));
        assert_eq!(
            config.to_string(),
            "unused0: local:100/a.raw\nunused1: local:100/b.raw\nvirtio0: local:100/c.raw\n"
        );
        assert!(!apply_pending(&mut config));
    }

    #[test]
    fn a_running_guest_is_changed_at_its_next_start_but_for_what_qemu_is_not_told() {
        let mut config = config("memory: 16\nname: a\n");
        set(&mut config, "memory", "32", true);
        set(&mut config, "name", "b", true);
        assert_eq!(config.to_string(), "memory: 16\nname: b\n\n[PENDING]\nmemory: 32\n");
    }

    #[test]
    fn a_reverted_disk_becomes_unused_and_other_pending_changes_stay() {
        let mut config = config("cores: 2\n[PENDING]\ndelete: cores\nmemory: 32\nscsi0: local:100/p.raw\n");
        revert_pending(&mut config, &["cores", "scsi0", "name"].map(str::to_owned));
        assert_eq!(config.to_string(), "cores: 2\nunused0: local:100/p.raw\n\n[PENDING]\nmemory: 32\n");
    }

    #[test]
    fn a_digest_is_sha1_in_hex() {
        assert_eq!(digest(b"abc"), "a9993e364706816aba3e25717850c26c9cd0d89d");
    }
}
