//! The stack's interface: inputs, outputs and the types that they contain.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_types::{NodeId, RingId};

use crate::{
    cpg::{ChangeReason, GroupName, Member},
    feature::Agreed,
    srp::{ConfigurationChange, Destination, Guarantee, Params, Reason, StateName},
};

/// Identifies a local client. Chosen by the driver, never used twice.
pub type ClientId = u64;

/// The configuration of a stack.
#[derive(Debug, Clone)]
pub struct StackConfig {
    /// This node.
    pub me: NodeId,
    /// The configured nodes, this one included.
    pub members: BTreeSet<NodeId>,
    /// Parameters of the ring.
    pub params: Params,
    /// `totem.config_version`, 0 when there is none.
    pub config_version: u64,
    /// The feature level to announce, normally [`LEVEL`](crate::feature::LEVEL); `None` = no feature negotiation, as in
    /// corosync.
    pub feature_level: Option<u32>,
    /// Seeds the ring's random delays.
    pub seed: u64,
}

/// An event for the stack to handle.
#[derive(Debug, Clone)]
pub enum Input {
    /// The sockets are up.
    Start {
        /// The ring sequence read from stable storage, 0 if there is none.
        stored_ring_seq: u64,
    },
    /// A datagram as received (decrypted).
    Datagram(Bytes),
    /// The deadline from [`Stack::next_deadline`](super::Stack::next_deadline) has expired.
    Timer,
    /// Response to [`Output::StoreRingSeq`].
    Stored {
        /// The sequence that was stored.
        ring_seq: u64,
    },
    /// The configuration changed.
    Reconfigure {
        /// The configured nodes.
        members: BTreeSet<NodeId>,
        /// Parameters of the ring.
        params: Box<Params>,
        /// `totem.config_version`, announced to the others when it differs.
        config_version: u64,
    },
    /// Leave the ring; nothing is sent afterwards.
    Leave,
    /// A client joins a group, one group per client. The response is [`GroupEvent::Joined`] when the join is delivered in
    /// order, or [`Output::GroupRejected`].
    GroupJoin {
        /// The client.
        client: ClientId,
        /// Its process id: with the node, its identity in the group.
        pid: u32,
        /// The group.
        group: GroupName,
        /// The delivery guarantee for its messages.
        delivery: Guarantee,
    },
    /// A client sends to its group, at most
    /// [`GROUP_PAYLOAD_MAX`](super::GROUP_PAYLOAD_MAX) bytes.
    GroupMulticast {
        /// The client.
        client: ClientId,
        /// The message.
        payload: Bytes,
    },
    /// A client sends an unordered, unreliable message to its group. It is delivered as a [`GroupEvent::Hint`] on the other
    /// nodes, or as an ordinary message on all of them.
    GroupHint {
        /// The client.
        client: ClientId,
        /// The hint.
        payload: Bytes,
    },
    /// A client requests confirmation that the ring is intact. [`GroupEvent::Confirmed`] follows, in order with the
    /// messages.
    GroupConfirm {
        /// The client.
        client: ClientId,
        /// An increasing request number. One confirmation may cover several requests.
        request: u64,
    },
    /// A client leaves its group, or has disconnected.
    GroupLeave {
        /// The client.
        client: ClientId,
        /// Why it leaves.
        reason: LeaveReason,
    },
    /// A service in another process attaches: it takes part in synchronisation and receives its messages. Events that it
    /// missed on this ring are replayed.
    ServiceAttach {
        /// Its number: 5 (votequorum), or 6 to 63 for our own but 40, which is part of the stack.
        service: u16,
    },
    /// An external service detaches.
    ServiceDetach {
        /// Its number.
        service: u16,
    },
    /// A message of an external service to all nodes.
    ServiceMulticast {
        /// Its number.
        service: u16,
        /// The complete message, header included.
        message: Bytes,
    },
    /// Response to [`ServiceEvent::SyncStarted`]: the service's synchronisation messages.
    SyncMessages {
        /// Its number.
        service: u16,
        /// The ring of the event.
        ring: RingId,
        /// Complete messages, possibly none.
        messages: Vec<Bytes>,
    },
    /// Request that every node reloads its configuration.
    ReloadConfig,
    /// Order a phase of this node's key change; it is delivered as [`Output::CryptoPhase`].
    CryptoReconfig {
        /// 1 send with the new key, 2 reject the old one.
        phase: u32,
    },
    /// Make a node terminate.
    KillNode {
        /// The target node.
        node: NodeId,
        /// Text for its log.
        reason: String,
    },
}

