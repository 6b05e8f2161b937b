//! Growing a disk or a mount point.

pub(crate) mod container;
pub(crate) mod vm;
