//! VMs of other hypervisors: readers of their descriptions, and one mapping to a configuration.
//!
//! This crate opens no file. All of its input is untrusted, so each reader limits the size of what it accepts.

pub mod ovf;
mod plan;
mod vm;
pub mod vmware;

pub use plan::{DiskContent, Plan, PlanError, PlannedDisk, PlannedNic};
pub use vm::{BootDevice, Controller, Drive, Firmware, ForeignVm, Medium, Nic, Warning, WarningKind};
