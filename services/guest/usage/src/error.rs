//! The errors of `UsageService`, and their gRPC statuses.

use std::{io, path::PathBuf};

use guestd_volumes::Error as VolumeError;
use quorate_daemon::{status, telemetry::chain};
use quorate_types::{Reason, VmidError};
use tonic::{Code, Status};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// A VMID is out of range.
    #[error(transparent)]
    Vmid(#[from] VmidError),
    /// A field of the request is invalid, or a file or a call to another daemon failed.
    #[error(transparent)]
    Node(#[from] VolumeError),
}

impl Error {
    /// For `map_err`: an I/O error on this path.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |source| VolumeError::file(path)(source).into()
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Node(status.into())
    }
}

impl From<quorate_client::Error> for Error {
    fn from(error: quorate_client::Error) -> Self {
        Self::Node(error.into())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        match error {
            Error::Vmid(error) => {
                status::error(Code::InvalidArgument, Reason::VmidInvalid, chain(&error), [("", ""); 0])
            }
            Error::Node(error) => error.into(),
        }
    }
}
