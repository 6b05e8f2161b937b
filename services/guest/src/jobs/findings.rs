//! Findings about backup and snapshot jobs: one of each kind per job, the same on every node.
//!
//! clusterd reports a job that is invalid in itself, as it does every rejected setting.

use std::{collections::BTreeSet, sync::Arc};

use guest_core::{
    archive::defaults::Defaults,
    schedule::{Guest, next_after, selects},
};
use jiff::{Timestamp, tz::TimeZone};
use quorate_client::{Counters, Event};
use quorate_daemon::{
    findings::{Finding, error, warning},
    telemetry::chain,
};
use quorate_formats::{
    jobs::{
        self, DEFAULTS_FILE, Job, Kind,
        record::{DIRECTORY, RunResult},
    },
    paths::{JOBS_CFG, USER_CFG},
    settings::excerpt,
    storage::StorageConfig,
};
use quorate_proto::guest::v1::BackupRequest;
use quorate_types::{Reason, Vmid};
use tokio::sync::{Mutex, watch};

use super::{
    report::name_guests,
    view::{Records, View},
};
use crate::{error::Error, guests::Guests, ops::backup::plan::read_defaults};

/// Caches the records. The scheduler's copy is up to half a minute old, and older without quorum.
#[derive(Default)]
pub(crate) struct JobCheck(Mutex<Cache>);

#[derive(Default)]
struct Cache {
    records: Records,
    /// Counts the changes of the records.
    changes: Option<watch::Receiver<u64>>,
    /// That count before the last complete refresh.
    refreshed: Option<u64>,
    view: Option<(Counters, Arc<View>)>,
}

impl Cache {
    /// Reads only what has changed.
    async fn refresh(&mut self, guests: &Guests) -> Result<Arc<View>, Error> {
        let changes = Some(*self.changes.get_or_insert_with(|| count_changes(guests)).borrow());
        if self.refreshed != changes {
            self.records.refresh(guests).await?;
            self.refreshed = changes;
        }
        let counters = guests.store.counters().await;
        if let Some((earlier, view)) = &self.view
            && ["vmlist", JOBS_CFG, USER_CFG].iter().all(|name| counters.is_unchanged(earlier, name))
        {
            return Ok(view.clone());
        }
        let view = Arc::new(View::read(guests).await?);
        self.view = Some((counters, view.clone()));
        Ok(view)
    }
}

/// Watches the records until the result is dropped.
fn count_changes(guests: &Guests) -> watch::Receiver<u64> {
    let ((sender, receiver), mut records) = (watch::channel(0), guests.store.watch([DIRECTORY]));
    tokio::spawn(async move {
        while !sender.is_closed() {
            if !matches!(records.next().await, Event::Message(it) if !it.resync && it.changes.is_empty()) {
                sender.send_modify(|count| *count += 1);
            }
        }
    });
    receiver
}

