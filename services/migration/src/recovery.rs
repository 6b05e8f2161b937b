//! Recovery of migrations that were interrupted by a daemon restart or by the loss of their source node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_daemon::{client::deadline, status::has_reason, tick};
use quorate_formats::migration::{Record, State};
use quorate_proto::guest::v1::EndMigrationRequest;
use quorate_types::Reason;
use tokio_util::sync::CancellationToken;

use crate::{
    Node,
    error::Result,
    local::WRITE_TIMEOUT,
    records::{self, StoredRecord},
    tasks,
};

/// Interval between scans of the migration records.
const INTERVAL: Duration = Duration::from_secs(3);
/// Interval until the first scan has succeeded: a guest may be waiting paused.
const STARTUP_INTERVAL: Duration = Duration::from_millis(50);
/// Consecutive scans (30 s) for which a source must be absent before its migrations are aborted. A node may drop out of the
/// ring briefly while its migration continues over a separate network.
const MAX_ABSENT_ROUNDS: u32 = 10;

/// Scans the migration records until shutdown.
pub(crate) async fn reconcile_loop(node: Arc<Node>, shutdown: CancellationToken) {
    let (mut pause, mut absent) = (STARTUP_INTERVAL, AbsentNodes::default());
    while shutdown.run_until_cancelled(tick(pause)).await.is_some() {
        let (count, idle) = node.active.count();
        node.metrics.set_active(count, node.incoming.count(), idle);
        let Ok(has_records) = records::any_exists(&node.local.store).await else { continue };
        let listed = if has_records { records::list(&node.local.store).await } else { Ok(Vec::new()) };
        let Ok(records) = listed else { continue };
        pause = INTERVAL;
        absent.next_round(|name| records.iter().any(|record| record.source == name));
        for record in records {
            let (vmid, source) = (record.vmid, record.source.clone());
            let done = if source == node.name {
                recover_own(&node, record).await
            } else {
                clean_up_foreign(&node, record, &mut absent).await
            };
            if let Err(error) = done {
                tracing::info!(
                    vmid,
                    source,
                    error = error.message(),
                    "cannot recover the interrupted migration yet; retrying"
                );
            }
        }
        if let Err(error) = tasks::end_orphans(&node).await {
            tracing::info!(error = error.message(), "cannot end the interrupted tasks yet; retrying");
        }
        if !has_records {
            continue;
        }
        let archived = records::list_archived(&node.local.store).await.unwrap_or_default();
        for record in archived.into_iter().filter(|record| record.source == node.name) {
            if let Err(error) = delete_disks(&node, &record).await {
                tracing::info!(
                    vmid = record.vmid,
                    error = error.message(),
                    "cannot delete the source disks of a migrated guest yet; retrying"
                );
            }
        }
    }
}

/// Resumes a migration of this node that has no driver.
async fn recover_own(node: &Arc<Node>, record: Record) -> Result<()> {
    if node.active.has(record.vmid) {
        return Ok(());
    }
    // Only a linearizable read shows whether a commit may have been sent; the local replica may lag.
    let Some(newest) = records::get_linearizable(&node.local.store, record.vmid).await? else {
        return Ok(());
    };
    let is_ours = newest.source == node.name && !node.active.has(newest.vmid);
    if is_ours && !tasks::resume(node, newest).await {
        tracing::warn!(vmid = record.vmid, "ignoring an invalid migration record");
    }
    Ok(())
}

/// Counts the consecutive scans for which each source node was not a member.
#[derive(Debug, Default)]
struct AbsentNodes {
    rounds: BTreeMap<String, u32>,
    /// Nodes counted in this scan. A node counts once, however many migrations it has.
    counted: BTreeSet<String>,
}

impl AbsentNodes {
    /// Starts a scan. Nodes without records are dropped, since their return would go unobserved.
    fn next_round(&mut self, is_source: impl Fn(&str) -> bool) {
        self.rounds.retain(|node, _| is_source(node));
        self.counted.clear();
    }

