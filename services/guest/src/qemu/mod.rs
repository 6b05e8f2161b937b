//! VMs: QEMU processes and their QMP sockets.
//!
//! | file | holds |
//! |---|---|
//! | `plan.rs`, `launch.rs` | checking what a VM needs of this node; starting QEMU, paused |
//! | `hardware.rs` | the record of the hardware that a running VM has |
//! | `hot_plug.rs`, `parts.rs` | changes of a running VM; adding and removing QEMU's objects |
//! | `bridges.rs`, `passthrough.rs` | tap devices; PCI and USB devices |
//! | `cgroup.rs`, `huge_pages.rs` | CPU limit and weight; the host's pools of huge pages |
//! | `efi.rs`, `tpm.rs` | UEFI variables; swtpm and its state |
//! | `agent.rs`, `balloon.rs` | the guest agent; automatic ballooning |
//! | `iothreads.rs` | the I/O threads that an old QEMU does not get |
//! | `isolation.rs` | NICs that start with their link down because of a rejected option |
//! | `vm.rs` | the handle of a running VM, and its persisted run state |
//! | `supervisor.rs` | QMP events, and the cleanup after an exit |
//! | `reattach.rs` | VMs that an earlier guestd started |
//! | `qmp.rs` | the QMP client |
//! | `monitor.rs` | `qm monitor` |

pub(crate) mod agent;
pub(crate) mod balloon;
pub(crate) mod bridges;
mod cgroup;
pub(crate) mod efi;
pub(crate) mod hardware;
pub(crate) mod hot_plug;
mod huge_pages;
pub(crate) mod iothreads;
pub(crate) mod isolation;
pub(crate) mod launch;
pub(crate) mod monitor;
pub(crate) mod parts;
mod passthrough;
pub(crate) mod plan;
pub(crate) mod qmp;
pub(crate) mod reattach;
mod supervisor;
pub(crate) mod tpm;
pub(crate) mod vm;

/// Releases what a QEMU that has exited held on the host, and removes its files.
async fn clean_up(directory: &std::path::Path) {
    release(directory).await;
    crate::run_dir::clean(directory);
}

async fn release(directory: &std::path::Path) {
    tpm::stop(directory).await;
    cgroup::remove(directory);
    huge_pages::release(directory).await;
}
