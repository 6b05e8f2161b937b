//! Restoring a guest from an archive.

pub(crate) mod container;
pub(crate) mod vm;
pub(crate) mod vma_reader;
