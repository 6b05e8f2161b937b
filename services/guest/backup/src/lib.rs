//! The data paths of guestd's backups and restores. guestd locks the guest and captures its state, and this crate moves the data.
//!
//! | file | holds |
//! |---|---|
//! | `archive/` | VMA and tar archives |
//! | `repository.rs` | the same transfers to and from a `restic` storage, which the backup worker carries out |
//! | `changes/` | the blocks of each VM's disks that have changed since its last backup |
//! | `throttle.rs` | bandwidth limit, progress and cancellation |

pub mod archive;
pub mod changes;
mod error;
pub mod repository;
mod throttle;

pub use self::{error::CopyError, throttle::Throttle};
