//! Lock expiry: tracks the age of each lock on this replica, and breaks expired locks.
//!
//! A lock is a directory below `priv/lock`. A client that finds it held requests a break by setting its modification time
//! to 0. The operation is rejected while the lock exists. When the originating node applies the rejection and has seen the
//! same incarnation of the lock for longer than [`LOCK_LIFETIME`], it deletes the lock, conditional on its version.
//! Clocks of different nodes are never compared.
//!
//! The protocol is pmxcfs's, except that the requesting node checks the expiry. pmxcfs uses the node with the lowest ID,
//! which may be the one that hangs; all nodes have seen a lock for equally long.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::Replica;
use crate::{
    log::Change,
    operation::{Envelope, Expect, Extensions, Operation, RequestId},
    path::ConfigPath,
    request::{Handle, RequestKind},
    sha256::sha256_of,
    tree::LOCK_DIRECTORY,
};

/// How long a lock lives without being refreshed, as in pmxcfs.
pub const LOCK_LIFETIME: Duration = Duration::from_secs(120);
/// The handle for the replica's own requests, whose replies are discarded.
pub(super) const INTERNAL_HANDLE: Handle = 0;
/// Timeout of the request that deletes an expired lock.
const BREAK_DEADLINE: Duration = Duration::from_secs(30);

/// The version of each lock and the time when this replica first saw it, by inode. A version identifies an incarnation.
#[derive(Debug, Default)]
pub(super) struct LockAges(BTreeMap<u64, (u64, Instant)>);

impl LockAges {
    /// The age of the incarnation; zero for a new one, which is recorded.
    fn age(&mut self, inode: u64, version: u64, now: Instant) -> Duration {
        let known = self.0.entry(inode).or_insert((version, now));
        if known.0 != version {
            *known = (version, now);
        }
        now.saturating_duration_since(known.1)
    }

    fn forget(&mut self, inode: u64) {
        self.0.remove(&inode);
    }

    /// Handles an adopted tree, which invalidates the known incarnations.
    pub(super) fn forget_all(&mut self) {
        self.0.clear();
    }
}

fn is_lock(path: &ConfigPath) -> bool {
    path.is_child_of(LOCK_DIRECTORY)
}

impl Replica {
    /// Tracks an applied change: acquiring or refreshing a lock resets its age, and releasing it removes the entry.
    pub(super) fn note_lock(&mut self, now: Instant, change: &Change) {
        if let Some(removed) = change.removed {
            self.lock_ages.forget(removed);
        }
        if is_lock(&change.path) && self.tree.entry(change.inode).is_some_and(crate::Entry::is_directory) {
            self.lock_ages.age(change.inode, change.version, now);
        }
    }

    /// Handles a rejected operation of this node. If it was a request to break an expired lock, the lock is removed.
    pub(super) fn break_old_lock(&mut self, now: Instant, rejected: &Envelope) {
        let Operation::SetMtime { path, mtime: 0 } = &rejected.operation else { return };
        let Some(lock) = self.tree.get(path).filter(|lock| lock.is_directory() && is_lock(path)) else {
            return;
        };
        let (inode, version) = (lock.inode(), lock.head().version);
        let age = self.lock_ages.age(inode, version, now);
        if age <= LOCK_LIFETIME {
            return;
        }
        tracing::warn!(%path, ?age, holder = lock.head().writer, "breaking a lock that was not refreshed");
        let operation = Operation::Delete { path: path.clone(), expect: Expect::Version(version) };
        let envelope = Envelope {
            request: break_id(inode, version),
            origin: 0,
            mtime: rejected.mtime,
            trace: rejected.trace,
            extensions: Extensions::default(),
            operation,
        };
        // If the queue is full, the lock's waiter repeats the request.
        let _ = self.requests.admit(
            INTERNAL_HANDLE,
            RequestKind::Operation(envelope),
            now + BREAK_DEADLINE,
            None,
        );
    }
}

/// The same ID for the same incarnation on every node, so that the lock is broken only once.
fn break_id(inode: u64, version: u64) -> RequestId {
    let digest = sha256_of(&[b"break lock", &inode.to_le_bytes(), &version.to_le_bytes()]);
    let mut id = [0; 16];
    id.copy_from_slice(&digest[..16]);
    RequestId(id)
}
