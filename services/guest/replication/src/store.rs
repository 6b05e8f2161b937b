//! Reads the jobs and records of replication from the config store, and adds their changes to transactions.
//!
//! A damaged or newer record is an error, never a missing one: a guest without a record starts without its replica.

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use guestd_registry::Read;
use guestd_registry::{Error as GuestError, LoadedConfig, Registry};
use parking_lot::Mutex;
use quorate_client::{Transaction, quorum};
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::VmConfig,
    paths::REPLICATION_CFG,
    replication::{self, Config, Definition, Mode, Selection, promotion::Cluster, scheduled, sync},
};
use quorate_types::{Reason, Vmid};
use tonic::Code;

use crate::{Error, Result, error::rejected};

/// The content of a file, with the version for its compare-and-swap.
#[derive(Debug, Clone)]
pub(crate) struct Stored<T> {
    pub(crate) value: T,
    /// 0 if the file does not exist.
    pub(crate) version: u64,
}

/// `replication.cfg`.
pub(crate) async fn jobs(registry: &Registry, how: Read) -> Result<Stored<Config>> {
    let Some(file) = registry.read(REPLICATION_CFG, how).await? else {
        return Ok(Stored { value: Config::default(), version: 0 });
    };
    Ok(Stored { value: parse_jobs(&file.content)?, version: file.version })
}

/// Parses the content of `replication.cfg`.
pub(crate) fn parse_jobs(content: &[u8]) -> Result<Config> {
    Config::parse(content).map_err(|error| {
        let message = format!("{REPLICATION_CFG}: {error}; correct the file");
        Error::new(Code::FailedPrecondition, Reason::ReplicationConfigMalformed, message)
    })
}

/// This node's copy of `replication.cfg`; `None` if it is malformed. Such a file runs no job and changes no record, and a
/// finding reports it.
pub(crate) async fn parsable_jobs(registry: &Registry) -> Result<Option<Stored<Config>>> {
    match jobs(registry, Read::Local).await {
        Err(Error::Rejected { .. }) => Ok(None),
        jobs => jobs.map(Some),
    }
}

/// The sections of one guest in this node's copy of `replication.cfg`; `None` if that is malformed.
pub(crate) async fn definitions(registry: &Registry, vmid: Vmid) -> Result<Option<Vec<Definition>>> {
    type ByGuest = BTreeMap<Vmid, Vec<Definition>>;
    /// The last content and its sections. The driver of every guest asks after each change.
    static PARSED: Mutex<(Vec<u8>, ByGuest)> = Mutex::new((Vec::new(), BTreeMap::new()));

    let content = registry.store.get(REPLICATION_CFG).await?.map(|file| file.content).unwrap_or_default();
    let mut parsed = PARSED.lock();
    if parsed.0 != content {
        let Ok(config) = Config::parse(&content) else { return Ok(None) };
        let mut by_guest = ByGuest::new();
        for definition in config.definitions() {
            if let Some(id) = definition.id {
                by_guest.entry(id.vmid).or_default().push(definition);
            }
        }
        *parsed = (content.to_vec(), by_guest);
    }
    Ok(Some(parsed.1.get(&vmid).cloned().unwrap_or_default()))
}

/// The guests that have a record of this mode.
pub(crate) async fn recorded_guests(registry: &Registry, mode: Mode) -> Result<BTreeSet<Vmid>> {
    let directory = replication::directory(mode);
    let guest = |name: &String| Some(replication::parse_path(&format!("{directory}/{name}"))?.1);
    Ok(registry.store.names(&directory).await?.iter().filter_map(guest).collect())
}

/// The configuration of a guest on any node.
pub(crate) async fn guest(registry: &Registry, vmid: Vmid) -> Result<LoadedConfig> {
    Ok(registry.find_config(vmid, Read::Local).await?.ok_or(GuestError::GuestUnknown(vmid.get()))?)
}

/// The configuration of a guest of this node; `None` if another node owns the guest, or if it does not exist.
pub(crate) async fn local_config(registry: &Registry, vmid: Vmid) -> Result<Option<VmConfig>> {
    match registry.load_config(vmid).await {
        Err(GuestError::OnOtherNode { .. } | GuestError::GuestUnknown(_)) => Ok(None),
        loaded => Ok(Some(loaded?.config)),
    }
}

