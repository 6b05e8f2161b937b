//! The messages that the nodes multicast to the process group.

use serde::{Deserialize, Serialize};

/// Whether a node can serve the address; the best is the smallest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fitness {
    /// Eligible.
    Fit,
    /// Eligible, but yields to any fit node.
    LastResort,
    /// Not eligible.
    #[default]
    Unfit,
}

/// The state that a node publishes. Only `fitness` affects the lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Offer {
    /// Whether it can serve the address.
    pub fitness: Fitness,
    /// Why it is not fit.
    pub reason: String,
    /// The interfaces that it would use.
    pub interfaces: Vec<String>,
    /// Unix time at which it took the address, while it holds it.
    pub held_since: Option<u64>,
}

/// Whether the lease lets a node take a released address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Readiness {
    /// It could take it at once.
    Ready,
    /// It lacks quorum, or may have missed a lease that has not expired yet.
    Waiting,
    /// Its quorum is contested, and it is not the incumbent.
    Blocked,
}

/// A message to the process group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// The sender's state.
    Status {
        /// Its offer.
        offer: Offer,
        /// Whether it could take a released address.
        readiness: Readiness,
    },
    /// The sender claims or renews the lease.
    Hold {
        /// Number of the sender's attempt.
        attempt: u64,
        /// Whether the sender has a valid lease.
        renews: bool,
    },
    /// The sender does not have the address, and its earlier `Hold`s are revoked.
    Release {},
    /// The sender is no longer the incumbent. It revokes no `Hold`.
    Handover {
        /// The new incumbent.
        heir: u32,
    },
}
