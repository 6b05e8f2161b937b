//! Findings about backup jobs: one of each kind per job, the same on every node.
//!
//! clusterd reports a job that is invalid in itself, as it does every rejected setting.

use std::collections::BTreeSet;

use guest_core::schedule::{Guest, next_after, selects};
use jiff::{Timestamp, tz::TimeZone};
use quorate_daemon::findings::{Finding, error, warning};
use quorate_formats::{
    jobs::{self, Job, record::RunResult},
    paths::JOBS_CFG,
    settings::excerpt,
    storage::StorageConfig,
};
use quorate_types::{Reason, Vmid};
use tokio::sync::Mutex;

use super::{
    report::name_guests,
    view::{Records, View},
};
use crate::{error::Error, registry::Guests};

/// Caches the records. The scheduler's copy is up to half a minute old, and older without quorum.
#[derive(Default)]
pub(crate) struct JobCheck(Mutex<Records>);

impl JobCheck {
    pub(crate) async fn run(&self, guests: &Guests) -> Result<Vec<Finding>, Error> {
        let file = guests.store.get(JOBS_CFG).await?.map(|file| file.content).unwrap_or_default();
        let valid: BTreeSet<String> = jobs::parse(&file)
            .map_err(Error::JobConfig)?
            .into_iter()
            .filter_map(|one| (one.is_enabled && one.job.is_ok()).then_some(one.id))
            .collect();
        let mut findings = Vec::new();
        if valid.is_empty() {
            return Ok(findings);
        }
        if guests.metrics.jobs.is_stalled() {
            let (reason, remedy) =
                ("the node cannot schedule backups", "remove the cause, which 'pvecm log' shows");
            findings.push(error(Reason::BackupJobBlocked, &guests.node, "", reason, remedy));
        }
        let mut records = self.0.lock().await;
        records.refresh(guests).await?;
        let (view, storages) = (View::read(guests).await?, guests.storages.storage_config().await?);
        for definition in view.definitions.iter().flatten().filter(|one| valid.contains(&one.id)) {
            let id = &definition.id;
            match &definition.job {
                Ok(job) => {
                    let selected: Vec<Guest<'_>> =
                        view.guests().filter(|guest| selects(job, *guest)).collect();
                    findings.extend(of_storage(id, job, &selected, &storages));
                    findings.extend(of_coverage(id, job, &selected, &view.unknown_vmids(job)));
                    findings.extend(of_runs(id, &selected, &records));
                }
                Err(cause) => {
                    findings.push(blocked(id, cause, "create or correct the pool, or change the job"))
                }
            }
        }
        Ok(findings)
    }
}

fn blocked(id: &str, cause: &str, remedy: &str) -> Finding {
    let reason = format!("backup job '{id}' cannot run: {cause}");
    error(Reason::BackupJobBlocked, "", &format!("job:{id}"), reason, remedy)
}

/// A storage that is only offline has a finding of its own.
fn of_storage(id: &str, job: &Job, selected: &[Guest<'_>], storages: &StorageConfig) -> Option<Finding> {
    if !job.options.directory.is_empty() {
        return None;
    }
    let name = Some(job.options.storage.as_str()).filter(|name| !name.is_empty()).unwrap_or("local");
    let (fault, remedy) = match storages.get(name) {
        None => ("does not exist".to_owned(), "add it with 'pvesm add'".to_owned()),
        Some(entry) if !entry.capabilities().has_files => {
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
        (format!("backup job '{id}' {fault}"), format!("correct its {part}, or disable the job"));
    Some(warning(Reason::BackupJobIncomplete, "", &format!("job:{id}"), reason, &remedy))
}

fn of_runs(id: &str, selected: &[Guest<'_>], records: &Records) -> Option<Finding> {
    let failed: Vec<_> = selected
        .iter()
        .filter_map(|guest| {
            let state = records.get(guest.vmid)?.jobs.get(id)?;
            let last = state.last.as_ref().filter(|last| last.result != RunResult::Succeeded)?;
            Some((guest.vmid, last, state.last_success))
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
    let reason = format!(
        "backup job '{id}' did not back up {}; for guest {vmid}, it {history}, and {verb} on {}: {}",
        name_guests(&vmids),
        last.node,
        last.detail
    );
    let remedy = "remove the cause, which 'pvesm jobs' shows for each guest; the next scheduled run that succeeds clears this";
    Some(error(Reason::BackupFailed, "", &format!("job:{id}"), reason, remedy))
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
    }
}
