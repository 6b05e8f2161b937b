//! The core's interface: its inputs and outputs.

use std::time::Instant;

use bytes::Bytes;
use quorate_types::{NodeId, RingId};

use crate::{
    batch::{Batch, BatchId},
    conflict::ConflictHeader,
    epoch::Epoch,
    log::Change,
    operation::{Envelope, RequestId},
    path::ConfigPath,
    quorum::QuorumView,
    request::{Applied, Handle, OperationRequest, Reply},
    tree::{OperationError, Replacement},
};

/// An event for the replica. The driver drains all outputs after each input.
#[derive(Debug, Clone)]
pub enum Input {
    /// The group's membership, at this position in its message order.
    Members {
        /// The group's current ring.
        ring: RingId,
        /// Nodes with a replica in the group. Empty, or without this node: the replica is not in it.
        members: Vec<NodeId>,
    },
    /// The ring is changing: messages up to the next `Members` were delivered in a transitional
    /// configuration, where messages may be missing. Must be fed at its position in the order.
    Transitional,
    /// A message of the group, in the agreed order, the replica's own ones included.
    Message {
        /// The sender, as reported by the group.
        from: NodeId,
        /// Its bytes.
        payload: Bytes,
    },
    /// Another member's [`Output::Hint`], which may be reordered, duplicated or lost. Part of a batch, as a message is.
    Hint {
        /// The sender, as reported by the group.
        from: NodeId,
        /// Its bytes.
        payload: Bytes,
    },
    /// Response to [`Output::Confirm`], in order with the messages: all members were still in the ring after the request,
    /// and all their earlier messages have been delivered.
    Confirmed {
        /// The ring.
        ring: RingId,
        /// The latest confirmed request; it covers all earlier ones.
        request: u64,
    },
    /// All messages of one token visit have been delivered, and can be stored.
    EndOfBatch,
    /// The membership service is gone, or this process is no longer in the group.
    GroupLost,
    /// The votes changed.
    Quorum(QuorumView),
    /// The quorum service is gone: not quorate.
    QuorumLost,
    /// A local caller wants to write.
    Request {
        /// Identifies the request in its reply.
        handle: Handle,
        /// The operation.
        request: OperationRequest,
        /// When the caller stops waiting.
        deadline: Instant,
    },
    /// A local caller wants a read that reflects every acknowledged write: once
    /// replied to, a read of the tree is linearizable.
    Barrier {
        /// Identifies the request in its reply.
        handle: Handle,
        /// Identifies it; unique.
        id: RequestId,
        /// When the caller stops waiting.
        deadline: Instant,
    },
    /// A local caller wants to set a file's modification time while this replica is a learner. The reply is [`Output::Touched`].
    Touch {
        /// Identifies the request in its reply.
        handle: Handle,
        /// Identifies it; unique.
        id: RequestId,
        /// The file.
        path: ConfigPath,
        /// This node's clock, whole UTC seconds.
        mtime: u32,
        /// When the caller stops waiting.
        deadline: Instant,
    },
    /// A batch is on disk, synced.
    Stored {
        /// Number of the batch.
        batch: BatchId,
    },
    /// A batch could not be written. The replica accepts no more writes until it is reloaded; the driver leaves the group.
    StoreFailed {
        /// Number of the batch.
        batch: BatchId,
    },
    /// The result of an [`Output::Fetch`]: at most once, at any time.
    Fetched {
        /// As in the request.
        transfer: u64,
        /// The result of the peer's [`Replica::serve`](crate::Replica::serve); `None` if the call failed.
        response: Option<Bytes>,
    },
    /// [`Replica::next_deadline`](crate::Replica::next_deadline) has passed.
    Timer,
    /// Whether the node is stand-alone: no group, always writable.
    LocalMode(bool),
    /// The stand-alone node has permanently left its cluster: the tree stays, and that cluster's epochs are discarded. No
    /// effect on a node that was never in a cluster.
    Separated,
    /// The ring that owes its quorum to this node's local corosync.conf and would have none under the tree's, if any, with a
    /// digest of that file's votes and quorum rule. Its epochs are recorded as an override. It must precede the
    /// [`Input::Quorum`] of that ring, and applies until the tree's file changes. The digest is
    /// [`REMOTE_EDIT`](crate::REMOTE_EDIT) if the quorum comes from another member's file.
    LocalOverride(Option<(RingId, u64)>),
}