impl JobCheck {
    pub(crate) async fn run(&self, guests: &Guests) -> Result<Vec<Finding>, Error> {
        let file = guests.store.get(JOBS_CFG).await?.map(|file| file.content).unwrap_or_default();
        let valid: BTreeSet<String> = jobs::parse(&file)
            .map_err(Error::JobConfig)?
            .into_iter()
            .filter_map(|one| (one.is_enabled && one.job.is_ok()).then_some(one.id))
            .collect();
        let defaults = read_defaults(guests).await;
        let mut findings = Vec::from_iter(defaults.faults.first().map(|fault| {
            let (object, reason) = (format!("file:/{DEFAULTS_FILE}"), format!("/{DEFAULTS_FILE}: {fault}"));
            let remedy = "correct the file; until then, only a backup with its own retention prunes";
            warning(Reason::SettingIgnored, &guests.node, &object, reason, remedy)
        }));
        if valid.is_empty() {
            return Ok(findings);
        }
        if guests.job_metrics.is_stalled() {
            let (reason, remedy) =
                ("the node cannot schedule backups", "remove the cause, which 'pvecm log' shows");
            findings.push(error(Reason::BackupJobBlocked, &guests.node, "", reason, remedy));
        }
        let mut cache = self.0.lock().await;
        let (view, storages) = (cache.refresh(guests).await?, guests.storages.storage_config().await?);
        for definition in view.definitions.iter().flatten().filter(|one| valid.contains(&one.id)) {
            let id = &definition.id;
            match &definition.job {
                Ok(job) => {
                    let selected: Vec<Guest<'_>> =
                        view.guests().filter(|guest| selects(job, *guest)).collect();
                    // Only a guest's own node knows its default destination.
                    let is_named = Destination::named(job).is_some();
                    let known: Vec<_> = selected
                        .iter()
                        .copied()
                        .filter(|guest| is_named || guest.node == guests.node)
                        .collect();
                    if let Destination::Storage(name) = Destination::of(job, &defaults)
                        && job.kind() == Kind::Backup
                        && (is_named || !known.is_empty())
                    {
                        findings.extend(of_storage(id, name, &known, &storages));
                    }
                    findings.extend(of_coverage(id, job, &selected, &view.unknown_vmids(job)));
                    findings.extend(of_runs(id, job, &selected, &cache.records));
                }
                Err(cause) => findings.push(blocked(
                    definition.kind,
                    id,
                    cause,
                    "create or correct the pool, or change the job",
                )),
            }
        }
        Ok(findings)
    }
}

fn blocked(kind: Kind, id: &str, cause: &str, remedy: &str) -> Finding {
    let reason = format!("{kind} job '{id}' cannot run: {cause}");
    error(Reason::BackupJobBlocked, "", &format!("job:{id}"), reason, remedy)
}

/// Whether a job selects a guest, and has a destination that can take its archive. `defaults` are those of `this_node`.
pub(super) fn covers(
    job: &Job,
    guest: Guest<'_>,
    storages: &StorageConfig,
    (this_node, defaults): (&str, &Defaults),
) -> bool {
    // Only a guest's own node knows its default destination.
    let destination =
        if guest.node == this_node { Some(Destination::of(job, defaults)) } else { Destination::named(job) };
    job.kind() == Kind::Backup
        && selects(job, guest)
        && !matches!(destination, Some(Destination::Storage(name)) if of_storage("", name, &[guest], storages).is_some())
}