/// The record of a guest's synchronous job.
pub(crate) async fn sync_record(
    registry: &Registry,
    vmid: Vmid,
    how: Read,
) -> Result<Option<Stored<sync::Record>>> {
    record(registry, vmid, Mode::Sync, how, |path, content| sync::Record::parse(path, content)).await
}

/// The record of a guest's scheduled jobs.
pub(crate) async fn scheduled_record(
    registry: &Registry,
    vmid: Vmid,
    how: Read,
) -> Result<Option<Stored<scheduled::Record>>> {
    record(registry, vmid, Mode::Scheduled, how, |path, content| scheduled::Record::parse(path, content))
        .await
}

async fn record<T>(
    registry: &Registry,
    vmid: Vmid,
    mode: Mode,
    how: Read,
    parse: fn(&str, &[u8]) -> Result<T, quorate_state::Error>,
) -> Result<Option<Stored<T>>> {
    let path = replication::path(mode, vmid);
    let Some(file) = registry.read(&path, how).await? else { return Ok(None) };
    let value = parse(&path, &file.content).map_err(|error| match error {
        quorate_state::Error::Newer(newer) => rejected(vmid, Reason::StateFormatNewer, newer),
        error => {
            let remedy = "find the node with the newest disks, then run 'pvesr delete --force'";
            let cause = format!("{path} is damaged: {}; {remedy}", chain(&error));
            rejected(vmid, Reason::ReplicationRecordInvalid, cause)
        }
    })?;
    Ok(Some(Stored { value, version: file.version }))
}

/// Adds the write of a synchronous job's record in place of `version`. A new one has version 0, and needs [`ensure_directory`].
pub(crate) fn put_sync(transaction: &mut Transaction, vmid: Vmid, record: &sync::Record, version: u64) {
    transaction.put(replication::path(Mode::Sync, vmid), record.print(), Some(version));
}

/// Like [`put_sync`], for the record of a guest's scheduled jobs.
pub(crate) fn put_scheduled(
    transaction: &mut Transaction,
    vmid: Vmid,
    record: &scheduled::Record,
    version: u64,
) {
    transaction.put(replication::path(Mode::Scheduled, vmid), record.print(), Some(version));
}

/// Commits a transaction. Returns `false` if it conflicts with another write.
pub(crate) async fn try_commit(registry: &Registry, transaction: Transaction) -> Result<bool> {
    match registry.store.transact(transaction).await {
        Err(error) if error.is_conflict() => Ok(false),
        committed => Ok(committed.map(|_| true)?),
    }
}

/// Creates the directory of a mode's records.
pub(crate) async fn ensure_directory(registry: &Registry, mode: Mode) -> Result<()> {
    Ok(registry.store.ensure_dir(&replication::directory(mode)).await?)
}

/// The volumes that a guest's jobs copy. A storage that is not defined counts as local.
pub(crate) async fn selection(registry: &Registry, vmid: Vmid, config: &VmConfig) -> Result<Selection> {
    let storages = registry.storages.storage_config().await?;
    Ok(Selection::of(vmid, config, |name| storages.get(name).is_some_and(|storage| storage.is_shared())))
}

/// The cluster's quorum rule, and whether it is overridden.
pub(crate) async fn cluster(registry: &Registry) -> Result<Cluster> {
    Ok(observe_cluster(registry).await?.0)
}

/// Whether an override lets nodes commit without a majority. The overridden quorum rises as nodes return, so an override can
/// remain after it needs a majority again.
pub(crate) async fn can_minority_commit(registry: &Registry) -> Result<bool> {
    let (cluster, needs_majority) = observe_cluster(registry).await?;
    Ok(cluster.is_overridden && !needs_majority)
}

/// The cluster, and whether its quorum needs nodes with a majority of all votes.
async fn observe_cluster(registry: &Registry) -> Result<(Cluster, bool)> {
    let Some(conf) = quorate_pki::nodes::cluster_conf(&registry.store, &registry.root).await else {
        let message = "replication needs a cluster, but this node has no valid corosync.conf";
        return Err(Error::new(Code::FailedPrecondition, Reason::NotInCluster, message));
    };
    let votes = registry.quorum_status().await?;
    // Under an override, a QDevice's vote no longer proves that this side has the latest writes.
    let node_quorum = votes.quorum.saturating_sub(conf.device_votes().unwrap_or(0));
    let needs_majority = votes.changing_rule.is_none() && node_quorum > conf.expected_votes() / 2;
    Ok((quorum::for_replication(&votes, &conf), needs_majority))
}
