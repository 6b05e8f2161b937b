//! `priv/quorate/replication/scheduled/VMID.json`: the state of a guest's scheduled jobs. All times are Unix seconds.
//!
//! It is changed only by compare-and-swap. A transaction that moves the guest's config also replaces this record, so a run of
//! the former owner cannot report a replica afterwards.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    time::Duration,
};

use quorate_state::Format;
use serde::{Deserialize, Serialize};

use super::{Job, Mode, Selection, promotion::Rejection, rename};

/// The longest stored error, in bytes.
const ERROR_MAX: usize = 1024;

/// The record of one guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The node whose volumes the replicas are copies of. If another node owns the guest, its config was moved by hand.
    pub source: String,
    /// By the number in the job's ID.
    pub jobs: BTreeMap<u32, JobState>,
    /// Set by a takeover. Before it starts or replicates the guest, the new owner ends any transfer, rolls these volumes back
    /// to this snapshot, and clears the field: an interrupted run may have updated only some of them.
    pub rollback: Option<Replica>,
}

/// The state of one job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobState {
    /// The node with the replica.
    pub target: String,
    /// The last complete replica. Its snapshot stays on the target until this field names another.
    pub replica: Option<Replica>,
    /// The target is the node that the guest was taken from. The next run discards the writes that it had not replicated.
    pub is_diverged: bool,
    /// The start of the last run that has ended.
    pub last_attempt: Option<u64>,
    /// Its duration, in milliseconds.
    pub duration_ms: u64,
    /// The failed runs since the last success.
    pub failures: u32,
    /// Why the last run failed; empty if it did not.
    pub error: String,
    /// When the guest's host began its last run before a shutdown. HA does not use the replica until a later run is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown_time: Option<u64>,
}

/// A snapshot of a guest's volumes that a target has completely.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// Its name.
    pub snapshot: String,
    /// When it was taken, by the source's clock.
    pub time: u64,
    /// The [IDs](super::selection::Selected::id) of its volumes.
    pub volumes: BTreeSet<String>,
}

/// A permitted takeover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// The record for the transaction that moves the config.
    pub record: Record,
    /// When the data was replicated. Later writes are lost.
    pub time: u64,
}

impl Recovery {
    /// The age of the data.
    #[must_use]
    pub fn age(&self, unix_time: u64) -> Duration {
        Duration::from_secs(unix_time.saturating_sub(self.time))
    }
}

impl JobState {
    /// The state of a job that has not run.
    #[must_use]
    pub fn new(target: &str) -> Self {
        Self { target: target.to_owned(), ..Self::default() }
    }

    /// Records a complete run.
    pub fn succeed(&mut self, replica: Replica, duration_ms: u64) {
        let last_attempt = Some(replica.time);
        // A run that was under way at the shutdown may have taken its snapshot before the guest's last write.
        let run = replica.time..=replica.time.saturating_add(duration_ms / 1000 + 1);
        let shutdown_time = self.shutdown_time.filter(|time| run.contains(time));
        *self = Self {
            replica: Some(replica),
            last_attempt,
            duration_ms,
            shutdown_time,
            ..Self::new(&self.target)
        };
    }

    /// Records a failed run. The last replica stays valid.
    pub fn fail(&mut self, started: u64, duration_ms: u64, error: &str) {
        (self.last_attempt, self.duration_ms) = (Some(started), duration_ms);
        self.failures = self.failures.saturating_add(1);
        error[..error.floor_char_boundary(ERROR_MAX)].clone_into(&mut self.error);
    }
}

impl Record {
    /// A record without jobs.
    #[must_use]
    pub fn new(source: &str) -> Self {
        Self { source: source.to_owned(), jobs: BTreeMap::new(), rollback: None }
    }

    /// Parses the stored form. `file` names it in errors.
    ///
    /// # Errors
    /// If it is damaged, or from a newer release.
    pub fn parse(file: impl Display, content: &[u8]) -> Result<Self, quorate_state::Error> {
        Format::V1.parse(file, content)
    }

