//! The replica's side: the export of this node's copy, as [`replication_core::replica`] decides.

use std::{path::PathBuf, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, future::join_all};
use guestd_qemu::{
    aio,
    replication::{
        client as nbd,
        export::{Disk, Export},
    },
};
use quorate_client::Priority;
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::guest::{VolumeId, drive::Slot};
use quorate_proto::guest::v1 as api;
use quorate_types::{Reason, Vmid};
use replication_core::{
    Cause, Error as Refusal, LocalCopy, Mismatch, Record, State,
    replica::{self as core, ExportId, Request, Step, View},
};
use tokio::sync::MutexGuard;

use super::{CALL_TIMEOUT, commit, driver::Driver, failed, local, other_node, refused, witness};
use crate::{
    error::Error,
    ops::migrate,
    registry::{Guests, lease},
    replication::{
        peer, rejected,
        store::{self, Read, Stored},
    },
};

/// How long the flush before a stamp may take.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
/// The time in which a primary detaches a replica that has announced its shutdown.
const DETACH_TIME: Duration = Duration::from_secs(1);

/// The export lock, with the process if there is one.
pub(super) type ExportLock<'a> = MutexGuard<'a, Option<Export>>;

fn directory(guests: &Guests, vmid: Vmid) -> PathBuf {
    guests.root.replicas_run_dir().join(vmid.to_string())
}

/// The directory with the key of the other node's export.
pub(super) fn key_directory(guests: &Guests, vmid: Vmid) -> PathBuf {
    guests.root.replicas_run_dir().join(format!("{vmid}.key"))
}

pub(super) fn forget_key(guests: &Guests, vmid: Vmid) {
    // It may not exist. A key that remains is useless once its export has ended.
    let _ = std::fs::remove_dir_all(key_directory(guests, vmid));
}

impl Driver {
    pub(super) async fn export(&self, guests: &Guests) -> ExportLock<'_> {
        let mut export = self.export.lock().await;
        if let Some(exited) = export.take_if(|export| export.process.exited().now_or_never().is_some()) {
            witness::after_export(guests, self.vmid, volume_ids(&exited)).await;
        }
        if export.is_none() {
            *export = Export::find(&directory(guests, self.vmid)).await;
        }
        export
    }
}

fn volume_ids(export: &Export) -> Vec<String> {
    export.description.iter().flat_map(|it| it.volumes.keys().cloned()).collect()
}

/// Ends the export, if there is one, and records the state in which it leaves the copy.
pub(super) async fn end(guests: &Guests, vmid: Vmid, export: &mut ExportLock<'_>) -> Result<(), Error> {
    if let Some(ended) = kill(vmid, export).await? {
        witness::after_export(guests, vmid, volume_ids(&ended)).await;
    }
    Ok(())
}

async fn kill(vmid: Vmid, export: &mut ExportLock<'_>) -> Result<Option<Export>, Error> {
    if let Some(running) = export.as_ref() {
        running.end().await.map_err(|cause| failed(vmid, cause))?;
    }
    Ok(export.take())
}

/// Like [`end`], before this node's copy is changed directly.
pub(crate) async fn end_export(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let driver = Driver::of(guests, vmid);
    end(guests, vmid, &mut driver.export(guests).await).await
}

/// The latest record, if it names the caller as the node with the other copy.
pub(super) async fn record_for(guests: &Guests, vmid: Vmid, caller: &str) -> Result<Stored<Record>, Error> {
    let stored = store::sync_record(guests, vmid, Read::Latest).await?;
    let has_both = |record: &Record| {
        [&record.primary, &record.replica].contains(&&guests.node) && other_node(guests, record) == caller
    };
    stored.filter(|stored| has_both(&stored.value)).ok_or_else(|| {
        let cause = format!("it has no synchronous job between the nodes '{caller}' and '{}'", guests.node);
        rejected(vmid, Reason::ReplicationRoleMismatch, cause)
    })
}

