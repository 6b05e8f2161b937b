//! Keeps the data of an earlier guest from the users of a later one with its VMID.
//!
//! The gateway attributes a volume or an archive to the VMID in its name. Unless there is evidence that it is of the present
//! guest, it also needs `Datastore.Allocate` on its storage.

use guestd_registry::creation;
use guestd_volumes::VolumeUsers;
use quorate_formats::{access::Privilege::DatastoreAllocate, guest::VolumeId};
use quorate_types::Vmid;

use super::{access::Access, privileges};
use crate::{error::Error, guests::Guests};

/// The most allocated volumes that a guest's record lists.
const ALLOCATED_MAX: usize = 64;

/// Whether the current caller may use everything on a storage.
pub(crate) async fn administers(guests: &Guests, access: Access, storage: &str) -> Result<bool, Error> {
    Ok(access == Access::Full
        || privileges::current(guests).await?.has(&privileges::storage_path(storage), DatastoreAllocate))
}

pub(crate) fn denied(subject: &str, storage: &str) -> Error {
    let remedy = "ask the administrator of the storage";
    privileges::missing(subject, &privileges::storage_path(storage), DatastoreAllocate, remedy)
}

/// A volume's entry in a guest's record. On a storage that is not shared, the same ID is another volume on each node.
async fn entry_of(guests: &Guests, volume: &VolumeId) -> Result<String, Error> {
    let is_shared = guests.storages.storage_entry(volume.storage()).await?.is_shared();
    Ok(if is_shared { volume.to_string() } else { format!("{}/{volume}", guests.node) })
}

/// Records that a volume which no configuration names was allocated for the present guest, so that its users can attach it.
pub(crate) async fn note_allocation(guests: &Guests, vmid: Vmid, volume: &VolumeId) -> Result<(), Error> {
    if guests.placement(vmid).await?.is_none() {
        return Ok(());
    }
    let entry = entry_of(guests, volume).await?;
    creation::update(guests, vmid, |record| {
        record.allocated.retain(|known| *known != entry);
        record.allocated.push(entry.clone());
        record.allocated.drain(..record.allocated.len().saturating_sub(ALLOCATED_MAX));
    })
    .await?;
    Ok(())
}

