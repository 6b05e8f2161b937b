//! The primary's input: what the driver observes before each action.

use std::time::Duration;

use crate::{LocalCopy, Record, VolumeIdentity, replica::ExportId};

/// One guest's state on this node, observed after the previous action has ended.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// This node.
    pub node: &'a str,
    /// A monotonic clock.
    pub now: Duration,
    /// Seconds since the epoch.
    pub unix_time: u64,
    /// The result of a linearizable read; `None` if that fails. The local replica of the config store is no substitute,
    /// even on a quorate node.
    pub record: Option<&'a Record>,
    /// The operation that the guest is under.
    pub intent: Intent,
    /// This node's QEMU; `None` only if there is no process. While it does not respond, the driver makes no call.
    pub vm: Option<Vm>,
    /// The volumes that this QEMU has open; `None` only without one. It keeps a deleted volume, so they can differ from the copy's.
    pub open_volumes: Option<&'a VolumeIdentity>,
    /// This node's copy.
    pub copy: &'a LocalCopy,
    /// There is proof that nobody has written to that copy since its last VM or export ended, or since
    /// [`Settle`](super::Action::Settle). It is read only while there is no QEMU.
    pub is_unchanged: bool,
    /// The VM is stopped, and no operation uses its volumes. One that writes has the intent [`Intent::Write`] first.
    pub is_idle: bool,
    /// The generation of the saved bitmap, if there is one.
    pub saved_bitmap: Option<u64>,
    /// This node still has an export process for the guest.
    pub is_exporting: bool,
    /// The replica must be detached and stay so, as for its reboot or a resize.
    pub is_suspended: bool,
}

/// The operation that a guest is under.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// The VM is to run. That includes the source of a migration until its switchover.
    Run,
    /// The VM is to be stopped, or has shut down. Nothing else resumes it meanwhile.
    Stop,
    /// An operation is to change the volumes of the stopped VM, as a rollback or a restore does. That includes every change
    /// to the set of replicated disks.
    Write,
    /// This node is the target of a live migration without disks, and has not read its commit yet.
    Receive,
    /// This node is the source of that migration. Its VM is paused, and both QEMUs report `completed`.
    Switchover {
        /// Differs between the migrations of a guest.
        migration: u64,
    },
}

/// A QEMU process. A restarted driver can query all of this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vm {
    /// Its run state.
    pub run: Run,
    /// The shape of its block graph.
    pub graph: Graph,
    /// A failed request that waits for its retry: a disk's `io-status` is not `ok`. That can be so in any paused state.
    pub fault: Option<Fault>,
    /// The dirty bitmaps, if every disk has them.
    pub bitmaps: Option<Bitmaps>,
}

/// The run state of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Run {
    /// It executes.
    Running,
    /// An I/O error or an [`Action`](super::Action) has paused it, and the primary resumes it.
    Held,
    /// A user, a migration or HA has paused it, and resumes it.
    Paused,
}

/// The nodes below the replicated disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Graph {
    /// Every disk is on its local volume alone.
    Detached,
    /// Every disk is on a `quorum` node over its local volume and this export.
    Attached(ExportId),
    /// Anything else: the connections were yanked, or a switch between the two shapes was interrupted.
    Broken,
}

/// The copy on which a request has failed, from the event `QUORUM_REPORT_BAD`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The local one, or both, on any disk. A failed read and any error of a detached disk are local.
    Local,
    /// Only the replica.
    Replica,
    /// The driver has missed the event.
    Unknown,
}

/// The dirty bitmaps on each disk's local node. Together they list every block that the replica may lack or lose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bitmaps {
    /// The generation, which is part of their names.
    pub generation: u64,
    /// Each disk has an older and a newer one.
    pub is_rotating: bool,
}
