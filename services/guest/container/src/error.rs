//! The errors of containers.

use std::{io, path::PathBuf};

use guestd_host::Error as HostError;
use guestd_volumes::Error as VolumeError;
use quorate_formats::guest::keys::KeyError;
use quorate_types::{Reason, Vmid};
use tonic::Code;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An LXC command failed.
    #[error("LXC failed for guest {vmid}: {reason}")]
    Lxc {
        /// The guest.
        vmid: u32,
        /// The error output of LXC, or the OS error.
        reason: String,
    },
    /// The node cannot provide or apply a setting of a container.
    #[error("container {vmid}: {key}: {reason}")]
    Container {
        /// The guest.
        vmid: u32,
        /// The key.
        key: String,
        /// The cause, and the remedy.
        reason: String,
    },
    /// The file system of a container that has ended is still in use.
    #[error("the file system of guest {0} is still mounted by another process of this node")]
    StillMounted(u32),
    /// `pct unmount` has failed.
    #[error("cannot unmount container {vmid}: {cause}; end the processes that use its files, and retry")]
    Unmount {
        /// The guest.
        vmid: u32,
        /// The busy mount or volume.
        cause: String,
    },
    /// Multiple mount protection has rejected a volume.
    #[error("guest {vmid} cannot start until its disk is released: another node has {key} mounted")]
    MountedElsewhere {
        /// The guest.
        vmid: u32,
        /// The volume's key.
        key: String,
    },
    /// Another node relies on an image lock that this node cannot see.
    #[error(
        "guest {vmid} cannot start: node {node} may still write to {key}, and this node cannot see its lock; mount the storage \
         with that node's options or, if that node is off, run e2fsck on the image"
    )]
    UnseenLock {
        /// The guest.
        vmid: u32,
        /// The volume's key.
        key: String,
        /// The node that has taken the lock.
        node: String,
    },
    /// The HA lease neither exempts a guest that is at risk of late writes, nor has its takeover wait for the watchdog.
    #[error(
        "guest {vmid} cannot use its volumes until this node's HA lease exempts it, because {cause}; see 'ha-manager status'"
    )]
    NotExempt {
        /// The guest.
        vmid: u32,
        /// Why its writes could arrive after a takeover.
        cause: String,
    },
    /// The caller gave up while the file systems were being mounted.
    #[error("the mounts of guest {0} were abandoned")]
    Abandoned(u32),
    /// A cause that is the same for VMs and containers.
    #[error(transparent)]
    Host(#[from] HostError),
}

impl Error {
    /// For `map_err`: an I/O error on this path.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |source| VolumeError::file(path)(source).into()
    }

    /// For `map_err`: a setting of this guest that cannot be used.
    pub(crate) fn setting(vmid: Vmid) -> impl Fn(KeyError) -> Self {
        move |error| HostError::setting(vmid)(error).into()
    }

    /// For `map_err`: why a key of a container cannot take effect.
    pub fn container(vmid: Vmid, key: &str) -> impl Fn(String) -> Self {
        move |reason| Self::Container { vmid: vmid.get(), key: key.to_owned(), reason }
    }

    /// The gRPC code, the reason and the metadata.
    pub fn classify(&self) -> (Code, Reason, Vec<(&'static str, String)>) {
        use Code::{Aborted, FailedPrecondition};
        let vmid = |vmid: &u32| ("vmid", vmid.to_string());
        match self {
            Self::MountedElsewhere { vmid: id, .. } | Self::UnseenLock { vmid: id, .. } => {
                (FailedPrecondition, Reason::ImageLocked, vec![vmid(id)])
            }
            Self::Lxc { vmid: id, .. } => (FailedPrecondition, Reason::LxcFailed, vec![vmid(id)]),
            Self::Container { vmid: id, key, .. } => {
                (FailedPrecondition, Reason::LxcFailed, vec![vmid(id), ("key", key.clone())])
            }
            Self::StillMounted(id) | Self::Unmount { vmid: id, .. } => {
                (FailedPrecondition, Reason::RootMounted, vec![vmid(id)])
            }
            Self::NotExempt { vmid: id, .. } => (FailedPrecondition, Reason::HaNoLease, vec![vmid(id)]),
            Self::Abandoned(id) => (Aborted, Reason::TaskCancelled, vec![vmid(id)]),
            Self::Host(error) => error.classify(),
        }
    }
}

impl From<VolumeError> for Error {
    fn from(error: VolumeError) -> Self {
        Self::Host(error.into())
    }
}