/// Checks a volume that a login attaches or imports. It is of the present guest if that names it, or if it was allocated for it.
pub(crate) async fn check_volume(
    guests: &Guests,
    users: &VolumeUsers,
    volume: &VolumeId,
) -> Result<(), Error> {
    let Some(owner) = volume.owner() else { return Ok(()) };
    // A new cloud-init drive takes over a leftover one, which keeps its content until the next start.
    if users.is_named_by_owner(volume) && !volume.is_cloudinit()
        || administers(guests, Access::Session, volume.storage()).await?
        || creation::read(guests, owner).await?.allocated.contains(&entry_of(guests, volume).await?)
    {
        return Ok(());
    }
    let subject = format!("'{volume}' may be of an earlier guest with VMID {owner}, so it");
    Err(denied(&subject, volume.storage()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use quorate_daemon::status::has_reason;
    use quorate_proto::guest::v1::{ConfigEntry, SetConfigRequest};
    use quorate_task::as_user;
    use quorate_types::Reason;

    use super::*;
    use crate::{
        ops::backup::{archives::DUMP, earlier_guests::check_archive},
        testing::{FakeStore, guests},
    };

    /// VM 100 was created in November 2023, and VM 101 at an unknown time before its first backup then. VM 102 is being
    /// created, and nothing is known of VM 104.
    fn cluster() -> FakeStore {
        let configd = FakeStore::default();
        configd.put(
            "user.cfg",
            "user:al@pve:1:0::::::\nuser:bo@pve:1:0::::::\nacl:1:/:al@pve:PVEDatastoreUser:\nacl:1:/:bo@pve:PVEDatastoreAdmin:\n",
        );
        configd.put("nodes/hp1/qemu-server/100.conf", "unused0: local:100/vm-100-disk-0.raw\n");
        configd.put("nodes/hp2/qemu-server/101.conf", "memory: 16\n");
        configd.put("nodes/hp1/qemu-server/102.conf", "lock: create\n");
        configd.put("priv/quorate/jobs/created/100.json", r#"{"time":1700000000}"#);
        configd.put("priv/quorate/jobs/created/101.json", r#"{"time":0,"first_backup":1700000000}"#);
        configd.put("nodes/hp2/qemu-server/104.conf", "memory: 16\n");
        configd
    }

    async fn is_allowed(user: &str, check: impl Future<Output = Result<(), Error>>) -> bool {
        let denial = as_user(user.to_owned(), check).await.err().map(tonic::Status::from);
        assert!(
            denial.as_ref().is_none_or(|status| has_reason(status, Reason::PermissionDenied)),
            "{denial:?}"
        );
        denial.is_none()
    }

    #[tokio::test]
    async fn only_the_storages_administrator_uses_the_archives_of_an_earlier_guest() {
        let configd = cluster();
        let (_root, guests) = guests("hp1", &configd);
        let dump = guests.storages.backup_storage("local").await.unwrap().prepare(DUMP).await.unwrap();
        fs::write(dump.join("vzdump-qemu-100-2025_01_01-00_00_00.vma.inherited"), "").unwrap();
        for (name, is_own) in [
            ("100-2022_01_01-00_00_00", false),
            ("100-2024_01_01-00_00_00", true),
            ("100-2025_01_01-00_00_00", false),
            ("100-renamed", false),
            ("101-2022_01_01-00_00_00", false),
            ("101-2024_01_01-00_00_00", true),
            ("104-2024_01_01-00_00_00", false),
            ("102-2022_01_01-00_00_00", false),
            ("103-2022_01_01-00_00_00", false),
        ] {
            let id = format!("local:backup/vzdump-qemu-{name}.vma");
            assert_eq!(
                is_allowed("al@pve", check_archive(&guests, Access::Session, &id)).await,
                is_own,
                "{name}"
            );
            assert!(is_allowed("bo@pve", check_archive(&guests, Access::Session, &id)).await, "{name}");
        }
    }

    #[tokio::test]
    async fn a_user_attaches_and_imports_only_the_volumes_of_the_present_guest() {
        let configd = cluster();
        let (_root, guests) = guests("hp1", &configd);
        let volume = |number: u32| format!("local:100/vm-100-disk-{number}.raw");
        note_allocation(&guests, Vmid::try_from(100).unwrap(), &volume(1).parse().unwrap()).await.unwrap();
        for (number, is_own) in [(0, true), (1, true), (2, false)] {
            for value in [volume(number), format!("local:0,import-from={}", volume(number))] {
                let entries = [ConfigEntry { key: "scsi0".to_owned(), value }];
                let check = || Access::Session.check_volumes(&guests, &entries);
                assert_eq!(is_allowed("al@pve", check()).await, is_own, "{entries:?}");
                assert!(is_allowed("bo@pve", check()).await, "{entries:?}");
            }
        }
        let drive = "local:100/vm-100-cloudinit.raw";
        for (value, expected) in [
            (format!("{drive},media=cdrom"), true),
            (drive.to_owned(), false),
            (format!("local:0,media=cdrom,import-from={drive}"), false),
        ] {
            let entries = [ConfigEntry { key: "ide2".to_owned(), value }];
            let check = Access::Session.check_volumes(&guests, &entries);
            assert_eq!(is_allowed("al@pve", check).await, expected, "{entries:?}");
        }
    }

    #[tokio::test]
    async fn a_short_name_is_checked_as_the_volume_that_it_stands_for() {
        let configd = cluster();
        let (root, guests) = guests("hp1", &configd);
        let images = root.path().join("var/lib/vz/images/100");
        fs::create_dir_all(&images).unwrap();
        for (name, is_own) in [("vm-100-disk-0", true), ("vm-100-disk-1", false)] {
            fs::write(images.join(format!("{name}.raw")), [0; 512]).unwrap();
            let entries = vec![ConfigEntry { key: "scsi0".to_owned(), value: format!("local:{name}") }];
            let mut request = SetConfigRequest { vmid: 100, entries, ..Default::default() };
            let check = Access::Session.check_set(&guests, &mut request);
            assert_eq!(is_allowed("al@pve", check).await, is_own, "{name}");
            assert_eq!(request.entries[0].value, format!("local:100/{name}.raw"));
        }
    }
}
