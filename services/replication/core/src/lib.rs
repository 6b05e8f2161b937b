//! Synchronous replication of a VM's local disks to one other node, without I/O. See `docs/internals/disk-replication.md`.
//!
//! QEMU moves the data: a `quorum` node sends each write to the local volume and to an NBD export on the replica, and pauses
//! the VM if either fails. This crate decides when the VM may continue alone, when the copies are equal again, and which
//! node may run the VM next.
//!
//! | file | holds |
//! |---|---|
//! | `record.rs` | the guest's record in the config store, and its transitions |
//! | `stamp.rs` | the local proof that a node's volumes are the copy that the record means |
//! | `primary/` | the state machine of the node that runs the VM |
//! | `watchdog.rs` | the detection of a replica that hangs |
//! | `replica.rs` | the life cycle of the export |
//! | `promotion.rs` | the rule for HA's takeover, and the quorum rules that it can rely on |
//! | `eligibility.rs` | the guests that cannot be protected |

pub mod eligibility;
mod error;
pub mod primary;
pub mod promotion;
mod record;
pub mod replica;
mod stamp;
mod watchdog;

pub use error::Error;
pub use record::{Cause, Record, State, Unprotected};
pub use stamp::{LocalCopy, Mismatch, Stamp, VolumeIdentity};
pub use watchdog::Watchdog;
