//! The ring's interface: inputs, outputs and the types that they contain.

use bytes::Bytes;
use quorate_types::{NodeId, RingId};

use super::{pace::Pace, params::Params};

/// An event for the ring to handle.
#[derive(Debug, Clone)]
pub enum Input {
    /// The sockets are open: enter the gather state. Sent once.
    Start {
        /// The ring sequence read from stable storage, 0 if there is none. The node never uses a
        /// ring id at or below it.
        stored_ring_seq: u64,
    },
    /// A datagram as received. One that does not decode or fit is counted and dropped.
    Datagram(Bytes),
    /// The deadline from [`Ring::next_deadline`](super::Ring::next_deadline) has expired.
    Timer,
    /// One packet of the packing layer for the send queue.
    ///
    /// The caller checks [`Ring::queue_room`](super::Ring::queue_room) first; a packet that exceeds the capacity is dropped
    /// and counted as [`Drop::QueueFull`](super::Drop::QueueFull).
    Multicast {
        /// The mcast payload.
        payload: Bytes,
        /// Which send queue.
        phase: Phase,
        /// Sent with the message; delivery order is the same for both guarantees.
        guarantee: Guarantee,
    },
    /// The upper layer has staged a message: cancels a token hold.
    NewMessage,
    /// Requests confirmation that the ring is intact. [`Output::Confirmed`] follows after a full rotation of this ring or
    /// the next.
    Confirm,
    /// The synchronisation after a configuration change has finished: the normal queue is sent
    /// again. Source: corosync `totemsrp.c`, `totemsrp_trans_ack`.
    TransitionalAck,
    /// Response to [`Output::StoreRingSeq`]: the sequence is on stable storage.
    Stored {
        /// The sequence that was stored.
        ring_seq: u64,
    },
    /// New parameters, used from now on; running timers keep their deadline.
    SetParams(Box<Params>),
    /// The members of a ring have negotiated the fast timers on or off. Ignored if another ring has been installed since.
    SetFast {
        /// The ring.
        ring: RingId,
        /// Whether the fast timers are enabled.
        on: bool,
    },
    /// Sets a ring's negotiated extensions. Ignored unless that ring is operational; they end with the ring.
    SetExtensions {
        /// The ring.
        ring: RingId,
        /// The enabled extensions.
        extensions: Extensions,
    },
    /// Leave the ring with a leave message. The ring sends nothing afterwards.
    Leave,
}

/// Protocol extensions over corosync; all disabled by default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Extensions {
    /// The token stays with the last sender for [`Pace::linger`].
    pub lingering: bool,
    /// The token is forwarded before the last packets of a long visit.
    pub accelerated_token: bool,
    /// Windows grow until a rotation carries this many bytes; `None` = as configured.
    pub window_bytes: Option<u32>,
    /// Distant nodes enter only after the HA leases have grown.
    pub deferred_entry: bool,
    /// A large ring holds its idle token as early as a small one, and only the representative receives hold cancels.
    pub early_hold: bool,
}

/// An action for the driver. Outputs must be executed in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a datagram. A send error counts as packet loss.
    Send {
        /// The recipients.
        to: Destination,
        /// The complete datagram.
        packet: Bytes,
    },
    /// Deliver a message to the upper layer, in agreed order.
    Deliver(Delivery),
    /// Deliver a configuration change, in order with the messages.
    Configuration(ConfigurationChange),
    /// Every member of the ring has received all messages up to `seq`.
    SafeUpTo {
        /// The ring of these messages.
        ring: RingId,
        /// The highest safe sequence number.
        seq: u32,
    },
    /// Every member handled the token after the first `requests` [`Input::Confirm`]s, and all messages that the members
    /// had sent before those requests are delivered.
    Confirmed {
        /// The ring.
        ring: RingId,
        /// The highest sequence number before the rotation. All messages up to it are delivered.
        seq: u32,
        /// The number of confirmation requests completed since the start.
        requests: u64,
    },
    /// A token visit ended. Synchronisation runs one step per token.
    TokenSent,
    /// Store this upper bound of the ring sequence in the background, then respond with [`Input::Stored`]. At most one
    /// request is outstanding.
    StoreRingSeq(u64),
    /// The membership state changed.
    StateChanged {
        /// The previous state.
        from: StateName,
        /// The new state.
        to: StateName,
        /// The cause of the change.
        reason: Reason,
    },
}

/// The destination of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// One other node.
    Node(NodeId),
    /// All other configured nodes, whether in the ring or not. The ring loops back its own copy internally.
    All,
}

