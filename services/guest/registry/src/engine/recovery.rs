//! Reconciles the records that nothing works on: those of an earlier guestd, of a failed round, and of a removed or renamed node.

use std::{sync::Arc, time::Duration};

use engine_core::{Phase, Reconciler, Record};
use quorate_client::Priority;
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::{guest::references, paths::OPERATIONS};
use quorate_types::Vmid;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{Operation, Steps, round};
use crate::{Error, Registry, awaited_storages::has_offline_storage};

/// Interval between the rounds for a record, and between failed searches.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The longest interval between attempts at a deletion that fails on an online storage.
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// The most that an offline storage adds to [`RETRY_INTERVAL`].
const OFFLINE_DELAY_MAX: Duration = Duration::from_secs(28);
/// The longest interval between searches. It bounds how late the removal of a node is noticed.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);

/// Spaces the attempts at a deletion by a quarter of the time for which it has been failing.
#[derive(Default)]
struct Backoff {
    /// The first and the latest of the consecutive failures.
    failures: Option<(Instant, Instant)>,
    /// The number of volumes whose storage was offline at the last check.
    offline: usize,
}

impl Backoff {
    fn note_round(&mut self, has_failed: bool, now: Instant) {
        let first = self.failures.map_or(now, |(first, _)| first);
        self.failures = has_failed.then_some((first, now));
    }

    /// A storage that goes offline or returns ends the wait.
    fn is_due(&mut self, offline: usize, now: Instant) -> bool {
        if std::mem::replace(&mut self.offline, offline) != offline {
            self.failures = None;
        }
        self.failures.is_none_or(|(first, latest)| now >= latest + ((latest - first) / 4).min(BACKOFF_MAX))
    }
}

/// Runs until `ended`.
pub async fn run(guests: Arc<impl Steps>, ended: CancellationToken) {
    let (journal, mut changes) = (&guests.volumes.journal, guests.store.watch([OPERATIONS]));
    let searches = async {
        loop {
            let found = adopt_stored(&guests).await;
            journal.adopt_local().into_iter().for_each(|operation| spawn(&guests, operation));
            if let Err(error) = &found {
                tracing::debug!(error = chain(error), "cannot search for interrupted operations; will retry");
            }
            // A replica that is catching up gets further records. One search serves a burst of changes.
            let changed = async {
                changes.next().await;
                let until = Instant::now() + RETRY_INTERVAL / 2;
                while timeout_at(until, changes.next()).await.is_ok() {}
            };
            tokio::select! {
                () = sleep(if found.is_ok() { SEARCH_INTERVAL } else { RETRY_INTERVAL }) => {}
                () = journal.abandoned.notified() => {}
                () = changed => {}
            }
        }
    };
    ended.run_until_cancelled(searches).await;
}

/// Takes this node's records, and those of former members unless another node has their guest. A member that is only offline
/// keeps its records: it may still be writing to their volumes.
async fn adopt_stored(guests: &Arc<impl Steps>) -> Result<(), Error> {
    let journal = &guests.volumes.journal;
    let (own, others): (Vec<_>, Vec<_>) =
        journal.inactive().await?.into_iter().partition(|entry| entry.record.node == guests.node);
    own.into_iter().filter_map(|entry| journal.adopt(entry)).for_each(|operation| spawn(guests, operation));
    if others.is_empty() || !guests.store.is_writable().await {
        return Ok(());
    }
    let members = guests.cluster_nodes().await?;
    // quorumd lists no nodes until it has read corosync.conf.
    if members.is_empty() && guests.store.get("corosync.conf").await?.is_some() {
        return Ok(());
    }
    for entry in others.into_iter().filter(|entry| !members.contains_key(&entry.record.node)) {
        if let Some(vmid) = entry.record.guest()
            && guests.placement(vmid).await?.is_none_or(|placement| placement.node == guests.node)
            && let Some(operation) = journal.adopt(entry)
        {
            spawn(guests, operation);
        }
    }
    Ok(())
}

fn spawn(guests: &Arc<impl Steps>, operation: Operation) {
    guests.tasks.note_recovery(&operation);
    tokio::spawn(reconcile(guests.clone(), operation));
}

