//! The steps of a run, from the volumes of both nodes. It may stop after any step; the next run plans anew.

use std::collections::BTreeSet;

use quorate_formats::replication::{JobId, scheduled::Record};

use super::{
    Obstacle, Snapshot, Volume,
    receiver::{self, Role},
};

/// How many of its oldest snapshots a job keeps while another has no replica. After a takeover, one of them is all that the
/// new owner shares with the other job's target.
const KEPT_FOR_OTHERS: usize = 2;

/// One step. Volumes have their IDs on the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Remove these volumes from the job's recorded replica.
    Withdraw(Vec<String>),
    /// Delete these volumes on the target.
    Delete(Vec<String>),
    /// Delete these snapshots of a volume on the source.
    PruneSource(String, Vec<Snapshot>),
    /// Delete them on the target.
    PruneTarget(String, Vec<Snapshot>),
    /// Send a snapshot.
    Send {
        /// Its volume.
        volume: String,
        /// The target's snapshot on which the stream builds; `None` for a full copy.
        base: Option<Snapshot>,
        /// The snapshot.
        snapshot: Snapshot,
    },
    /// The target has everything: record the new snapshot as the job's replica. The later steps only clean up.
    Record,
}

/// What a run knows.
#[derive(Debug, Clone, Copy)]
pub struct Run<'a> {
    /// Its job; `None` for a migration to a node without a replica.
    pub job: Option<JobId>,
    /// The guest's record.
    pub record: &'a Record,
    /// The names of the snapshots in the guest's configuration.
    pub listed: &'a BTreeSet<String>,
    /// The volumes to send.
    pub source: &'a [Volume],
    /// All volumes of the guest on the target.
    pub target: &'a [Volume],
}

