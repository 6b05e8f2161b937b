//! One run, of a job or for a migration. It holds the guest lock only for the snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use guestd_registry::{Caller, Intent, MIGRATION_ID, Registry, error::VolumeError};
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::{
    guest::{VmConfig, VolumeId},
    replication::{
        JobId,
        scheduled::{Record, Replica},
    },
};
use quorate_storage::datasets::migration_snapshot;
use quorate_types::{Reason, Vmid};
use replication_core::scheduled::{
    Snapshot, Volume,
    plan::{Run, Step},
};

use super::{
    busy, datasets, obstructed, record,
    report::Report,
    snapshot,
    target::{Outgoing, Target},
    turn::Turn,
};
use crate::{
    Result,
    error::{failed, rejected},
    store::{self, Read},
};

/// The volumes to send, without their base images, by their IDs on the target.
pub(super) type Wanted = BTreeMap<String, VolumeId>;

/// The record, and the volumes and snapshots on both nodes, from which a run is planned.
pub(super) struct Survey {
    pub(super) record: Record,
    listed: BTreeSet<String>,
    pub(super) source: Vec<Volume>,
    pub(super) target: Vec<Volume>,
    job: Option<JobId>,
}

impl Survey {
    pub(super) async fn take(target: &Target<'_>, config: &VmConfig, wanted: &Wanted) -> Result<Self> {
        let (registry, vmid) = (target.registry, target.vmid);
        let record = record::read_or_new(registry, vmid, Read::Latest).await?.value;
        let theirs: Vec<VolumeId> = wanted.keys().map(|id| id.parse()).collect::<Result<_, _>>()?;
        Ok(Self {
            record,
            listed: config.snapshots().map(|(name, _)| name.to_owned()).collect(),
            target: target.list(datasets::storages_of(&theirs)).await?,
            source: list_source(registry, vmid, wanted).await?,
            job: target.job().map(|(id, _)| id),
        })
    }

    pub(super) fn run(&self) -> Run<'_> {
        Run {
            job: self.job,
            record: &self.record,
            listed: &self.listed,
            source: &self.source,
            target: &self.target,
        }
    }
}

/// Those of the wanted volumes that exist.
async fn list_source(registry: &Registry, vmid: Vmid, wanted: &Wanted) -> Result<Vec<Volume>> {
    let found = datasets::list(registry, vmid, &datasets::storages_of(wanted.values())).await?;
    let renamed = |(id, volume): (&String, &VolumeId)| {
        Some(Volume { id: id.clone(), ..found.iter().find(|one| one.id == volume.to_string())?.clone() })
    };
    Ok(wanted.iter().filter_map(renamed).collect())
}

/// The volumes that a job sends, and an obstacle for each that the guest needs and that is not on ZFS.
pub(super) async fn job_volumes(
    registry: &Registry,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<(Wanted, Vec<String>)> {
    let storages = registry.storages.storage_config().await?;
    let (mut wanted, mut obstacles) = (Wanted::new(), Vec::new());
    for selected in store::selection(registry, vmid, config).await?.volumes {
        if datasets::is_zfs(&storages, selected.volume.storage()) {
            wanted.insert(selected.id(), selected.volume.without_base());
        } else if selected.is_required {
            let (key, volume) = (&selected.key, &selected.volume);
            obstacles.push(format!("{key} ({volume}) is not on a ZFS storage; move it, or set replicate=0"));
        }
    }
    Ok((wanted, obstacles))
}

/// One run, with its target and its log.
pub(super) struct Transfer<'a> {
    pub(super) turn: &'a Turn,
    pub(super) target: Target<'a>,
    /// The migration that has locked the guest.
    pub(super) migration: Option<&'a str>,
    /// The volumes; `None` for those of the job.
    pub(super) volumes: Option<Wanted>,
    pub(super) report: &'a Report,
}

