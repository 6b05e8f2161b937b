//! The firewall files: `firewall/cluster.fw`, `nodes/NODE/host.fw` and `firewall/VMID.fw`.
//!
//! | module | contents |
//! |---|---|
//! | [`file`](mod@file) | the parser: sections, options and rules |
//! | [`address`], [`service`], [`macros`] | address sets; protocols, ports and ICMP types; service macros |
//! | [`problem`] | errors and warnings, with file and line |
//!
//! Source: the chapter "Proxmox VE Firewall" of the Proxmox VE Administration Guide.

pub mod address;
pub mod file;
pub mod macros;
pub mod problem;
pub mod service;

pub use file::{added_error, decode, is_guest_enabled};

/// Path of the cluster-wide firewall file in the config store.
pub const CLUSTER_FILE: &str = "firewall/cluster.fw";
/// The size in bytes up to which a guest's user can grow its firewall file.
pub const GUEST_FILE_MAX: usize = 32 << 10;
