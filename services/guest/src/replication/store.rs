//! Reads the jobs and records of replication from the config store, and adds their changes to transactions.
//!
//! A damaged or newer record is an error, never a missing one: a guest without a record starts without its replica.

use quorate_client::{Transaction, quorum};
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::VmConfig,
    paths::REPLICATION_CFG,
    replication::{self, Config, Mode, Selection, promotion::Cluster, scheduled, sync},
};
use quorate_types::{Reason, Vmid};
use tonic::Code;

use super::rejected;
use crate::{error::Error, registry::Guests};

/// The content of a file, with the version for its compare-and-swap.
#[derive(Debug, Clone)]
pub(crate) struct Stored<T> {
    pub(crate) value: T,
    /// 0 if the file does not exist.
    pub(crate) version: u64,
}

/// How recent a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Read {
    /// From this node's replica: for a status, or after a linearizable read of another file.
    Local,
    /// Linearizable, which requires quorum.
    Latest,
}

async fn read(guests: &Guests, path: &str, how: Read) -> Result<Option<quorate_client::File>, Error> {
    Ok(match how {
        Read::Local => guests.store.get(path).await?,
        Read::Latest => guests.store.get_linearizable(path).await?,
    })
}

/// `replication.cfg`.
pub(crate) async fn jobs(guests: &Guests, how: Read) -> Result<Stored<Config>, Error> {
    let Some(file) = read(guests, REPLICATION_CFG, how).await? else {
        return Ok(Stored { value: Config::default(), version: 0 });
    };
    Ok(Stored { value: parse_jobs(&file.content)?, version: file.version })
}

/// Parses the content of `replication.cfg`.
pub(crate) fn parse_jobs(content: &[u8]) -> Result<Config, Error> {
    Config::parse(content).map_err(|error| Error::Replication {
        code: Code::FailedPrecondition,
        reason: Reason::ReplicationConfigMalformed,
        message: format!("{REPLICATION_CFG}: {error}; correct the file"),
    })
}

/// The record of a guest's synchronous job.
pub(crate) async fn sync_record(
    guests: &Guests,
    vmid: Vmid,
    how: Read,
) -> Result<Option<Stored<sync::Record>>, Error> {
    record(guests, vmid, Mode::Sync, how, |path, content| sync::Record::parse(path, content)).await
}

/// The record of a guest's scheduled jobs.
pub(crate) async fn scheduled_record(
    guests: &Guests,
    vmid: Vmid,
    how: Read,
) -> Result<Option<Stored<scheduled::Record>>, Error> {
    record(guests, vmid, Mode::Scheduled, how, |path, content| scheduled::Record::parse(path, content)).await
}

async fn record<T>(
    guests: &Guests,
    vmid: Vmid,
    mode: Mode,
    how: Read,
    parse: fn(&str, &[u8]) -> Result<T, quorate_state::Error>,
) -> Result<Option<Stored<T>>, Error> {
    let path = replication::path(mode, vmid);
    let Some(file) = read(guests, &path, how).await? else { return Ok(None) };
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

/// Adds the write of a record that replaces `version`, which is 0 for a new one.
pub(crate) async fn put_record(
    guests: &Guests,
    transaction: &mut Transaction,
    (mode, vmid): (Mode, Vmid),
    text: String,
    version: u64,
) -> Result<(), Error> {
    if version == 0 {
        guests.store.ensure_dir(&replication::directory(mode)).await?;
    }
    transaction.put(replication::path(mode, vmid), text, Some(version));
    Ok(())
}

/// The volumes that a guest's jobs copy. A storage that is not defined counts as local.
pub(crate) async fn selection(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<Selection, Error> {
    let storages = guests.storages.storage_config().await?;
    Ok(Selection::of(vmid, config, |name| storages.get(name).is_some_and(|storage| storage.is_shared())))
}

/// What a job may assume of the cluster.
pub(crate) async fn cluster(guests: &Guests) -> Result<Cluster, Error> {
    Ok(observe_cluster(guests).await?.0)
}

/// Whether an override lets nodes commit without a majority. It rises as nodes return, so it can outlast that.
pub(crate) async fn can_minority_commit(guests: &Guests) -> Result<bool, Error> {
    let (cluster, needs_majority) = observe_cluster(guests).await?;
    Ok(cluster.is_overridden && !needs_majority)
}

/// The cluster, and whether its quorum needs nodes with a majority of all votes.
async fn observe_cluster(guests: &Guests) -> Result<(Cluster, bool), Error> {
    let Some(conf) = quorate_pki::nodes::cluster_conf(&guests.store, &guests.root).await else {
        return Err(Error::Replication {
            code: Code::FailedPrecondition,
            reason: Reason::NotInCluster,
            message: "replication needs a cluster, but this node has no valid corosync.conf".to_owned(),
        });
    };
    let votes = guests.quorum_status().await?;
    // Under an override, a QDevice's vote no longer proves that this side has the latest writes.
    let node_quorum = votes.quorum.saturating_sub(conf.device_votes().unwrap_or(0));
    let needs_majority = votes.changing_rule.is_none() && node_quorum > conf.expected_votes() / 2;
    Ok((quorum::for_replication(&votes, &conf), needs_majority))
}
