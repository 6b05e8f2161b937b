//! Create, set, unlock, destroy: what changes a configuration.

use std::{collections::BTreeSet, fmt::Write as _, sync::Arc};

use guest_core::{
    Drive, Kind, VmConfig, Vmid, VolumeId,
    container::{self, Interface},
    drive::{Medium, Slot},
    keys,
    network::{self, Card},
    property,
    references::{self, Target},
};
use quorate_proto::{
    config::v1::transact_operation::{Delete, Operation},
    guest::v1::ConfigEntry,
};
use sha1::{Digest as _, Sha1};

use crate::{
    error::Error,
    guests::{Guests, Read},
    life_cycle::check_lock,
    tree::{INFO, is_version_mismatch},
};

/// GiB in thousandths.
pub(crate) const THOUSANDTH_GIB: u64 = (1 << 30) / 1000;
/// Sizes of new disks are multiples of this.
pub(crate) const GRAIN: u64 = 1 << 20;

/// What a change did.
#[derive(Debug, Default)]
pub(crate) struct Changed {
    /// Keys that wait for the next start.
    pub(crate) pending: Vec<String>,
    /// Digest of the new file.
    pub(crate) digest: String,
    /// One for each setting that was stored and is ignored.
    pub(crate) warnings: Vec<String>,
}

/// SHA-1 of a file, in hex: what callers compare.
pub(crate) fn digest(text: &[u8]) -> String {
    Sha1::digest(text).iter().fold(String::new(), |mut hex, byte| {
        let _ = write!(hex, "{byte:02x}");
        hex
    })
}

/// Refuses keys and values that cannot be.
fn check(entries: &[ConfigEntry]) -> Result<(), Error> {
    for ConfigEntry { key, value } in entries {
        keys::check(key, value)?;
    }
    Ok(())
}

impl Guests {
    /// Makes a guest and its disks.
    pub(crate) async fn create(&self, vmid: Vmid, entries: &[ConfigEntry]) -> Result<(), Error> {
        check(entries)?;
        let _turn = self.turn(vmid).await;
        if let Some(place) = self.tree.place(vmid).await? {
            return Err(Error::Exists { vmid: vmid.get(), node: place.node });
        }
        let mut config = VmConfig::default();
        config.set("lock", "create");
        // The tree refuses a number that any node has: whoever wrote first has the guest.
        let path = self.config_path(vmid);
        let version = self
            .tree
            .put(&path, config.to_string(), 0)
            .await
            .map_err(|status| exists(vmid, &self.node, status))?;
        let mut made = Vec::new();
        let filled = self.fill(vmid, &mut config, entries, &mut made).await;
        config.remove("lock");
        let written = match filled {
            Ok(()) => self.tree.put(&path, config.to_string(), version).await.map(drop).map_err(Error::from),
            Err(error) => Err(error),
        };
        if let Err(error) = written {
            self.discard_new(&made).await;
            let _ = self.tree.delete(&path, version).await;
            return Err(error);
        }
        self.changed(vmid);
        self.tree.log(INFO, format!("guest {vmid} was made")).await;
        Ok(())
    }

    async fn fill(
        &self,
        vmid: Vmid,
        config: &mut VmConfig,
        entries: &[ConfigEntry],
        made: &mut Vec<VolumeId>,
    ) -> Result<(), Error> {
        for ConfigEntry { key, value } in entries {
            config.set(key, &self.completed(vmid, key, value, made).await?);
        }
        Ok(())
    }

