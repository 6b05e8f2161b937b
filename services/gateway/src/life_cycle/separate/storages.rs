//! Storages that a separated node would go on sharing with its cluster: two clusters may give the same number to two guests, and
//! then the same name to their disks.

use std::collections::BTreeSet;

use guest_core::{
    references::{self, Target},
    storage::{StorageConfig, StorageError},
};
use quorate_proto::config::v1::EntryKind;
use tonic::Status;

use super::super::ThisNode;
use crate::refusal::Checks;

const STORAGE_CFG: &str = "storage.cfg";

/// Notes guests of this node with disks on shared storages, unless `force`; gives warnings.
///
/// # Errors
/// What configd says.
pub(super) async fn check(node: &ThisNode, force: bool, checks: &mut Checks) -> Result<Vec<String>, Status> {
    let Some(file) = node.tree.read(STORAGE_CFG).await? else { return Ok(Vec::new()) };
    let name = node.name.as_str();
    let shared = match shared(&file.content, name) {
        Ok(shared) if shared.is_empty() => return Ok(Vec::new()),
        Ok(shared) => shared,
        Err(error) if force => {
            return Ok(vec![format!("which storages are shared is not known: {STORAGE_CFG}: {error}")]);
        }
        Err(error) => {
            let why = format!(
                "which storages are shared is not known: {STORAGE_CFG}: {error}; correct it, or use --force"
            );
            checks.fail("STORAGES_UNREADABLE", STORAGE_CFG, why);
            return Ok(Vec::new());
        }
    };
    let names = shared.iter().cloned().collect::<Vec<_>>().join(", ");
    let warning = format!(
        "this node and the cluster would go on sharing these storages: {names}; guests of both may get the same number, and then \
         destroy each other's disks: give each its own, and remove the other's from {STORAGE_CFG}"
    );
    let guests = guests(node, &shared).await?;
    if !guests.is_empty() && !force {
        let why = format!(
            "guests of this node have disks on storages that the cluster goes on using: {}; move the disks to a storage of this \
             node alone, or the guests to another node ('pvecm evacuate {name}'), or use --force",
            guests.join(", ")
        );
        checks.fail("DISKS_SHARED", guests.len(), why);
    }
    Ok(vec![warning])
}

/// The guests of this node with disks there, as `100 (nfs)`.
async fn guests(node: &ThisNode, shared: &BTreeSet<String>) -> Result<Vec<String>, Status> {
    let mut found = Vec::new();
    for kind in ["qemu-server", "lxc"] {
        let directory = format!("nodes/{}/{kind}", node.name);
        let entries = node.tree.list(&directory).await?;
        for entry in entries.into_iter().filter(|entry| entry.kind() == EntryKind::File) {
            let name = entry.path.rsplit('/').next().unwrap_or_default();
            let Some(vmid) = name.strip_suffix(".conf") else { continue };
            let Some(file) = node.tree.read(&entry.path).await? else { continue };
            let on: Vec<String> = storages_of(&file.content).intersection(shared).cloned().collect();
            if !on.is_empty() {
                found.push(format!("{vmid} ({})", on.join(", ")));
            }
        }
    }
    Ok(found)
}

/// The storages that all nodes see the same and that this one may use.
fn shared(storage_cfg: &[u8], node: &str) -> Result<BTreeSet<String>, StorageError> {
    let config = StorageConfig::parse(storage_cfg)?;
    let shared = config.all().iter().filter(|storage| storage.is_shared() && storage.is_for(node));
    Ok(shared.map(|storage| storage.name.clone()).collect())
}

/// The storages on which a guest has disks, those of its snapshots included. Images of CDs belong to nobody.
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