/// Which of the two send queues a message waits in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Sent while no synchronisation runs.
    Normal,
    /// Sent between a regular configuration change and [`Input::TransitionalAck`].
    Transitional,
}

/// When the application may see a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guarantee {
    /// In total order, as soon as all earlier messages have arrived.
    Agreed,
    /// In total order, once every member has the message. The ring delivers in agreed order and
    /// outputs [`Output::SafeUpTo`]; the upper layer holds the message back until then.
    Safe,
}

/// One message in agreed order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// The ring that the message was sent in.
    pub ring: RingId,
    /// Its sequence number there.
    pub seq: u32,
    /// The original sender.
    pub origin: NodeId,
    /// The guarantee that the sender requested.
    pub guarantee: Guarantee,
    /// The mcast payload.
    pub payload: Bytes,
}

/// A configuration change of extended virtual synchrony.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigurationChange {
    /// The old configuration, reduced to the members that enter the new ring together.
    Transitional {
        /// The *new* ring.
        ring: RingId,
        /// Members of the old ring that enter the new one with this node, ascending. Empty on a node that just started.
        members: Vec<NodeId>,
        /// Members of the old ring that do not, ascending.
        left: Vec<NodeId>,
    },
    /// The new configuration.
    Regular {
        /// The new ring.
        ring: RingId,
        /// All members, ascending.
        members: Vec<NodeId>,
        /// Members that were not in this node's transitional configuration, ascending.
        joined: Vec<NodeId>,
    },
}

/// The membership states of the Totem protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StateName {
    /// Before the start and after a leave: silent.
    Stopped,
    /// Messages are ordered on an installed ring.
    Operational,
    /// Nodes discover each other and seek consensus.
    Gather,
    /// The commit token collects each member's state.
    Commit,
    /// Messages of the old ring are exchanged on the new ring.
    Recovery,
}

/// Why the membership state changed, or why a node re-entered the gather state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// The node starts.
    Started,
    /// No token within the token timeout.
    TokenLost,
    /// Some nodes did not agree in time and count as failed.
    ConsensusTimeout,
    /// All agreed, but no commit token came.
    CommitTokenLost,
    /// A join message arrived.
    JoinReceived,
    /// A node announced that it leaves.
    LeaveReceived,
    /// A message of another ring arrived.
    ForeignMessage,
    /// Another ring announced itself.
    MergeDetected,
    /// This node has missed messages for too many rotations and isolates itself.
    FailedToReceive,
    /// A node does not respond to probes in time, and is expelled.
    SickMember,
    /// The new ring is too slow for the current HA leases.
    SlowEntry,
    /// All agreed and this node is the representative.
    Consensus,
    /// The commit token of the new ring arrived.
    CommitTokenReceived,
    /// The commit token returned with every member's entry.
    CommitTokenComplete,
    /// All messages of the old ring are recovered.
    Recovered,
    /// This node leaves.
    Left,
}

/// A ring's message progress on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RingProgress {
    /// The ring that the messages belong to; in recovery the new one.
    pub ring: RingId,
    /// All messages up to here were received.
    pub aru: u32,
    /// Every member has all messages up to here, and this node has released them.
    pub released: u32,
}

/// The ring's current status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingStatus {
    /// The membership state.
    pub state: StateName,
    /// The ring id: installed when operational, else the latest that was tried.
    pub ring: RingId,
    /// Members of the last installed ring, ascending.
    pub members: Vec<NodeId>,
    /// Participants of the current gather round, ascending.
    pub gathering: Vec<NodeId>,
    /// Nodes that count as failed in the current gather round, ascending.
    pub failed: Vec<NodeId>,
    /// This node is the representative of `ring`.
    pub representative: bool,
    /// All messages up to here were received.
    pub aru: u32,
    /// The highest message received.
    pub high_seq_received: u32,
    /// The highest message delivered.
    pub high_delivered: u32,
    /// Packets in both send queues.
    pub backlog: usize,
    /// A synchronisation runs: only the transitional queue is sent.
    pub waiting_trans_ack: bool,
    /// The ring is idle and the representative holds the token between rotations.
    pub token_held: bool,
    /// The active timers. In a ring that does not probe, `transit` is only reported and extends none of them.
    pub pace: Pace,
    /// Nodes that are reachable but excluded because of their probes; this node, if the others exclude it.
    pub quarantined: Vec<NodeId>,
}
