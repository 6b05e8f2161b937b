//! Brings a lost cluster back from a `restic` storage: first its configuration, as an import, and then each guest, by an ordinary
//! restore.
//!
//! Every step compares the repository with the config store, and does only what is missing. An interrupted recovery therefore
//! journals nothing but its request, and can be repeated on any node.
//!
//! | file | holds |
//! |---|---|
//! | `service.rs` | [`Service`]: the gRPC service |
//! | `repository.rs` | reading the repository, through the backup worker |
//! | `survey.rs` | the choice of a saved config store, and its comparison with this cluster |
//! | `files.rs` | the saved files, adapted to this cluster, without I/O |
//! | `lost.rs` | the lost guests and their backups, without I/O |
//! | `procedure.rs` | the steps |
//! | `placement.rs` | the node and the storage of each guest |
//! | `guest.rs` | the restore of one guest |

mod files;
mod guest;
mod lost;
mod placement;
mod procedure;
mod repository;
mod service;
mod survey;

pub use self::service::Service;

/// The lock that allows one recovery at a time.
pub(super) const LOCK: &str = "recovery";
