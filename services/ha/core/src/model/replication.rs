//! The jobs and records of disk replication: where a guest with local volumes can start, and the record that must move with it.

use std::{collections::BTreeMap, sync::Arc};

use placement_core::{Replica, Replicas};
use quorate_formats::{
    paths::REPLICATION_CFG,
    replication::{
        self, Config, Job, Mode, Selection,
        promotion::{self, Cluster, Rejection},
        scheduled,
        sync::{self, State},
    },
};

use crate::{Edit, File};

const UNKNOWN_QUORUM: &str = "had does not know the cluster's quorum yet";
const NO_RUN: &str = "its replication job has not completed a run";

/// Clones share their data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Replication {
    records: Arc<BTreeMap<(u32, Mode), Arc<Stored>>>,
    /// By VMID. An invalid file has none, which withdraws only scheduled replicas.
    jobs: Arc<BTreeMap<u32, Vec<Job>>>,
    pub(super) cluster: Option<Cluster>,
}

#[derive(Debug, PartialEq, Eq)]
struct Stored {
    path: String,
    version: u64,
    record: Record,
}

#[derive(Debug, PartialEq, Eq)]
enum Record {
    Sync(sync::Record),
    Scheduled(scheduled::Record),
    /// It is damaged, or from a newer release. The text is a clause.
    Invalid(String),
}

/// A guest as it is configured.
pub(super) struct Subject<'a> {
    pub(super) vmid: u32,
    pub(super) owner: &'a str,
    pub(super) selection: Selection,
}

/// A permitted move of a guest's config to its replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promotion {
    /// Replaces the version of the record on which the decision rests. It belongs in the transaction that moves the config.
    pub edit: Edit,
    /// The time of a scheduled replica, in Unix seconds. Later writes are lost.
    pub data_time: Option<u64>,
}

impl Stored {
    fn replaced_by(&self, text: String) -> Edit {
        Edit::Put { path: self.path.clone(), text, expected: self.version }
    }
}

impl Replication {
    pub(super) fn wants(path: &str) -> bool {
        path == REPLICATION_CFG || replication::parse_path(path).is_some()
    }

    pub(super) fn set(&mut self, path: &str, file: Option<&File>) {
        let Some((mode, vmid)) = replication::parse_path(path) else {
            let config = Config::parse(file.map_or("", |file| &file.text).as_bytes()).unwrap_or_default();
            let mut jobs: BTreeMap<u32, Vec<Job>> = BTreeMap::new();
            config.jobs().into_iter().for_each(|job| jobs.entry(job.id.vmid.get()).or_default().push(job));
            self.jobs = Arc::new(jobs);
            return;
        };
        let stored = file.map(|file| {
            let record = match mode {
                Mode::Sync => sync::Record::parse(path, file.text.as_bytes()).map(Record::Sync),
                Mode::Scheduled => {
                    scheduled::Record::parse(path, file.text.as_bytes()).map(Record::Scheduled)
                }
            };
            let invalid = |_| Record::Invalid(format!("{path} is damaged or from a newer release"));
            Arc::new(Stored {
                path: path.to_owned(),
                version: file.version,
                record: record.unwrap_or_else(invalid),
            })
        });
        super::inventory::put(&mut self.records, (vmid.get(), mode), stored);
    }

    fn record(&self, vmid: u32) -> Option<&Stored> {
        [Mode::Sync, Mode::Scheduled]
            .into_iter()
            .find_map(|mode| self.records.get(&(vmid, mode)))
            .map(|it| &**it)
    }

    pub(super) fn jobs(&self, vmid: u32) -> &[Job] {
        self.jobs.get(&vmid).map_or(&[][..], Vec::as_slice)
    }

