//! Queries and settings of a node's operating system, and the support report.
//!
//! guestd serves them, because only its unit may open disks. `pvereport` links them, so that it works without a daemon.
//! A source that cannot be read is an error or an unknown state, never an empty list.
//!
//! | module | holds |
//! |---|---|
//! | `grpc.rs` | `SystemService` |
//! | `services.rs` | the state of the daemons and of the host's services |
//! | `journal/` | systemd's journal, or the log files of quorate-node |
//! | `disks/` | the disks, their SMART data and their findings |
//! | `packages.rs` | installed packages and pending updates |
//! | `repositories.rs` | the package repositories |
//! | `etc/` | the time zone and name resolution; nothing else changes the host |
//! | `report/` | the support report, and its allow lists |

mod disks;
mod etc;
mod grpc;
mod journal;
mod packages;
pub mod report;
mod repositories;
mod services;

use std::path::Path;

use quorate_daemon::{Root, status};
use quorate_types::Reason;
use tonic::{Code, Status};

pub use crate::grpc::System;

/// Why a call has failed.
#[derive(Debug, Clone, thiserror::Error)]
enum Error {
    /// The source cannot be read.
    #[error("{0}")]
    Failed(String),
    /// A file cannot be changed.
    #[error("cannot change /{0}: {1}")]
    Unchanged(&'static str, String),
    /// A file no longer has the expected digest.
    #[error("/{0} has changed since it was read (digest mismatch); read it again")]
    Stale(&'static str),
    /// A field of the request, and what is wrong with it.
    #[error("{0}: {1}")]
    Invalid(&'static str, String),
}

type Result<T, E = Error> = std::result::Result<T, E>;

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<quorate_program::Error> for Error {
    fn from(error: quorate_program::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        match error {
            Error::Failed(cause) => status::plain(Code::FailedPrecondition, Reason::HostQueryFailed, cause),
            Error::Unchanged(..) => {
                status::plain(Code::FailedPrecondition, Reason::HostChangeFailed, error.to_string())
            }
            Error::Stale(_) => status::plain(Code::Aborted, Reason::DigestMismatch, error.to_string()),
            Error::Invalid(field, problem) => status::invalid_field(field, problem),
        }
    }
}

/// Whether the node has the host to itself, unlike a node of a playground.
fn owns_host(root: &Root) -> bool {
    root.as_path() == Path::new("/")
}

/// Whether the daemons run as systemd units.
fn has_units(root: &Root) -> bool {
    owns_host(root)
        && Path::new("/run/systemd/system").exists()
        && !root.run_dir().join("quorate-node.pid").exists()
}