impl Run<'_> {
    fn role(&self) -> Role<'_> {
        self.job.and_then(|id| Some((id, self.record.jobs.get(&id.number)?)))
    }

    fn copy_of(&self, volume: &Volume) -> Option<&Volume> {
        self.target.iter().find(|copy| copy.id == volume.id)
    }

    /// The position of the newest snapshot that both nodes have. A stream cannot insert an older one, so it precedes any of
    /// the guest's snapshots that the target lacks.
    fn base(&self, volume: &Volume) -> Option<usize> {
        let copy = self.copy_of(volume)?;
        let is_common = |snapshot: &Snapshot| copy.position(snapshot.guid).is_some();
        let gap = volume.snapshots.iter().position(|one| self.listed.contains(&one.name) && !is_common(one));
        volume.snapshots[..gap.unwrap_or(volume.snapshots.len())].iter().rposition(is_common)
    }

    /// The time for the name of the new snapshot: `now`, unless the clock is behind an earlier one.
    #[must_use]
    pub fn snapshot_time(&self, job: JobId, now: u64) -> u64 {
        let recorded =
            self.role().and_then(|(_, state)| JobId::of_snapshot(&state.replica.as_ref()?.snapshot));
        let times = self.source.iter().chain(self.target).flat_map(|volume| volume.times(job));
        times.chain(recorded.map(|(_, time)| time)).map(|time| time.saturating_add(1)).fold(now, u64::max)
    }

    /// The volumes of the recorded replica that are not usable there, or that the run overwrites or no longer sends.
    #[must_use]
    pub fn withdrawn(&self) -> Vec<String> {
        let Some(replica) = self.role().and_then(|(_, state)| state.replica.as_ref()) else {
            return Vec::new();
        };
        let stays = |id: &str| {
            let volume = self.source.iter().find(|volume| volume.id == id)?;
            let copy = self.copy_of(volume)?;
            let base = copy.position(volume.snapshots[self.base(volume)?].guid)?;
            copy.snapshots[..=base].iter().find(|snapshot| snapshot.name == replica.snapshot)
        };
        replica.volumes.iter().filter(|id| stays(id).is_none()).cloned().collect()
    }

    /// Checks, before the snapshot is taken, that the target will accept every volume.
    ///
    /// # Errors
    /// The first obstacle.
    pub fn check(&self) -> Result<(), Obstacle> {
        for volume in self.source {
            if self.target.iter().any(|copy| copy.guid == volume.guid) {
                return Err(Obstacle::SameDataset(volume.id.clone()));
            }
            // No operation on the guest has replaced this volume, so the replica may be all that is left of it.
            let is_unrelated =
                |copy: &Volume| volume.snapshots.iter().all(|one| copy.position(one.guid).is_none());
            if receiver::recorded(self.role(), &volume.id).is_some()
                && self.copy_of(volume).is_some_and(is_unrelated)
            {
                return Err(Obstacle::Foreign(volume.id.clone()));
            }
            let base = self.base(volume).map(|at| volume.snapshots[at].guid);
            match receiver::prepare(self.role(), &volume.id, self.copy_of(volume), base) {
                // The run withdraws it first, and the recorded snapshot proves whose it is.
                Ok(_) | Err(Obstacle::Recorded(_)) => {}
                Err(obstacle) => return Err(obstacle),
            }
        }
        Ok(())
    }

    /// The steps that bring the target to the snapshot `name`, which all volumes of the source have.
    ///
    /// # Errors
    /// See [`Self::check`].
    pub fn steps(&self, name: &str) -> Result<Vec<Step>, Obstacle> {
        self.check()?;
        let mut steps = vec![Step::Withdraw(self.withdrawn()), Step::Delete(self.obsolete())];
        let (mut sends, mut cleanup) = (Vec::new(), Vec::new());
        for volume in self.source {
            let last = volume.snapshots.iter().position(|snapshot| snapshot.name == name);
            let last = last.ok_or_else(|| Obstacle::Changed(volume.id.clone()))?;
            let base = self.base(volume).filter(|base| *base <= last);
            let [before, after] = self.prune(volume, base.map(|at| &volume.snapshots[at]), name);
            steps.extend(before);
            cleanup.extend(after);
            let mut previous = base.map(|at| volume.snapshots[at].clone());
            for snapshot in &volume.snapshots[base.map_or(0, |at| at + 1)..=last] {
                if snapshot.name == name || !snapshot.is_temporary() || self.is_needed_by_others(snapshot) {
                    let base = previous.replace(snapshot.clone());
                    sends.push(Step::Send { volume: volume.id.clone(), base, snapshot: snapshot.clone() });
                }
            }
        }
        steps.extend(sends.into_iter().chain([Step::Record]).chain(cleanup));
        steps.retain(|step| match step {
            Step::Withdraw(volumes) | Step::Delete(volumes) => !volumes.is_empty(),
            Step::PruneSource(_, snapshots) | Step::PruneTarget(_, snapshots) => !snapshots.is_empty(),
            Step::Send { .. } | Step::Record => true,
        });
        Ok(steps)
    }

    /// Whether another job would continue from this snapshot if the guest moved to the target.
    fn is_needed_by_others(&self, snapshot: &Snapshot) -> bool {
        let Some((id, _)) = JobId::of_snapshot(&snapshot.name).filter(|(id, _)| Some(*id) != self.job) else {
            return false;
        };
        let state = self.record.jobs.get(&id.number);
        state.is_some_and(|state| {
            state.replica.as_ref().is_none_or(|replica| replica.snapshot == snapshot.name)
        })
    }

    /// The pruning of a volume before its first stream, and after the new snapshot `name` is recorded.
    fn prune(&self, volume: &Volume, base: Option<&Snapshot>, name: &str) -> [[Step; 2]; 2] {
        let is_own =
            |one: &&Snapshot| self.job.is_some_and(|job| one.time(job).is_some()) && one.name != name;
        let has_others = |job: JobId| {
            self.record.jobs.iter().any(|(number, state)| *number != job.number && state.replica.is_none())
        };
        let spared = if self.job.is_some_and(has_others) { KEPT_FOR_OTHERS } else { 0 };
        let old: Vec<&Snapshot> = volume.snapshots.iter().filter(is_own).skip(spared).collect();
        let recorded = self.role().and_then(|(_, state)| Some(state.replica.as_ref()?.snapshot.as_str()));
        let is_in_use =
            |one: &Snapshot| recorded == Some(&one.name) || base.is_some_and(|base| base.guid == one.guid);
        // What follows the base is the receiver's to discard or to keep.
        let shared = self
            .copy_of(volume)
            .zip(base)
            .and_then(|(copy, base)| Some(&copy.snapshots[..=copy.position(base.guid)?]));
        let is_gone = |one: &&Snapshot| {
            volume.position(one.guid).is_none() || old.iter().any(|old| old.guid == one.guid)
        };
        let gone: Vec<&Snapshot> = shared.unwrap_or_default().iter().filter(is_gone).collect();
        [false, true].map(|is_late| {
            let select = |all: &[&Snapshot]| -> Vec<Snapshot> {
                let due = all.iter().filter(|one| one.clones.is_empty() && is_in_use(one) == is_late);
                due.map(|one| (*one).clone()).collect()
            };
            [
                Step::PruneSource(volume.id.clone(), select(&old)),
                Step::PruneTarget(volume.id.clone(), select(&gone)),
            ]
        })
    }

    /// The target's volumes that the job has filled, and the guest no longer has.
    fn obsolete(&self) -> Vec<String> {
        // Two storages may name one pool.
        let wanted: Vec<u64> = self.source.iter().filter_map(|one| Some(self.copy_of(one)?.guid)).collect();
        let unwanted = self.target.iter().filter(|copy| !wanted.contains(&copy.guid));
        unwanted.filter(|copy| receiver::is_replica(self.role(), copy)).map(|copy| copy.id.clone()).collect()
    }

    /// The target's volumes that go with the job: those that share a snapshot with the guest's, and the others of the same runs.
    #[must_use]
    pub fn copies(&self, job: JobId) -> Vec<String> {
        let is_shared = |copy: &Volume| self.source.iter().any(|volume| volume.guid == copy.guid);
        if self.target.iter().any(is_shared) {
            return Vec::new();
        }
        let is_proven = |copy: &Volume| {
            let own = self.source.iter().filter(|volume| volume.id == copy.id);
            own.flat_map(|volume| &volume.snapshots).any(|snapshot| copy.position(snapshot.guid).is_some())
        };
        let runs: BTreeSet<u64> = self.source.iter().flat_map(|volume| volume.times(job)).collect();
        let is_copy = |copy: &&Volume| is_proven(copy) || copy.times(job).any(|time| runs.contains(&time));
        let has_run = self.role().is_some_and(|(_, state)| receiver::has_run(state));
        let is_ahead = |copy: &Volume| {
            let own = self.source.iter().find(|volume| volume.id == copy.id);
            let is_unknown = |one: &&Snapshot| own.is_some_and(|own| own.position(one.guid).is_none());
            copy.snapshots.iter().rev().take_while(is_unknown).any(|one| one.written_bytes > 0)
        };
        self.target
            .iter()
            .filter(is_copy)
            .filter(|copy| has_run || !is_ahead(copy))
            .map(|copy| copy.id.clone())
            .collect()
    }
}
