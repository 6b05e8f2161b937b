//! Keeps a guest's job, its record and this node's state consistent. The record decides, and the job follows.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use guestd_registry::Registry;
use quorate_client::{Priority, Transaction};
use quorate_daemon::{client::deadline, clock::now, telemetry::chain};
use quorate_formats::{
    datacenter::DatacenterConfig,
    guest::VmConfig,
    migration,
    paths::{self, REPLICATION_CFG},
    replication::{self, Definition, Job, JobId, Mode, Removal},
};
use quorate_proto::guest::v1 as api;
use quorate_types::{GuestKind, Reason, Vmid};
use replication_core::{Cause, Record, State};

use super::{
    baseline, client, commit, control, destroyed, driver::Driver, inspect, inspect_peer, linked, live, local,
    peer_error, rate, replica, round, snapshots, superseded, volumes,
};
use crate::{
    Error, Replication, Result,
    error::{failed, rejected},
    store::{self, Read, Stored},
};

/// Interval between checks of a guest that has a copy here. It bounds how late a replaced volume is noticed.
const INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The pause after another write came first. If that was to another guest's job, it does not wake this driver.
const CONFLICT_DELAY: Duration = Duration::from_millis(200);
/// Deadline of the deletion of a replica, which may overwrite its volumes first.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(600);

/// A guest's synchronous job in `replication.cfg`.
pub(super) enum Found {
    Valid(Box<Job>),
    /// One of the guest's sections cannot be parsed, and may be that job.
    Invalid,
    Absent,
}

fn find_job(definitions: Vec<Definition>, vmid: Vmid) -> Found {
    let mut found = Found::Absent;
    for definition in definitions.into_iter().filter(|it| it.id.is_some_and(|id| id.vmid == vmid)) {
        match definition.job {
            Ok(job) if job.mode == Mode::Sync => return Found::Valid(Box::new(job)),
            Ok(_) => {}
            Err(_) => found = Found::Invalid,
        }
    }
    found
}

impl Driver {
    /// Copies the job's settings into the driver. An invalid job changes nothing.
    pub(super) fn apply(&self, job: &Found, record: Option<&Record>) {
        match job {
            Found::Valid(job) => {
                let rate = match (self.rate(job), record) {
                    (0, Some(record)) => rate::fallback(record, self.registry.is_running(self.vmid)),
                    (configured, _) => configured,
                };
                let mut settings = self.settings.lock();
                (settings.is_inactive, settings.bytes_per_second) = (!job.is_active(), rate);
            }
            Found::Invalid => {}
            Found::Absent => self.settings.lock().is_inactive = true,
        }
    }

    /// The configured limit of the job's copies, in bytes per second; 0 if there is none.
    pub(super) fn rate(&self, job: &Job) -> u64 {
        job.bytes_per_second.unwrap_or_else(|| self.settings.lock().default_rate)
    }
}

/// The guest's synchronous job. A malformed file counts as [`Found::Invalid`].
pub(super) async fn job(registry: &Registry, vmid: Vmid) -> Result<Found> {
    Ok(store::definitions(registry, vmid).await?.map_or(Found::Invalid, |own| find_job(own, vmid)))
}

/// Whether a VM that cannot be replicated may start without its replica: the job is disabled or is ending, or has yet to make a
/// linked clone independent.
pub(super) async fn may_start_alone(registry: &Registry, vmid: Vmid, config: &VmConfig) -> Result<bool> {
    Ok(is_inactive(registry, vmid).await? || !linked::disks(registry, vmid, config).await?.is_empty())
}

/// Whether the job is disabled or is ending.
pub(super) async fn is_inactive(registry: &Registry, vmid: Vmid) -> Result<bool> {
    Ok(match job(registry, vmid).await? {
        Found::Valid(job) => !job.is_active(),
        Found::Invalid => false,
        Found::Absent => true,
    })
}