/// How a client leaves its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaveReason {
    /// At its own request. It receives events until its leave is delivered in order.
    Leave,
    /// Its process is gone: no more events.
    ProcessDown,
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
    /// Store this upper bound of the ring sequence in the background, then respond with [`Input::Stored`].
    StoreRingSeq(u64),
    /// The state of the ring changed.
    StateChanged {
        /// The previous state.
        from: StateName,
        /// The new state.
        to: StateName,
        /// The cause of the change.
        reason: Reason,
    },
    /// The configuration changed.
    Configuration(ConfigurationChange),
    /// The features that the ring's members have negotiated beyond corosync. A node that negotiates emits it in each
    /// synchronisation, before ordinary messages resume, and when a member changes its offer.
    FeaturesAgreed {
        /// The ring.
        ring: RingId,
        /// The features common to all members.
        agreed: Agreed,
    },
    /// All services of all members are synchronised; ordinary messages flow again.
    SyncCompleted {
        /// The ring.
        ring: RingId,
        /// Its members, ascending.
        members: Vec<NodeId>,
    },
    /// An event for a client.
    Group {
        /// The client.
        client: ClientId,
        /// The event.
        event: GroupEvent,
    },
    /// Whether clients should send: closed when the send queue is three quarters full, open again
    /// when it is below 30 percent. At first it is open.
    Flow {
        /// Clients may send.
        open: bool,
    },
    /// A client's request was rejected.
    GroupRejected {
        /// The client.
        client: ClientId,
        /// The cause.
        reason: RejectReason,
    },
    /// An event for an attached service.
    Service {
        /// The service.
        service: u16,
        /// The event.
        event: ServiceEvent,
    },
    /// Another node (or this one) requested this node's termination: exit at once, without leaving.
    Killed {
        /// The requesting node.
        by: NodeId,
        /// Text for the log.
        reason: String,
    },
    /// This node's own [`Input::CryptoReconfig`] was delivered in order.
    CryptoPhase {
        /// 1 send with the new key, 2 reject the old one.
        phase: u32,
    },
    /// Reload the configuration.
    ReloadRequested {
        /// The requesting node; possibly this one.
        by: NodeId,
    },
}

/// An event for a client of a group. All clients of a group on all nodes see the same order, except for hints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupEvent {
    /// The client's join was delivered; it receives all later events.
    Joined {
        /// The ring that ordered this event.
        ring: RingId,
        /// Its sequence number in that ring.
        seq: u32,
    },
    /// The members changed, or are confirmed: every client gets one after each synchronisation.
    Members {
        /// The ring that ordered this event.
        ring: RingId,
        /// Its sequence number in that ring.
        seq: u32,
        /// The members after the change, by node and pid.
        members: Vec<Member>,
        /// The members that joined.
        joined: Vec<(Member, ChangeReason)>,
        /// The members that left.
        left: Vec<(Member, ChangeReason)>,
    },
    /// A hint from a member on another node. It is unordered, and may be duplicated or lost.
    Hint {
        /// The sender's node.
        origin: NodeId,
        /// Its process id there.
        pid: u32,
        /// The hint.
        payload: Bytes,
    },
    /// A message.
    Message {
        /// The ring that ordered this message.
        ring: RingId,
        /// Its sequence number in that ring. Messages that shared a packet share it.
        seq: u32,
        /// The node that sent it.
        origin: NodeId,
        /// The process that sent it.
        pid: u32,
        /// The message.
        payload: Bytes,
        /// Nodes joined while it was being sent in fragments. They do not receive it, although they are members now; all
        /// others receive it with this flag set.
        spans_change: bool,
    },
    /// All members were still in the ring after the client's request, and all messages that they had sent before it are
    /// delivered. If the ring changes first, the next ring confirms.
    Confirmed {
        /// The ring.
        ring: RingId,
        /// The latest confirmed request; it covers all earlier ones.
        request: u64,
    },
    /// The configuration changed. Messages after a transitional configuration may be missing at former members; with safe
    /// delivery they are the ones that were held back. The group's membership is known again with the next
    /// [`GroupEvent::Members`] after the regular configuration.
    Configuration {
        /// The new ring.
        ring: RingId,
        /// Which of the two changes.
        kind: ConfigurationKind,
        /// Its members, ascending.
        members: Vec<NodeId>,
    },
}

/// Which configuration of extended virtual synchrony.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfigurationKind {
    /// The old one, reduced to the members that enter the new ring together.
    Transitional,
    /// The new one.
    Regular,
}

/// Why a client's request was rejected. Nothing was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RejectReason {
    /// The client is in no group.
    #[error("the client has not joined a group")]
    NotJoined,
    /// The client, or another one with its pid, is in the group.
    #[error("the process is already in the group")]
    AlreadyJoined,
    /// The payload is above the limit.
    #[error("the message is longer than {} bytes", super::GROUP_PAYLOAD_MAX)]
    TooLarge,
    /// The send queue is full; [`Output::Flow`] signals when to retry.
    #[error("the send queue is full")]
    QueueFull,
    /// The node has reached its client limit.
    #[error("the node has reached its limit of {} clients", super::CLIENTS_MAX)]
    TooManyClients,
}

/// An event for an attached service, in ring order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceEvent {
    /// A configuration is installed and its synchronisation begins: respond with [`Input::SyncMessages`] within
    /// [`EXTERNAL_SYNC_WAIT`](super::EXTERNAL_SYNC_WAIT).
    SyncStarted {
        /// The ring.
        ring: RingId,
        /// Its members, ascending.
        members: Vec<NodeId>,
        /// The members of the transitional configuration, ascending.
        transitional: Vec<NodeId>,
    },
    /// A message of the service, including this node's own.
    Message {
        /// The sender.
        from: NodeId,
        /// The complete message, header included.
        message: Bytes,
    },
    /// All members have sent their messages for this ring: apply them.
    SyncActivated {
        /// The ring.
        ring: RingId,
    },
    /// The configuration changes again; another [`ServiceEvent::SyncStarted`] follows.
    SyncAborted,
}