/// A storage that is only offline has a finding of its own.
fn of_storage(id: &str, name: &str, selected: &[Guest<'_>], storages: &StorageConfig) -> Option<Finding> {
    let (fault, remedy) = match storages.get(name) {
        None => ("does not exist".to_owned(), "add it with 'pvesm add'".to_owned()),
        Some(entry)
            if !entry.kind().is_supported()
                || !entry.capabilities().has_files && !entry.content().contains(&"backup") =>
        {
            ("cannot hold backups".to_owned(), "replace it with a directory or a share".to_owned())
        }
        Some(entry) if !entry.content().contains(&"backup") => {
            let content: Vec<&str> =
                entry.content().into_iter().filter(|kind| *kind != "none").chain(["backup"]).collect();
            (
                "does not allow backups".to_owned(),
                format!("run 'pvesm set {name} --content {}'", content.join(",")),
            )
        }
        Some(entry) => {
            let Guest { vmid, node } = selected.iter().find(|guest| !entry.is_for(guest.node))?;
            (
                format!("is not enabled on {node}, the node of guest {vmid}"),
                "enable it there with 'pvesm set'".to_owned(),
            )
        }
    };
    Some(blocked(
        Kind::Backup,
        id,
        &format!("storage '{}' {fault}", excerpt(name)),
        &format!("{remedy}, or give the job another storage"),
    ))
}

fn of_coverage(id: &str, job: &Job, selected: &[Guest<'_>], unknown: &[u32]) -> Option<Finding> {
    let (fault, part) =
        if next_after(&job.schedule, Timestamp::now().as_second(), &TimeZone::system()).is_none() {
            ("has no future run".to_owned(), "schedule")
        } else if !unknown.is_empty() {
            (format!("skips {}: there is no such guest", name_guests(unknown)), "selection")
        } else if selected.is_empty() {
            ("selects no guest".to_owned(), "selection")
        } else {
            return None;
        };
    let (reason, remedy) =
        (format!("{} job '{id}' {fault}", job.kind()), format!("correct its {part}, or disable the job"));
    Some(warning(Reason::BackupJobIncomplete, "", &format!("job:{id}"), reason, &remedy))
}

fn of_runs(id: &str, job: &Job, selected: &[Guest<'_>], records: &Records) -> Option<Finding> {
    let failed: Vec<_> = selected
        .iter()
        .filter_map(|guest| {
            let state = records.get(guest.vmid)?.jobs.get(id)?;
            Some((guest.vmid, state.failure()?, state.last_success))
        })
        .collect();
    // The guest that has been without a backup for longest.
    let (vmid, last, success) = *failed.iter().min_by_key(|(.., success)| *success)?;
    let history = match success.and_then(|time| Timestamp::from_second(time).ok()) {
        Some(time) => format!("last succeeded at {time}"),
        None => "has never succeeded".to_owned(),
    };
    let vmids: Vec<Vmid> = failed.iter().map(|(vmid, ..)| *vmid).collect();
    let verb = if last.result == RunResult::Missed { "was missed" } else { "failed" };
    let (kind, fault) =
        (job.kind(), if job.kind() == Kind::Backup { "did not back up" } else { "failed for" });
    let reason = format!(
        "{kind} job '{id}' {fault} {}; for guest {vmid}, it {history}, and {verb} on {}: {}",
        name_guests(&vmids),
        last.node,
        last.detail
    );
    let option = match Destination::named(job) {
        Some(Destination::Storage(name)) => format!(" --storage {name}"),
        Some(Destination::Directory(path)) => format!(" --dumpdir {path:?}"),
        None => String::new(),
    };
    // Without `keep-all`, the storage's retention could delete backups that the job keeps.
    let repeat = match kind {
        Kind::Backup => format!(
            "back up each guest on its node, as with 'vzdump {vmid}{option} --prune-backups keep-all=1'"
        ),
        Kind::Snapshot => format!("run 'pvesh create /cluster/jobs/snapshot/{id}/run'"),
    };
    let remedy = format!(
        "remove the cause, which 'pvesm jobs' shows for each guest; then wait for the next run, or {repeat}"
    );
    Some(error(Reason::BackupFailed, "", &format!("job:{id}"), reason, &remedy))
}

/// The place of a backup's archive.
#[derive(Clone, Copy, PartialEq)]
enum Destination<'a> {
    Storage(&'a str),
    Directory(&'a str),
}

const LOCAL: Destination<'_> = Destination::Storage("local");

impl<'a> Destination<'a> {
    fn new(storage: &'a str, directory: &'a str) -> Option<Self> {
        match (storage, directory) {
            ("", "") => None,
            (_, "") => Some(Self::Storage(storage)),
            _ => Some(Self::Directory(directory)),
        }
    }

    fn named(job: &'a Job) -> Option<Self> {
        job.backup().and_then(|options| Self::new(&options.storage, &options.directory))
    }

    /// On the node with these defaults.
    fn of(job: &'a Job, defaults: &'a Defaults) -> Self {
        let [storage, directory] =
            ["storage", "dumpdir"].map(|key| defaults.settings.get(key).unwrap_or_default());
        Self::named(job).or(Self::new(storage, directory)).unwrap_or(LOCAL)
    }
}

/// Records a successful manual backup for the guest's jobs with the same destination. It is their last success, and replaces their
/// failed runs.
pub(crate) async fn note_manual_backup(guests: &Guests, request: &BackupRequest) {
    if let Err(error) = record_success(guests, request).await {
        tracing::warn!(
            vmid = request.vmid,
            error = chain(&error),
            "cannot record the backup for the guest's jobs"
        );
    }
}

async fn record_success(guests: &Guests, request: &BackupRequest) -> Result<(), Error> {
    let Some(file) = guests.store.get(JOBS_CFG).await? else { return Ok(()) };
    let (vmid, used) = (
        Vmid::try_from(request.vmid)?,
        Destination::new(&request.storage, &request.directory).unwrap_or(LOCAL),
    );
    let defaults = read_defaults(guests).await;
    let mut matching = jobs::parse(&file.content).map_err(Error::JobConfig)?;
    matching.retain(|one| {
        one.job
            .as_ref()
            .is_ok_and(|job| job.kind() == Kind::Backup && Destination::of(job, &defaults) == used)
    });
    let mut records = Records::default();
    // Repeats only if a scheduler has changed the record meanwhile.
    while let Some(before) = records.read_latest(guests, vmid).await? {
        let mut record = before.clone();
        for (id, state) in &mut record.jobs {
            if matching.iter().any(|one| one.id == *id) {
                state.replaced = state.failure().map(|failed| failed.event).or(state.replaced);
                state.last_success = Some(Timestamp::now().as_second());
            }
        }
        if record == before || records.write(guests, vmid, record).await? {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn each_fault_of_a_job_has_one_finding() {
        let configd = FakeStore::default();
        configd.put("nodes/hp2/qemu-server/100.conf", "memory: 16\n");
        configd.put("storage.cfg", "dir: usb\n\tpath /usb\n\tcontent backup\n\tnodes hp1\n");
        let last = r#""last":{"event":9,"result":"missed","node":"hp2","detail":"offline"},"last_success":5"#;
        configd.put(
            "priv/quorate/jobs/100.json",
            format!(r#"{{"jobs":{{"late":{{"schedule":"daily","reported":0,{last}}}}}}}"#),
        );
        let (_root, guests) = guests("hp1", &configd);
        for (job, expected) in [
            ("new; schedule daily; all 1", None),
            ("late; schedule daily; all 1; enabled 0", None),
            (
                "late; schedule daily; all 1",
                Some("last succeeded at 1970-01-01T00:00:05Z, and was missed on hp2"),
            ),
            ("a; schedule daily; all 1; storage usb", Some("is not enabled on hp2")),
            ("a; schedule daily; all 1; storage gone", Some("storage 'gone' does not exist")),
            ("a; schedule daily; pool gone", Some("pool 'gone' does not exist")),
            ("a; schedule daily; all 1; node hp1", Some("selects no guest")),
            ("a; schedule 2020-1-1; all 1", Some("has no future run")),
        ] {
            configd.put("jobs.cfg", format!("vzdump: {}\n", job.replace("; ", "\n\t")));
            let found = JobCheck::default().run(&guests).await.unwrap();
            assert_eq!(found.len(), usize::from(expected.is_some()), "{job}: {found:?}");
            assert!(expected.is_none_or(|part| found[0].reason.contains(part)), "{job}: {found:?}");
        }

        configd.put("jobs.cfg", "vzdump: late\n\tschedule daily\n\tall 1\n");
        for (storage, remaining) in [("usb", 1), ("local", 0)] {
            let request = BackupRequest { vmid: 100, storage: storage.to_owned(), ..Default::default() };
            note_manual_backup(&guests, &request).await;
            assert_eq!(JobCheck::default().run(&guests).await.unwrap().len(), remaining, "{storage}");
            let record =
                Records::default().read_latest(&guests, 100.try_into().unwrap()).await.unwrap().unwrap();
            assert_eq!(record.jobs["late"].last_success > Some(5), remaining == 0, "{storage}");
        }
    }
}
