//! The primary's output: the actions that the driver executes, and their outcomes.

use crate::{
    Error, Record, Stamp,
    replica::{ExportId, Offer, Request},
};

/// An effect. Each applies to all replicated disks, and fails if it fails for one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Replace the record that was read. The next view shows whether that has happened, so a timeout is just a failure.
    Commit(Record),
    /// Like [`Self::Commit`], and move the guest's config to the new primary in the same transaction, to be started there.
    /// The guest lease stays until this node's QEMU has exited. The driver fails it if that node could not take over, and
    /// then lets a VM retry its failed request on both copies.
    HandOver(Record),
    /// Have the migration commit, and replace the record that was read in the same transaction.
    CommitMigration(Record),
    /// Fail the start, operation or migration.
    Reject(Error),
    /// Let the operation change the volumes, for as long as the intent stays [`Write`](super::Intent::Write).
    AllowWrite,
    /// Replace this node's stamp, atomically and durably.
    WriteStamp(Stamp),
    /// Send a request to the other node. An export counts as opened once the driver has connected to it.
    Call(Request),
    /// Start QEMU paused. Unless it receives a migration, first take the guest lease, in a transaction that requires the
    /// record to be unchanged.
    Launch(Launch),
    /// Pause the VM, which drains its disks.
    Pause,
    /// Resume the VM, which retries its failed requests.
    Resume,
    /// Kill QEMU, and wait until it has exited.
    Kill,
    /// Find the copy that has failed: `yank`, resume the VM, and wait until the retried request pauses it again.
    /// After the `yank`, a write or a flush cannot succeed. A read can, so the wait must time out.
    Diagnose,
    /// Pause the VM, and put its disks on `quorum` nodes with this export.
    Attach(ExportId),
    /// `yank`, pause the VM, and put its disks on their local volumes alone.
    Detach,
    /// A job: compare the hashes of all blocks on both nodes, and write those that differ through this export. A block
    /// that the replica cannot read differs, or a bad sector would fail every resync.
    Compare(ExportId),
    /// A job: copy the blocks of all bitmaps to this export, by `blockdev-backup` from the `quorum` nodes. From the local
    /// nodes, it would overwrite concurrent writes with older data. The bitmaps stay as they are.
    Copy(ExportId),
    /// Flush the local volumes through QEMU's own descriptors, which see an earlier failure of the write-back.
    FlushLocal,
    /// Make the volumes of the stopped VM durable, and record their state, so that a later write clears
    /// [`is_unchanged`](super::View::is_unchanged).
    Settle,
    /// Flush the replica's volumes through this export.
    FlushReplica(ExportId),
    /// Replace all bitmaps by an empty one of this generation, in one `transaction`.
    ResetBitmaps(u64),
    /// Add a second bitmap in a `transaction`, which drains the disks.
    AddBitmap,
    /// Remove the older bitmap of every disk, in one `transaction`.
    DropBitmap,
    /// Store the union of the bitmaps with their generation, durably.
    SaveBitmap,
}

/// The block graph of a new QEMU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Launch {
    /// The export to attach; `None` to start alone.
    pub export: Option<ExportId>,
    /// The generation of its bitmap.
    pub generation: u64,
    /// Fill the bitmap from the saved one, in the `transaction` that adds it. If that fails, add none.
    pub loads_bitmap: bool,
}

/// The result of an [`Action`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It has succeeded.
    Done,
    /// [`Request::Open`] has succeeded.
    Opened(Offer),
    /// The job runs in the background. The same action polls it, and any other action cancels it first.
    Running,
    /// It has failed or timed out, and may have had any part of its effect.
    Failed,
}
