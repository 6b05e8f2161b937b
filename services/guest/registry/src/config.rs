//! Reading the configurations of this node's guests.

use guestd_container::host_mount;
use quorate_client::File;
use quorate_formats::guest::VmConfig;
use quorate_types::{GuestKind, Vmid};

use crate::{Error, Registry};

/// The config lock of a guest that gets new volumes.
pub const CREATE_LOCK: &str = "create";
/// The config lock of a mounted container.
pub const MOUNT_LOCK: &str = "mounted";

/// A guest configuration with the version that it was read at, for compare-and-swap.
#[derive(Debug, Clone)]
pub struct LoadedConfig {
    /// VM or container.
    pub kind: GuestKind,
    /// The parsed configuration.
    pub config: VmConfig,
    /// The file's original content.
    pub text: bytes::Bytes,
    /// The file's version in the config store.
    pub version: u64,
}

impl Registry {
    /// Like [`Self::load_config`], but rejects a container.
    pub async fn load_vm_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        require_vm(vmid, self.load_config(vmid).await?)
    }

    /// Like [`Self::load_latest_config`], but rejects a container.
    pub async fn load_latest_vm_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        require_vm(vmid, self.load_latest_config(vmid).await?)
    }

    /// Reads a local guest's configuration from this node's replica.
    pub async fn load_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        for kind in GuestKind::ALL {
            if let Some(file) = self.store.get(&self.config_path(kind, vmid)).await? {
                return parse_config(vmid, kind, file);
            }
        }
        Err(self.not_local_error(vmid).await?)
    }

    /// Reads a local guest's configuration linearizably, which requires quorum. Every change begins here, so this rejects a
    /// mounted container, even if its lock is skipped or was removed by hand.
    pub async fn load_latest_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        if host_mount::is_mounted(&self.storages.node, vmid) {
            return Err(Error::Locked { vmid: vmid.get(), lock: MOUNT_LOCK.to_owned() });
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

/// Rejects a VM.
pub fn require_container(vmid: Vmid, loaded: LoadedConfig) -> Result<LoadedConfig, Error> {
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

/// Parses a configuration file.
pub fn parse_config(vmid: Vmid, kind: GuestKind, file: File) -> Result<LoadedConfig, Error> {
    let config = VmConfig::parse(&file.content);
    let config = config.map_err(|source| Error::ConfigSyntax { vmid: vmid.get(), source })?;
    Ok(LoadedConfig { kind, config, text: file.content, version: file.version })
}
