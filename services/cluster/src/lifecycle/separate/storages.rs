//! Finds storages that a separated node would still share with the cluster. Both sides could then assign the same VMID, and so
//! the same volume names.

use std::collections::BTreeSet;

use quorate_formats::{
    guest::references::{self, Target},
    paths::{GuestPath, STORAGE_CFG, guest_directory},
    storage::{StorageConfig, StorageError},
};
use quorate_proto::config::v1::EntryKind;
use quorate_types::{GuestKind, Reason};

use crate::{LocalNode, checks::Checks, error::Result};

/// Checks that no local guest has disks on a shared storage, unless `force`. Returns warnings.
///
/// # Errors
/// A config store error.
pub(super) async fn check(node: &LocalNode, force: bool, checks: &mut Checks) -> Result<Vec<String>> {
    let Some(file) = node.store.get(STORAGE_CFG).await? else { return Ok(Vec::new()) };
    let name = node.name.as_str();
    let shared = match shared(&file.content, name) {
        Ok(shared) if shared.is_empty() => return Ok(Vec::new()),
        Ok(shared) => shared,
        Err(error) if force => {
            return Ok(vec![format!("cannot determine the shared storages: {STORAGE_CFG}: {error}")]);
        }
        Err(error) => {
            let why = format!(
                "cannot determine the shared storages: {STORAGE_CFG}: {error}; correct the file, or use --force"
            );
            checks.fail(Reason::StoragesUnreadable, STORAGE_CFG, why);
            return Ok(Vec::new());
        }
    };
    let names = shared.iter().cloned().collect::<Vec<_>>().join(", ");
    let warning = format!(
        "this node and the cluster would still share these storages: {names}; guests on both sides could get the same VMID and \
         overwrite each other's disks: give each side its own storages, and remove the other side's from {STORAGE_CFG}"
    );
    let guests = guests(node, &shared).await?;
    if !guests.is_empty() && !force {
        let why = format!(
            "guests of this node have disks on storages that the cluster still uses: {}; move the disks to a local storage, \
             migrate the guests ('pvecm evacuate {name}'), or use --force",
            guests.join(", ")
        );
        checks.fail(Reason::DisksShared, guests.len(), why);
    }
    Ok(vec![warning])
}

/// The local guests with disks on `shared` storages, as `100 (nfs)`.
async fn guests(node: &LocalNode, shared: &BTreeSet<String>) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for kind in GuestKind::ALL {
        let directory = guest_directory(node.name.as_str(), kind);
        let entries = node.store.list_recursive(&directory).await?;
        for entry in entries.into_iter().filter(|entry| entry.kind() == EntryKind::File) {
            let Some(GuestPath { vmid, .. }) = GuestPath::parse(&entry.path) else { continue };
            let Some(file) = node.store.get(&entry.path).await? else { continue };
            let on: Vec<String> = storages_of(&file.content).intersection(shared).cloned().collect();
            if !on.is_empty() {
                found.push(format!("{vmid} ({})", on.join(", ")));
            }
        }
    }
    Ok(found)
}

/// The shared storages that are enabled for this node.
fn shared(storage_cfg: &[u8], node: &str) -> Result<BTreeSet<String>, StorageError> {
    let config = StorageConfig::parse(storage_cfg)?;
    let shared = config.all().iter().filter(|storage| storage.is_shared() && storage.is_for(node));
    Ok(shared.map(|storage| storage.name.clone()).collect())
}

/// The storages of a guest's disks, including those of its snapshots. ISO images have no owner and are skipped.
fn storages_of(config: &[u8]) -> BTreeSet<String> {
    let disks = references::in_file(config).into_iter().filter(|reference| reference.target != Target::Iso);
    disks.filter_map(|disk| disk.storage().map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn storages_that_all_nodes_see_are_shared() {
        let config = "dir: local\n\tpath /var/lib/vz\n\nnfs: nas\n\tpath /mnt/nas\n\ndir: san\n\tpath /san\n\tshared 1\n\n\
                      nfs: theirs\n\tpath /mnt/theirs\n\tnodes n1\n";
        let names = shared(config.as_bytes(), "n2").unwrap();
        assert_eq!(names.into_iter().collect::<Vec<_>>(), ["nas", "san"]);
        assert!(shared(b"nonsense", "n2").is_err());
    }

    #[test]
    fn disks_are_found_and_images_of_cds_are_not() {
        let machine = "name: web\nscsi0: nas:100/vm-100-disk-0.qcow2,size=8G\nide2: isos:iso/debian.iso,media=cdrom\n\
                       net0: virtio=aa:bb,bridge=vmbr0\n[before]\nvmstate: state:vm-100-state\nvirtio1: file=old:100/a.raw\n";
        assert_eq!(Vec::from_iter(storages_of(machine.as_bytes())), ["nas", "old", "state"]);
        assert_eq!(Vec::from_iter(storages_of(b"scsi0: size=32G,file=nfs:100/a.raw\r\n")), ["nfs"]);
        let container = "rootfs: nas:subvol-101-disk-0,size=8G\nmp0: volume=san:101/b.raw,mp=/data\nmp1: /mnt/host,mp=/x\n";
        assert_eq!(Vec::from_iter(storages_of(container.as_bytes())), ["nas", "san"]);
    }

    proptest! {
        #[test]
        fn no_text_makes_the_reader_panic(text in "([a-z0-9]{0,5}[:=,]? ?){0,9}\n\\PC{0,30}") {
            let _ = storages_of(text.as_bytes());
        }
    }
}