    pub(super) fn active_jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs.values().flatten().filter(|job| job.is_active())
    }

    /// Whether a guest has a job or a record.
    pub(super) fn knows(&self, vmid: u32) -> bool {
        self.record(vmid).is_some() || self.jobs.contains_key(&vmid)
    }

    pub(super) fn sync_record(&self, vmid: u32) -> Option<&sync::Record> {
        match &self.record(vmid)?.record {
            Record::Sync(record) => Some(record),
            Record::Scheduled(_) | Record::Invalid(_) => None,
        }
    }

    /// Decides whether a guest may start on `target` without a copy of its disks. The error is a clause.
    pub(super) fn promote(&self, guest: &Subject<'_>, target: &str) -> Result<Promotion, String> {
        let Subject { vmid, owner, selection } = guest;
        let (stored, cluster) = (self.record(*vmid).ok_or(NO_RUN)?, self.cluster.ok_or(UNKNOWN_QUORUM)?);
        let (text, data_time) = match &stored.record {
            Record::Sync(record) => match promotion::recover(record, owner, selection, target, cluster) {
                Ok(next) => (next.print(), None),
                Err(rejection) => return Err(explain(record, &rejection)),
            },
            Record::Scheduled(record) => {
                let recovery = record.recover(owner, selection, self.jobs(*vmid), target);
                let recovery = recovery.map_err(|rejection| rejection.to_string())?;
                (recovery.record.print(), Some(recovery.time))
            }
            Record::Invalid(why) => return Err(why.clone()),
        };
        Ok(Promotion { edit: stored.replaced_by(text), data_time })
    }

    /// The record of a guest that needs no local volume, after a move of its config.
    pub(super) fn follow(&self, vmid: u32, target: &str, clock: u64) -> Option<Edit> {
        let stored = self.record(vmid)?;
        Some(stored.replaced_by(match &stored.record {
            Record::Sync(record) => record.moved_to(target, clock).print(),
            Record::Scheduled(record) => record.taken_over(target).print(),
            Record::Invalid(_) => return None,
        }))
    }

    pub(super) fn replicas(&self, guest: &Subject<'_>) -> Replicas {
        let (jobs, sync) = (self.jobs(guest.vmid), self.sync_record(guest.vmid));
        let targets: Vec<&str> = match self.record(guest.vmid).map(|stored| &stored.record) {
            Some(Record::Sync(record)) => vec![record.replica.as_str()],
            Some(Record::Scheduled(record)) => record.jobs.values().map(|job| job.target.as_str()).collect(),
            Some(Record::Invalid(_)) | None => {
                jobs.iter().filter_map(|job| job.target_from(guest.owner)).collect()
            }
        };
        let awaits_resync = sync.is_some_and(sync::Record::awaits_resync)
            && jobs.iter().any(Job::is_active)
            && self.cluster.is_some_and(|cluster| cluster.obstacle().is_none());
        let replica = |target: &str| match self.promote(guest, target) {
            Ok(promotion) => Replica::Usable(promotion.data_time),
            Err(why) if awaits_resync => Replica::Resyncing(why),
            Err(why) => Replica::Unusable(why),
        };
        Replicas {
            is_synchronous: sync.is_some() || jobs.iter().any(|job| job.mode == Mode::Sync),
            nodes: targets.into_iter().map(|target| (target.to_owned(), replica(target))).collect(),
            unprotected_since: sync.and_then(|record| record.unprotected).map(|it| it.since),
        }
    }

    /// Whether a guest must be guarded, because another node can take it over or soon can.
    ///
    /// This is only a matter of availability: a takeover needs both a fenced renewal that lists the guest as guarded, and the
    /// record. A syncing replica counts, so that the renewal precedes `current`. An override does not, and neither does the
    /// owner, which a snapshot may show before the record.
    pub(super) fn needs_guard(&self, guest: &Subject<'_>) -> bool {
        let Some(record) = self.sync_record(guest.vmid) else {
            return self.replicas(guest).objection().is_none();
        };
        record.state != State::Stale
            && self.cluster.is_some_and(|cluster| cluster.obstacle().is_none())
            && guest.selection.check_within(&record.volumes).is_ok()
    }
}

/// A rejection, with the event that has left the guest unprotected.
fn explain(record: &sync::Record, rejection: &Rejection) -> String {
    match (rejection, record.unprotected) {
        (Rejection::NotCurrent { state, .. }, Some(unprotected)) => {
            format!("the replica on '{}' is {state} ({})", record.replica, unprotected.cause)
        }
        _ => rejection.to_string(),
    }
}
