//! Block-level access to disks.
//!
//! | file | holds |
//! |---|---|
//! | `fleecing.rs` | point-in-time exports of a running VM's disks |
//! | `qemu_nbd.rs` | exports of images that are not in use |
//! | `nbd.rs` | the NBD client for both |

pub(crate) mod fleecing;
pub(crate) mod nbd;
pub(crate) mod qemu_nbd;
