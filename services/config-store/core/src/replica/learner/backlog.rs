//! The operations that the group orders while a learner fetches a snapshot.

use bytes::Bytes;
use quorate_types::NodeId;

/// Maximum backlog size in bytes. Beyond it the learner finishes the snapshot, and then fetches what has changed since.
const BYTES_MAX: usize = 64 * 1024 * 1024;
/// Approximate memory overhead of an operation, in bytes.
const OVERHEAD: usize = 128;

/// An operation as the group delivered it.
#[derive(Debug)]
pub(super) struct Ordered {
    pub(super) from: NodeId,
    pub(super) head: Bytes,
    pub(super) content: Bytes,
}

/// All operations after the snapshot, in order.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    operations: Vec<Ordered>,
    bytes: usize,
    has_gap: bool,
}

impl Backlog {
    /// Keeps a copy: the arguments are slices of a larger receive buffer.
    pub(super) fn push(&mut self, from: NodeId, head: &[u8], content: &[u8]) {
        self.bytes = self.bytes.saturating_add(OVERHEAD + head.len() + content.len());
        if self.has_gap || self.bytes > BYTES_MAX {
            return self.miss();
        }
        let (head, content) = (Bytes::copy_from_slice(head), Bytes::copy_from_slice(content));
        self.operations.push(Ordered { from, head, content });
    }

    /// Records a missing operation, which invalidates the backlog.
    pub(super) fn miss(&mut self) {
        self.has_gap = true;
        self.operations = Vec::new();
    }

    pub(super) fn is_complete(&self) -> bool {
        !self.has_gap
    }

    /// The operations, unless one is missing.
    pub(super) fn complete(self) -> Option<Vec<Ordered>> {
        self.is_complete().then_some(self.operations)
    }
}
