//! The errors of VMs.

use std::{io, path::PathBuf};

use guestd_host::Error as HostError;
use guestd_volumes::Error as VolumeError;
use quorate_formats::guest::{ReadError, keys::KeyError};
use quorate_types::{Reason, Vmid};
use tonic::Code;

use crate::qmp::QmpError;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No QEMU command line can be built from a configuration.
    #[error("{0}")]
    CommandLine(ReadError),
    /// QEMU failed to start, or a snapshot job failed.
    #[error("QEMU failed for guest {vmid}: {reason}")]
    Qemu {
        /// The guest.
        vmid: u32,
        /// The error output of QEMU, or the OS error.
        reason: String,
    },
    /// The node cannot provide what a setting of a VM needs.
    #[error("guest {vmid} cannot start on this node: {key}: {reason}")]
    HostLacks {
        /// The guest.
        vmid: u32,
        /// The key.
        key: String,
        /// What is missing, and the remedy.
        reason: String,
    },
    /// The guest agent is missing, silent, or has rejected a command.
    #[error("guest agent of VM {vmid}: {reason}")]
    Agent {
        /// The guest.
        vmid: u32,
        /// The cause.
        reason: String,
    },
    /// A QMP command failed.
    #[error("QMP error for guest {vmid}")]
    Qmp {
        /// The guest.
        vmid: u32,
        /// The cause.
        source: QmpError,
    },
    /// QEMU rejected a `qm monitor` command.
    #[error("{0}")]
    MonitorRejected(String),
    /// A key has an invalid value.
    #[error(transparent)]
    Key(#[from] KeyError),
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

    /// For `map_err`: why this node cannot provide what a key needs.
    pub fn host_lacks(vmid: Vmid, key: &str) -> impl Fn(String) -> Self {
        move |reason| Self::HostLacks { vmid: vmid.get(), key: key.to_owned(), reason }
    }

    /// For `map_err`: a QMP error of this VM.
    pub fn qmp(vmid: Vmid) -> impl Fn(QmpError) -> Self {
        move |source| Self::Qmp { vmid: vmid.get(), source }
    }

    /// The gRPC code, the reason and the metadata.
    pub fn classify(&self) -> (Code, Reason, Vec<(&'static str, String)>) {
        use Code::{FailedPrecondition, InvalidArgument};
        let vmid = |vmid: &u32| ("vmid", vmid.to_string());
        match self {
            Self::CommandLine(_) => (FailedPrecondition, Reason::ConfigMalformed, vec![]),
            Self::Qemu { vmid: id, .. } => (FailedPrecondition, Reason::QemuFailed, vec![vmid(id)]),
            Self::HostLacks { vmid: id, key, .. } => {
                (FailedPrecondition, Reason::QemuFailed, vec![vmid(id), ("key", key.clone())])
            }
            Self::Agent { vmid: id, .. } => (FailedPrecondition, Reason::AgentFailed, vec![vmid(id)]),
            Self::Qmp { vmid: id, .. } => (FailedPrecondition, Reason::QmpFailed, vec![vmid(id)]),
            Self::MonitorRejected(_) => (InvalidArgument, Reason::MonitorRefused, vec![]),
            Self::Key(error) => (InvalidArgument, Reason::KeyInvalid, vec![("key", error.key.clone())]),
            Self::Host(error) => error.classify(),
        }
    }
}

impl From<VolumeError> for Error {
    fn from(error: VolumeError) -> Self {
        Self::Host(error.into())
    }
}

/// Not a source: its message already has the cause, which a chain would repeat.
impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        Self::CommandLine(error)
    }
}