    /// The stored form: JSON with a format version.
    ///
    /// # Panics
    /// Never: all keys are strings or numbers.
    #[must_use]
    pub fn print(&self) -> String {
        serde_json::to_string(&Format::V1.marked(self)).expect("all keys are strings or numbers")
    }

    /// Decides whether HA may restart the guest of the failed node `owner` on `target`. `jobs` are that guest's.
    ///
    /// # Errors
    /// Unless an active job has a complete replica there, of `owner`'s volumes, with all that the guest needs now.
    pub fn recover(
        &self,
        owner: &str,
        selection: &Selection,
        jobs: &[Job],
        target: &str,
    ) -> Result<Recovery, Rejection> {
        if self.source != owner {
            return Err(Rejection::OtherOwner { owner: owner.to_owned(), recorded: self.source.clone() });
        }
        let found = self.jobs.iter().find(|(_, state)| state.target == target);
        let Some((number, JobState { replica: Some(replica), shutdown_time, .. })) = found else {
            return Err(Rejection::NoReplica { node: target.to_owned() });
        };
        if !jobs.iter().any(|job| job.id.number == *number && job.mode == Mode::Scheduled && job.is_active())
        {
            return Err(Rejection::Inactive { node: target.to_owned() });
        }
        if shutdown_time.is_some() {
            return Err(Rejection::LastRunMissing { node: target.to_owned() });
        }
        selection.check_within(&replica.volumes)?;
        Ok(Recovery { record: self.taken_over(target), time: replica.time })
    }

    /// The record after the guest has moved to `target` without its newest data: by HA, a forced promotion or by hand.
    ///
    /// The job to `target` is reversed. No replica remains, because each may have writes that the guest no longer has.
    #[must_use]
    pub fn taken_over(&self, target: &str) -> Self {
        let mut next = Self::new(target);
        for (number, state) in &self.jobs {
            let mut reset = JobState { is_diverged: state.is_diverged, ..JobState::new(&state.target) };
            if state.target == target {
                next.rollback.clone_from(&state.replica);
                reset = JobState { is_diverged: true, ..JobState::new(&self.source) };
            }
            next.jobs.insert(*number, reset);
        }
        next
    }

    /// The record for the commit of a migration to `target`. The job to that node is reversed.
    ///
    /// `kept` is the snapshot that the source keeps with its volumes; `None` if it deletes them.
    #[must_use]
    pub fn migrated(&self, target: &str, kept: Option<Replica>) -> Self {
        let mut next = Self { source: target.to_owned(), ..self.clone() };
        if let Some(state) = next.jobs.values_mut().find(|state| state.target == target) {
            let last_attempt = kept.as_ref().map(|replica| replica.time);
            *state = JobState { replica: kept, last_attempt, ..JobState::new(&self.source) };
        }
        next
    }

    /// Withdraws a volume from all replicas, and returns whether any had it. Commit that before the volume is deleted, replaced
    /// or rolled back: a later volume can have the same ID.
    pub fn forget_volume(&mut self, id: &str) -> bool {
        let mut is_changed = false;
        for replica in self.jobs.values_mut().filter_map(|state| state.replica.as_mut()) {
            is_changed |= replica.volumes.remove(id);
        }
        is_changed
    }

    /// Withdraws the replicas on a node, as for its removal, and returns whether there was one.
    pub fn forget_node(&mut self, node: &str) -> bool {
        let state = self.jobs.values_mut().find(|state| state.target == node);
        state.and_then(|state| state.replica.take()).is_some()
    }

    /// Renames a node, and returns whether the record named it.
    pub fn rename_node(&mut self, old: &str, new: &str) -> bool {
        let mut is_changed = rename(&mut self.source, old, new);
        for state in self.jobs.values_mut() {
            is_changed |= rename(&mut state.target, old, new);
        }
        is_changed
    }
}
