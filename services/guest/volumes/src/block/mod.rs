//! Block-level access to disks.
//!
//! | file | holds |
//! |---|---|
//! | `qemu_nbd.rs` | exports of images that are not in use |
//! | `reader.rs` | reading a whole disk |
//! | `writer.rs` | filling a new volume, which stays thin |
//! | `sink.rs` | the same for a mirror job: an NBD server in front of a thin device |

pub mod qemu_nbd;
pub mod reader;
mod sink;
pub mod writer;

pub use quorate_nbd as nbd;