/// Copies the quorum rule and the default rate into the driver.
pub(super) async fn refresh_cluster(driver: &Driver) -> Result<()> {
    let text = driver.registry.store.get(paths::DATACENTER_CFG).await?.map(|file| file.text());
    let limit = DatacenterConfig::parse(&text.unwrap_or_default()).migration_bwlimit();
    driver.settings.lock().default_rate = limit.unwrap_or(0);
    let cluster = store::cluster(&driver.registry).await?;
    if driver.settings.lock().cluster.replace(cluster) != Some(cluster) {
        driver.round_due.notify_one();
    }
    Ok(())
}

/// The source node of the guest's migration, as long as the migration has a record.
pub(super) async fn migration_source(registry: &Registry, vmid: Vmid) -> Result<Option<String>> {
    let Some(file) = registry.store.get(&migration::Record::path(vmid.get())).await? else { return Ok(None) };
    let record = migration::Record::of_guest(vmid.get(), &file.content);
    Ok(record
        .map_err(|_| failed(vmid, "the record of its migration is invalid"))?
        .map(|record| record.source))
}

/// The latest record. If this node has evidence of writes that the record does not reflect, it first commits a correction.
pub(super) async fn corrected_record(driver: &Driver) -> Result<Option<Stored<Record>>> {
    let (registry, vmid) = (&driver.registry, driver.vmid);
    let Some(Stored { value: record, version }) = store::sync_record(registry, vmid, Read::Latest).await?
    else {
        return Ok(None);
    };
    let (is_primary, is_replica) = (record.primary == registry.node, record.replica == registry.node);
    let outdated = record.next_generation(Cause::Outdated, now());
    let is_trusted = record.state != State::Stale || record.is_clean;
    let is_unreplicated = round::live_vm(registry, vmid).is_some_and(|vm| !vm.replication.is_enabled());
    let may_be_alone = is_replica || is_primary && record.state == State::Current;
    let is_alone = may_be_alone && local::is_alone(registry, vmid, &record).await?;
    let next = if is_replica && is_alone && record.is_diverged {
        local::clear_alone(registry, vmid).await?;
        None
    } else if is_replica
        && is_alone
        && migration_source(registry, vmid).await?.as_ref() != Some(&registry.node)
    {
        Some(Record { is_diverged: true, ..outdated })
    } else if is_primary && (is_alone || is_unreplicated && is_trusted) {
        Some(outdated)
    } else {
        None
    };
    let Some(next) = next else { return Ok(Some(Stored { value: record, version })) };
    commit(registry, vmid, version, &next).await?;
    driver.announce(Priority::Warning, &format!("the replica is stale: {}", Cause::Outdated));
    store::sync_record(registry, vmid, Read::Latest).await
}

/// Gives a job that was written by hand its record, on the guest's node. Returns whether there is such a job.
pub(super) async fn create_record(registry: &Registry, vmid: Vmid) -> Result<bool> {
    let Some(jobs) = store::parsable_jobs(registry).await? else { return Ok(false) };
    let Found::Valid(job) = find_job(jobs.value.definitions(), vmid) else { return Ok(false) };
    let Some(target) = job.target_from(&registry.node).filter(|_| job.removal.is_none()) else {
        return Ok(false);
    };
    let loaded = registry.load_latest_vm_config(vmid).await?;
    if store::sync_record(registry, vmid, Read::Local).await?.is_some() {
        return Ok(true);
    }
    let volumes = store::selection(registry, vmid, &loaded.config).await?.required();
    if let Some(stamp) = local::stamp(registry, vmid).await?
        && stamp.volumes == local::identity(registry, &volumes).await?
    {
        let cause = format!(
            "job {} has lost its record, so it is unknown whether node '{target}' has newer disks; check that, then run \
             'pvesr delete {} --force'",
            job.id, job.id
        );
        return Err(rejected(vmid, Reason::ReplicationRecordInvalid, cause));
    }
    check_only_copy(registry, job.id, target, &loaded.config).await?;
    let record = Record {
        volumes,
        ..Record::new(&registry.node, target, registry.store.status().await?.version, now())
    };
    let mut transaction = Transaction::default();
    transaction.check(REPLICATION_CFG, jobs.version);
    transaction.check(registry.vm_config_path(vmid), loaded.version);
    store::ensure_directory(registry, Mode::Sync).await?;
    store::put_sync(&mut transaction, vmid, &record, 0);
    match registry.store.transact(transaction).await {
        // A start and the upkeep can both try to create the record, and either may win.
        Err(error)
            if error.is_conflict() && store::sync_record(registry, vmid, Read::Latest).await?.is_some() =>
        {
            Ok(true)
        }
        created => Ok(created.map(|_| true)?),
    }
}

