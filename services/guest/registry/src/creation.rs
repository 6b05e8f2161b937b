//! Reads and writes the [record of a VMID](quorate_formats::guest::creation).

use std::time::Duration;

use quorate_client::{Contention, File, Transaction};
use quorate_formats::{
    guest::{
        creation::{Creation, DIRECTORY, path},
        purge::excluded_from_jobs,
    },
    paths::JOBS_CFG,
};
use quorate_types::Vmid;

use crate::Registry;
use crate::error::Error;

fn parse(vmid: Vmid, file: Option<&File>) -> Result<Creation, Error> {
    let Some(file) = file else { return Ok(Creation::default()) };
    Creation::parse(vmid, &file.content)
        .map_err(|error| Error::file(path(vmid))(std::io::Error::other(error)))
}

/// The record in this node's replica.
pub async fn read(registry: &Registry, vmid: Vmid) -> Result<Creation, Error> {
    parse(vmid, registry.store.get(&path(vmid)).await?.as_ref())
}

/// Changes or creates the record by compare-and-swap, so that a successor's creation is never overwritten.
pub async fn update(
    registry: &Registry,
    vmid: Vmid,
    change: impl Fn(&mut Creation) + Send,
) -> Result<(), Error> {
    registry.store.ensure_dir(DIRECTORY).await?;
    let mut contention = Contention::default();
    loop {
        let file = registry.store.get_linearizable(&path(vmid)).await?;
        let mut creation = parse(vmid, file.as_ref())?;
        change(&mut creation);
        match registry
            .store
            .put(&path(vmid), creation.encode(), Some(file.map_or(0, |file| file.version)))
            .await
        {
            Err(error) if error.is_conflict() && contention.retry().await => {}
            written => return Ok(written.map(drop)?),
        }
    }
}

/// Adds the write of a new guest's creation time, since the epoch, to its commit.
pub async fn record(
    registry: &Registry,
    vmid: Vmid,
    time: Duration,
    transaction: &mut Transaction,
) -> Result<(), Error> {
    registry.store.ensure_dir(DIRECTORY).await?;
    let creation = Creation {
        time: time.as_secs(),
        millis: Some(time.subsec_millis()),
        is_reused: registry.store.get(&path(vmid)).await?.is_some(),
        ..Creation::default()
    };
    transaction.put(path(vmid), creation.encode(), None);
    Ok(())
}

/// The recorded time, in seconds since the epoch; `None` if the guest predates these files.
pub async fn time(registry: &Registry, vmid: Vmid) -> Result<Option<u64>, Error> {
    Ok(Some(read(registry, vmid).await?.time).filter(|time| *time != 0))
}

/// Whether the record shows that no earlier guest had the VMID. One without `millis` is from a release that did not check.
pub async fn is_first_guest(registry: &Registry, vmid: Vmid) -> Result<bool, Error> {
    let creation = read(registry, vmid).await?;
    Ok(creation.millis.is_some() && !creation.is_reused)
}

/// Returns the time of the guest's first backup, and records `time` if there was none before it.
pub async fn first_backup(registry: &Registry, vmid: Vmid, time: u64) -> Result<u64, Error> {
    let creation = read(registry, vmid).await?;
    if let Some(first) = creation.first_backup.filter(|first| *first <= time) {
        return Ok(first);
    }
    update(registry, vmid, |creation| creation.first_backup = Some(time)).await.map(|()| time)
}

/// The backup jobs that exclude a VMID.
async fn excluding_jobs(registry: &Registry, vmid: Vmid) -> Result<Vec<String>, Error> {
    let jobs = registry.store.get(JOBS_CFG).await?.map(|file| file.text()).unwrap_or_default();
    Ok(excluded_from_jobs(&jobs)
        .into_iter()
        .filter(|(of, _)| *of == vmid.get())
        .map(|(_, job)| job)
        .collect())
}

/// Records that a guest is about to be destroyed, with the backup jobs that exclude it. A `purge` leaves none.
/// Its first backup is forgotten, because a successor may get no record of its own.
pub async fn record_exclusions(registry: &Registry, vmid: Vmid, purge: bool) -> Result<(), Error> {
    let excluded_by = if purge { Vec::new() } else { excluding_jobs(registry, vmid).await? };
    update(registry, vmid, |creation| {
        (creation.excluded_by, creation.first_backup) = (excluded_by.clone(), None);
        creation.allocated.clear();
    })
    .await
}

/// The jobs whose exclusion of a VMID was meant for a destroyed guest. Any other was added for the guest to come.
pub async fn stale_exclusions(registry: &Registry, vmid: Vmid) -> Result<Vec<String>, Error> {
    // An invalid file must not prevent a new guest, which replaces it.
    let mut jobs = read(registry, vmid).await.unwrap_or_default().excluded_by;
    if !jobs.is_empty() {
        let present = excluding_jobs(registry, vmid).await?;
        jobs.retain(|job| present.contains(job));
    }
    Ok(jobs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, registry};

    #[tokio::test]
    async fn version_1_is_read_and_written_and_a_newer_file_is_rejected() {
        let stored = "priv/quorate/jobs/created/100.json";
        let configd = FakeStore::default();
        let (_root, registry) = registry("hp1", &configd);
        let (vmid, mut transaction) = (Vmid::try_from(100).unwrap(), Transaction::default());
        assert_eq!(time(&registry, vmid).await.unwrap(), None);

        record(&registry, vmid, Duration::from_millis(1_700_000_000_042), &mut transaction).await.unwrap();
        registry.store.transact(transaction).await.unwrap();
        assert_eq!(configd.text(stored).unwrap(), r#"{"format_version":1,"time":1700000000,"millis":42}"#);
        assert_eq!(time(&registry, vmid).await.unwrap(), Some(1_700_000_000));

        configd.put(stored, r#"{"format_version":2,"time":1700000000}"#);
        time(&registry, vmid).await.unwrap_err();
    }
}
