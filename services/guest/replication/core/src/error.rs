//! The reasons for which a start, a migration or a request to the replica is rejected.

use crate::{Mismatch, State, eligibility::Ineligible};

/// A rejection. The caller prefixes the message with the guest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The guest or the cluster cannot be protected.
    #[error(transparent)]
    Ineligible(#[from] Ineligible),
    /// Only the primary may do this.
    #[error("node '{node}' does not hold the primary copy of the disks; use node '{primary}'")]
    NotPrimary {
        /// The node that tried.
        node: String,
        /// The primary.
        primary: String,
    },
    /// Only the replica may do this.
    #[error("node '{node}' does not hold the replica of the disks; use node '{replica}'")]
    NotReplica {
        /// The node that tried.
        node: String,
        /// The replica.
        replica: String,
    },
    /// The replica may lack acknowledged writes.
    #[error(
        "the replica is {state} and may lack acknowledged writes; wait until node '{primary}' has resynchronized it"
    )]
    NotCurrent {
        /// The record's state.
        state: State,
        /// The node that has all writes.
        primary: String,
    },
    /// The replica's copy was the primary before a forced promotion.
    #[error(
        "the copy on node '{node}' has writes that the guest lacks; save what you need from it, then run 'pvesr update --discard-replica'"
    )]
    Diverged {
        /// The replica.
        node: String,
    },
    /// A node's volumes are not the copy that the record means.
    #[error("the copy of the disks on node '{node}' cannot be used: {mismatch}")]
    InvalidCopy {
        /// The node.
        node: String,
        /// The cause.
        mismatch: Mismatch,
    },
    /// A migration cannot rely on both copies.
    #[error("a copy of the disks has failed or is unreachable; retry when the replica is current")]
    CopyFailed,
    /// The source of a migration runs again after it has sent its memory.
    #[error("the VM was resumed during the switchover; retry the migration")]
    Resumed,
    /// A former primary can still write to its copy.
    #[error("the VM's old process on node '{node}' has not exited; retry when it has")]
    VmAlive {
        /// The node.
        node: String,
    },
    /// The request names an export that no longer exists.
    #[error("the export has ended; open a new one")]
    ExportEnded,
    /// The request was made for an earlier record.
    #[error("the request is for generation {requested}, but the disks are at generation {actual}; retry")]
    WrongGeneration {
        /// The request's generation.
        requested: u64,
        /// The record's generation.
        actual: u64,
    },
}
