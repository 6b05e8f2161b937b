//! The keys of a container's config.
//!
//! `lxc/VMID.conf` has the syntax of a [VM's config](super::VmConfig) with other keys. Raw LXC lines (`lxc.cgroup2.cpu.max: ...`)
//! are passed to LXC unchanged. Source: pct.conf(5).

mod interface;
pub mod keys;
mod mount;

pub use interface::{Addressing, Interface};
pub use mount::{Mount, ROOTFS, Source, UNUSED_DIRECTORY, initial_rootfs};
