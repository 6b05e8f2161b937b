//! Guests, without input and output: what their files mean, and what follows from them.
//!
//! | file | holds |
//! |---|---|
//! | `property.rs` | property strings: `a,b=c` |
//! | `config.rs` | [`VmConfig`]: the file `nodes/NODE/qemu-server/VMID.conf` |
//! | `keys.rs` | which keys may be set, to what, and which of them while the guest runs |
//! | `session.rs` | the allow-list for web sessions |
//! | `settings.rs` | the ignored and the rejected settings of a configuration |
//! | `drive.rs`, `volume.rs` | a disk's line; a volume's name |
//! | `references.rs` | every volume that a configuration refers to |
//! | `qcow2.rs` | the files that a qcow2 header names |
//! | `network.rs` | a network card's line |
//! | `storage.rs` | [`StorageConfig`]: the file `storage.cfg` |
//! | `location.rs` | a storage's directory, and what must be mounted there |
//! | `command_line.rs` | how QEMU is called for a configuration |
//! | `container/` | containers: their keys, and what LXC is told |
//! | `archive/` | archives of guests in the format of Proxmox VE |
//! | `qmp.rs` | the messages of QEMU's control socket |
//! | `lease.rs` | the proof in the tree that a guest may run on one node only |
//! | `startup.rs` | in which order guests start after a cold start |
//!
//! Sources: `qm.conf` and `storage.cfg` as Proxmox VE documents them; QEMU's QMP reference and invocation.

pub mod archive;
pub mod command_line;
pub mod config;
pub mod container;
pub mod drive;
pub mod keys;
pub mod lease;
pub mod location;
pub mod network;
pub mod property;
pub mod qcow2;
pub mod qmp;
pub mod references;
pub mod session;
pub mod settings;
pub mod startup;
pub mod storage;
pub mod volume;

pub use config::VmConfig;
pub use drive::Drive;
pub use lease::Lease;
pub use quorate_types::{self as vmid, GuestKind as Kind, Vmid};
pub use storage::StorageConfig;
pub use volume::VolumeId;