/// Fails unless the target of a job without a record confirms that it has no copy. After a restore of the config store, the
/// guest may have run there last, and the stamps may be lost with the nodes' system disks.
async fn check_only_copy(registry: &Registry, id: JobId, target: &str, config: &VmConfig) -> Result<()> {
    let (vmid, node) = (id.vmid, &registry.node);
    let theirs = inspect_peer(registry, vmid, target, false).await.map_err(|error| {
        let cause = format!(
            "job {id} has no record, and node '{target}', which may have a newer copy of the disks, cannot be asked ({}); \
             retry when it can, or run 'pvesr delete {id} --force' to use the disks on this node",
            super::without_guest(vmid, &chain(&error))
        );
        failed(vmid, cause)
    })?;
    if theirs.volumes.is_empty() {
        return Ok(());
    }
    let ours = inspect::namesakes(registry, vmid, config).await?;
    let describe =
        |copy: &api::InspectReplicaResponse| match copy.modified_time.map(jiff::Timestamp::from_second) {
            _ if copy.volumes.is_empty() => "missing".to_owned(),
            Some(Ok(time)) => format!("last written at {time}"),
            _ => "of unknown age".to_owned(),
        };
    let file = |node: &str| paths::guest_config(node, GuestKind::Vm, vmid);
    let cause = format!(
        "job {id} has no record, so it is unknown which copy of the disks is newer: the one on node '{node}' ({}) or the one on \
         node '{target}' ({}); to use the latter, run 'pvecm cfg mv {} {}'; in either case, then run 'pvesr delete {id} --force'",
        describe(&ours),
        describe(&theirs),
        file(node),
        file(target)
    );
    Err(rejected(vmid, Reason::ReplicationRecordInvalid, cause))
}

/// Does what is due, and returns the pause until the next check.
pub(super) async fn run(driver: &Arc<Driver>) -> Option<Duration> {
    match check(driver).await {
        Ok(has_copy) => has_copy.then_some(INTERVAL),
        Err(Error::Registry(error)) if error.conflict().is_some() => Some(CONFLICT_DELAY),
        Err(error) => {
            tracing::debug!(vmid = driver.vmid.get(), error = chain(&error), "replication: will check again");
            if error.is_rejection(&[Reason::ReplicationRecordInvalid, Reason::StateFormatNewer]) {
                driver.note_failure(&error);
                return Some(INTERVAL);
            }
            Some(RETRY_DELAY)
        }
    }
}

