//! Reading and writing the configurations of this node's guests.

use guestd_container::host_mount;
use quorate_formats::guest::VmConfig;
use quorate_types::{GuestKind, Vmid};

use super::{Guests, LoadedConfig, parse_config};
use crate::error::Error;

impl Guests {
    /// Like [`Self::load_latest_config`], but rejects a VM.
    pub(crate) async fn load_container_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        require_container(vmid, self.load_latest_config(vmid).await?)
    }

    /// Like [`Self::load_config`], but rejects a container.
    pub(crate) async fn load_vm_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        require_vm(vmid, self.load_config(vmid).await?)
    }

    /// Like [`Self::load_latest_config`], but rejects a container.
    pub(crate) async fn load_latest_vm_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        require_vm(vmid, self.load_latest_config(vmid).await?)
    }

    /// Reads a local guest's configuration from this node's replica.
    pub(crate) async fn load_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        for kind in GuestKind::ALL {
            if let Some(file) = self.store.get(&self.config_path(kind, vmid)).await? {
                return parse_config(vmid, kind, file);
            }
        }
        Err(self.not_local_error(vmid).await?)
    }

    /// Reads a local guest's configuration linearizably, which requires quorum. Every change begins here, so this rejects a
    /// mounted container, even if its lock is skipped or was removed by hand.
    pub(crate) async fn load_latest_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        if host_mount::is_mounted(&self.storages.node, vmid) {
            return Err(Error::Locked { vmid: vmid.get(), lock: crate::admit::MOUNT_LOCK.to_owned() });
        }
        for kind in GuestKind::ALL {
            if let Some(file) = self.store.get_linearizable(&self.config_path(kind, vmid)).await? {
                return parse_config(vmid, kind, file);
            }
        }
        Err(self.not_local_error(vmid).await?)
    }

    async fn not_local_error(&self, vmid: Vmid) -> Result<Error, Error> {
        Ok(match self.placement(vmid).await? {
            Some(placement) if placement.node != self.node => {
                Error::OnOtherNode { vmid: vmid.get(), node: placement.node }
            }
            _ => Error::GuestUnknown(vmid.get()),
        })
    }
}

pub(crate) fn require_container(vmid: Vmid, loaded: LoadedConfig) -> Result<LoadedConfig, Error> {
    match loaded.kind {
        GuestKind::Container => Ok(loaded),
        is @ GuestKind::Vm => Err(Error::WrongGuestType { vmid: vmid.get(), is }),
    }
}

fn require_vm(vmid: Vmid, loaded: LoadedConfig) -> Result<LoadedConfig, Error> {
    if loaded.kind == GuestKind::Vm {
        Ok(loaded)
    } else {
        Err(Error::WrongGuestType { vmid: vmid.get(), is: loaded.kind })
    }
}

/// Rejects a guest with a config lock, unless `skip` is set.
pub(crate) fn check_lock(vmid: Vmid, config: &VmConfig, skip: bool) -> Result<(), Error> {
    match config.lock().filter(|_| !skip) {
        Some(lock) => Err(Error::Locked { vmid: vmid.get(), lock: lock.to_owned() }),
        None => Ok(()),
    }
}
