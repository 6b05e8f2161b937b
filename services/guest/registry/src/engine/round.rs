//! One round of the reconciler: observes the guest and executes steps until none is left.

use std::{collections::BTreeSet, sync::Arc};

use engine_core::{Action, Phase, Reconciler, Record, Step, View};
use futures_util::future::BoxFuture;
use quorate_client::Priority;
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::guest::VolumeId;
use quorate_types::{GuestKind, Vmid};

use super::{Operation, Scene, Steps};
use crate::{Caller, Change, Error, GuestLock, Intent, LoadedConfig, Registry, error::VolumeError};

/// The outcome of a round.
pub struct Report<E> {
    /// The volumes that it has deleted.
    pub deleted: Vec<VolumeId>,
    /// Those that it could not delete.
    pub kept: Vec<(VolumeId, VolumeError)>,
    /// Its first other failure.
    pub error: Option<E>,
    /// It has found the guest held by an operation that is undone.
    pub(super) is_undoing: bool,
}

impl<E> Default for Report<E> {
    fn default() -> Self {
        Self { deleted: Vec::new(), kept: Vec::new(), error: None, is_undoing: false }
    }
}

struct Round<'a, S: Steps> {
    steps: &'a Arc<S>,
    registry: &'a Registry,
    operation: &'a Operation,
    /// The configuration on which the next step is based.
    loaded: Option<LoadedConfig>,
    guest_lock: Option<GuestLock>,
    /// The volumes that are deleted without the guest lock.
    deleted_unlocked: BTreeSet<VolumeId>,
    report: Report<S::Error>,
}

/// A round takes the guest lock unless it is given one. It then gives the lock up while it finds out whether a storage hangs, and
/// while it deletes a disk: a wipe can take hours, for which a stop must not wait.
pub(super) fn run<'a, S: Steps>(
    steps: &'a Arc<S>,
    operation: &'a Operation,
    reconciler: &'a mut Reconciler,
    guest_lock: Option<GuestLock>,
) -> BoxFuture<'a, Report<S::Error>> {
    let (deleted_unlocked, report) = (BTreeSet::new(), Report::default());
    let round =
        Round { steps, registry: steps, operation, loaded: None, guest_lock, deleted_unlocked, report };
    Box::pin(round.run(reconciler))
}

/// Whether a new volume gets this name even while it is reserved: a cloud-init drive, or a snapshot's memory.
fn has_fixed_name(volume: &VolumeId) -> bool {
    volume.is_cloudinit() || volume.file_name().split('-').nth(2) == Some("memory")
}

/// Those of the volumes whose storage is configured but offline.
pub(super) async fn offline(
    registry: &Registry,
    volumes: &BTreeSet<VolumeId>,
) -> Vec<(VolumeId, VolumeError)> {
    let mut found = Vec::new();
    for volume in volumes {
        match registry.storages.storage(volume.storage()).await {
            Ok(_) | Err(VolumeError::StorageUnknown(_)) => {}
            Err(error) => found.push((volume.clone(), error)),
        }
    }
    found
}

