//! Disk replication: copies of a guest's local volumes on another node. See `services/guest/replication/core/README.md`.
//!
//! | path | holds |
//! |---|---|
//! | `jobs/` | the jobs in `replication.cfg`: their changes and their status |
//! | `sync/` | synchronous replication, which drives [`replication_core`] |
//! | `scheduled/` | ZFS snapshots that are sent on a schedule or for a migration |
//! | `store.rs` | the jobs and records in the config store |
//! | `files.rs` | this node's state files |
//! | `peer.rs` | calls and data between the nodes |

mod files;
pub(crate) mod jobs;
pub(crate) mod peer;
pub(crate) mod scheduled;
pub(crate) mod store;
pub(crate) mod sync;

use std::fmt::Display;

use quorate_types::{Reason, Vmid};
use tonic::Code;

use crate::error::Error;

/// A failed precondition of a guest. `cause` includes the remedy.
pub(crate) fn rejected(vmid: Vmid, reason: Reason, cause: impl Display) -> Error {
    Error::Replication { code: Code::FailedPrecondition, reason, message: format!("guest {vmid}: {cause}") }
}