    /// Returns whether the node has been absent long enough to abort its migrations.
    fn observe(&mut self, node: &str, is_member: bool) -> bool {
        if is_member {
            self.rounds.remove(node);
            return false;
        }
        let rounds = self.rounds.entry(node.to_owned()).or_default();
        if self.counted.insert(node.to_owned()) {
            *rounds = rounds.saturating_add(1);
        }
        *rounds >= MAX_ABSENT_ROUNDS
    }
}

/// Aborts a migration whose source has left the cluster, so that the target discards its copy and the guest can start
/// elsewhere. Any node may do this: a node without quorum cannot commit, and finds the abort when it returns.
async fn clean_up_foreign(node: &Node, record: Record, absent: &mut AbsentNodes) -> Result<()> {
    let may_commit = node.local.may_write(&record.source).await?;
    if !absent.observe(&record.source, may_commit) {
        return Ok(());
    }
    let owner = node.local.owner(record.vmid).await?;
    if owner.node == record.source && owner.migration_id == record.id {
        let (vmid, migration_id, owner) = (record.vmid, record.id.clone(), record.source.clone());
        let end = deadline(EndMigrationRequest { vmid, migration_id, owner }, WRITE_TIMEOUT);
        match node.local.support().end_migration(end).await {
            // Another node aborted it first.
            Err(status) if has_reason(&status, Reason::MigrationMismatch) => return Ok(()),
            ended => drop(ended?),
        }
        tracing::warn!(vmid, source = record.source, "migration aborted: the source node left the cluster");
    } else if owner.node == node.name && owner.migration_id != record.id {
        // The guest now belongs to this node, and the stale record would block its next migration.
        let Some(record) = records::get_linearizable(&node.local.store, record.vmid).await? else {
            return Ok(());
        };
        let has_disks = record.state == State::Committed && !record.free_volumes.is_empty();
        let stored = StoredRecord::existing(record);
        return if has_disks {
            stored.archive(&node.local.store).await
        } else {
            stored.delete(&node.local.store).await
        };
    }
    Ok(())
}

/// Deletes the local disks of a guest whose migration committed just before this node went down.
async fn delete_disks(node: &Node, record: &Record) -> Result<()> {
    let vmid = record.vmid;
    if node.active.has(vmid) || node.incoming.expects(vmid) {
        return Ok(());
    }
    // After a boot, guestd may not respond yet. The record then stays for the next round.
    match node.local.owner(vmid).await {
        Err(status) if !has_reason(&status, Reason::GuestUnknown) => return Err(status.into()),
        _ => {}
    }
    // Delete the record first: once the volumes are gone, their names may be reused.
    if !records::delete_archived(&node.local.store, &record.id).await? {
        return Ok(());
    }
    let left = match node.local.release(vmid, &record.id, record.free_volumes.clone()).await {
        Ok(left) => left,
        Err(status) => vec![format!("{}: {}", record.free_volumes.join(", "), status.message())],
    };
    if !left.is_empty() {
        tracing::warn!(vmid, ?left, "failed to delete the source disks of a migrated guest");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_absence_does_not_count_for_later_migrations() {
        let mut absent =
            AbsentNodes { rounds: [("hp1".to_owned(), MAX_ABSENT_ROUNDS)].into(), ..AbsentNodes::default() };
        absent.next_round(|_| false);
        assert!(!absent.observe("hp1", false));
    }

    #[test]
    fn a_node_that_is_away_for_a_moment_is_not_given_up() {
        let mut absent = AbsentNodes::default();
        let mut away = |rounds: u32| {
            (0..rounds).any(|_| {
                absent.next_round(|_| true);
                // It is the source of three migrations.
                (0..3).any(|_| absent.observe("hp1", false))
            })
        };
        assert!(!away(MAX_ABSENT_ROUNDS - 1));
        assert!(away(1));
        assert!(!absent.observe("hp1", true));
        assert!(!absent.observe("hp1", false) && !absent.observe("hp2", false));
    }
}