/// Runs rounds until the record is empty.
async fn reconcile(guests: Arc<impl Steps>, operation: Operation) {
    let (first, mut reconciler) = (operation.record(), Reconciler::default());
    tracing::info!(id = operation.id(), record = ?first, "finishing an interrupted operation");
    let mut offline_delay = Duration::ZERO;
    guests.orphans.wait_for(|vmid| may_use_volumes_of(&first, vmid)).await;
    let (mut is_undone, mut logged, mut backoff) = (false, (None, 0), Backoff::default());
    loop {
        if can_progress(&guests, &operation.record(), &mut backoff).await {
            let report = round::run(&guests, &operation, &mut reconciler, None).await;
            guests.tasks.note_recovery(&operation);
            let is_pending = !report.kept.is_empty() || !operation.record().temporary_snapshots.is_empty();
            backoff.note_round(report.error.is_none() && is_pending, Instant::now());
            is_undone |= report.is_undoing;
            if report.error.is_some() && awaits_storage(&guests, &operation.record()).await {
                // Such attempts do not count.
                reconciler = Reconciler::default();
                // Each takes the guest lock, and may run a hookscript.
                offline_delay = (offline_delay + RETRY_INTERVAL / 2).min(OFFLINE_DELAY_MAX);
            }
            let failures = (report.error.as_ref().map(|error| chain(error)), report.kept.len());
            if failures != logged {
                logged = failures;
                report.log(&guests, &operation).await;
            }
        }
        if !operation.record().holds_guest() && std::mem::take(&mut is_undone) {
            guests
                .cluster_log(
                    Priority::Error,
                    format!("guest {}: an interrupted task was rolled back", first.vmid),
                )
                .await;
        }
        if operation.is_finished() {
            return;
        }
        sleep(RETRY_INTERVAL + offline_delay).await;
    }
}

/// Whether a rollback, a snapshot's deletion or a start needs a storage that is offline, as after a power cut.
async fn awaits_storage(guests: &Registry, record: &Record) -> bool {
    let Some(vmid) = record.guest() else { return false };
    let Ok(loaded) = guests.load_config(vmid).await else { return false };
    let needed = match (&record.rollback, &record.snapshot) {
        // The operator has started it despite the lock, so a late rollback would discard its writes.
        (Some(_), _) if guests.is_running(vmid) => None,
        (Some(name), _) => loaded.config.snapshot(name),
        (None, Some(snapshot)) => loaded.config.snapshot(&snapshot.name),
        (None, None) => record.restart.map(|_| loaded.config),
    };
    let Some(needed) = needed else { return false };
    // A disabled storage ends the wait of a start, which would keep the lock of its backup.
    let volumes = references::active(&needed).iter().filter_map(|one| one.volume().cloned()).collect();
    has_offline_storage(guests, &needed).await
        || record.restart.is_none() && !round::offline(guests, &volumes).await.is_empty()
}

/// Whether an operation may have run a tool on a volume that is named after this guest.
fn may_use_volumes_of(record: &Record, vmid: Vmid) -> bool {
    // A snapshot also covers attached volumes of other guests, which its record does not list.
    record.snapshot.is_some()
        || record.rollback.is_some()
        || record.guest() == Some(vmid)
        || record.volumes.iter().any(|volume| volume.owner() == Some(vmid))
}

/// Spares the guest lock while a round would only find that quorum or the storages are missing, or repeat a failed deletion.
async fn can_progress(registry: &Registry, record: &Record, backoff: &mut Backoff) -> bool {
    if record.file.is_some() || record.mirror {
        return true;
    }
    if !registry.store.is_writable().await {
        return false;
    }
    // Only a start remains, and the guest has not shut down yet.
    if let Some((vmid, restart)) = record.guest().zip(record.restart)
        && record.phase != Phase::Running
        && record.lock.is_none()
        && record.volumes.is_empty()
        && registry.pid_of(vmid) == Some(restart.pid)
    {
        return now() > restart.deadline || !registry.tasks.should_run(vmid);
    }
    if record.phase == Phase::Running
        || record.lock.is_some()
        || record.restart.is_some()
        || record.snapshot.is_some()
    {
        return true;
    }
    if !record.bases.is_empty() {
        return round::offline(registry, &record.bases).await.is_empty();
    }
    let volumes = &record.volumes | &record.temporary_snapshots;
    let offline = round::offline(registry, &volumes).await.len();
    backoff.is_due(offline, Instant::now()) && offline < volumes.len().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_waits_for_the_tools_on_its_guest_and_its_volumes() {
        let vmids = [100, 101, 102].map(|vmid| Vmid::try_from(vmid).unwrap());
        let mut record = Record::new("hp1", Some(vmids[0]));
        record.volumes.insert("thin:vm-101-disk-0".parse().unwrap());
        assert_eq!(vmids.map(|vmid| may_use_volumes_of(&record, vmid)), [true, true, false]);
        record.rollback = Some("s".to_owned());
        assert!(may_use_volumes_of(&record, vmids[2]));
    }

    #[test]
    fn a_failing_deletion_backs_off_until_a_storage_returns() {
        let (start, mut backoff, mut attempts) = (Instant::now(), Backoff::default(), Vec::new());
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        for second in (0..7200).step_by(2) {
            if backoff.is_due(1, at(second)) {
                backoff.note_round(true, at(second));
                attempts.push(second);
            }
        }
        assert_eq!(attempts[..9], [0, 2, 4, 6, 8, 10, 14, 18, 24]);
        assert_eq!(attempts.windows(2).map(|pair| pair[1] - pair[0]).max(), Some(300));

        let next = at(attempts.last().unwrap() + 2);
        assert!(!backoff.is_due(1, next));
        assert!(backoff.is_due(0, next));
    }
}
