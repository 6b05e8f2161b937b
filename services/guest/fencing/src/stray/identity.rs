//! Distinguishes a second instance of a guest from another guest with the same VMID, which both sides of a split may have created.

use std::time::Duration;

use guestd_registry::{Error, Registry};
use quorate_formats::guest::{VmConfig, references};
use quorate_types::Vmid;
use serde_json::Value;

/// A VM that takes longer counts as a second instance, which must end within 5 s.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The UUID of a VM without `smbios1`.
const NO_UUID: &str = "00000000-0000-0000-0000-000000000000";

/// The identity of a running guest, according to its process.
#[derive(Debug)]
pub struct Identity {
    /// A VM's UUID or a container's MAC addresses.
    ids: Vec<String>,
    /// Text that contains the name of each image.
    images: String,
}

impl Identity {
    /// `None` if the guest has no UUID or MAC address, or cannot be inspected in time.
    pub async fn of(registry: &Registry, vmid: Vmid) -> Option<Self> {
        if let Some(container) = registry.containers.get(vmid) {
            let ids = container.mac_addresses().ok().filter(|ids| !ids.is_empty())?;
            let images: Vec<_> = container.images().iter().map(|path| path.display().to_string()).collect();
            // The path of a device need not name its volume.
            let are_named = images.iter().all(|path| path.contains("-disk-"));
            return are_named.then(|| Self { ids, images: images.join(" ") });
        }
        let vm = registry.vm(vmid)?;
        let query = async {
            let reply = vm.execute("query-uuid", Value::Null).await.ok()?;
            let uuid = reply["UUID"].as_str().filter(|uuid| *uuid != NO_UUID)?.to_owned();
            let nodes = vm.execute("query-named-block-nodes", Value::Null).await.ok()?;
            Some(Self { ids: vec![uuid], images: nodes.to_string() })
        };
        tokio::time::timeout(QUERY_TIMEOUT, query).await.ok()?
    }

    /// Whether `config` describes another guest: it has other IDs, and no shared disk with the name of one of this guest's images.
    pub async fn differs_from(&self, registry: &Registry, config: &VmConfig) -> Result<bool, Error> {
        let options = config
            .values()
            .filter(|(key, _)| *key == "smbios1" || key.starts_with("net"))
            .flat_map(|(_, value)| value.split(','));
        let ids: Vec<_> =
            options.filter_map(|one| one.strip_prefix("uuid=").or(one.strip_prefix("hwaddr="))).collect();
        if ids.is_empty() || ids.iter().any(|id| self.ids.iter().any(|own| own.eq_ignore_ascii_case(id))) {
            return Ok(false);
        }
        let storages = registry.storages.storage_config().await?;
        Ok(references::active(config).iter().filter(|one| !one.is_read_only).all(|one| {
            let storage = one.storage().and_then(|name| storages.get(name));
            let is_local = !one.is_shared && storage.is_some_and(|storage| !storage.is_shared());
            is_local || !self.images.contains(one.text.rsplit([':', '/']).next().unwrap_or_default())
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, fencing};

    #[tokio::test]
    async fn another_vm_has_another_uuid_and_no_disk_in_common() {
        let configd = FakeStore::default();
        configd.put("storage.cfg", "dir: own\n\tpath /own\n\ndir: nas\n\tpath /nas\n\tshared 1\n");
        let (_root, fencing) = fencing("hp1", &configd);
        let identity =
            Identity { ids: vec!["aa".to_owned()], images: "/images/100/vm-100-disk-0.raw".to_owned() };
        for (text, differs) in [
            ("memory: 16", false),
            ("net0: hwaddr=bb\nnet1: hwaddr=AA", false),
            ("net0: hwaddr=bb\nrootfs: nas:100/vm-100-disk-0.raw", false),
            ("net0: hwaddr=bb\nrootfs: nas:100/vm-100-disk-1.raw", true),
            ("smbios1: uuid=AA", false),
            ("smbios1: uuid=bb\nscsi0: nas:100/vm-100-disk-0.raw", false),
            ("smbios1: uuid=bb\nscsi0: nas:100/vm-100-disk-1.raw", true),
            ("smbios1: uuid=bb\nscsi0: own:100/vm-100-disk-0.raw", true),
        ] {
            let config = VmConfig::parse(text.as_bytes()).unwrap();
            assert_eq!(identity.differs_from(&fencing.registry, &config).await.unwrap(), differs, "{text}");
        }
    }
}
