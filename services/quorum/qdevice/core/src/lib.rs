//! The sans-IO QDevice client, which requests a vote from a QNetd server outside the cluster.
//!
//! The server is `corosync-qnetd`, on TCP port 5403. Every node reports its ring and its members, and the server grants
//! its vote to one of the partitions that reach it. Sockets, TLS and vote counting are the caller's.
//!
//! Contract: one [`Input`], then [`Client::poll_output`] until it returns `None`, **in order**: a NACK
//! ([`Output::Vote`]) precedes the reply ([`Output::Send`]) that lets the server vote for another partition.
//! [`Input::Timer`] is due at [`Client::next_deadline`].
//!
//! The vote is a lease, which expires before the server can drop a silent client. See `client/lease.rs`.
//!
//! Files: `client/` (the state machine), `message.rs` (messages), `tlv.rs` (their fields), `frame.rs` (framing),
//! `io.rs` (inputs and outputs), `config.rs`.
//!
//! Sources: corosync-qdevice(8), corosync-qnetd(8); traffic captured between `corosync-qdevice` 3.0.3 and
//! `corosync-qnetd` 3.0.3 (`tests/data`).

mod client;
mod config;
mod frame;
mod io;
pub mod message;
mod tlv;

pub use client::{Client, State, Summary, Tenure};
pub use config::{Algorithm, Config, Encryption, TieBreaker};
pub use frame::{FrameError, Frames};
pub use io::{Input, NodeState, Output, Vote};
pub use message::{DecodeError, ErrorCode, Kind, Message};

/// Port of a QNetd server unless configured otherwise.
pub const PORT: u16 = 5403;
