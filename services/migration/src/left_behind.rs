//! Migrations whose daemon was killed, or whose source is gone for good.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use migration_core::{Record, State};
use quorate_daemon::client::deadline;
use quorate_proto::guest::v1::{EndMigrationRequest, GetOwnerRequest, ReleaseSourceRequest};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::{
    Node,
    error::reason,
    local::{SLOW, WRITE},
    records::{self, Kept},
    source,
};

/// How often this node looks.
const EVERY: Duration = Duration::from_secs(3);
/// The same while it has not been able to look since it was started: a guest may be stopped.
const FIRST: Duration = Duration::from_millis(50);
/// A source that was missed so often in a row, for half a minute, is given up: a ring may lose a member for a moment, and the
/// migration may go on over its own network.
const MISSED: u32 = 10;

/// Takes up what a daemon before this one left, again and again until shutdown.
pub(crate) async fn look_after(node: Arc<Node>, shutdown: CancellationToken) {
    let (mut pause, mut missing) = (FIRST, Missing::default());
    while shutdown.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        let (count, idle) = node.running.count();
        node.metrics.under_way(count, node.incoming.count(), idle);
        let Ok(records) = records::all(&node.local).await else { continue };
        pause = EVERY;
        missing.next_round(|name| records.iter().any(|record| record.source == name));
        for record in records {
            let (vmid, source) = (record.vmid, record.source.clone());
            let done = if source == node.name {
                take_up(&node, record).await
            } else {
                tidy(&node, record, &mut missing).await
            };
            if let Err(status) = done {
                tracing::info!(vmid, source, error = status.message(), "what was left behind waits");
            }
        }
        let aside = records::all_aside(&node.local).await.unwrap_or_default();
        for record in aside.into_iter().filter(|record| record.source == node.name) {
            if let Err(status) = delete_disks(&node, &record).await {
                tracing::info!(
                    vmid = record.vmid,
                    error = status.message(),
                    "disks that were left behind wait"
                );
            }
        }
    }
}

/// One of this node.
async fn take_up(node: &Arc<Node>, record: Record) -> Result<(), Status> {
    if node.running.has(record.vmid) {
        return Ok(());
    }
    // Whether a commit may have been sent is said by the cluster's record alone: this replica may be behind.
    let Some(newest) = records::newest(&node.local, record.vmid).await? else { return Ok(()) };
    let is_ours = newest.source == node.name && !node.running.has(newest.vmid);
    if is_ours && !source::recover(node, newest) {
        tracing::warn!(vmid = record.vmid, "the record of a migration makes no sense and is left alone");
    }
    Ok(())
}

/// Nodes that are not in the ring, and how often in a row they were missed.
#[derive(Debug, Default)]
struct Missing {
    rounds: BTreeMap<String, u32>,
    /// Those that were missed in this round: it counts once, however many migrations they have.
    counted: BTreeSet<String>,
}

impl Missing {
    /// Begins a round. A node that is no source any more is forgotten: nobody would see it come back.
    fn next_round(&mut self, is_source: impl Fn(&str) -> bool) {
        self.rounds.retain(|node, _| is_source(node));
        self.counted.clear();
    }

    /// Whether a node has been away for long enough to be given up.
    fn look(&mut self, node: &str, is_present: bool) -> bool {
        if is_present {
            self.rounds.remove(node);
            return false;
        }
        let looks = self.rounds.entry(node.to_owned()).or_default();
        if self.counted.insert(node.to_owned()) {
            *looks = looks.saturating_add(1);
        }
        *looks >= MISSED
    }
}

/// One of another node. While that is not in the ring it cannot commit, and may never come back: then any node may make the
/// migration void, so that the guest can be started elsewhere and the target's copy ends. When the source is back it finds
/// that the cluster has decided.
async fn tidy(node: &Node, record: Record, missing: &mut Missing) -> Result<(), Status> {
    let is_present = node.local.is_present(&record.source).await?;
    if !missing.look(&record.source, is_present) {
        return Ok(());
    }
    let ask = deadline(GetOwnerRequest { vmid: record.vmid }, WRITE);
    let owner = node.local.support().get_owner(ask).await?.into_inner();
    if owner.node == record.source && owner.migration_id == record.id {
        let (vmid, migration_id, owner) = (record.vmid, record.id.clone(), record.source.clone());
        let end = deadline(EndMigrationRequest { vmid, migration_id, owner }, WRITE);
        match node.local.support().end_migration(end).await {
            // Another node was faster.
            Err(status) if reason(&status) == "MIGRATION_MISMATCH" => return Ok(()),
            ended => drop(ended?),
        }
        tracing::warn!(vmid, source = record.source, "the migration is void: its source has left the ring");
    } else if owner.node == node.name && owner.migration_id != record.id {
        // The guest was given to this node since, and could not be moved on with the record there.
        let Some(record) = records::newest(&node.local, record.vmid).await? else { return Ok(()) };
        let has_disks = record.state == State::Committed && !record.free_volumes.is_empty();
        let mut kept = Kept::found(record);
        return if has_disks { kept.set_aside(&node.local).await } else { kept.forget(&node.local).await };
    }
    Ok(())
}

/// Deletes the disks of a guest that has left just before this node did.
async fn delete_disks(node: &Node, record: &Record) -> Result<(), Status> {
    let vmid = record.vmid;
    if node.running.has(vmid) || node.incoming.expects(vmid) {
        return Ok(());
    }
    // First the record: once they are gone, their names may be given to others.
    if !records::forget_aside(&node.local, &record.id).await? {
        return Ok(());
    }
    let request = ReleaseSourceRequest {
        vmid,
        migration_id: record.id.clone(),
        nocheck: false,
        free_volumes: record.free_volumes.clone(),
    };
    let left = match node.local.support().release_source(deadline(request, SLOW)).await {
        Ok(released) => released.into_inner().left_over,
        Err(status) => vec![format!("{}: {}", record.free_volumes.join(", "), status.message())],
    };
    if !left.is_empty() {
        tracing::warn!(vmid, ?left, "disks of a guest that has left are not deleted");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_absence_does_not_count_for_later_migrations() {
        let mut missing = Missing { rounds: [("hp1".to_owned(), MISSED)].into(), ..Missing::default() };
        missing.next_round(|_| false);
        assert!(!missing.look("hp1", false));
    }

    #[test]
    fn a_node_that_is_away_for_a_moment_is_not_given_up() {
        let mut missing = Missing::default();
        let mut away = |looks: u32| {
            (0..looks).any(|_| {
                missing.next_round(|_| true);
                // It is the source of three migrations.
                (0..3).any(|_| missing.look("hp1", false))
            })
        };
        assert!(!away(MISSED - 1));
        assert!(away(1));
        assert!(!missing.look("hp1", true));
        assert!(!missing.look("hp1", false) && !missing.look("hp2", false));
    }
}