impl<S: Steps> Round<'_, S> {
    async fn run(mut self, reconciler: &mut Reconciler) -> Report<S::Error> {
        let Self { registry, operation, .. } = self;
        let mut is_probed = self.guest_lock.is_some();
        reconciler.begin_round();
        while !operation.is_finished() {
            let mut view = None;
            if let Some(vmid) = operation.record().guest() {
                if self.guest_lock.is_none() {
                    self.guest_lock = Some(registry.lock_guest(vmid).await);
                }
                view = self.observe(vmid).await.map_err(|error| self.fail(error)).ok();
            }
            let record = operation.record();
            self.report.is_undoing |=
                record.holds_guest() && record.phase != Phase::Committed && record.rollback.is_none();
            let Some(step) = reconciler.next(&record, view.as_ref()) else { break };
            match step.action {
                Action::DeleteVolumes(_) if !is_probed => {
                    (self.guest_lock, is_probed) = (None, true);
                    self.probe(&record.volumes).await;
                    continue;
                }
                Action::DeleteFile(_) => self.guest_lock = None,
                _ => {}
            }
            tracing::debug!(id = operation.id(), action = ?step.action, "reconciling an operation");
            reconciler.attempt(&step.action);
            let only_saves = matches!(step.action, Action::Save | Action::GiveUp(_));
            if self.execute(step).await.map_err(|error| self.fail(error)).is_err() && only_saves {
                break;
            }
        }
        self.report
    }

    /// Finds the volumes that must wait, and those whose deletion needs no guest lock, as no new volume can get their names.
    async fn probe(&mut self, volumes: &BTreeSet<VolumeId>) {
        let registry = self.registry;
        let listed: Vec<VolumeId> = volumes.iter().cloned().collect();
        if let Err(VolumeError::ToolRunning(vmid)) = registry.orphans.wait_to_free(&listed).await {
            self.report.kept = listed.into_iter().map(|one| (one, VolumeError::ToolRunning(vmid))).collect();
            return;
        }
        self.report.kept = offline(registry, volumes).await;
        for volume in volumes {
            let is_offline = self.report.kept.iter().any(|(offline, _)| offline == volume);
            // A missing volume is settled before the guest is unlocked, so that its name is free for a new one.
            if !is_offline
                && !has_fixed_name(volume)
                && !matches!(registry.volumes.volume(volume).await, Err(VolumeError::VolumeUnknown(_)))
            {
                self.deleted_unlocked.insert(volume.clone());
            }
        }
    }

    fn fail(&mut self, error: impl Into<S::Error>) {
        self.report.error.get_or_insert(error.into());
    }

    async fn observe(&mut self, vmid: Vmid) -> Result<View, Error> {
        let registry = self.registry;
        self.operation.reload().await?;
        let (placement, mut local_storages) = (registry.placement(vmid).await?, BTreeSet::new());
        self.loaded = None;
        if let Some(placement) = &placement {
            let file = registry.store.get(&placement.config_path(vmid)).await?;
            let file = file.ok_or(Error::DigestMismatch(vmid.get()))?;
            let kind = GuestKind::of_index(&placement.kind);
            self.loaded = Some(LoadedConfig::parse(vmid, &placement.node, kind, file)?);
            if placement.node != registry.node {
                let storages = registry.storages.storage_config().await?;
                local_storages
                    .extend(storages.all().iter().filter(|one| !one.is_shared()).map(|one| one.name.clone()));
            }
        }
        Ok(View {
            node: registry.node.clone(),
            owner: placement.map(|placement| placement.node),
            config: self.loaded.as_ref().map(|loaded| loaded.config.clone()).unwrap_or_default(),
            receipt: self.operation.receipt(),
            local_storages,
            pid: registry.pid_of(vmid),
            should_run: registry.tasks.should_run(vmid),
            now: now(),
        })
    }

    async fn execute(&mut self, Step { action, mut then }: Step) -> Result<(), S::Error> {
        let Self { registry, operation, .. } = *self;
        match &action {
            Action::Save | Action::DeleteGuest => {}
            Action::GiveUp(warning) => {
                registry.cluster_log(Priority::Warning, format!("guest {}: {warning}", then.vmid)).await
            }
            Action::DeleteFile(_) => operation.delete_file(&registry.storages).await.map_err(Error::from)?,
            Action::DeleteVolumes(volumes) => then.volumes = self.delete_volumes(volumes.clone()).await?,
            action => {
                let (guest_lock, loaded) = (self.guest_lock.as_ref(), self.loaded.as_mut());
                self.steps
                    .execute(action.clone(), Scene { operation, then: &mut then, guest_lock, loaded })
                    .await?;
            }
        }
        Ok(self.record(&action, then).await?)
    }

    /// Stores the record that follows an action, together with the configuration if the action has changed that.
    async fn record(&mut self, action: &Action, then: Record) -> Result<(), Error> {
        match action {
            // These have stored their record themselves.
            Action::DeleteFile(_) | Action::RollBack { .. } => {}
            Action::Unlock | Action::DeleteSnapshot(_) | Action::DeleteGuest => {
                let (loaded, lock) = self.loaded.take().zip(self.guest_lock.clone()).expect(super::SEEN);
                let clearance = loaded.admit(Intent::Configure, Caller::Recovery)?;
                let access = clearance.write_access(lock, self.steps.write_guard());
                let write = match action {
                    Action::DeleteGuest => access.write(&loaded, Change::Delete),
                    _ => access.save(&loaded),
                };
                self.registry.store_config(write.recording(self.operation, then)).await?;
            }
            _ if then != self.operation.record() => self.operation.save(then).await?,
            _ => {}
        }
        Ok(())
    }

    /// Returns those to retry.
    async fn delete_volumes(&mut self, volumes: Vec<VolumeId>) -> Result<BTreeSet<VolumeId>, Error> {
        let Report { deleted, kept, .. } = &mut self.report;
        let (mut pending, online): (Vec<_>, Vec<_>) =
            volumes.into_iter().partition(|volume| kept.iter().any(|(offline, _)| offline == volume));
        let (unlocked, locked): (Vec<_>, Vec<_>) =
            online.into_iter().partition(|volume| self.deleted_unlocked.contains(volume));
        let mut outcomes = self.registry.volumes.free_volumes(&locked, true).await?;
        if !unlocked.is_empty() {
            self.guest_lock = None;
            outcomes.extend(self.registry.volumes.free_volumes(&unlocked, true).await?);
        }
        for (volume, outcome) in outcomes {
            match outcome {
                Ok(existed) => deleted.extend(existed.then_some(volume)),
                Err(error) => {
                    if !matches!(error, VolumeError::VolumeReferenced { .. } | VolumeError::StorageUnknown(_))
                    {
                        pending.push(volume.clone());
                    }
                    kept.push((volume, error));
                }
            }
        }
        Ok(pending.into_iter().collect())
    }
}

impl<E: std::error::Error + 'static> Report<E> {
    /// Writes the failures to the log.
    pub(super) async fn log(&self, registry: &Registry, operation: &Operation) {
        let Record { vmid, volumes, .. } = operation.record();
        if let Some(error) = &self.error {
            tracing::warn!(
                id = operation.id(),
                error = chain(error),
                "cannot finish an operation; will retry"
            );
        }
        for (volume, error) in &self.kept {
            let state = if volumes.contains(volume) { "is pending" } else { "was skipped" };
            let message =
                format!("guest {vmid}: the deletion of the unused volume {volume} {state}: {}", chain(error));
            registry.cluster_log(Priority::Warning, message).await;
        }
    }
}
