//! Restoring the config store from a backup, and importing the database of a Proxmox VE node.
//!
//! `PlanRestore` parses an upload and compares it with a snapshot of the store. The plan stays in memory until
//! `ApplyRestore` turns it into a journaled procedure, so a client that disconnects earlier has changed nothing.
//!
//! | file | holds |
//! |---|---|
//! | `service.rs` | [`Service`]: the gRPC service |
//! | `upload.rs` | receiving and parsing an upload |
//! | `plan.rs` | the planner: changes and conflicts, without I/O |
//! | `identity.rs` | the files that identify a cluster and must not be replaced |
//! | `merge.rs` | turning another cluster's files into additions to this cluster's, for `pvecm pull --config` |
//! | `hold.rs` | keeping another cluster's guests and jobs inactive |
//! | `capacity.rs` | the store's limits and usage |
//! | `pending.rs` | plans that wait for `ApplyRestore` |
//! | `apply.rs` | the procedure that commits a plan |
//! | `backup.rs` | snapshots of the local store |
//! | `recovery/` | the recovery of a lost cluster from a `restic` storage |

mod apply;
pub mod backup;
mod capacity;
mod hold;
mod identity;
mod merge;
mod pending;
mod plan;
pub mod recovery;
mod service;
mod upload;

use quorate_config_backup::{Node, Snapshot};

pub(crate) use self::hold::Hold;
pub use self::service::Service;

/// The content of a file of a snapshot; `None` if the path is missing or a directory.
fn content<'a>(snapshot: &'a Snapshot, path: &str) -> Option<&'a [u8]> {
    match &snapshot.get(path)?.node {
        Node::File(content) => Some(content),
        Node::Directory => None,
    }
}
