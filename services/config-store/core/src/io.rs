//! The border of the core: everything that goes in and everything that comes out.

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
    /// The group has these members, at this place in the order of its messages.
    Members {
        /// The ring that the group now lives in.
        ring: RingId,
        /// Nodes with a replica in the group. Empty, or without this node: the replica is not in it.
        members: Vec<NodeId>,
    },
    /// The ring is changing: messages up to the next `Members` were delivered in a transitional
    /// configuration, where messages may be missing. Must be handed in at its place in the order.
    Transitional,
    /// A message of the group, in the agreed order, the replica's own ones included.
    Message {
        /// The sender, as reported by the group.
        from: NodeId,
        /// Its bytes.
        payload: Bytes,
    },
    /// Another member's [`Output::Hint`]: at any time, twice, or never. Part of a batch, as a message is.
    Hint {
        /// The sender, as reported by the group.
        from: NodeId,
        /// Its bytes.
        payload: Bytes,
    },
    /// Answer to [`Output::Confirm`], in order with the messages: all members of the ring were in it after the question, and
    /// all their earlier messages have been delivered.
    Confirmed {
        /// The ring.
        ring: RingId,
        /// This question is answered, and all before it.
        question: u64,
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
        /// Names the request in its reply.
        handle: Handle,
        /// The operation.
        request: OperationRequest,
        /// When the caller stops waiting.
        deadline: Instant,
    },
    /// A local caller wants a read that reflects every acknowledged write: once
    /// replied to, a read of the tree is linearizable.
    Barrier {
        /// Names the request in its reply.
        handle: Handle,
        /// Identifies it; unique.
        id: RequestId,
        /// When the caller stops waiting.
        deadline: Instant,
    },
    /// A batch is on disk, synced.
    Stored {
        /// Number of the batch.
        batch: BatchId,
    },
    /// A batch could not be written. The replica answers no more writes until it is loaded again; the
    /// driver leaves the group.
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
    /// The node, stand-alone, has left its cluster for good: the tree stays, and the epochs of that cluster are
    /// forgotten. Nothing to do for one that was never in any.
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
    /// Send to the group, in this order; if the group takes no more at the moment, keep and send later.
    Multicast(Bytes),
    /// Tell the other members as soon as possible: as [`Input::Hint`], or like any other message. It may be lost.
    Hint(Bytes),
    /// Ask the group whether the ring is still whole, then hand in [`Input::Confirmed`]. Lost with the group.
    Confirm {
        /// Names the question; rises.
        question: u64,
    },
    /// Pass a request to another node's [`Replica::serve`](crate::Replica::serve), point to point and at most once, then hand in
    /// [`Input::Fetched`].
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
    /// Write and sync, then hand in [`Input::Stored`]. There is never more than one batch under way.
    Store(Batch),
    /// The one reply to a request.
    Reply {
        /// Which request.
        handle: Handle,
        /// The answer.
        reply: Reply,
    },
    /// An operation was performed here, or refused, or recognised as a repetition. Emitted in the
    /// group's order, before it is committed: for spans, and for state derived from the tree.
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
    /// The watchers' place in history is gone (compacted, or the history was replaced after an override
    /// or stand-alone writes). They must read everything again.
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
        /// Before.
        from: State,
        /// Now.
        to: State,
        /// The cause.
        reason: Reason,
    },
    /// This replica's writes beyond the common history became a conflict copy, which the next batch stores.
    ConflictKept {
        /// Which history was left.
        header: ConflictHeader,
        /// The entries in the copy.
        paths: Vec<ConfigPath>,
    },
    /// Another replica's tree differs at the same place in history: a bug or a broken disk. The replicas
    /// synchronise at once.
    DivergenceDetected {
        /// The other replica.
        node: NodeId,
        /// The version that is not the same.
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
    /// All participants are the same: a new epoch began.
    EpochBegan(Epoch),
    /// The group went on without this replica, which was slow or far behind.
    LeftOut,
    /// The replica met an operation that it cannot read.
    CannotRead,
    /// The store failed.
    StoreFailed,
    /// The replica left the group because its disk blocked the others.
    DiskHangs,
}
