//! The client's inputs and outputs.

use bytes::Bytes;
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
    /// The connection asked for by [`Output::Connect`] is there.
    Connected,
    /// The connection is encrypted, as asked for by [`Output::StartTls`].
    Secured,
    /// Bytes from the server.
    Received(Bytes),
    /// The connection is gone, or could not be established.
    Closed {
        /// Why, in a few words.
        reason: String,
    },
    /// The configuration was read again.
    Reconfigure(Config),
    /// The deadline has passed.
    Timer,
}

/// A node's state, as this node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// In the ring.
    Member,
    /// Not there.
    Dead,
    /// In the ring, but leaves for good.
    Leaving,
}

/// The server's vote for this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Vote {
    /// There is no connection, so no decision is pending.
    Unreachable,
    /// It has not decided about the present ring; its answer is on the way.
    Undecided,
    /// Its votes are for this partition.
    Granted,
    /// Its votes are not for this partition.
    Refused,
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
    /// Encrypt the connection, after all that is to be sent has been sent.
    StartTls,
    /// Send these bytes.
    Send(Bytes),
    /// Close the connection; nothing is expected from it any more.
    Close,
}