/// Brings the job, the record and the local state in line. Returns whether this node has one of the copies, or something to clean up.
async fn check(driver: &Arc<Driver>) -> Result<bool> {
    let (registry, vmid) = (&driver.registry, driver.vmid);
    let has_role = |record: &Record| [&record.primary, &record.replica].contains(&&registry.node);
    let is_owner = registry.store.get(&registry.vm_config_path(vmid)).await?.is_some();
    let known = store::sync_record(registry, vmid, Read::Local).await?;
    destroyed::delete_replica(driver).await?;
    let has_leftovers = local::exists(registry, vmid) || driver.export().await.is_some();
    if !has_leftovers && !known.as_ref().map_or(is_owner, |stored| has_role(&stored.value)) {
        return Ok(false);
    }
    if known.is_some() {
        refresh_cluster(driver).await?;
    }
    replica::supervise(driver).await?;
    let Some(stored) = corrected_record(driver).await?.filter(|stored| has_role(&stored.value)) else {
        if superseded::delete_copy(driver).await? == superseded::Copy::Kept {
            return Ok(true);
        }
        // Its linearizable read may have delivered a request for deletion, which needs the state that `forget` removes.
        destroyed::delete_replica(driver).await?;
        forget(driver, is_owner).await?;
        return Ok(local::has_unused_baselines(registry, vmid));
    };
    volumes::inherit(driver, &stored.value, false).await?;
    Box::pin(snapshots::tidy(driver, &stored.value)).await?;
    if stored.value.primary == registry.node && is_owner {
        match job(registry, vmid).await? {
            Found::Valid(job) if job.removal.is_none() => {
                follow(driver, &job, &stored.value).await?;
                if job.is_active() && Box::pin(linked::make_independent(driver, &job)).await? {
                    match Box::pin(live::begin(driver)).await {
                        Err(error)
                            if error.is_retryable() || error.is_rejection(&[Reason::ReplicationBusy]) =>
                        {
                            return Err(error);
                        }
                        Err(error) => {
                            driver.status.lock().needs_restart = true;
                            driver.announce_failure(&error);
                        }
                        Ok(()) => {}
                    }
                }
            }
            Found::Valid(job) => end_job(driver, job.removal == Some(Removal::Full)).await?,
            Found::Absent => end_job(driver, false).await?,
            Found::Invalid => {}
        }
    }
    local::release(registry, vmid, BTreeSet::new()).await;
    Box::pin(baseline::tend(driver, &stored.value)).await;
    Ok(true)
}

/// Removes the state of a job that has ended or has left this node. The state stays while a job lacks its record, because the
/// stamp shows that the job has run.
async fn forget(driver: &Driver, is_owner: bool) -> Result<()> {
    let (registry, vmid) = (&driver.registry, driver.vmid);
    // Both locks are held, so that no new job or migration stamps the copy meanwhile.
    let (_machine, _export) = (driver.machine.lock().await, driver.export().await);
    match (store::sync_record(registry, vmid, Read::Latest).await?, job(registry, vmid).await?) {
        (Some(Stored { value, .. }), _)
            if value.primary == registry.node || value.replica == registry.node =>
        {
            Ok(())
        }
        (None, Found::Valid(job)) if is_owner && job.removal.is_some() => {
            delete(registry, vmid, 0, Transaction::default()).await
        }
        (None, Found::Valid(_)) if is_owner => create_record(registry, vmid).await.map(drop),
        (None, Found::Valid(_) | Found::Invalid) => Ok(()),
        (Some(_), _) | (None, Found::Absent) => {
            *driver.status.lock() = super::status::Status::default();
            local::forget(registry, vmid).await
        }
    }
}

/// Writes the roles to the job, and looks for snapshots that the replica lacks.
async fn follow(driver: &Arc<Driver>, job: &Job, record: &Record) -> Result<()> {
    let registry = &driver.registry;
    let Stored { value: mut jobs, version } = store::jobs(registry, Read::Local).await?;
    if jobs.follow(job.id, &record.primary, &record.replica) {
        registry.store.compare_and_swap(REPLICATION_CFG, jobs.to_string(), version).await?;
    }
    Box::pin(snapshots::check(driver)).await
}

