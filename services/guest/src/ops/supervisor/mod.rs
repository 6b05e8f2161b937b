//! Follows each guest's process to its exit, and then releases the guest's lease.

pub(crate) mod container;
pub(crate) mod reattach;
pub(crate) mod vm;
