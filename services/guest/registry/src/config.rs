//! Reading the configurations of guests.

use guestd_container::host_mount;
use quorate_client::File;
use quorate_formats::{guest::VmConfig, paths};
use quorate_types::{GuestKind, Vmid};

use crate::{Error, Registry};

/// The config lock of a guest that gets new volumes.
pub const CREATE_LOCK: &str = "create";
/// The config lock of a mounted container.
pub const MOUNT_LOCK: &str = "mounted";

/// The lookups of a guest that moves concurrently.
const FIND_ATTEMPTS: usize = 8;

/// How recent a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Read {
    /// From this node's copy of the store. That suffices for a status, or after a linearizable read of another file.
    Local,
    /// Linearizable, which requires quorum.
    Latest,
}

/// A guest configuration with the version that it was read at, for compare-and-swap.
#[derive(Debug, Clone)]
pub struct LoadedConfig {
    /// The guest.
    pub vmid: Vmid,
    /// Its owner, in whose directory the file is.
    pub node: String,
    /// VM or container.
    pub kind: GuestKind,
    /// The parsed configuration.
    pub config: VmConfig,
    /// The file's original content.
    pub text: bytes::Bytes,
    /// The file's version in the config store.
    pub version: u64,
}

impl LoadedConfig {
    /// Parses a configuration file of this node.
    pub fn parse(vmid: Vmid, node: &str, kind: GuestKind, file: File) -> Result<Self, Error> {
        let config = VmConfig::parse(&file.content).map_err(Error::syntax(vmid))?;
        Ok(Self { vmid, node: node.to_owned(), kind, config, text: file.content, version: file.version })
    }

    /// The empty configuration of a free VMID, which has version 0.
    pub fn vacant(vmid: Vmid, node: &str, kind: GuestKind) -> Self {
        Self {
            vmid,
            node: node.to_owned(),
            kind,
            config: VmConfig::default(),
            text: [].as_slice().into(),
            version: 0,
        }
    }

    /// The file's path in the config store.
    pub fn path(&self) -> String {
        paths::guest_config(&self.node, self.kind, self.vmid)
    }

    /// Rejects a guest of another kind than the `wanted` one, if there is one.
    pub fn require(self, wanted: impl Into<Option<GuestKind>>) -> Result<Self, Error> {
        match wanted.into() {
            Some(kind) if kind != self.kind => {
                Err(Error::WrongGuestType { vmid: self.vmid.get(), is: self.kind })
            }
            _ => Ok(self),
        }
    }
}

impl Registry {
    /// Reads a file of the config store.
    pub async fn read(&self, path: &str, how: Read) -> Result<Option<File>, Error> {
        Ok(match how {
            Read::Local => self.store.get(path).await?,
            Read::Latest => self.store.get_linearizable(path).await?,
        })
    }

    /// Like [`Self::load_config`], but rejects a container.
    pub async fn load_vm_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        self.load_config(vmid).await?.require(GuestKind::Vm)
    }

    /// Like [`Self::load_latest_config`], but rejects a container.
    pub async fn load_latest_vm_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        self.load_latest_config(vmid).await?.require(GuestKind::Vm)
    }

    /// Reads a local guest's configuration from this node's replica.
    pub async fn load_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        self.load(vmid, Read::Local).await
    }

    /// Reads a local guest's configuration linearizably, which requires quorum. Every change begins here, so this rejects a
    /// mounted container, even if its lock is skipped or was removed by hand.
    pub async fn load_latest_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        self.check_not_mounted(vmid)?;
        self.load(vmid, Read::Latest).await
    }

    /// Rejects a container whose volumes are mounted on the host.
    pub fn check_not_mounted(&self, vmid: Vmid) -> Result<(), Error> {
        if host_mount::is_mounted(&self.storages.node, vmid) {
            return Err(Error::Locked { vmid: vmid.get(), lock: MOUNT_LOCK.to_owned() });
        }
        Ok(())
    }

    /// Reads the configuration of a guest on any node. `None` if this node's replica has no such VM or container.
    pub async fn find_config(&self, vmid: Vmid, how: Read) -> Result<Option<LoadedConfig>, Error> {
        for _ in 0..FIND_ATTEMPTS {
            let placement = self.placement(vmid).await?.filter(|it| matches!(&*it.kind, "qemu" | "lxc"));
            let Some(placement) = placement else { return Ok(None) };
            if let Some(file) = self.read(&placement.config_path(vmid), how).await? {
                let kind = GuestKind::of_index(&placement.kind);
                return LoadedConfig::parse(vmid, &placement.node, kind, file).map(Some);
            }
        }
        Err(Error::DigestMismatch(vmid.get()))
    }

    /// Like [`Self::find_config`], and also `None` if the file cannot be parsed.
    pub async fn find_valid_config(&self, vmid: Vmid, how: Read) -> Result<Option<LoadedConfig>, Error> {
        match self.find_config(vmid, how).await {
            Err(Error::ConfigSyntax { .. }) => Ok(None),
            found => found,
        }
    }

    async fn load(&self, vmid: Vmid, how: Read) -> Result<LoadedConfig, Error> {
        for kind in GuestKind::ALL {
            if let Some(file) = self.read(&self.config_path(kind, vmid), how).await? {
                return LoadedConfig::parse(vmid, &self.node, kind, file);
            }
        }
        Err(match self.placement(vmid).await? {
            Some(placement) if placement.node != self.node => {
                Error::OnOtherNode { vmid: vmid.get(), node: placement.node }
            }
            _ => Error::GuestUnknown(vmid.get()),
        })
    }
}
