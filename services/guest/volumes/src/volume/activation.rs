//! Deactivates the volumes that this node no longer uses.
//!
//! Opening a volume of LVM or RBD creates a device. On a shared storage, a device that outlives its use keeps other nodes from
//! deleting the volume, or points at extents that they have reassigned. Every open is therefore recorded, and one task closes
//! what is idle, however its use ended: by a stop, a crash, a migration or a failed command. No command waits for that.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use quorate_daemon::{telemetry::chain, tick};
use quorate_formats::guest::{VolumeId, references};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{Error, Volumes, is_shared};

/// Interval between scans for idle volumes.
const INTERVAL: Duration = Duration::from_secs(1);
/// The time that a caller who holds no lock on the volume's owner has to open its device.
const GRACE: Duration = Duration::from_secs(10);
/// The delay after a failure, or while another guest uses the volume.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// After so many failures, a volume is left as it is.
const FAILURES_MAX: u32 = 60;

/// A volume, or one of its snapshots.
type Key = (VolumeId, Option<String>);

/// The volumes that may be active on this node.
#[derive(Debug, Default)]
pub(super) struct ActiveVolumes(Mutex<BTreeMap<Key, Use>>);

#[derive(Debug, Clone)]
struct Use {
    /// It stays active at least until then.
    until: Instant,
    /// The failed attempts to close it since it was last opened.
    failures: u32,
    /// Held while it is being closed.
    closing: Arc<tokio::sync::Mutex<()>>,
}

impl ActiveVolumes {
    /// Records that a volume is about to be opened, and waits for a close that has already begun.
    pub(super) async fn note(&self, volume: &VolumeId, snapshot: Option<&str>) {
        if volume.is_file() {
            return;
        }
        let (key, until) = ((volume.without_base(), snapshot.map(str::to_owned)), Instant::now() + GRACE);
        let closing = {
            let mut all = self.all();
            let entry = all.entry(key).or_insert_with(|| Use { until, failures: 0, closing: Arc::default() });
            (entry.until, entry.failures) = (until, 0);
            entry.closing.clone()
        };
        drop(closing.lock().await);
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<Key, Use>> {
        self.0.lock()
    }

    /// Forgets a volume, or with `failures` schedules another attempt; unless it is being opened again.
    fn finish_close(&self, key: &Key, failures: Option<u32>) {
        let mut all = self.all();
        let Some(entry) = all.get_mut(key).filter(|entry| entry.until <= Instant::now()) else { return };
        match failures {
            Some(failures) => (entry.until, entry.failures) = (Instant::now() + RETRY_DELAY, failures),
            None => drop(all.remove(key)),
        }
    }

    fn is_due(&self, key: &Key) -> bool {
        self.all().get(key).is_some_and(|entry| entry.until <= Instant::now())
    }
}

impl Volumes {
    /// Whether a volume's owner runs or is being worked on.
    fn is_owner_busy(&self, volume: &VolumeId) -> bool {
        volume.owner().is_some_and(|vmid| {
            self.owners()
                .ok()
                .is_none_or(|owners| owners.running_vmids().contains(&vmid) || owners.is_busy(vmid))
        })
    }

    async fn close_idle_volumes(&self) {
        let recorded = self.active.all().clone();
        for (key, Use { closing, failures, .. }) in recorded {
            // An open that comes after this check waits for the close.
            let _closing = closing.lock().await;
            let (volume, snapshot) = key.clone();
            if !self.active.is_due(&key) || self.is_owner_busy(&volume) {
                continue;
            }
            let closed = async {
                self.check_not_running(&volume, false).await?;
                self.storages
                    .with_plugin(&volume, move |plugin, volume| plugin.close(volume, snapshot.as_deref()))
                    .await
            };
            let failures = match closed.await {
                Ok(()) | Err(Error::StorageUnknown(_) | Error::VolumeUnknown(_)) => None,
                Err(Error::VolumeInUse(_)) => Some(failures),
                Err(error) => {
                    tracing::warn!(%volume, error = chain(&error), failures, "cannot deactivate a volume");
                    Some(failures + 1).filter(|failures| *failures < FAILURES_MAX)
                }
            };
            self.active.finish_close(&key, failures);
        }
    }

    /// Records the shared volumes of this node's guests, which an earlier guestd may have left active.
    async fn note_inherited_volumes(&self) -> Result<(), Error> {
        let storages = self.storages.storage_config().await?;
        for (vmid, placement) in self.node.placements().await? {
            if placement.node != self.node.name && !self.owners()?.running_vmids().contains(&vmid) {
                continue;
            }
            let Some(file) = self.node.store.get(&placement.config_path(vmid)).await? else { continue };
            for reference in references::in_file(&file.content) {
                if let Some(volume) = reference.volume().filter(|_| is_shared(&storages, &reference)) {
                    self.active.note(volume, None).await;
                }
            }
        }
        Ok(())
    }

    /// Closes idle volumes until `ended`.
    pub async fn close_idle(self: Arc<Self>, ended: CancellationToken) {
        let rounds = async {
            let mut has_inherited = false;
            loop {
                has_inherited = has_inherited || self.note_inherited_volumes().await.is_ok();
                self.close_idle_volumes().await;
                tick(INTERVAL).await;
            }
        };
        ended.run_until_cancelled(rounds).await;
    }
}
