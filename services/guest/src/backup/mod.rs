//! Backup, restore and clone: BackupService.
//!
//! | file | holds |
//! |---|---|
//! | `vzdump.rs` | a backup: lock, snapshot, write, unlock |
//! | `restore.rs` | `qmrestore`: reserve the VMID, write the disks, commit the configuration |
//! | `clone.rs` | `qm clone` |
//! | `archives.rs` | destination, listing and pruning of archives |
//! | `vma_writer.rs`, `vma_reader.rs` | blocking I/O between disks and VMA archives |
//! | `compression.rs` | gzip, zstd and lzop |
//! | `relay.rs` | keeping a container's file systems apart from a storage that hangs |

pub(crate) mod archives;
pub(crate) mod clone;
pub(crate) mod compression;
pub(crate) mod relay;
pub(crate) mod restore;
mod vma_reader;
pub(crate) mod vma_writer;
pub(crate) mod vzdump;
