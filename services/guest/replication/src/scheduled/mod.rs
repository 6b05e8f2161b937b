//! Scheduled replication, and migrations that send ZFS snapshots: the I/O around [`replication_core::scheduled`].
//!
//! | file | holds |
//! |---|---|
//! | `scheduler.rs`, `attempt.rs` | the loop that starts runs, removals and the rollback after a takeover; their outcomes |
//! | `run.rs`, `snapshot.rs` | one run; its consistent snapshot |
//! | `target.rs`, `stream.rs` | the calls to the other node; the data |
//! | `service.rs`, `receive.rs` | that node's side |
//! | `owner.rs`, `takeover.rs` | what starts, rollbacks and deletions of the guest must do first; the evidence of a takeover |
//! | `removal.rs` | the end of a job |
//! | `migration.rs`, `tracker.rs` | migrations; the writes of a running VM after its snapshot |
//! | `control.rs`, `report.rs` | the calls behind `pvesr`; a run's log and progress |
//! | `datasets.rs`, `record.rs`, `turn.rs` | this node's volumes; the guest's record; one transfer per guest |

mod attempt;
pub(crate) mod control;
mod datasets;
pub(crate) mod migration;
pub(crate) mod owner;
mod receive;
mod record;
pub(crate) mod removal;
mod report;
mod run;
pub(crate) mod scheduler;
mod service;
mod snapshot;
mod stream;
pub(crate) mod takeover;
mod target;
mod tracker;
mod turn;

use std::{collections::BTreeMap, fmt::Display};

use parking_lot::Mutex;
use quorate_formats::replication::JobId;
use quorate_types::{Reason, Vmid};
use replication_core::scheduled::Obstacle;
use tokio::sync::Notify;
use tonic::Code;

use self::{attempt::Status, turn::Turns};
use crate::Error;

/// The state of the scheduled jobs and their transfers that is only in memory.
#[derive(Default)]
pub(crate) struct State {
    turns: Turns,
    jobs: Mutex<BTreeMap<JobId, Status>>,
    /// Asks the scheduler for a round.
    wake: Notify,
    /// The volumes that each guest's last outgoing migration has sent to a node without a replica.
    sent: Mutex<BTreeMap<Vmid, migration::Sent>>,
    /// The volumes that each guest's last incoming migration has created, with its ID.
    created: Mutex<BTreeMap<Vmid, (String, Vec<String>)>>,
}

/// The error for a guest that is in use. It postpones a run instead of failing it.
fn busy(vmid: Vmid, cause: impl Display) -> Error {
    Error::new(Code::Aborted, Reason::ReplicationBusy, format!("guest {vmid}: {cause}"))
}

fn obstructed(vmid: Vmid, obstacle: &Obstacle) -> Error {
    let (code, reason) = match obstacle {
        Obstacle::Foreign(_) | Obstacle::SameDataset(_) => (Code::AlreadyExists, Reason::ReplicaVolumeExists),
        Obstacle::Changed(_) | Obstacle::Recorded(_) => (Code::FailedPrecondition, Reason::ReplicationFailed),
    };
    Error::new(code, reason, format!("guest {vmid}: {obstacle}"))
}
