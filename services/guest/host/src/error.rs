//! The errors of both kinds of guest.

use std::{io, path::PathBuf, time::Duration};

use guestd_volumes::Error as VolumeError;
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::keys::KeyError;
use quorate_types::{Reason, Vmid};
use tonic::Code;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// This node holds no valid HA lease.
    #[error("guest {0} is managed by HA, and this node holds no HA lease to run it: see 'ha-manager status'")]
    HaNoLease(u32),
    /// The HA guard could not be started.
    #[error("cannot start the HA guard of guest {vmid}: {reason}")]
    GuardFailed {
        /// The guest.
        vmid: u32,
        /// The cause.
        reason: String,
    },
    /// A configuration has an invalid or rejected setting.
    #[error("the configuration of guest {vmid} cannot be used: {key}: {reason}")]
    InvalidSetting {
        /// The guest.
        vmid: u32,
        /// The key.
        key: String,
        /// The cause.
        reason: String,
    },
    /// The guest did not shut down in time.
    #[error("shutdown of guest {vmid} timed out after {} s; to stop it immediately: qm stop {vmid}", timeout.as_secs())]
    ShutdownTimeout {
        /// The guest.
        vmid: u32,
        /// The timeout.
        timeout: Duration,
    },
    /// Another console is attached to the serial port.
    #[error("the serial port of guest {0} is in use by another console")]
    ConsoleInUse(u32),
    /// The guest has as many open consoles as it may.
    #[error("guest {0} already has {max} open consoles; close one", max = crate::console::OPEN_MAX)]
    TooManyConsoles(u32),
    /// The volume or the storage of a key cannot be used. The status has the code and the reason of `error`.
    #[error("{key}: {}", chain(error))]
    AboutKey {
        /// The key.
        key: String,
        /// The cause.
        error: VolumeError,
    },
    /// A storage, a volume, a file or the config store failed.
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

impl Error {
    /// For `map_err`: an I/O error on this path.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |source| VolumeError::file(path)(source).into()
    }

    /// For `map_err`: a setting of this guest that cannot be used.
    pub fn setting(vmid: Vmid) -> impl Fn(KeyError) -> Self {
        move |KeyError { key, reason }| Self::InvalidSetting { vmid: vmid.get(), key, reason }
    }

    /// For `map_err`: names the key in an error about its volume or its storage.
    pub fn about_key(key: &str) -> impl Fn(VolumeError) -> Self {
        move |error| match error.concerns_key() {
            true => Self::AboutKey { key: key.to_owned(), error },
            false => error.into(),
        }
    }

    /// The gRPC code, the reason and the metadata.
    pub fn classify(&self) -> (Code, Reason, Vec<(&'static str, String)>) {
        use Code::{DeadlineExceeded, FailedPrecondition, ResourceExhausted};
        let vmid = |vmid: &u32| ("vmid", vmid.to_string());
        match self {
            Self::HaNoLease(id) => (FailedPrecondition, Reason::HaNoLease, vec![vmid(id)]),
            Self::GuardFailed { vmid: id, .. } => (FailedPrecondition, Reason::HaGuardFailed, vec![vmid(id)]),
            Self::InvalidSetting { vmid: id, key, .. } => {
                (FailedPrecondition, Reason::ConfigMalformed, vec![vmid(id), ("key", key.clone())])
            }
            Self::ShutdownTimeout { vmid: id, .. } => {
                (DeadlineExceeded, Reason::ShutdownTimeout, vec![vmid(id)])
            }
            Self::ConsoleInUse(id) | Self::TooManyConsoles(id) => {
                (ResourceExhausted, Reason::ConsoleInUse, vec![vmid(id)])
            }
            Self::AboutKey { key, error } => {
                let (code, reason, mut metadata) = error.classify();
                metadata.push(("key", key.clone()));
                (code, reason, metadata)
            }
            Self::Volume(error) => error.classify(),
        }
    }
}
