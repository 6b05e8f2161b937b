//! The QEMU processes of guestd.
//!
//! This crate reads no guest's configuration and takes no guest lock: its caller does, and passes the configuration in.
//!
//! | file | holds |
//! |---|---|
//! | `vms.rs`, `vm.rs` | [`Vms`], the table of running VMs; the handle of one, and its persisted run state |
//! | `host.rs` | the installed QEMU, and KVM |
//! | `plan.rs`, `launch.rs` | checking what a VM needs of this node; starting QEMU, paused |
//! | `hardware.rs` | the record of the hardware that a running VM has |
//! | `hot_plug.rs`, `parts.rs` | changes of a running VM; adding and removing QEMU's objects |
//! | `compute.rs` | hot plug of CPUs and memory |
//! | `bridges.rs`, `passthrough.rs` | tap devices; PCI and USB devices |
//! | `cgroup.rs`, `huge_pages.rs` | CPU limit and weight; the host's pools of huge pages |
//! | `efi.rs`, `tpm.rs` | UEFI variables; swtpm and its state |
//! | `virtiofs.rs` | the virtiofsd of each shared directory |
//! | `agent.rs`, `balloon.rs` | the guest agent; automatic ballooning |
//! | `aio.rs` | the default I/O engine of a drive |
//! | `faults.rs`, `withheld.rs` | the known faults of QEMU's releases; the options of a drive that would trigger one |
//! | `unmap.rs` | finishing a paused guest's discards before a migration ends |
//! | `isolation.rs` | NICs that start with their link down because of a rejected option |
//! | `qmp.rs` | the QMP client |
//! | `monitor.rs` | `qm monitor` |
//! | `fleecing.rs` | point-in-time exports of a running VM's disks |
//! | `changes.rs` | the dirty bitmaps of incremental backups |
//! | `mirror.rs`, `write_limit.rs` | switching a disk to another image; throttling a guest that outruns the copy |
//! | `replication/` | the block graph and the bitmaps of synchronously replicated disks; the replica's export |
//! | `write_back.rs` | syncing the files that QEMU does not flush |
//! | `descriptors.rs` | duplicating QEMU's file descriptors |
//! | `leftover.rs` | the processes and files of an earlier guestd or run |

pub mod agent;
pub mod aio;
pub mod balloon;
pub mod bridges;
pub mod cgroup;
pub mod changes;
pub mod compute;
pub mod descriptors;
pub mod efi;
mod error;
mod faults;
pub mod fleecing;
pub mod hardware;
pub mod host;
pub mod hot_plug;
mod huge_pages;
pub mod isolation;
pub mod launch;
pub mod leftover;
pub mod mirror;
pub mod monitor;
mod parts;
pub mod passthrough;
pub mod plan;
pub mod qmp;
pub mod replication;
mod state_file;
pub mod tpm;
pub mod unmap;
mod virtiofs;
pub mod vm;
mod vms;
pub mod withheld;
pub mod write_back;
pub mod write_limit;

pub use self::{error::Error, vms::Vms};
