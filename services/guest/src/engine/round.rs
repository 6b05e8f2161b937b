//! One round of the reconciler: observes the guest and executes steps until none is left.

use std::{collections::BTreeSet, sync::Arc};

use engine_core::{Action, Phase, Reconciler, Record, Step, View};
use futures_util::future::BoxFuture;
use guestd_qemu::mirror;
use quorate_client::{Priority, Transaction};
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::guest::VolumeId;
use quorate_types::{GuestKind, Vmid};
use tokio::sync::OwnedMutexGuard;

use super::{CREATE_LOCK, Operation, Permissions, writes};
use crate::{
    admit::{Admitted, Caller, Intent, admit_holding},
    error::{Error, VolumeError},
    ops::{
        backup::stop_mode,
        disk::{live_copy, templates},
        snapshot::{
            self,
            vm::{cold_start_warning, erase_snapshot},
        },
    },
    registry::{Guests, LoadedConfig, parse_config},
};

/// How a round gets the guest lock.
pub(crate) enum GuestLock {
    /// From its caller, which has just used the storages.
    Held(OwnedMutexGuard<()>),
    /// It takes it, but not while it finds out whether a storage hangs, or deletes a disk: a wipe can take hours, for which a
    /// stop must not wait.
    Take,
}

/// The outcome of a round.
#[derive(Default)]
pub(crate) struct Report {
    /// The volumes that it has deleted.
    pub(crate) deleted: Vec<VolumeId>,
    /// Those that it could not delete.
    pub(crate) kept: Vec<(VolumeId, VolumeError)>,
    /// Its first other failure.
    pub(crate) error: Option<Error>,
    /// It has found the guest held by an operation that is undone.
    pub(super) is_undoing: bool,
}

struct Round<'a> {
    guests: &'a Arc<Guests>,
    operation: &'a Operation,
    /// The configuration on which the next step is based.
    loaded: Option<LoadedConfig>,
    guest_lock: Option<OwnedMutexGuard<()>>,
    /// The volumes that are deleted without the guest lock.
    deleted_unlocked: BTreeSet<VolumeId>,
    report: Report,
}

pub(super) fn run<'a>(
    guests: &'a Arc<Guests>,
    operation: &'a Operation,
    reconciler: &'a mut Reconciler,
    mode: GuestLock,
) -> BoxFuture<'a, Report> {
    let guest_lock = if let GuestLock::Held(guard) = mode { Some(guard) } else { None };
    let (deleted_unlocked, report) = (BTreeSet::new(), Report::default());
    Box::pin(Round { guests, operation, loaded: None, guest_lock, deleted_unlocked, report }.run(reconciler))
}

/// Whether a new volume gets this name even while it is reserved: a cloud-init drive, or a snapshot's memory.
fn has_fixed_name(volume: &VolumeId) -> bool {
    volume.is_cloudinit() || volume.file_name().split('-').nth(2) == Some("memory")
}

/// Those of the volumes whose storage is configured but offline.
pub(super) async fn offline(guests: &Guests, volumes: &BTreeSet<VolumeId>) -> Vec<(VolumeId, VolumeError)> {
    let mut found = Vec::new();
    for volume in volumes {
        match guests.storages.storage(volume.storage()).await {
            Ok(_) | Err(VolumeError::StorageUnknown(_)) => {}
            Err(error) => found.push((volume.clone(), error)),
        }
    }
    found
}

