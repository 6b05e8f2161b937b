//! The nodes that can access each guest's disks, which limits where the manager may place it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ha_core::{Files, Sid, files::config_path};
use quorate_formats::{
    guest::{VmConfig, drive, keys, references},
    paths::STORAGE_CFG,
    storage::StorageConfig,
};

/// Nodes by guest. A guest without an entry is unrestricted.
type Usable = Arc<BTreeMap<Sid, BTreeSet<String>>>;

/// The result for the last inputs. Only the configs that have changed since are parsed again.
#[derive(Default)]
pub(crate) struct DiskAccess {
    files: Files,
    nodes: BTreeSet<String>,
    usable: Usable,
}

impl DiskAccess {
    /// The result for these files and nodes.
    pub(crate) fn update(&mut self, files: &Files, nodes: &BTreeSet<String>) -> Usable {
        if *nodes != self.nodes || files.text(STORAGE_CFG) != self.files.text(STORAGE_CFG) {
            *self = Self { nodes: nodes.clone(), ..Self::default() };
        }
        if !files.has_same_guests(&self.files) {
            let storages = StorageConfig::parse(files.text(STORAGE_CFG).as_bytes()).unwrap_or_default();
            let usable = Arc::make_mut(&mut self.usable);
            usable.retain(|sid, _| files.resources().contains_key(sid) && files.owner(*sid).is_some());
            for sid in files.resources().keys() {
                let Some(owner) = files.owner(*sid) else { continue };
                let path = config_path(owner, *sid);
                if usable.contains_key(sid) && files.get(&path) == self.files.get(&path) {
                    continue;
                }
                match nodes_with_disks(files.text(&path), owner, &storages, nodes) {
                    Some(found) => usable.insert(*sid, found),
                    None => usable.remove(sid),
                };
            }
        }
        self.files = files.clone();
        self.usable.clone()
    }
}

/// The nodes that can access all disks of a guest; `None` if its config is invalid. A storage must be enabled for the node,
/// and shared unless the node owns the guest.
fn nodes_with_disks(
    config: &str,
    owner: &str,
    storages: &StorageConfig,
    nodes: &BTreeSet<String>,
) -> Option<BTreeSet<String>> {
    let config = VmConfig::parse(config.as_bytes()).ok()?;
    drive::drives(&config).ok()?;
    let mut attached = references::active(&config);
    attached.retain(references::Reference::is_attached);
    // At the same address or path, another node has another device.
    let is_pinned = config.values().any(|(key, value)| keys::needs_host_device(key, value))
        || attached.iter().any(|one| one.storage().is_none() && !one.is_shared);
    if is_pinned {
        return Some(nodes.iter().filter(|node| *node == owner).cloned().collect());
    }
    // SeaBIOS does not open the UEFI variables.
    attached.retain(|one| one.key != "efidisk0" || config.get("bios") == Some("ovmf"));
    // A start generates the cloud-init volume on any node that has its storage.
    let disks: Vec<_> = attached
        .iter()
        .filter_map(|one| Some((one.storage()?, one.is_shared || one.is_cloudinit())))
        .collect();
    let has = |node: &&String| {
        disks.iter().all(|(name, declared)| {
            let storage = storages.get(name);
            storage.is_some_and(|storage| {
                storage.is_for(node) && (*node == owner || *declared || storage.is_shared())
            })
        })
    };
    Some(nodes.iter().filter(has).cloned().collect())
}

#[cfg(test)]
mod tests {
    use ha_core::File;

    use super::*;

    #[test]
    fn a_guest_goes_only_where_its_disks_are() {
        let file = |text: &str| File { text: text.into(), version: 1 };
        let mut files = Files::from_iter([
            ("ha/resources.cfg".to_owned(), file("vm: 100\n\nvm: 101\n\nvm: 102\n\nvm: 103\n")),
            (
                STORAGE_CFG.to_owned(),
                file("nfs: san\n\tpath /san\n\tnodes hp1,hp2\n\ndir: local\n\tpath /x\n"),
            ),
            ("nodes/hp1/qemu-server/100.conf".to_owned(), file("scsi0: san:100/vm-100-disk-0.raw,size=1G\n")),
            (
                "nodes/hp1/qemu-server/101.conf".to_owned(),
                file("scsi0: local:101/vm-101-disk-0.raw,size=1G\n"),
            ),
            ("nodes/hp1/qemu-server/102.conf".to_owned(), file("cores: 1\n")),
            (
                "nodes/hp1/qemu-server/103.conf".to_owned(),
                file("scsi0: size=32G,file=san:103/vm-103-disk-0.raw\n"),
            ),
        ]);
        let nodes = BTreeSet::from(["hp1", "hp2", "hp3"].map(str::to_owned));
        let mut disks = DiskAccess::default();
        let usable = disks.update(&files, &nodes);
        let of = |vmid: &str| usable[&vmid.parse().unwrap()].iter().map(String::as_str).collect::<Vec<_>>();
        assert_eq!(of("100"), ["hp1", "hp2"]);
        assert_eq!(of("101"), ["hp1"], "its disk is on one node only");
        assert_eq!(of("102"), ["hp1", "hp2", "hp3"]);
        assert_eq!(of("103"), ["hp1", "hp2"], "the volume need not be the first property");

        files.set("nodes/hp1/qemu-server/102.conf", Some(file("scsi0: local:102/vm-102-disk-0.raw\n")));
        assert_eq!(disks.update(&files, &nodes)[&"102".parse().unwrap()].len(), 1, "its config has changed");
        for (line, count) in [
            ("tpmstate0: local:102/a.raw", 1),
            ("hostpci0: 01:00", 1),
            ("scsi0: /dev/sdz", 1),
            ("scsi0: /dev/sdz,shared=1", 3),
            ("ide2: local:102/vm-102-cloudinit.qcow2,media=cdrom", 3),
        ] {
            files.set("nodes/hp1/qemu-server/102.conf", Some(file(line)));
            assert_eq!(disks.update(&files, &nodes)[&"102".parse().unwrap()].len(), count, "{line}");
        }
        files.set(STORAGE_CFG, Some(file("nfs: san\n\tpath /san\n")));
        assert_eq!(disks.update(&files, &nodes)[&"100".parse().unwrap()], nodes, "the storage has changed");
    }
}
