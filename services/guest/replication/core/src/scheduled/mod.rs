//! The decisions of scheduled replication, and of migrations that send ZFS snapshots.
//!
//! A run snapshots all volumes, sends what the target lacks, and only then records the snapshot as the replica. The target keeps
//! the recorded snapshot until another is recorded, so a takeover finds all volumes at one instant wherever a run was interrupted.
//!
//! | file | holds |
//! |---|---|
//! | `plan.rs` | the steps of a run |
//! | `receiver.rs` | what the target may overwrite or delete |
//! | `header.rs` | the check of a stream's first record |
//! | `timing.rs` | when a job is due |

pub mod header;
pub mod plan;
pub mod receiver;
pub mod timing;

use quorate_formats::replication::JobId;

/// A dataset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Volume {
    /// Its ID on the target.
    pub id: String,
    /// Differs between a volume and its copy.
    pub guid: u64,
    /// Bytes written since the newest snapshot.
    pub written_bytes: u64,
    /// Oldest first.
    pub snapshots: Vec<Snapshot>,
}

/// A snapshot of a dataset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// Its name.
    pub name: String,
    /// The same in all copies. Only this proves that two snapshots have the same content.
    pub guid: u64,
    /// Bytes written between the previous snapshot and this one.
    pub written_bytes: u64,
    /// The size limit of a file system; 0 for none.
    pub quota_bytes: u64,
    /// The datasets that prevent its deletion.
    pub clones: Vec<String>,
}

/// Why a volume is not received.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// Nothing proves that the target's volume is a copy of the guest's.
    #[error(
        "the target has a volume {0} that shares no snapshot with the guest's; if it is a leftover, delete it there with \
         'zfs destroy -r', and otherwise rename it with 'zfs rename'"
    )]
    Foreign(String),
    /// The two nodes have one dataset.
    #[error("both nodes see the same dataset for {0}; give each a pool of its own")]
    SameDataset(String),
    /// The volume has changed since the sender listed it.
    #[error("a snapshot of {0} has disappeared; retry")]
    Changed(String),
    /// HA may still use what would be lost.
    #[error("{0} is part of the recorded replica")]
    Recorded(String),
}

impl Volume {
    /// The position of the snapshot with this GUID.
    #[must_use]
    pub fn position(&self, guid: u64) -> Option<usize> {
        self.snapshots.iter().position(|snapshot| snapshot.guid == guid)
    }

    /// The snapshot with this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.name == name)
    }

    /// The times in the names of a job's snapshots.
    pub fn times(&self, job: JobId) -> impl Iterator<Item = u64> {
        self.snapshots.iter().filter_map(move |snapshot| snapshot.time(job))
    }

    /// Whether this copy of a job has data that `other` lacks: a later run, or writes of a guest that has run on it.
    #[must_use]
    pub fn is_ahead_of(&self, other: &Self, job: JobId) -> bool {
        let newest = self.times(job).max();
        newest.is_some() && (self.written_bytes > 0 || newest > other.times(job).max())
    }
}

impl Snapshot {
    /// The time in its name, if this job has taken it.
    #[must_use]
    pub fn time(&self, job: JobId) -> Option<u64> {
        JobId::of_snapshot(&self.name).filter(|(id, _)| *id == job).map(|(_, time)| time)
    }

    /// Whether a job, a migration or a backup has taken it for its own use.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        self.name.starts_with("__") && self.name != "__base__"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_ahead_with_a_later_run_or_with_writes_of_its_own() {
        let job: JobId = "100-0".parse().unwrap();
        let copy = |time: Option<u64>, written_bytes| {
            let snapshot = time.map(|time| Snapshot { name: job.snapshot(time), ..Snapshot::default() });
            Volume { written_bytes, snapshots: Vec::from_iter(snapshot), ..Volume::default() }
        };
        for (time, written_bytes, is_ahead) in [
            (Some(49), 0, false),
            (Some(50), 0, false),
            (Some(51), 0, true),
            (Some(49), 512, true),
            (None, 512, false),
        ] {
            assert_eq!(
                copy(time, written_bytes).is_ahead_of(&copy(Some(50), 512), job),
                is_ahead,
                "{time:?}"
            );
        }
    }
}