impl Round<'_> {
    async fn run(mut self, reconciler: &mut Reconciler) -> Report {
        let Self { guests, operation, .. } = self;
        let mut is_probed = self.guest_lock.is_some();
        reconciler.begin_round();
        while !operation.is_finished() {
            let mut view = None;
            if let Some(vmid) = operation.record().guest() {
                if self.guest_lock.is_none() {
                    self.guest_lock = Some(guests.lock_guest(vmid).await);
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
        let guests = self.guests;
        let listed: Vec<VolumeId> = volumes.iter().cloned().collect();
        if let Err(VolumeError::ToolRunning(vmid)) = guests.orphans.wait_to_free(&listed).await {
            self.report.kept = listed.into_iter().map(|one| (one, VolumeError::ToolRunning(vmid))).collect();
            return;
        }
        self.report.kept = offline(guests, volumes).await;
        for volume in volumes {
            let is_offline = self.report.kept.iter().any(|(offline, _)| offline == volume);
            // Once the guest can migrate, a node of release 0.2.0 may reuse the name of a missing volume.
            if !is_offline
                && !has_fixed_name(volume)
                && !matches!(guests.volumes.volume(volume).await, Err(VolumeError::VolumeUnknown(_)))
            {
                self.deleted_unlocked.insert(volume.clone());
            }
        }
    }

    fn fail(&mut self, error: Error) {
        self.report.error.get_or_insert(error);
    }

    async fn observe(&mut self, vmid: Vmid) -> Result<View, Error> {
        let guests = self.guests;
        self.operation.reload().await?;
        let (placement, mut local_storages) = (guests.placement(vmid).await?, BTreeSet::new());
        self.loaded = None;
        if let Some(placement) = &placement {
            let file = guests.store.get(&placement.config_path(vmid)).await?;
            let file = file.ok_or(Error::DigestMismatch(vmid.get()))?;
            self.loaded = Some(parse_config(vmid, GuestKind::of_index(&placement.kind), file)?);
            if placement.node != guests.node {
                let storages = guests.storages.storage_config().await?;
                local_storages
                    .extend(storages.all().iter().filter(|one| !one.is_shared()).map(|one| one.name.clone()));
            }
        }
        Ok(View {
            node: guests.node.clone(),
            owner: placement.map(|placement| placement.node),
            config: self.loaded.as_ref().map(|loaded| loaded.config.clone()).unwrap_or_default(),
            receipt: self.operation.receipt(),
            local_storages,
            pid: stop_mode::pid_of(guests, vmid),
            should_run: guests.tasks.should_run(vmid),
            now: now(),
        })
    }

    async fn execute(&mut self, Step { action, mut then }: Step) -> Result<(), Error> {
        let Self { guests, operation, .. } = *self;
        match action {
            Action::Save => {}
            Action::GiveUp(warning) => {
                guests.cluster_log(Priority::Warning, format!("guest {}: {warning}", then.vmid)).await
            }
            Action::DeleteFile(_) => return Ok(operation.delete_file(&guests.storages).await?),
            Action::CancelMirror | Action::SettleMirror => {
                if let Some(vm) = then.guest().and_then(|vmid| guests.vm(vmid))
                    && (action == Action::SettleMirror || !mirror::is_held(&vm).await?)
                {
                    live_copy::settle(guests, &vm).await?;
                }
            }
            Action::Start => {
                stop_mode::restart(guests, operation.vmid(), self.guest_lock()).await?;
                if let Some(warning) = cold_start_warning(then.phase, &self.take_config().config) {
                    guests.cluster_log(Priority::Warning, format!("guest {}: {warning}", then.vmid)).await;
                }
            }
            Action::DeleteVolumes(volumes) => then.volumes = self.delete_volumes(volumes).await?,
            Action::DeleteTemporarySnapshots(volumes) => {
                for volume in volumes {
                    if !snapshot::container::native::discard_temporary_snapshot(guests, &volume).await {
                        then.temporary_snapshots.insert(volume);
                    }
                }
            }
            Action::MakeBases(volumes) => {
                let listed: Vec<VolumeId> = volumes.iter().cloned().collect();
                guests.volumes.check_removable(operation.vmid(), &listed).await?;
                templates::rename_to_bases(&mut self.admit(Intent::Configure).await?, volumes).await?;
            }
            Action::RollBack { name, start } => {
                snapshot::revert(&mut self.admit(Intent::RollBack).await?, operation, &name, start).await?;
                let message =
                    format!("guest {}: the interrupted rollback to '{name}' was completed", then.vmid);
                guests.cluster_log(Priority::Notice, message).await;
                return Ok(());
            }
            Action::Unlock => {
                let mut loaded = self.take_config();
                let has_read = loaded.config.remove("lock").is_some_and(|lock| lock != CREATE_LOCK);
                if has_read && loaded.kind == GuestKind::Container {
                    then.temporary_snapshots =
                        snapshot::container::native::delete_temporary_snapshots(guests, &loaded.config).await;
                }
                return self.store(&loaded, then).await;
            }
            Action::DeleteSnapshot(snapshot) => {
                let mut loaded = self.take_config();
                erase_snapshot(guests, operation.vmid(), &mut loaded, &snapshot.name, snapshot.force).await?;
                return self.store(&loaded, then).await;
            }
            Action::DeleteGuest => {
                let (loaded, mut transaction) = (self.take_config(), Transaction::default());
                transaction.delete(guests.config_path(loaded.kind, operation.vmid()), Some(loaded.version));
                return writes::transact(guests, operation, then, transaction, Permissions::Keep).await;
            }
        }
        if then != operation.record() {
            operation.save(then).await?;
        }
        Ok(())
    }

    fn guest_lock(&self) -> &OwnedMutexGuard<()> {
        self.guest_lock.as_ref().expect("a round holds the guest lock when it changes the guest")
    }

    async fn admit(&self, intent: Intent) -> Result<Admitted<'_>, Error> {
        admit_holding(self.guests, self.operation.vmid(), self.guest_lock(), intent, Caller::Recovery).await
    }

    fn take_config(&mut self) -> LoadedConfig {
        self.loaded.take().expect("the reconciler changes only a guest that it has seen")
    }

    async fn store(&self, loaded: &LoadedConfig, then: Record) -> Result<(), Error> {
        writes::write(
            self.guests,
            self.operation,
            then,
            (loaded, &loaded.config),
            Transaction::default(),
            Permissions::Keep,
        )
        .await
    }

    /// Returns those to retry.
    async fn delete_volumes(&mut self, volumes: Vec<VolumeId>) -> Result<BTreeSet<VolumeId>, Error> {
        let Report { deleted, kept, .. } = &mut self.report;
        let (mut pending, online): (Vec<_>, Vec<_>) =
            volumes.into_iter().partition(|volume| kept.iter().any(|(offline, _)| offline == volume));
        let (unlocked, locked): (Vec<_>, Vec<_>) =
            online.into_iter().partition(|volume| self.deleted_unlocked.contains(volume));
        let mut outcomes = self.guests.volumes.free_volumes(&locked, true).await?;
        if !unlocked.is_empty() {
            self.guest_lock = None;
            outcomes.extend(self.guests.volumes.free_volumes(&unlocked, true).await?);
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

impl Report {
    /// Writes the failures to the log.
    pub(super) async fn log(&self, guests: &Guests, operation: &Operation) {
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
            guests.cluster_log(Priority::Warning, message).await;
        }
    }
}
