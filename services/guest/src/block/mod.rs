//! Block-level access to disks.
//!
//! | file | holds |
//! |---|---|
//! | `fleecing.rs` | point-in-time exports of a running VM's disks |
//! | `mirror.rs` | switching a running VM's disk to another image |
//! | `qemu_nbd.rs` | exports of images that are not in use |
//! | `nbd.rs` | the NBD client for the exports |
//! | `writer.rs` | filling a new volume, which stays thin |
//! | `sink.rs` | the same for a mirror job: an NBD server in front of a thin device |

pub(crate) mod fleecing;
pub(crate) mod mirror;
pub(crate) mod nbd;
pub(crate) mod qemu_nbd;
pub(crate) mod sink;
pub(crate) mod writer;
