//! This node's own evidence that it has taken a guest over, by any means, and may have the only copy of its writes.
//!
//! After an override, a merge of the config store can undo a failover or a migration. The record then calls the volumes a replica
//! again, although the guest has written to them, and the job would revert or delete them.

use std::path::PathBuf;

use guestd_registry::Registry;
use quorate_formats::replication::{
    JobId,
    scheduled::{JobState, Replica},
};
use quorate_types::Vmid;
use replication_core::scheduled::receiver::has_run;
use serde::{Deserialize, Serialize};

use super::datasets;
use crate::{Result, error::warn, files};

/// The evidence of a takeover. It stays until the guest has migrated away, or this node has received a later replica.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Takeover {
    /// The time in the name of the snapshot from which the guest continued.
    snapshot_time: u64,
}

impl Takeover {
    fn of(replica: &Replica) -> Self {
        Self { snapshot_time: JobId::of_snapshot(&replica.snapshot).map_or(replica.time, |(_, time)| time) }
    }

    /// Whether a job has filled this node's volumes since. Its removal withdraws the replica, but keeps the time of the run.
    fn is_outdated_by(&self, state: &JobState) -> bool {
        match &state.replica {
            Some(replica) => Self::of(replica) > *self,
            None => has_run(state) && state.last_attempt > Some(self.snapshot_time),
        }
    }
}

fn path(registry: &Registry, vmid: Vmid) -> PathBuf {
    registry.root.replication_dir(vmid).join("takeover.json")
}

async fn read(registry: &Registry, vmid: Vmid) -> Result<Option<Takeover>> {
    files::read(vmid, path(registry, vmid)).await
}

async fn write(registry: &Registry, vmid: Vmid, takeover: Takeover) -> Result<()> {
    if read(registry, vmid).await?.is_some_and(|last| last >= takeover) {
        return Ok(());
    }
    files::write(path(registry, vmid), &takeover).await
}

/// Records a takeover, which must happen before the first write to the volumes of `replica`.
pub(super) async fn note(registry: &Registry, vmid: Vmid, replica: &Replica) -> Result<()> {
    write(registry, vmid, Takeover::of(replica)).await
}

/// Records a takeover from the newest snapshot of any job, even of one that has been deleted since. A failure must not keep the
/// guest from running.
pub(super) async fn note_newest(registry: &Registry, vmid: Vmid) {
    let noted = async {
        let storages = datasets::zfs_storages(registry, vmid).await?;
        let volumes = datasets::list(registry, vmid, &storages).await?;
        let snapshots = volumes.iter().flat_map(|volume| &volume.snapshots);
        match snapshots.filter_map(|snapshot| Some(JobId::of_snapshot(&snapshot.name)?.1)).max() {
            Some(snapshot_time) => write(registry, vmid, Takeover { snapshot_time }).await,
            None => Ok(()),
        }
    };
    if let Err(error) = noted.await {
        warn(vmid, &error, "cannot record that the guest runs on this node");
    }
}

/// Whether the guest may have run on this node since `replica` arrived.
pub(super) async fn follows(registry: &Registry, vmid: Vmid, replica: &Replica) -> Result<bool> {
    Ok(read(registry, vmid).await?.is_some_and(|last| last >= Takeover::of(replica)))
}

/// Whether the guest may have run on this node since this job last replicated to it. Removes the evidence if a later run has
/// outdated it. The caller has the turn.
pub(super) async fn reconcile(registry: &Registry, vmid: Vmid, state: &JobState) -> Result<bool> {
    match read(registry, vmid).await? {
        Some(last) if last.is_outdated_by(state) => forget(registry, vmid).await.map(|()| false),
        last => Ok(last.is_some()),
    }
}

/// Whether this node's volumes may have writes that no other node has received.
pub(crate) async fn is_noted(registry: &Registry, vmid: Vmid) -> Result<bool> {
    Ok(read(registry, vmid).await?.is_some())
}

/// Removes the evidence after the guest has left this node, or at the start of a synchronous job, which has evidence of its own.
pub(crate) async fn forget(registry: &Registry, vmid: Vmid) -> Result<()> {
    files::remove(path(registry, vmid)).await
}

/// Removes this node's evidence after the guest was destroyed or has migrated away. A failure is only logged, because evidence
/// that stays preserves data.
pub async fn note_departure(registry: &Registry, vmid: Vmid) {
    if let Err(error) = forget(registry, vmid).await {
        warn(vmid, &error, "cannot record that the guest has left this node");
    }
}

#[cfg(test)]
mod tests {
    use quorate_state::Format;

    use super::*;

    #[test]
    fn only_a_later_complete_run_outdates_a_takeover() {
        let takeover = Takeover { snapshot_time: 50 };
        for (time, is_outdated) in [(49, false), (50, false), (51, true)] {
            let (mut state, snapshot) = (JobState::new("hp2"), format!("__replicate_100-0_{time}__"));
            assert!(!takeover.is_outdated_by(&state));
            state.succeed(Replica { snapshot, time, volumes: [].into() }, 1);
            assert_eq!(takeover.is_outdated_by(&state), is_outdated);
            state.replica = None;
            assert_eq!(takeover.is_outdated_by(&state), is_outdated);
            state.fail(60, 1, "timed out");
            assert!(!takeover.is_outdated_by(&state));
        }
    }

    #[test]
    fn the_file_is_read_and_written_in_format_1() {
        let text = r#"{"format_version":1,"snapshot_time":1767225600}"#;
        let takeover: Takeover = Format::V1.parse("takeover.json", text.as_bytes()).unwrap();
        let snapshot = "__replicate_100-0_1767225600__".to_owned();
        assert_eq!(takeover, Takeover::of(&Replica { snapshot, time: 7, volumes: [].into() }));
        assert_eq!(serde_json::to_string(&Format::V1.marked(&takeover)).unwrap(), text);
    }
}