/// Detaches the replica, deletes every copy if `is_full`, and then deletes the job and the record.
async fn end_job(driver: &Arc<Driver>, is_full: bool) -> Result<()> {
    let (registry, vmid) = (&driver.registry, driver.vmid);
    let _suspension = control::suspend(driver).await?;
    let mismatch = match store::sync_record(registry, vmid, Read::Latest).await? {
        Some(stored) if is_full => local::mismatch(registry, vmid, &stored.value).await?,
        _ => None,
    };
    if mismatch.is_some() {
        let message = "its replica was kept, because the disks on this node are missing or were replaced";
        driver.announce(Priority::Warning, message);
    } else if is_full {
        let left = remove_volumes(registry, vmid).await.inspect_err(|error| driver.note_failure(error))?;
        for cause in left {
            driver.announce(Priority::Warning, &format!("a volume of its replica was not deleted: {cause}"));
        }
    }
    match store::sync_record(registry, vmid, Read::Latest).await? {
        Some(Stored { value: record, version }) if record.primary == registry.node => {
            let mut transaction = Transaction::default();
            if is_full && mismatch.is_none() {
                destroyed::request(registry, vmid, &record, &mut transaction).await?;
            }
            delete(registry, vmid, version, transaction).await
        }
        _ => Ok(()),
    }
}

/// Deletes the record that has this version, and the job, unless that has been restored meanwhile.
async fn delete(registry: &Registry, vmid: Vmid, version: u64, mut transaction: Transaction) -> Result<()> {
    let Stored { value: mut jobs, version: jobs_version } = store::jobs(registry, Read::Local).await?;
    let path = replication::path(Mode::Sync, vmid);
    match find_job(jobs.definitions(), vmid) {
        Found::Valid(job) if job.removal.is_some() => {
            jobs.remove(job.id);
            transaction.put(REPLICATION_CFG, jobs.to_string(), Some(jobs_version));
        }
        Found::Absent => transaction.check(REPLICATION_CFG, jobs_version),
        Found::Valid(_) | Found::Invalid => return Ok(()),
    }
    if version == 0 {
        transaction.check(path, 0)
    } else {
        transaction.delete(path, Some(version))
    }
    Ok(registry.store.transact(transaction).await.map(drop)?)
}

/// Has the stale replica delete its volumes and its state. Returns a cause for each volume that stays.
async fn remove_volumes(registry: &Registry, vmid: Vmid) -> Result<Vec<String>> {
    let stored = store::sync_record(registry, vmid, Read::Latest).await?;
    let Some(Stored { value: mut record, version }) = stored else { return Ok(Vec::new()) };
    if !record.is_partial {
        // The replica is about to lose volumes, so from now on not even an operator may promote it.
        record = record.next_generation(Cause::CopyReplaced, now());
        commit(registry, vmid, version, &record).await?;
    }
    let Record { replica, generation, volumes, .. } = record;
    let volume_ids = volumes.into_iter().collect();
    let request = api::RemoveReplicaRequest { vmid: vmid.get(), generation, volume_ids, end_job: true };
    let removed = client(registry, &replica)?.remove_replica(deadline(request, REMOVE_TIMEOUT)).await;
    Ok(removed.map_err(|status| peer_error(vmid, &replica, status))?.into_inner().left_over)
}

/// Deletes the replica of a guest that is being destroyed. Returns a description of each part that stays. The caller holds the
/// guest lock.
pub(crate) async fn remove_replicas(replication: &Replication, vmid: Vmid) -> Vec<String> {
    let registry = &replication.registry;
    let removed = async {
        match store::sync_record(registry, vmid, Read::Local).await? {
            // If the config was moved here by hand, the other node may have the only good copy.
            Some(stored) if stored.value.primary != registry.node => {
                Ok(vec![format!("its disks on node '{}'", stored.value.primary)])
            }
            Some(_) => {
                let _suspension = control::suspend(&Driver::of(replication, vmid)).await?;
                remove_volumes(registry, vmid).await
            }
            None => Ok(Vec::new()),
        }
    };
    removed.await.unwrap_or_else(|error: Error| vec![format!("its replica: {}", chain(&error))])
}
