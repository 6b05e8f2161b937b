//! The guests of one node: their configurations, locks and leases, and the only function that writes a configuration.
//!
//! Every other part of guestd builds on [`Registry`]. This crate knows no operation. Where it needs a higher layer, it has a
//! trait: [`WriteGuard`] for replication, and [`engine::Steps`] for the steps that finish an operation.
//!
//! | path | holds |
//! |---|---|
//! | `state.rs` | [`Registry`]: the running guests, their locks, and the notifications of changes |
//! | `config.rs`, `digest.rs`, `owner.rs` | reading a configuration; its digest; the node that has it |
//! | `admission.rs` | the admission of a configuration, without which it cannot be written |
//! | `write/`, `pools.rs` | [`Registry::write`]; pool membership and ACLs |
//! | `engine/` | an operation's record, and how it is undone or completed, also after a crash |
//! | `task.rs`, `tools.rs` | the progress and cancellation of operations; the tools that outlive guestd |
//! | `lease.rs`, `members.rs`, `offline.rs` | guest leases; the nodes; the proof that a node is off |
//! | `flush.rs` | the flush of block devices before a snapshot |
//! | `creation.rs` | when each VMID was last given to a new guest |
//! | `outages.rs`, `awaited_storages.rs` | the guests that should run and do not; the storages for which a start has to wait |
//! | `error.rs`, `rpc.rs`, `metrics.rs` | errors; helpers for gRPC services; metrics |
//! | `testing.rs` | a registry on a fake configd, for unit tests |

mod admission;
pub mod awaited_storages;
mod config;
pub mod creation;
mod digest;
pub mod engine;
pub mod error;
mod flush;
pub mod lease;
pub mod members;
pub mod metrics;
pub mod offline;
pub mod outages;
pub mod owner;
mod pools;
pub mod rpc;
mod state;
pub mod task;
pub mod testing;
pub mod tools;
mod write;

use quorate_types::GuestKind;

pub use guest_core::admission::{Caller, Intent, MIGRATION_ID};

pub use self::{
    admission::Clearance,
    config::{CREATE_LOCK, LoadedConfig, MOUNT_LOCK, Read},
    error::Error,
    rpc::{ResponseStream, run_to_completion, stream_task},
    state::Registry,
    write::{Change, GuestLock, Permissions, Permit, Write, WriteAccess, WriteGuard},
};

/// The name of the daemon.
pub const NAME: &str = "guestd";

/// The command for a kind of guest.
pub fn tool(kind: GuestKind) -> &'static str {
    if kind == GuestKind::Container { "pct" } else { "qm" }
}
