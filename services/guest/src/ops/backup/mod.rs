//! Backups and their archives.
//!
//! | file | holds |
//! |---|---|
//! | `plan.rs` | the options, with the defaults of `/etc/vzdump.conf` |
//! | `job.rs`, `hook.rs` | the start and end of a job; its hook script |
//! | `run.rs` | a backup: lock, write, unlock, prune |
//! | `vm.rs`, `host_disk.rs`, `container.rs` | the content of an archive: disks, or files |
//! | `archives.rs`, `retention/` | destination and listing of archives; pruning |
//! | `earlier_guests.rs` | the archives of an earlier guest with the same VMID |
//! | `vma_writer.rs`, `tar.rs` | blocking I/O on VMA and tar archives |
//! | `compression.rs` | gzip, zstd and lzop |
//! | `stream.rs` | archives that a caller receives or sends |
//! | `checksum.rs` | the checksum of an uncompressed archive |
//! | `relay.rs` | keeping a container's file systems apart from a storage that hangs |

pub(crate) mod archives;
mod checksum;
pub(crate) mod compression;
mod container;
pub(crate) mod earlier_guests;
mod hook;
mod host_disk;
pub(crate) mod job;
pub(crate) mod plan;
mod relay;
pub(crate) mod retention;
pub(crate) mod run;
pub(crate) mod stop_mode;
pub(crate) mod stream;
pub(crate) mod tar;
mod unused;
pub(crate) mod vm;
pub(crate) mod vma_writer;