/// An action for the driver, which executes them in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send to the group, in this order; under backpressure, queue it and send it later.
    Multicast(Bytes),
    /// Send to the other members as soon as possible, as an [`Input::Hint`] or as an ordinary message. It may be lost.
    Hint(Bytes),
    /// Request confirmation that the ring is intact, then feed [`Input::Confirmed`]. The request is dropped if the group is
    /// lost.
    Confirm {
        /// An increasing request number.
        request: u64,
    },
    /// Pass a request to another node's [`Replica::serve`](crate::Replica::serve), point to point and at most once, then
    /// feed [`Input::Fetched`].
    Fetch {
        /// The node.
        peer: NodeId,
        /// The address that it has published, if any.
        address: Option<String>,
        /// Identifies the transfer.
        transfer: u64,
        /// The bytes.
        request: Bytes,
    },
    /// Write and sync, then feed [`Input::Stored`]. At most one batch is in flight.
    Store(Batch),
    /// The one reply to a request.
    Reply {
        /// Which request.
        handle: Handle,
        /// The result.
        reply: Reply,
    },
    /// The one reply to an [`Input::Touch`].
    Touched {
        /// Which request.
        handle: Handle,
        /// The file's content at the touch, which is committed. `None` if no member has confirmed that, and at once unless
        /// this replica is a learner.
        content: Option<Bytes>,
    },
    /// An operation was applied here, rejected, or recognised as a duplicate. Emitted in the group's order, before it is
    /// committed: for spans, and for state derived from the tree.
    Performed {
        /// The operation with its trace context.
        envelope: Envelope,
        /// Its result.
        result: Result<Applied, OperationError>,
        /// Whether its request had been performed before.
        repeated: bool,
    },
    /// Committed steps of the tree, in order, for readers to apply ([`Tree::follow`]). Emitted before the corresponding replies
    /// and changes.
    ///
    /// [`Tree::follow`]: crate::Tree::follow
    Committed(Vec<Replacement>),
    /// Changes that can no longer be lost, each version once and in order: for watchers.
    Changed(Vec<Change>),
    /// The watchers' position in the history no longer exists (compacted, or the history was replaced after an override or
    /// stand-alone writes). They must reread everything.
    WatchReset {
        /// Version of the tree now.
        version: u64,
    },
    /// The winner's state of a synchronisation replaced parts of the tree.
    Adopted {
        /// The version before.
        from: u64,
        /// The version now.
        version: u64,
        /// Inodes that are new or changed.
        changed: Vec<u64>,
        /// Inodes that are gone.
        removed: Vec<u64>,
    },
    /// The replica's state changed.
    StateChanged {
        /// The previous state.
        from: State,
        /// The new state.
        to: State,
        /// The cause.
        reason: Reason,
    },
    /// This replica's writes beyond the common history became a conflict copy, which the next batch stores.
    ConflictKept {
        /// Identifies the abandoned history.
        header: ConflictHeader,
        /// The entries in the copy.
        paths: Vec<ConfigPath>,
    },
    /// Another replica's tree differs at the same place in history: a bug or a broken disk. The replicas
    /// synchronise at once.
    DivergenceDetected {
        /// The other replica.
        node: NodeId,
        /// The version at which the trees differ.
        version: u64,
    },
}

/// A learner's progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The member that it fetches from.
    pub source: NodeId,
    /// Point to point; otherwise through the group.
    pub is_direct: bool,
    /// Entries fetched.
    pub entries: usize,
    /// Entries to fetch in all; `None` while the trees are being compared.
    pub entries_total: Option<usize>,
    /// Bytes of the fetched entries' contents.
    pub bytes: usize,
}

/// The state of a replica, as callers see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum State {
    /// Stand-alone by configuration: always writable.
    Local,
    /// Not in the group: read-only.
    Alone,
    /// In the group, without enough votes: read-only.
    NotQuorate,
    /// The replicas are comparing their states; writes wait.
    Synchronising,
    /// In sync: writable.
    Synced,
    /// The store failed: read-only until restarted.
    Failed,
}

/// The cause of a state change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// Just loaded.
    Loaded,
    /// The mode was set.
    Mode,
    /// The membership service is gone.
    GroupLost,
    /// The group has other members.
    GroupChanged,
    /// The ring is changing.
    RingChanging,
    /// The votes changed.
    QuorumChanged,
    /// A round of synchronisation began.
    RoundStarted,
    /// All participants have the same state: a new epoch began.
    EpochBegan(Epoch),
    /// The group continued without this replica, which was slow or far behind.
    LeftOut,
    /// The replica received an operation that it cannot decode.
    CannotRead,
    /// The store failed.
    StoreFailed,
    /// The replica left the group because its disk blocked the others.
    DiskHangs,
}
