//! Moving a disk or a mount point to another storage.

pub(crate) mod container;
pub(crate) mod vm;
