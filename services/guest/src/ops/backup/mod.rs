//! Backups, as archives or in a repository. [`guestd_backup`] moves their data.
//!
//! | file | holds |
//! |---|---|
//! | `plan.rs` | the options, with the defaults of `/etc/vzdump.conf` |
//! | `job.rs`, `hook.rs` | the start and end of a job; its hook script |
//! | `run.rs` | a backup: lock, write, unlock, prune |
//! | `vm.rs`, `host_disk.rs`, `container.rs` | the content of an archive: disks, or files |
//! | `archives.rs`, `retention/` | destination and listing of archives; pruning |
//! | `earlier_guests.rs` | the archives of an earlier guest with the same VMID |
//! | `repository.rs` | a guest's repository on a `restic` storage, and the labels of its backups |
//! | `copy.rs` | the copy of a backup on a second `restic` storage |
//! | `stream.rs` | archives that a caller receives or sends |
//! | `relay.rs` | keeping a container's file systems apart from a storage that hangs |

pub(crate) mod archives;
mod container;
pub(crate) mod copy;
pub(crate) mod earlier_guests;
mod hook;
mod host_disk;
pub(crate) mod job;
pub(crate) mod plan;
mod relay;
pub(crate) mod repository;
pub(crate) mod retention;
pub(crate) mod run;
pub(crate) mod stop_mode;
pub(crate) mod stream;
mod unused;
pub(crate) mod vm;
