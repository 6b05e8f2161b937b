//! The replicated tree of the cluster: what pmxcfs calls memdb, dcdb and dfsm, as one state machine.
//!
//! **What it is.** A [`Replica`] holds the tree in memory, takes part in one process group of all replicas, and turns the
//! group's agreed order into one history: every replica applies the same operations in the same order, stores them in
//! atomic batches, and reports its durable position to the others. The originator acknowledges a request when members with
//! enough votes have it on disk.
//!
//! **What it never does.** It decides neither membership nor quorum, touches no socket, file, clock or
//! thread, and never blocks: storing is an output, and dependent steps run when its completion is fed back.
//!
//! **Contract.** Feed one [`Input`], then drain [`Replica::poll_output`], in order; feed [`Input::Timer`] when
//! [`Replica::next_deadline`] has passed. The group's events must be fed in exactly the group's order,
//! [`Input::Transitional`] included: messages that are delivered while a ring changes may follow gaps and must not become
//! history. [`Output::Multicast`] is sent in order, once; [`Output::Store`] is written atomically and synced before
//! [`Input::Stored`].
//!
//! ```
//! use std::time::{Duration, Instant};
//! use config_store_core::{
//!     Extensions, Input, Loader, Operation, OperationRequest, Output, Replica, RequestId, Settings,
//! };
//! use quorate_types::NodeId;
//!
//! // A stand-alone node: no group, always writable.
//! let now = Instant::now();
//! let node = NodeId::new(1).unwrap();
//! let mut replica = Replica::load(Settings::new(node, 1), Loader::new().finish().unwrap());
//! replica.handle_input(now, Input::LocalMode(true));
//!
//! let request = OperationRequest {
//!     id: RequestId([7; 16]),
//!     mtime: 1_700_000_000,
//!     trace: None,
//!     extensions: Extensions::default(),
//!     operation: Operation::Create { path: "storage.cfg".parse().unwrap() },
//!     sync_deadline: None,
//! };
//! let deadline = now + Duration::from_secs(5);
//! replica.handle_input(now, Input::Request { handle: 1, request, deadline });
//!
//! // The batch comes first; the reply only after it was stored.
//! let mut replies = 0;
//! while let Some(output) = replica.poll_output() {
//!     match output {
//!         Output::Store(batch) => replica.handle_input(now, Input::Stored { batch: batch.id }),
//!         Output::Reply { handle, reply } => {
//!             assert_eq!((handle, reply.unwrap().version), (1, 2));
//!             replies += 1;
//!         }
//!         _ => {}
//!     }
//! }
//! assert_eq!(replies, 1);
//! ```
//!
//! **Guarantees**, and the files that justify them:
//!
//! - An acknowledged write is on disk at a majority, in an epoch that this majority has on disk, so every
//!   later quorate history contains it (`replica/update.rs`, `epoch.rs`). With a QDevice, a ring that may
//!   have missed writes waits (`replica/verdict/`). An override or `two_node` can fork the history: `fork.rs`
//!   chooses the side that continues, and the other becomes a conflict copy (`conflict.rs`).
//! - A request gets one reply: success, rejection, "nothing was sent", or "unknown" (`request.rs`). A
//!   request id is performed at most once within the last [`LOG_WINDOW`] versions (`log.rs`).
//! - Watchers see only committed changes, each version once (`replica/active.rs`).
//! - Equal epoch and version mean equal trees; every report of stored work carries the checksum, so a
//!   replica that diverged is found by the next write or barrier and repaired (`ack.rs`).
//! - Nothing that an older member cannot read is sent or stored below the [`Replica::cluster_level`] that introduced it (`replica/levels.rs`).
//!
//! **Map.** `path`, `guest`: names and their rules. `entry`, `sha256`, `checksum`, `tree/`: the memdb. `operation`, `log`,
//! `epoch`: the dcdb, the operation history. `message`, `outbox`, `transfer`, `fetch`, `confirmation`, `wire`: messages and their encoding.
//! `quorum`, `ack`, `request`: commit rules and pending requests. `sync`, `replica/`: the dfsm. `batch`, `load`,
//! `conflict`, `history/`: storage. `status/`: status that nodes exchange outside the tree. `io`, `stats`: the interface.
//!
//! **Sources.** pmxcfs(8); pve-cluster `memdb.c`, `dcdb.c`, `dfsm.c` for
//! names and behaviour. Extended virtual synchrony (Moser, Amir, Melliar-Smith, Agarwal, 1994) for what the
//! group delivers. Epochs follow the terms of Raft (Ongaro, Ousterhout, 2014, sections 5.2 and 5.4).
//! Differs from pmxcfs: own messages and groups (its members never mix with ours); the winner is chosen by
//! epoch, not by clock; deltas instead of an index from every member; nothing that loses is dropped.

#![forbid(unsafe_code)]

mod ack;
mod anchor;
mod authorship;
mod batch;
mod checksum;
pub mod conf_change;
mod confirmation;
mod conflict;
mod electorate;
mod entry;
mod epoch;
mod fetch;
mod fork;
mod guest;
mod history;
mod io;
mod level;
mod lineage;
mod load;
mod log;
mod message;
mod operation;
mod outbox;
mod path;
mod quorum;
mod replica;
mod request;
mod reserve;
mod sha256;
mod stats;
pub mod status;
mod sync;
mod transaction;
mod transfer;
mod tree;
mod wire;

pub use batch::{Batch, BatchId, META_FORMAT, META_KEY, Meta, Space, Write, content_key};
pub use checksum::Checksum;
pub use conflict::{ConflictHeader, ConflictItem, RestorePlan, RestoreStep, UndoneChanges, conflict_key};
pub use electorate::{Electorate, Electorates, Proposal};
pub use entry::{Entry, Head, Kind, ROOT};
pub use epoch::{EPOCHS_MAX, Epoch, Epochs};
pub use guest::{GuestConfig, GuestKind};
pub use history::{FileVersion, History, HistoryLimits, KeptContent, VersionKind};
pub use io::{Input, Output, Progress, Reason, State};
pub use level::Level;
pub use lineage::{Lineage, OVERRIDING_CALLER, REMOTE_EDIT, Report};
pub use load::{Image, LoadError, Loader};
pub use log::{ChainHash, Change, ChangeKind, Compacted, LOG_WINDOW, Log, Record};
pub use message::{MemberState, Message, PIECE_MAX, RoundId, Signed, StreamKind};
pub use operation::{
    CALLER_MAX, CALLER_TAG, Envelope, Expect, Extensions, Operation, RequestId, TraceContext,
};
pub use path::{ConfigPath, NAME_MAX, PATH_MAX, PathError};
pub use quorum::{ChangingRule, DeviceView, QuorumView, Shortfall, TwoNodeView};
pub use replica::{LOCK_LIFETIME, ORDERED_REPORT_DELAY, ORDERED_REPORT_DELAY_MAX, Replica, Settings};
pub use request::{Applied, Handle, OperationRequest, QUEUE_BYTES_MAX, QUEUE_MAX, Reply, RequestError};
pub use sha256::sha256;
pub use stats::Stats;
pub use sync::{CatchUp, catch_up, next_epoch, winner};
pub use transaction::{TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX, Transaction, TransactionError};
pub use tree::{
    COROSYNC_CONF, EMPTY_VERSION, ENTRIES_MAX, Effect, FILE_CEILING, FILE_MAX, LIMITS_PATH, LOCK_DIRECTORY,
    Limits, LimitsError, OperationError, Place, ReplaceError, Replacement, Root, Step, TREE_BYTES_MAX, Touch,
    Touched, Tree,
};
pub use wire::WireError;