/// Fails unless this node is the replica in the caller's generation, and does not run the guest.
pub(super) async fn check_role(
    guests: &Guests,
    vmid: Vmid,
    record: &Record,
    generation: u64,
) -> Result<(), Error> {
    let node = guests.node.clone();
    let is_owner = guests.store.get(&guests.vm_config_path(vmid)).await?.is_some();
    let refusal = if record.replica != node {
        Refusal::NotReplica { node, replica: record.replica.clone() }
    } else if record.generation != generation {
        Refusal::WrongGeneration { requested: generation, actual: record.generation }
    } else if is_owner || has_vm(guests, vmid) {
        Refusal::VmAlive { node }
    } else {
        return Ok(());
    };
    Err(refused(vmid, &refusal))
}

/// The record, if the caller may use this node's copy as its replica.
pub(crate) async fn authorize(
    guests: &Guests,
    vmid: Vmid,
    caller: &str,
    generation: u64,
) -> Result<Record, Error> {
    let record = record_for(guests, vmid, caller).await?.value;
    check_role(guests, vmid, &record, generation).await?;
    // The mark is turned into the record's flag in the background.
    if record.is_diverged || local::is_alone(guests, vmid, &record).await? {
        return Err(refused(vmid, &Refusal::Diverged { node: guests.node.clone() }));
    }
    Ok(record)
}

/// Fails unless a volume is this job's copy on this node.
pub(crate) async fn check_owned(
    guests: &Guests,
    vmid: Vmid,
    record: &Record,
    id: &str,
) -> Result<VolumeId, Error> {
    let is_owned = super::volumes::reusable(guests, vmid, record).await?.contains(id)
        || local::owned(guests, vmid, record).await?.volumes.contains(id);
    if record.volumes.contains(id) && is_owned {
        return local::parse(id);
    }
    Err(rejected(vmid, Reason::ReplicaCopyInvalid, format!("node '{}' has no replica of {id}", guests.node)))
}

/// Fails unless this export runs.
pub(super) async fn check_export(guests: &Guests, vmid: Vmid, id: u64) -> Result<(), Error> {
    let driver = Driver::of(guests, vmid);
    let is_running = id_of(&*driver.export(guests).await) == Some(id);
    if is_running { Ok(()) } else { Err(refused(vmid, &Refusal::ExportEnded)) }
}

pub(super) fn id_of(export: &Option<Export>) -> Option<u64> {
    Some(export.as_ref()?.description.as_ref()?.endpoint.id)
}

/// Whether a QEMU that has run the guest exists.
fn has_vm(guests: &Guests, vmid: Vmid) -> bool {
    let states =
        [guests.vm(vmid).map(|vm| vm.run_state()), guests.hung(vmid).map(|hung| hung.run_state.clone())];
    states.iter().flatten().any(|state| state.incoming.is_none())
}

