//! Identifiers and error reasons that all of Quorate shares.
//!
//! Plain data used by three or more crates: no I/O, no async, no gRPC types. A value of one of
//! these types is valid by construction, so only the edges validate.
//!
//! - [`NodeId`], [`RingId`]: a node and a ring configuration (`ids.rs`)
//! - [`NodeName`], [`ClusterName`]: validated names (`names.rs`)
//! - [`Vmid`], [`GuestKind`]: a guest's ID and kind (`guest.rs`)
//! - [`Protocols`]: the protocol versions that a node supports (`protocol.rs`)
//! - [`corosync`]: the values of corosync.conf that the protocol cores use
//! - [`Reason`]: every reason code of the API and the commands (`reason/list.rs`)

pub mod corosync;
mod guest;
mod ids;
mod names;
mod protocol;
mod reason;

pub use guest::{GuestKind, Vmid, VmidError};
pub use ids::{NodeId, NodeIdError, RingId};
pub use names::{ClusterName, NameError, NodeName};
pub use protocol::Protocols;
pub use reason::{Reason, UnknownReason};
