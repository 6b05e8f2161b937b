//! Backups and their archives.
//!
//! | file | holds |
//! |---|---|
//! | `vm.rs`, `container.rs` | a backup: lock, snapshot, write, unlock |
//! | `archives.rs` | destination, listing and pruning of archives |
//! | `vma_writer.rs`, `tar.rs` | blocking I/O on VMA and tar archives |
//! | `compression.rs` | gzip, zstd and lzop |
//! | `relay.rs` | keeping a container's file systems apart from a storage that hangs |

pub(crate) mod archives;
pub(crate) mod compression;
mod container;
mod relay;
pub(crate) mod stop_mode;
pub(crate) mod tar;
pub(crate) mod vm;
pub(crate) mod vma_writer;