/// The ID of the migration for which this node has locked the guest.
async fn migration_id(guests: &Guests, vmid: Vmid) -> Result<Option<String>, Error> {
    match guests.load_config(vmid).await {
        Ok(loaded) => Ok(loaded.config.get(migrate::ID).filter(|_| has_vm(guests, vmid)).map(str::to_owned)),
        Err(Error::OnOtherNode { .. } | Error::GuestUnknown(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// What the core's view borrows.
struct Facts {
    copy: LocalCopy,
    export: Option<core::Export>,
    has_vm: bool,
    is_migrating: bool,
}

impl Facts {
    async fn of(
        guests: &Guests,
        vmid: Vmid,
        record: &Record,
        export: &Option<Export>,
    ) -> Result<Self, Error> {
        let described = export.as_ref().map(|export| core::Export {
            id: ExportId(export.description.as_ref().map_or(0, |it| it.endpoint.id)),
            volumes: export.description.as_ref().map(|it| it.volumes.clone()).unwrap_or_default(),
            has_failed: export.description.is_none(),
        });
        Ok(Self {
            copy: local::copy(guests, vmid, record).await?,
            export: described,
            has_vm: has_vm(guests, vmid),
            is_migrating: record.primary == guests.node && migration_id(guests, vmid).await?.is_some(),
        })
    }

    fn view<'a>(&'a self, guests: &'a Guests, record: &'a Record) -> View<'a> {
        let Self { copy, export, has_vm, is_migrating } = self;
        let (node, export, has_vm, is_migrating) = (&guests.node, export.as_ref(), *has_vm, *is_migrating);
        View { node, unix_time: now(), record, copy, export, has_vm, is_migrating }
    }
}

/// Ends an export that must not run, and withdraws a copy that was replaced.
pub(super) async fn supervise(guests: &Guests, driver: &Driver) -> Result<(), Error> {
    let vmid = driver.vmid;
    let mut export = driver.export(guests).await;
    // At most an end and a commit are due.
    for _ in 0..2 {
        let Some(Stored { value: record, version }) = store::sync_record(guests, vmid, Read::Latest).await?
        else {
            return end(guests, vmid, &mut export).await;
        };
        witness::review(guests, driver, &record, &export).await?;
        if export.is_none() && record.replica != guests.node {
            break;
        }
        let facts = Facts::of(guests, vmid, &record, &export).await?;
        match core::supervise(&facts.view(guests, &record)) {
            Some(Step::Commit(next)) => {
                commit(guests, vmid, version, &next).await?;
                let cause = if next.is_partial { "was replaced" } else { "has no valid stamp" };
                let message = format!("its replica on node '{}' {cause}, and will be rebuilt", guests.node);
                driver.announce(guests, Priority::Warning, &message);
            }
            Some(_) => end(guests, vmid, &mut export).await?,
            None => {
                let is_missing = facts.copy.check(0, u64::MAX) == Err(Mismatch::Missing);
                if is_missing && record.state == State::Current {
                    let (node, mismatch) = (guests.node.clone(), Mismatch::Missing);
                    driver.announce_failure(guests, &refused(vmid, &Refusal::InvalidCopy { node, mismatch }));
                }
                break;
            }
        }
    }
    Ok(())
}

/// Replaces the export by a new one.
pub(super) async fn open(
    guests: &Guests,
    caller: &str,
    request: api::OpenReplicaRequest,
) -> Result<api::OpenReplicaResponse, Error> {
    let (vmid, generation) = (Vmid::try_from(request.vmid)?, request.generation);
    let driver = Driver::of(guests, vmid);
    let mut export = driver.export(guests).await;
    if guests.sync_replication.leaving.is_cancelled() {
        return Err(rejected(vmid, Reason::ReplicationBusy, "the host is shutting down"));
    }
    let record = if request.migration_id.is_empty() {
        authorize(guests, vmid, caller, generation).await?
    } else {
        let record = record_for(guests, vmid, caller).await?.value;
        if migration_id(guests, vmid).await?.as_ref() != Some(&request.migration_id) {
            return Err(rejected(
                vmid,
                Reason::ReplicationRoleMismatch,
                "it is not locked by this migration",
            ));
        }
        record
    };
    let facts = Facts::of(guests, vmid, &record, &export).await?;
    let plan = core::serve(
        &facts.view(guests, &record),
        caller,
        Request::Open { generation },
        ExportId(rand::random()),
    );
    let plan = plan.map_err(|refusal| refused(vmid, &refusal))?;
    let mut disks = Vec::new();
    for volume in request.volumes {
        if Slot::of(&volume.key).is_none() {
            return Err(quorate_daemon::status::invalid_field("volumes", "expected the key of a disk").into());
        }
        let image =
            aio::image(&guests.volumes, &check_owned(guests, vmid, &record, &volume.volume_id).await?)
                .await?;
        disks.push(Disk { key: volume.key, image, bytes: volume.bytes });
    }
    let (address, mut response) = (peer::own_address(guests, "").await?, api::OpenReplicaResponse::default());
    let is_known = export.is_some() || facts.has_vm || witness::is_unchanged(guests, vmid).await;
    if !is_known {
        // The next request finds this export, and must not take the copy for compared.
        local::remove_stamp(guests, vmid).await?;
    }
    for step in plan.steps {
        let Step::Start(core::Export { id, volumes, .. }) = step else {
            kill(vmid, &mut export).await?;
            continue;
        };
        let started = Export::start(&directory(guests, vmid), address, id.0, &disks, volumes).await;
        let (started, key) =
            started.map_err(|cause| failed(vmid, format!("cannot export the replica: {cause}")))?;
        response.port = started.description.as_ref().map_or(0, |it| it.endpoint.port.into());
        (response.export_id, response.address, response.key) = (id.0, address.ip.to_string(), key);
        *export = Some(started);
    }
    witness::remove(guests, vmid, &export).await?;
    response.stamped = is_known && plan.offer.is_some_and(|offer| offer.is_stamped);
    driver.upkeep_due.notify_one();
    Ok(response)
}

/// Flushes and stamps the copy after a comparison.
pub(super) async fn seal(
    guests: &Guests,
    caller: &str,
    request: api::SealReplicaRequest,
) -> Result<(), Error> {
    let (vmid, generation) = (Vmid::try_from(request.vmid)?, request.generation);
    let driver = Driver::of(guests, vmid);
    let mut export = driver.export(guests).await;
    let record = authorize(guests, vmid, caller, generation).await?;
    let facts = Facts::of(guests, vmid, &record, &export).await?;
    let request = Request::Seal { export: ExportId(request.export_id), generation };
    let plan = core::serve(&facts.view(guests, &record), caller, request, ExportId(0));
    for step in plan.map_err(|refusal| refused(vmid, &refusal))?.steps {
        let done = match (step, export.as_ref().and_then(|export| export.description.as_ref())) {
            (Step::WriteStamp(stamp), _) => local::write_stamp(guests, vmid, &stamp).await,
            (Step::Flush, Some(own)) => {
                nbd::flush(&own.endpoint, &own.keys, FLUSH_TIMEOUT).await.map_err(|cause| failed(vmid, cause))
            }
            _ => Err(refused(vmid, &Refusal::ExportEnded)),
        };
        if done.is_err() {
            end(guests, vmid, &mut export).await?;
            return done;
        }
    }
    Ok(())
}

/// Has each primary detach this node before the host shuts down, so that no VM waits for the timeout.
pub(crate) async fn leave(guests: &Arc<Guests>) {
    guests.sync_replication.leaving.cancel();
    let leave_one = async |driver: Arc<Driver>| {
        let vmid = driver.vmid;
        let left = async {
            if driver.export(guests).await.is_none() {
                return Ok(());
            }
            let Some(Stored { value: record, version }) =
                store::sync_record(guests, vmid, Read::Latest).await?
            else {
                return Ok(());
            };
            // A primary that is gone needs this replica.
            if record.replica != guests.node || !lease::is_online(guests, &record.primary).await? {
                return Ok(());
            }
            super::check_no_override(guests, vmid, &record).await?;
            // This node's gateway may have stopped already, so the primary learns of it from the record.
            commit(guests, vmid, version, &record.stale(Cause::Planned, now())).await?;
            tokio::time::sleep(DETACH_TIME).await;
            end_export(guests, vmid).await
        };
        if let Ok(Err(error)) = tokio::time::timeout(CALL_TIMEOUT, left).await {
            tracing::warn!(
                vmid = vmid.get(),
                error = chain(&error),
                "cannot detach the replica before the shutdown"
            );
        }
    };
    let mut calls = Vec::new();
    for driver in guests.sync_replication.all() {
        calls.push(leave_one(driver));
    }
    join_all(calls).await;
}
