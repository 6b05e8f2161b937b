//! Snapshots of the config store, and the two file formats that hold one. The CLI writes these files; clusterd restores them.
//!
//! - [`archive`]: the tar archive of `pvecm cfg backup`
//! - [`database`]: `config.db`, the SQLite database of pmxcfs
//! - [`paths`]: validation and classification of the paths in a snapshot
//! - [`saved`]: the copies of the archive on a `restic` storage

pub mod archive;
pub mod database;
pub mod paths;
pub mod saved;
mod snapshot;

pub use snapshot::{BYTES_MAX, ENTRIES_MAX, Entry, FILE_MAX, Node, Snapshot, receive};
