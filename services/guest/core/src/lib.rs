//! The logic of guestd that needs no I/O. The config files themselves are in `quorate-formats`.
//!
//! | module | contents |
//! |---|---|
//! | [`admission`] | whether an operation on a guest may begin |
//! | [`command_line`] | QEMU's command line for a VM |
//! | [`live`] | the changes that a running VM can take |
//! | [`new_volume`] | a repeated request for a new volume |
//! | [`tap`], [`balloon`] | a VM's ports on the host's bridges; automatic ballooning |
//! | [`shared_directory`] | the directories that a VM gets through virtiofs |
//! | [`cloud_init`] | the files of a cloud-init drive |
//! | [`container`] | LXC's configuration for a container, its log, and templates |
//! | [`readiness`] | whether a guest of Proxmox VE would start here |
//! | [`archive`] | backup archives in the format of Proxmox VE |
//! | [`schedule`] | when and where backup and snapshot jobs run |
//! | [`qmp`] | the messages of QEMU's control socket |
//!
//! Sources: qm.conf(5), pct.conf(5); QEMU's QMP reference and invocation.

pub mod admission;
pub mod archive;
pub mod balloon;
pub mod cloud_init;
pub mod command_line;
pub mod container;
pub mod live;
pub mod new_volume;
pub mod qmp;
pub mod readiness;
pub mod schedule;
pub mod shared_directory;
#[cfg(test)]
mod support_tests;
pub mod tap;