impl Transfer<'_> {
    /// The guest's configuration, and the volumes to send.
    async fn load(&self) -> Result<(VmConfig, Wanted)> {
        let vmid = self.target.vmid;
        let loaded = self.target.registry.load_latest_config(vmid).await?;
        if let Some(id) = self.migration.filter(|id| loaded.config.get(MIGRATION_ID) != Some(id)) {
            return Err(busy(vmid, format!("migration '{id}' has ended")));
        }
        loaded.admit(
            Intent::Replicate,
            if self.migration.is_some() { Caller::Recovery } else { Caller::USER },
        )?;
        let config = loaded.config;
        if let Some(wanted) = &self.volumes {
            return Ok((config, wanted.clone()));
        }
        let (wanted, obstacles) = job_volumes(self.target.registry, vmid, &config).await?;
        // A migration copies the others by itself.
        if !obstacles.is_empty() && self.migration.is_none() {
            return Err(rejected(vmid, Reason::ReplicationUnsupported, obstacles.join("; ")));
        }
        Ok((config, wanted))
    }

    /// Brings the target up to date. For a job, that is recorded.
    pub(super) async fn run(&self) -> Result<()> {
        let (registry, vmid, began) = (self.target.registry, self.target.vmid, Instant::now());
        let (config, wanted) = self.turn.run(self.load()).await?;
        let mut survey = self.turn.run(Survey::take(&self.target, &config, &wanted)).await?;
        if survey.record.source != registry.node || survey.record.rollback.is_some() {
            return Err(busy(vmid, "its takeover by this node is not complete"));
        }
        let required = store::selection(registry, vmid, &config).await?.required();
        let is_missing = |id: &&String| !survey.source.iter().any(|volume| volume.id == **id);
        // An intended removal first withdraws the volume from the record. If it is still there, the replica may be all that is
        // left of the volume.
        let replica = survey.job.and_then(|job| survey.record.jobs.get(&job.number)?.replica.as_ref());
        let is_needed = |id: &&String| {
            self.volumes.is_some()
                || required.contains(*id)
                || replica.is_some_and(|it| it.volumes.contains(*id))
        };
        if let Some(id) = wanted.keys().filter(is_missing).find(is_needed) {
            return Err(VolumeError::VolumeUnknown(wanted[id].to_string()).into());
        }
        survey.run().check().map_err(|obstacle| obstructed(vmid, &obstacle))?;

        let guest_lock = self.turn.run(async { Ok(registry.lock_guest(vmid).await) }).await?;
        let (config, still_wanted) = self.turn.run(self.load()).await?;
        if still_wanted != wanted {
            return Err(busy(vmid, "its volumes have just changed"));
        }
        let time = now();
        let name = match survey.job {
            Some(job) => job.snapshot(survey.run().snapshot_time(job, time)),
            None => {
                let is_free = |name: &String| survey.source.iter().all(|volume| volume.named(name).is_none());
                (time..).map(migration_snapshot).find(is_free).expect("a volume has finitely many snapshots")
            }
        };
        let present: Vec<VolumeId> = survey.source.iter().map(|volume| wanted[&volume.id].clone()).collect();
        snapshot::take(registry, (vmid, &config), &present, &name, self.report).await?;
        drop(guest_lock);
        self.report.log(format!("took snapshot '{name}'"));

        survey.source = list_source(registry, vmid, &wanted).await?;
        survey.listed = config.snapshots().map(|(name, _)| name.to_owned()).collect();
        let steps = survey.run().steps(&name).map_err(|obstacle| obstructed(vmid, &obstacle))?;
        let volumes = survey.source.iter().map(|volume| volume.id.clone()).collect();
        self.execute(steps, &wanted, (Replica { snapshot: name, time, volumes }, began)).await
    }

    async fn execute(
        &self,
        mut steps: Vec<Step>,
        wanted: &Wanted,
        (replica, began): (Replica, Instant),
    ) -> Result<()> {
        let mut streams = Vec::new();
        for step in &steps {
            if let Step::Send { volume, base, snapshot } = step {
                self.turn.check().await?;
                streams.push(self.open(volume, &wanted[volume], base.clone(), snapshot.clone()).await?);
            }
        }
        // The target discards its evidence of a takeover on the first request after the new record, so at least an empty one is
        // sent.
        let ends_silently = matches!(
            steps.iter().rfind(|it| matches!(it, Step::Record | Step::PruneTarget(..))),
            Some(Step::Record)
        );
        if ends_silently {
            steps.extend(wanted.keys().next().map(|id| Step::PruneTarget(id.clone(), Vec::new())));
        }
        let (mut streams, mut is_complete) = (streams.into_iter(), false);
        for step in steps {
            let done = match step {
                Step::Send { .. } => self.send(streams.next().expect("each such step has a stream")).await,
                Step::Record => {
                    self.record(&replica, began).await?;
                    is_complete = true;
                    Ok(())
                }
                step => self.clean(step, wanted).await,
            };
            match done {
                // The replica is complete, and the next run repeats the cleanup.
                Err(error) if is_complete => {
                    self.report.log(format!("old snapshots stay: {}", chain(&error)))
                }
                done => done?,
            }
        }
        Ok(())
    }

    async fn open(
        &self,
        id: &str,
        volume: &VolumeId,
        base: Option<Snapshot>,
        snapshot: Snapshot,
    ) -> Result<Outgoing> {
        let (from, to) = (base.as_ref().map(|base| base.name.clone()), snapshot.name.clone());
        let opened = datasets::call(self.target.registry, volume, move |zfs, volume| {
            zfs.send(volume, from.as_deref(), &to)
        });
        let (command, estimated_bytes) = opened.await?;
        self.report.expect_bytes(estimated_bytes);
        Ok(Outgoing { volume: id.to_owned(), base, snapshot, command, estimated_bytes })
    }

    async fn send(&self, outgoing: Outgoing) -> Result<()> {
        let Outgoing { volume, base, snapshot, .. } = &outgoing;
        let what = format!("{volume}@{}", snapshot.name);
        let how = base
            .as_ref()
            .map_or("in full".to_owned(), |base| format!("as the difference to '{}'", base.name));
        let names = base.iter().chain([snapshot]).map(|one| one.name.clone()).collect();
        self.report.log(format!("sending {what} {how}"));
        *self.turn.sending.lock() = names;
        let sent = self.target.send(self.turn, outgoing, self.report).await;
        self.turn.sending.lock().clear();
        self.report.log(format!("sent {what}: {} bytes", sent?));
        Ok(())
    }

    async fn record(&self, replica: &Replica, began: Instant) -> Result<()> {
        let Some(job) = self.target.job() else { return Ok(()) };
        self.turn.check().await?;
        record::update_job(self.target.registry, job, |state| state.succeed(replica.clone(), millis(began)))
            .await
    }

    async fn clean(&self, step: Step, wanted: &Wanted) -> Result<()> {
        let (registry, turn) = (self.target.registry, self.turn);
        turn.check().await?;
        let left = match step {
            Step::Withdraw(volumes) => {
                let job = self.target.job().ok_or_else(|| failed(turn.vmid, "only a job has a replica"))?;
                return record::withdraw(registry, job, &volumes).await;
            }
            Step::Delete(volumes) => {
                self.report.log(format!("deleting the obsolete copies of {}", volumes.join(", ")));
                turn.run(self.target.delete(volumes)).await?
            }
            Step::PruneTarget(volume, snapshots) => turn.run(self.target.prune(volume, snapshots)).await?,
            Step::PruneSource(volume, snapshots) => {
                for snapshot in snapshots {
                    datasets::delete_snapshot(registry, &wanted[&volume], &snapshot.name).await?;
                }
                Vec::new()
            }
            Step::Send { .. } | Step::Record => Vec::new(),
        };
        left.into_iter().for_each(|cause| self.report.log(cause));
        Ok(())
    }
}

/// The milliseconds since then.
pub(super) fn millis(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}
