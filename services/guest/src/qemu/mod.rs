//! VMs: QEMU processes and their QMP sockets.
//!
//! | file | holds |
//! |---|---|
//! | `launch.rs` | starting QEMU, paused |
//! | `isolation.rs` | NICs that start with their link down because of a rejected option |
//! | `vm.rs` | the handle of a running VM, and its persisted run state |
//! | `supervisor.rs` | QMP events, and the cleanup after an exit |
//! | `reattach.rs` | VMs that an earlier guestd started |
//! | `qmp.rs` | the QMP client |
//! | `monitor.rs` | `qm monitor` |

pub(crate) mod isolation;
pub(crate) mod launch;
pub(crate) mod monitor;
pub(crate) mod qmp;
pub(crate) mod reattach;
mod supervisor;
pub(crate) mod vm;