    /// A value with what is to be made for it: a new disk, an address of a card.
    async fn completed(
        &self,
        vmid: Vmid,
        key: &str,
        value: &str,
        made: &mut Vec<VolumeId>,
    ) -> Result<String, Error> {
        if let Some(number) = network::number_of(key) {
            let card = Card::parse(number, value)
                .map_err(|source| guest_core::command_line::ReadError::Card { number, source })?;
            let address = card.mac.clone().unwrap_or_else(|| network::address_of(rand::random()));
            return Ok(card.with_address(&address));
        }
        let Some(slot) = Slot::of(key) else { return Ok(value.trim().to_owned()) };
        let drive = Drive::parse(slot, value)
            .map_err(|source| guest_core::command_line::ReadError::Drive { slot, source })?;
        let Medium::New { storage, size } = &drive.medium else {
            if let Some(volume) = drive.volume() {
                self.checked(volume).await?;
            }
            return Ok(drive.to_string());
        };
        let format = drive.options.get("format").map(str::parse).transpose()?;
        let bytes = (size * THOUSANDTH_GIB).next_multiple_of(GRAIN);
        self.check_content(storage, Kind::Machine).await?;
        let volume = self.allocate(storage, vmid, bytes, format, "").await?;
        let id: VolumeId = volume.volume_id.parse()?;
        made.push(id.clone());
        Ok(drive.with_volume(id, Some(&property::print_size(bytes))).to_string())
    }

    /// Changes a configuration.
    pub(crate) async fn set_config(
        &self,
        vmid: Vmid,
        entries: &[ConfigEntry],
        delete: &[String],
        seen: &str,
        skip_lock: bool,
    ) -> Result<Changed, Error> {
        let _turn = self.turn(vmid).await;
        let mut read = self.read_any_newest(vmid).await?;
        match read.kind {
            Kind::Machine => {
                check(entries)?;
                delete.iter().try_for_each(|key| keys::check_delete(key))?;
            }
            Kind::Container => {
                entries
                    .iter()
                    .try_for_each(|entry| container::keys::check_change(&entry.key, &entry.value))?;
                delete.iter().try_for_each(|key| container::keys::check_delete(key))?;
            }
        }
        if !seen.is_empty() && seen != digest(&read.text) {
            return Err(Error::Digest(vmid.get()));
        }
        check_lock(vmid, &read.config, skip_lock)?;
        let runs = self.runs(vmid);
        let template = entries.iter().rfind(|entry| entry.key == "template");
        let deletes_template = delete.iter().any(|key| key == "template").then_some(false);
        if let Some(is_template) =
            template.and_then(|entry| property::boolean(entry.value.trim())).or(deletes_template)
        {
            self.check_template_change(vmid, &read.config, is_template).await?;
        }
        let mut made = Vec::new();
        let mut completed = Vec::new();
        for ConfigEntry { key, value } in entries {
            let value = match read.kind {
                Kind::Machine => self.completed(vmid, key, value, &mut made).await,
                Kind::Container => completed_for_container(key, value),
            };
            match value {
                Ok(value) => completed.push((key.as_str(), value)),
                Err(error) => {
                    self.discard_new(&made).await;
                    return Err(error);
                }
            }
        }
        change(&mut read.config, &completed, delete, runs);
        let pending = read.config.pending_keys();
        let text = read.config.to_string();
        let digest = digest(text.as_bytes());
        if let Err(error) = self.write(vmid, &read, text).await {
            self.discard_new(&made).await;
            return Err(error);
        }
        Ok(Changed { pending, digest, warnings: crate::settings::warnings_of(read.kind, entries) })
    }

    /// Writes a configuration if it is still what was read.
    pub(crate) async fn write(&self, vmid: Vmid, read: &Read, text: String) -> Result<(), Error> {
        if text.as_bytes() == read.text {
            return Ok(());
        }
        let put = self.tree.put(&self.file_of(read.kind, vmid), text, read.version).await;
        put.map_err(
            |status| if is_version_mismatch(&status) { Error::Digest(vmid.get()) } else { status.into() },
        )?;
        self.changed(vmid);
        Ok(())
    }

    /// Removes the lock; says which one there was.
    pub(crate) async fn unlock(&self, vmid: Vmid) -> Result<String, Error> {
        let _turn = self.turn(vmid).await;
        let mut read = self.read_any_newest(vmid).await?;
        let lock = read.config.remove("lock").unwrap_or_default();
        read.config.remove("migrationid");
        let text = read.config.to_string();
        self.write(vmid, &read, text).await?;
        Ok(lock)
    }

