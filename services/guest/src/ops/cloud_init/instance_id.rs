//! Keeps the instance ID of a VM when it moves to a node with other DNS settings.

use std::{sync::Arc, time::Duration};

use guest_core::cloud_init::pinned_dns;
use quorate_formats::guest::VmConfig;
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;

use crate::{
    admit::{Caller, Intent, admit_holding},
    error::{Error, RegistryError},
    guests::Guests,
    ops::configure::resolver::host_resolver,
};

/// The pause while the config store is read-only, or a VM is busy.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Records this node's DNS settings before a VM's drive is first generated. Returns whether the configuration has changed.
pub(crate) fn pin(guests: &Guests, config: &mut VmConfig) -> bool {
    pinned_dns::record(config, &host_resolver(guests))
}

/// Does the same, once, for the VMs whose drives an earlier release or Proxmox VE has generated on this node.
pub(crate) async fn pin_existing(guests: Arc<Guests>, shutdown: CancellationToken) {
    let work = async {
        while !pin_all(&guests).await {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        std::future::pending::<()>().await;
    };
    shutdown.run_until_cancelled(work).await;
}

/// Returns whether no VM is left.
async fn pin_all(guests: &Guests) -> bool {
    let Ok(placements) = guests.placements().await else { return false };
    let mut is_complete = guests.store.is_writable().await;
    for (vmid, placement) in placements {
        if placement.node == guests.node && placement.kind == "qemu" {
            is_complete &= pin_stored(guests, vmid).await.unwrap_or(false);
        }
    }
    is_complete
}

/// Returns whether the VM needs no further attempt.
async fn pin_stored(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    let mut loaded = match guests.load_config(vmid).await {
        Err(RegistryError::ConfigSyntax { .. }) => return Ok(true),
        loaded => loaded?,
    };
    if !pin(guests, &mut loaded.config) {
        return Ok(true);
    }
    let Some(guest_lock) = guests.try_lock_guest(vmid) else { return Ok(false) };
    let mut guest = admit_holding(guests, vmid, &guest_lock, Intent::Configure, Caller::USER).await?;
    pin(guests, &mut guest.config);
    guest.save().await.map(|()| true)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn the_existing_vms_of_this_node_are_pinned_once_they_are_unlocked() {
        let configd = FakeStore::default();
        let (root, guests) = guests("hp1", &configd);
        fs::create_dir_all(root.path().join("etc")).unwrap();
        fs::write(root.path().join("etc/resolv.conf"), "nameserver 192.0.2.53\nsearch a.example\n").unwrap();
        let drive = "ide2: local:100/vm-100-cloudinit.raw,media=cdrom\n";
        let [own, plain, other] = ["hp1/qemu-server/100", "hp1/qemu-server/101", "hp2/qemu-server/102"]
            .map(|path| format!("nodes/{path}.conf"));
        configd.put(&own, format!("{drive}lock: backup\n"));
        configd.put(&plain, "memory: 16\n");
        configd.put(&other, drive);
        assert!(!pin_all(&guests).await);

        configd.put(&own, format!("{drive}meta: ctime=1\n"));
        assert!(pin_all(&guests).await);

        assert_eq!(configd.text(&own).unwrap(), format!("{drive}meta: ctime=1,dns=192.0.2.53/a.example\n"));
        assert_eq!([plain, other].map(|path| configd.text(&path).unwrap()), ["memory: 16\n", drive]);
    }
}
