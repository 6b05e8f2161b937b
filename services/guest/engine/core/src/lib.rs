//! guestd's operation engine, without I/O. See `services/guest/engine/core/README.md`.
//!
//! An operation only works forwards. Before each effect, it adds to its [`Record`] what would have to be cleaned up, and its
//! commit replaces that by what remains to be done. However it ends, the [`Reconciler`] then empties the record.
//!
//! | file | holds |
//! |---|---|
//! | `record.rs` | the record, its format and its transitions |
//! | `reconciler.rs` | the next step for a record whose operation has ended |
//! | `legacy.rs` | the crash records of releases 0.1.0 and 0.2.0 |

pub mod legacy;
mod reconciler;
mod record;

pub use reconciler::{Action, Reconciler, Step, View};
pub use record::{PartialFile, Phase, Record, Restart, SNAPSHOT_STATE, Snapshot};
