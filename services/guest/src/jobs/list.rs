//! `pvesm jobs`: the backup and snapshot jobs, and the state of each for each guest.

use guest_core::schedule::{Guest, next_after, selects};
use guestd_registry::rpc::timestamp;
use jiff::{Timestamp, tz::TimeZone};
use quorate_formats::jobs::{
    Definition, Kind,
    record::{JobState, RunResult},
};
use quorate_proto::guest::v1::{
    BackupJob, BackupJobGuest, BackupRun, BackupRunState, ConfigEntry, ListBackupJobsResponse,
};

use super::{
    findings::covers,
    view::{Records, View},
};
use crate::{error::Error, guests::Guests, ops::backup::plan::read_defaults};

/// The jobs of the cluster.
pub(crate) async fn backup_jobs(guests: &Guests) -> Result<ListBackupJobsResponse, Error> {
    let mut records = Records::default();
    records.refresh(guests).await?;
    let view = View::read(guests).await?;
    let definitions = view.definitions.as_ref().map_err(|error| Error::JobConfig(error.clone()))?;
    let running = definitions.iter().filter(|definition| definition.is_enabled);
    let running: Vec<_> = running.filter_map(|definition| definition.job.as_ref().ok()).collect();
    let (storages, defaults) = (guests.storages.storage_config().await?, read_defaults(guests).await);
    let not_backed_up = view
        .guests()
        .filter(|guest| !running.iter().any(|job| covers(job, *guest, &storages, (&guests.node, &defaults))));
    let [jobs, snapshot_jobs] = Kind::ALL.map(|kind| {
        definitions.iter().filter(|one| one.kind == kind).map(|one| describe(one, &view, &records)).collect()
    });
    Ok(ListBackupJobsResponse {
        jobs,
        snapshot_jobs,
        not_backed_up: not_backed_up.map(|guest| guest.vmid.get()).collect(),
        digest: view.digest.clone(),
    })
}

fn describe(definition: &Definition, view: &View, records: &Records) -> BackupJob {
    let entries = definition.settings.iter().cloned().map(|(key, value)| ConfigEntry { key, value });
    let described = BackupJob {
        id: definition.id.clone(),
        entries: entries.collect(),
        enabled: definition.is_enabled,
        ..BackupJob::default()
    };
    let job = match &definition.job {
        Ok(job) => job,
        Err(problem) => return BackupJob { problem: problem.clone(), ..described },
    };
    let next = next_after(&job.schedule, Timestamp::now().as_second(), &TimeZone::system());
    let guests = view.guests().filter(|guest| selects(job, *guest)).map(|guest| {
        let state = records.get(guest.vmid).and_then(|record| record.jobs.get(&definition.id));
        describe_guest(guest, state.cloned().unwrap_or_default())
    });
    BackupJob {
        next_run: next.filter(|_| definition.is_enabled).map(timestamp),
        guests: guests.collect(),
        unknown_vmids: view.unknown_vmids(job),
        ..described
    }
}

fn describe_guest(guest: Guest<'_>, state: JobState) -> BackupJobGuest {
    let run = |state: BackupRunState, event, node, detail| BackupRun {
        state: state.into(),
        scheduled: Some(timestamp(event)),
        node,
        detail,
    };
    let current = state.run.map(|current| match current.node {
        Some(node) => run(BackupRunState::Running, current.event, node, String::new()),
        None => run(BackupRunState::Queued, current.event, guest.node.to_owned(), String::new()),
    });
    let last = state.last.map(|last| {
        let state = match last.result {
            RunResult::Succeeded => BackupRunState::Succeeded,
            RunResult::Failed => BackupRunState::Failed,
            RunResult::Missed => BackupRunState::Missed,
        };
        run(state, last.event, last.node, last.detail)
    });
    BackupJobGuest {
        vmid: guest.vmid.get(),
        node: guest.node.to_owned(),
        current,
        last,
        last_success: state.last_success.map(timestamp),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn a_job_covers_a_guest_only_if_its_storage_can_take_the_archive() {
        let configd = FakeStore::default();
        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
        configd.put("nodes/hp2/qemu-server/101.conf", "memory: 16\n");
        configd.put(
            "storage.cfg",
            "dir: usb\n\tpath /usb\n\tcontent backup\n\tnodes hp1\n\ndir: iso\n\tpath /iso\n\tcontent iso\n\n\
             pbs: remote\n\tserver a\n\tdatastore b\n\tcontent backup\n",
        );
        let (_root, guests) = guests("hp1", &configd);
        let both = &[100, 101][..];
        for (storage, expected) in
            [("local", &[][..]), ("usb", &[101]), ("iso", both), ("remote", both), ("gone", both)]
        {
            configd.put("jobs.cfg", format!("vzdump: a\n\tschedule daily\n\tall 1\n\tstorage {storage}\n"));
            assert_eq!(backup_jobs(&guests).await.unwrap().not_backed_up, expected, "{storage}");
        }
        configd.put("jobs.cfg", "snapshot: a\n\tschedule daily\n\tall 1\n\tprune-snapshots keep-last=1\n");
        let listed = backup_jobs(&guests).await.unwrap();
        assert_eq!((listed.jobs.len(), listed.snapshot_jobs.len(), &listed.not_backed_up[..]), (0, 1, both));
    }
}