    /// Removes a guest and its disks; gives the volumes that were deleted.
    pub(crate) async fn destroy(
        self: &Arc<Self>,
        vmid: Vmid,
        unreferenced: bool,
        skip_lock: bool,
    ) -> Result<Vec<String>, Error> {
        self.check_ha(vmid, false).await?;
        let _turn = self.turn(vmid).await;
        let read = self.read_any_newest(vmid).await?;
        if self.runs(vmid) {
            return Err(Error::Running(vmid.get()));
        }
        check_lock(vmid, &read.config, skip_lock)?;
        if read.config.flag("protection") {
            return Err(Error::Protected(vmid.get()));
        }
        let mut volumes = BTreeSet::new();
        for reference in references::all(&read.config).into_iter().filter(|one| one.owner() == Some(vmid)) {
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
        let delete = Delete { path: self.file_of(read.kind, vmid), expected_version: Some(read.version) };
        let rules = crate::firewall::delete_rules(self, vmid).await?;
        self.tree.transact([Operation::Delete(delete)].into_iter().chain(rules).collect()).await?;
        self.changed(vmid);
        let (freed, reasons) = self.free_and_report(&volumes).await;
        self.tree.log(INFO, format!("guest {vmid} was removed")).await;
        if reasons.is_empty() { Ok(freed) } else { Err(Error::VolumesLeft { vmid: vmid.get(), reasons }) }
    }
}

/// A value of a container with what is made for it: the address of a card.
pub(crate) fn completed_for_container(key: &str, value: &str) -> Result<String, Error> {
    let Some(number) = network::number_of(key) else { return Ok(value.trim().to_owned()) };
    let card =
        Interface::parse(number, value).map_err(|reason| keys::KeyError { key: key.to_owned(), reason })?;
    let address = card.address().map_or_else(|| network::address_of(rand::random()), str::to_owned);
    Ok(card.with_address(&address).to_string())
}

pub(crate) fn exists(vmid: Vmid, node: &str, status: tonic::Status) -> Error {
    match status.code() {
        tonic::Code::AlreadyExists => Error::Exists { vmid: vmid.get(), node: "another one".to_owned() },
        _ if is_version_mismatch(&status) => Error::Exists { vmid: vmid.get(), node: node.to_owned() },
        _ => status.into(),
    }
}

/// Removes and sets keys. A volume that loses its line stays the guest's as `unusedN`, unless that entry is removed.
fn change(config: &mut VmConfig, entries: &[(&str, String)], delete: &[String], runs: bool) {
    let deleted: BTreeSet<&str> = delete.iter().map(String::as_str).collect();
    let mut former = references::active(config);
    former.retain(|reference| !(reference.is_unused() && deleted.contains(reference.key.as_str())));
    let waits = |key: &str| runs && !keys::takes_effect_at_once(key);
    for key in delete {
        if waits(key) { config.remove_pending(key) } else { drop(config.remove(key)) }
    }
    for (key, value) in entries {
        if waits(key) { config.set_pending(key, value) } else { config.set(key, value) }
    }
    references::keep_as_unused(config, &former);
}

/// Puts pending changes into effect; says whether there were any.
pub(crate) fn apply_pending(config: &mut VmConfig) -> bool {
    keeping_volumes(config, VmConfig::apply_pending)
}

/// The same for the start of a VM: rejected changes stay pending.
pub(crate) fn apply_supported_pending(config: &mut VmConfig) -> bool {
    keeping_volumes(config, |config| guest_core::settings::apply_supported_pending(Kind::Machine, config))
}

/// Keeps the volumes that `apply` detaches as unused ones.
fn keeping_volumes(config: &mut VmConfig, apply: impl FnOnce(&mut VmConfig) -> bool) -> bool {
    let former = references::active(config);
    let any = apply(config);
    references::keep_as_unused(config, &former);
    any
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> VmConfig {
        VmConfig::parse(text.as_bytes()).unwrap()
    }

    fn set(config: &mut VmConfig, key: &str, value: &str, runs: bool) {
        change(config, &[(key, value.to_owned())], &[], runs);
    }

    fn remove(config: &mut VmConfig, key: &str, runs: bool) {
        change(config, &[], &[key.to_owned()], runs);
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
    fn a_digest_is_sha1_in_hex() {
        assert_eq!(digest(b"abc"), "a9993e364706816aba3e25717850c26c9cd0d89d");
    }
}
