//! The client's inputs and outputs.

use bytes::Bytes;
pub use quorate_types::corosync::{DeviceVote as Vote, NodeState};
use quorate_types::{NodeId, RingId};

use crate::Config;

/// An input of the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// This node is in another ring, which need not be synchronised yet.
    Ring {
        /// The ring.
        ring: RingId,
        /// Its members, this node among them.
        members: Vec<NodeId>,
    },
    /// This node has no ring any more.
    RingLost,
    /// The votes were counted.
    Quorum {
        /// Whether this node is quorate.
        quorate: bool,
        /// Every node that is known.
        nodes: Vec<(NodeId, NodeState)>,
    },
    /// Whether the vote is of no use to this ring. While that holds, a client without a tenure has no connection.
    Standby(bool),
    /// [`Output::Connect`] has succeeded.
    Connected,
    /// [`Output::StartTls`] has succeeded.
    Secured,
    /// Bytes from the server.
    Received(Bytes),
    /// The connection is gone, or could not be established.
    Closed {
        /// The cause, for the log and the status.
        reason: String,
    },
    /// The configuration was reloaded.
    Reconfigure(Config),
    /// The deadline has passed.
    Timer,
}

/// An output of the client. Outputs must be executed in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// The effective vote for this ring, which must be applied before the next output.
    Vote {
        /// The ring.
        ring: RingId,
        /// The vote.
        vote: Vote,
    },
    /// Connect to the server.
    Connect {
        /// Its name or address.
        host: String,
        /// Its port.
        port: u16,
    },
    /// Flush the pending output, then start TLS.
    StartTls,
    /// Send these bytes.
    Send(Bytes),
    /// Close the connection; nothing is expected from it any more.
    Close,
}
