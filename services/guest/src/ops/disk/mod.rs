//! Operations on a guest's disks. [`guestd_volumes`] does the work on their volumes.
//!
//! | file | holds |
//! |---|---|
//! | `copy.rs` | allocating and filling volumes as part of a task |
//! | `live_copy.rs`, `files.rs` | copying a running VM's disk; copying a subvolume |
//! | `import.rs`, `move_disk/`, `resize/`, `unlink.rs` | `import-from` and `qm disk` |
//! | `borrowed.rs` | volumes that are named for another VMID |
//! | `free.rs` | `pvesm free` |
//! | `mount.rs`, `file_systems.rs` | `pct mount`; `pct df`, `fstrim` and `fsck` |
//! | `rescan.rs` | the volumes that no configuration names |
//! | `templates.rs` | `qm template`, and what keeps templates and their base images unchanged |

pub(crate) mod borrowed;
pub(crate) mod copy;
pub(crate) mod file_systems;
pub(crate) mod files;
pub(crate) mod free;
mod gaps;
pub(crate) mod import;
pub(crate) mod live_copy;
pub(crate) mod mount;
pub(crate) mod move_disk;
pub(crate) mod rescan;
pub(crate) mod resize;
pub(crate) mod templates;
#[cfg(test)]
mod tests;
pub(crate) mod unlink;

pub(crate) use self::templates::needs_base_images;
