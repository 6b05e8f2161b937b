//! The messages that replicas exchange in the process group.
//!
//! Every message starts with the same head; little-endian:
//!
//! | field | size | meaning |
//! |---|---|---|
//! | format | 1 | 1 |
//! | kind | 1 | see [`Message`] |
//! | incarnation | 8 | of the sending process: distinguishes its messages from a predecessor's |
//! | serial | 8 | counts the sender's messages: own messages that come back open the window. In a `State`, the top two bytes announce protocol levels (`level.rs`) |
//!
//! A replica drops a message of an unknown format or kind; an *operation*
//! that cannot be decoded makes it leave the epoch and rejoin through a state transfer.

mod codec;

use bytes::Bytes;
use quorate_types::{NodeId, RingId};

pub(crate) use self::codec::{MESSAGE_FORMAT, epochs, numbers, put_epochs, put_numbers};
use crate::{
    checksum::Checksum,
    electorate::{Electorates, Proposal},
    epoch::{Epoch, Epochs},
    lineage::Report,
    log::ChainHash,
    operation::RequestId,
};

/// Largest piece of a transfer or of a file in one message, in bytes.
pub const PIECE_MAX: usize = 256 * 1024;
/// The number of hash buckets used to find differing entries.
pub(crate) const BUCKETS: usize = 1024;
/// Maximum number of inodes requested in one message.
pub(crate) const WANT_MAX: usize = PIECE_MAX / 8;

/// Identifies a synchronisation round by its starter and the starter's counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RoundId {
    /// The node that started it.
    pub starter: NodeId,
    /// The starter's incarnation.
    pub incarnation: u64,
    /// The starter's count of rounds.
    pub count: u64,
}

/// A replica's state, sent in response to the start of a round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberState {
    /// The epoch that the replica was last in sync in.
    pub epoch: Epoch,
    /// The highest epoch it promised to take part in.
    pub promised: Epoch,
    /// Version of its tree.
    pub version: u64,
    /// Hash of its history.
    pub chain: ChainHash,
    /// Checksum of its tree.
    pub checksum: Checksum,
    /// The oldest version in its log.
    pub log_first: u64,
    /// The version range of each epoch.
    pub epochs: Epochs,
    /// The electorates of its epoch and of the epochs that it promised.
    pub electorates: Electorates,
    /// It travels in a message of its own; `None` if that was unreadable.
    pub report: Option<Box<Report>>,
}

impl MemberState {
    /// Whether this replica has never been in an epoch, or has lost the record of it.
    pub(crate) fn is_blank(&self) -> bool {
        (self.epoch, self.promised) == (Epoch::LOCAL, Epoch::LOCAL)
    }
}

/// The kind of transfer that a piece belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StreamKind {
    /// The changes since the receivers' version.
    Delta,
    /// Inodes and hashes of the entries in the buckets that differ.
    Index,
    /// The requested entries.
    Entries,
}

/// One message of the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// The ring is quorate: requests the state of all participants. The last one delivered counts.
    SyncStart {
        /// The round.
        round: RoundId,
        /// The ring whose quorum the starter saw.
        ring: RingId,
        /// The participants; a member that does not respond in time is left out of the next round.
        participants: Vec<NodeId>,
        /// With `last_man_standing` or `auto_tie_breaker`.
        proposal: Option<Proposal>,
    },
    /// The sender's state.
    State {
        /// The round that this responds to.
        round: RoundId,
        /// The state.
        state: MemberState,
    },
    /// The sender diverged and requests the differences from the winner. Sums of entry hashes per bucket; none to
    /// have all buckets compared.
    IndexRequest {
        /// The round.
        round: RoundId,
        /// One sum per bucket, or none.
        sums: Vec<u64>,
    },
    /// The entries that the sender of an `IndexRequest` needs.
    Want {
        /// The round.
        round: RoundId,
        /// Whether these are the last ones.
        last: bool,
        /// Their inodes.
        inodes: Vec<u64>,
    },
    /// A piece of a transfer from the winner.
    Piece {
        /// The round.
        round: RoundId,
        /// The recipients. Without any, the bytes are a [`Report`].
        to: Vec<NodeId>,
        /// The kind of transfer.
        kind: StreamKind,
        /// Whether the transfer begins with it.
        first: bool,
        /// Whether the transfer ends with it.
        last: bool,
        /// The bytes.
        bytes: Bytes,
    },
    /// The sender has the winner's state and its promise of the new epoch on disk.
    Ready {
        /// The round.
        round: RoundId,
        /// The epoch that it promised.
        epoch: Epoch,
        /// Checksum of the sender's tree.
        checksum: Checksum,
    },
    /// The sender is in the group and requests to join the epoch. From a demoted sender, it ends all demotions.
    SyncRequest,
    /// The sender is far behind, and catches up without a vote (`demotion.rs`).
    Demote {
        /// The round that it blocks. The message has no effect once another round has started, unless that round follows a
        /// demotion for the same one.
        round: RoundId,
        /// The epoch that the round would have begun.
        epoch: Epoch,
    },
    /// The demoted sender has a snapshot, and adopts it where this message is delivered.
    Promote {
        /// The round that began the snapshot's epoch. The message has no effect once that epoch has ended.
        round: RoundId,
    },
    /// Acknowledges the pieces of a paced transfer within a round.
    Received {
        /// The round.
        round: RoundId,
        /// The bytes of all its pieces so far, for any recipient.
        bytes: u64,
        /// The sender has received and verified the winner's state.
        is_complete: bool,
    },
    /// A learner's request (`fetch.rs`).
    Fetch {
        /// The source of the snapshot.
        to: NodeId,
        /// The bytes.
        request: Bytes,
    },
    /// The response to a `Fetch`.
    Fetched {
        /// The learner.
        to: NodeId,
        /// The bytes.
        response: Bytes,
    },
    /// An operation whose content fits into one piece.
    Operation {
        /// The epoch it is meant for; in any other one it is dropped.
        epoch: Epoch,
        /// The operation without its content.
        head: Bytes,
        /// The content.
        content: Bytes,
    },
    /// A piece of the content of the sender's next operation.
    Part {
        /// The epoch it is meant for.
        epoch: Epoch,
        /// The operation's request.
        request: RequestId,
        /// Counts the parts of one operation from 0.
        index: u16,
        /// The bytes.
        content: Bytes,
    },
    /// An operation whose content came in parts.
    OperationOfParts {
        /// The epoch it is meant for.
        epoch: Epoch,
        /// The operation's request.
        request: RequestId,
        /// How many parts there were.
        parts: u16,
        /// The operation without its content.
        head: Bytes,
    },
    /// The sender has stored everything up to a position of the epoch.
    Durable {
        /// The epoch.
        epoch: Epoch,
        /// How many operations of the epoch are done and, if they changed something, stored.
        position: u64,
        /// Version of the tree at that position.
        version: u64,
        /// Checksum of the tree at that position.
        checksum: Checksum,
    },
}

/// A message with the sender's incarnation and serial number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signed {
    /// Incarnation of the sending process.
    pub incarnation: u64,
    /// Counts the sender's messages.
    pub serial: u64,
    /// The message.
    pub message: Message,
}

#[cfg(test)]
mod tests;
