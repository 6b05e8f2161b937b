//! What the target of a transfer may overwrite or delete. It decides from its own volumes and the guest's record.

use quorate_formats::replication::{JobId, scheduled::JobState};

use super::{Obstacle, Snapshot, Volume};

/// The job whose replica a node holds. A migration to any other node has none.
pub type Role<'a> = Option<(JobId, &'a JobState)>;

/// What is done to a volume before it receives a stream, or before a takeover starts the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Preparation {
    /// It does not exist.
    Create,
    /// Revert it to this snapshot.
    Rewind(String),
    /// Keep it under another name, and continue from this snapshot or from nothing.
    SetAside(Option<String>),
    /// Delete it: the guest has a new volume of that name.
    Delete,
}

/// Whether the record proves that the guest has not run on this volume since the job has filled it.
#[must_use]
pub fn is_replica(role: Role<'_>, volume: &Volume) -> bool {
    let Some((id, JobState { replica: Some(replica), is_diverged: false, .. })) = role else { return false };
    let recorded = JobId::of_snapshot(&replica.snapshot);
    recorded.is_some_and(|(_, recorded)| volume.times(id).any(|time| time >= recorded))
}

/// Whether the job's last run has succeeded. Unlike [`is_replica`], this still tells once its removal has withdrawn the replica.
#[must_use]
pub const fn has_run(state: &JobState) -> bool {
    state.last_attempt.is_some() && state.failures == 0
}

/// The name of the snapshot of this volume that HA may use.
#[must_use]
pub fn recorded<'a>(role: Role<'a>, volume: &str) -> Option<&'a str> {
    let replica = role?.1.replica.as_ref()?;
    replica.volumes.contains(volume).then_some(replica.snapshot.as_str())
}

/// Decides how a volume is made ready for a stream that builds on the snapshot with the GUID `base`, or on nothing.
///
/// # Errors
/// If that would overwrite another guest's volume, or the recorded replica.
pub fn prepare(
    role: Role<'_>,
    id: &str,
    volume: Option<&Volume>,
    base: Option<u64>,
) -> Result<Preparation, Obstacle> {
    let changed = || Obstacle::Changed(id.to_owned());
    let Some(volume) = volume else { return base.map_or(Ok(Preparation::Create), |_| Err(changed())) };
    let kept = base.map(|guid| volume.position(guid).ok_or_else(changed)).transpose()?.map_or(0, |at| at + 1);
    let (older, newer) = volume.snapshots.split_at(kept);
    if newer.iter().any(|snapshot| recorded(role, id) == Some(&snapshot.name)) {
        return Err(Obstacle::Recorded(id.to_owned()));
    }
    let is_replica = is_replica(role, volume);
    let Some(Snapshot { name, .. }) = older.last() else {
        return match role {
            _ if is_replica => Ok(Preparation::Delete),
            Some((_, state)) if state.is_diverged => Ok(Preparation::SetAside(None)),
            _ => Err(Obstacle::Foreign(id.to_owned())),
        };
    };
    let has_data =
        volume.written_bytes > 0 || newer.iter().any(|one| one.written_bytes > 0 || !one.is_temporary());
    Ok(revert(name, newer, has_data && !is_replica))
}

/// Decides how the new owner reverts a volume to the recorded snapshot; `None` if the volume lacks it.
///
/// Newer snapshots are from an interrupted run, unless the guest `has_run_here` since. Writes that follow them were made on this
/// node, and are kept.
#[must_use]
pub fn take_over(volume: &Volume, snapshot: &str, has_run_here: bool) -> Option<Preparation> {
    let at = volume.snapshots.iter().position(|one| one.name == snapshot)?;
    let newer = &volume.snapshots[at + 1..];
    Some(revert(snapshot, newer, volume.written_bytes > 0 || (has_run_here && !newer.is_empty())))
}

fn revert(name: &str, newer: &[Snapshot], must_keep: bool) -> Preparation {
    if must_keep || newer.iter().any(|snapshot| !snapshot.clones.is_empty()) {
        Preparation::SetAside(Some(name.to_owned()))
    } else {
        Preparation::Rewind(name.to_owned())
    }
}

/// Checks that a snapshot may be deleted.
///
/// # Errors
/// Why it stays.
pub fn check_prune(role: Role<'_>, volume: &Volume, snapshot: &Snapshot) -> Result<(), String> {
    match snapshot.clones.first() {
        _ if recorded(role, &volume.id) == Some(&snapshot.name) => {
            Err("it is the recorded replica".to_owned())
        }
        Some(clone) => Err(format!("{clone} depends on it")),
        None => Ok(()),
    }
}

/// Checks that a job may delete a volume.
///
/// # Errors
/// Why it stays.
pub fn check_delete((id, state): (JobId, &JobState), volume: &Volume) -> Result<(), String> {
    if recorded(Some((id, state)), &volume.id).is_some() {
        Err("it is part of the recorded replica".to_owned())
    } else if state.is_diverged
        || (volume.written_bytes > 0 && !has_run(state) && !is_replica(Some((id, state)), volume))
    {
        Err("it may have writes that were never replicated".to_owned())
    } else if volume.times(id).next().is_none() {
        Err(format!("it has no snapshot of job {id}"))
    } else {
        Ok(())
    }
}
