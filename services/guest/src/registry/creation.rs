//! Reads and writes the [record of a VMID](quorate_formats::guest::creation).

use std::time::Duration;

use quorate_client::{File, Transaction};
use quorate_formats::{
    guest::{
        creation::{Creation, DIRECTORY, path},
        purge::excluded_from_jobs,
    },
    paths::JOBS_CFG,
};
use quorate_types::Vmid;

use super::Guests;
use crate::error::Error;

/// The attempts of a change that conflicts with another one.
const ATTEMPTS: usize = 8;

fn parse(vmid: Vmid, file: Option<&File>) -> Result<Creation, Error> {
    let Some(file) = file else { return Ok(Creation::default()) };
    Creation::parse(vmid, &file.content)
        .map_err(|error| Error::file(path(vmid))(std::io::Error::other(error)))
}

/// The record in this node's replica.
pub(crate) async fn read(guests: &Guests, vmid: Vmid) -> Result<Creation, Error> {
    parse(vmid, guests.store.get(&path(vmid)).await?.as_ref())
}

/// Changes or creates the record by compare-and-swap, so that a successor's creation is never overwritten.
pub(crate) async fn update(
    guests: &Guests,
    vmid: Vmid,
    change: impl Fn(&mut Creation) + Send,
) -> Result<(), Error> {
    guests.store.ensure_dir(DIRECTORY).await?;
    let mut attempts = 1;
    loop {
        let file = guests.store.get_linearizable(&path(vmid)).await?;
        let mut creation = parse(vmid, file.as_ref())?;
        change(&mut creation);
        match guests
            .store
            .put(&path(vmid), creation.encode(), Some(file.map_or(0, |file| file.version)))
            .await
        {
            Err(error) if error.is_conflict() && attempts < ATTEMPTS => attempts += 1,
            written => return Ok(written.map(drop)?),
        }
    }
}

/// Adds the write of a new guest's creation time, since the epoch, to its commit.
pub(crate) async fn record(
    guests: &Guests,
    vmid: Vmid,
    time: Duration,
    transaction: &mut Transaction,
) -> Result<(), Error> {
    guests.store.ensure_dir(DIRECTORY).await?;
    let creation = Creation {
        time: time.as_secs(),
        millis: Some(time.subsec_millis()),
        is_reused: guests.store.get(&path(vmid)).await?.is_some(),
        ..Creation::default()
    };
    transaction.put(path(vmid), creation.encode(), None);
    Ok(())
}

/// The recorded time, in seconds since the epoch; `None` if the guest predates these files.
pub(crate) async fn time(guests: &Guests, vmid: Vmid) -> Result<Option<u64>, Error> {
    Ok(Some(read(guests, vmid).await?.time).filter(|time| *time != 0))
}

/// Whether the record shows that no earlier guest had the VMID. One without `millis` is from a release that did not check.
pub(crate) async fn is_first_guest(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    let creation = read(guests, vmid).await?;
    Ok(creation.millis.is_some() && !creation.is_reused)
}

/// Returns the time of the guest's first backup, and records `time` if there was none before it.
pub(crate) async fn first_backup(guests: &Guests, vmid: Vmid, time: u64) -> Result<u64, Error> {
    let creation = read(guests, vmid).await?;
    if let Some(first) = creation.first_backup.filter(|first| *first <= time) {
        return Ok(first);
    }
    update(guests, vmid, |creation| creation.first_backup = Some(time)).await.map(|()| time)
}

/// The backup jobs that exclude a VMID.
async fn excluding_jobs(guests: &Guests, vmid: Vmid) -> Result<Vec<String>, Error> {
    let jobs = guests.store.get(JOBS_CFG).await?.map(|file| file.text()).unwrap_or_default();
    Ok(excluded_from_jobs(&jobs)
        .into_iter()
        .filter(|(of, _)| *of == vmid.get())
        .map(|(_, job)| job)
        .collect())
}

/// Records that a guest is about to be destroyed, with the backup jobs that exclude it. A `purge` leaves none.
/// Its first backup is forgotten, because a successor may get no record of its own.
pub(crate) async fn record_exclusions(guests: &Guests, vmid: Vmid, purge: bool) -> Result<(), Error> {
    let excluded_by = if purge { Vec::new() } else { excluding_jobs(guests, vmid).await? };
    update(guests, vmid, |creation| {
        (creation.excluded_by, creation.first_backup) = (excluded_by.clone(), None);
        creation.allocated.clear();
    })
    .await
}

/// The jobs whose exclusion of a VMID was meant for a destroyed guest. Any other was added for the guest to come.
pub(crate) async fn stale_exclusions(guests: &Guests, vmid: Vmid) -> Result<Vec<String>, Error> {
    // An invalid file must not prevent a new guest, which replaces it.
    let mut jobs = read(guests, vmid).await.unwrap_or_default().excluded_by;
    if !jobs.is_empty() {
        let present = excluding_jobs(guests, vmid).await?;
        jobs.retain(|job| present.contains(job));
    }
    Ok(jobs)
}

#[cfg(test)]
mod tests {
    use quorate_formats::guest::VmConfig;
    use quorate_types::GuestKind;

    use super::*;
    use crate::{
        admit::Reservation,
        ops::create::destroy::destroy,
        testing::{FakeStore, guests},
    };

    #[tokio::test]
    async fn only_a_new_guest_ends_the_exclusions_of_a_destroyed_one() {
        let configd = FakeStore::default();
        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
        let earlier = "vzdump: a\n\tall 1\n\texclude 100,1000\n\nvzdump: b\n\texclude 100\n";
        let (_root, guests) = guests("hp1", &configd);
        let (vmid, config) = (Vmid::try_from(100).unwrap(), VmConfig::parse(b"memory: 16\n").unwrap());
        let later = "\nvzdump: c\n\tall 1\n\texclude 100\n";
        let ended = "vzdump: a\n\tall 1\n\texclude 1000\n\nvzdump: b\n\tall 1\n";
        for (is_continued, expected) in [(true, earlier), (false, ended)] {
            configd.put(JOBS_CFG, earlier);
            first_backup(&guests, vmid, 7).await.unwrap();
            destroy(&guests, vmid, false, crate::admit::Caller::USER, false).await.unwrap();
            let stored = configd.text("priv/quorate/jobs/created/100.json").unwrap();
            assert_eq!(stored, r#"{"format_version":1,"time":0,"excluded_by":["a","b"]}"#);
            assert_eq!(time(&guests, vmid).await.unwrap(), None);

            configd.put(JOBS_CFG, format!("{earlier}{later}"));
            let operation = guests.volumes.journal.begin(vmid);
            let reservation = Reservation::new(&guests, &operation, GuestKind::Vm, false, "").await.unwrap();
            reservation.continued(is_continued).commit(&config, &[]).await.unwrap();
            assert_eq!(configd.text(JOBS_CFG).unwrap(), format!("{expected}{later}"));
            assert_eq!(read(&guests, vmid).await.unwrap().is_reused, !is_continued);
        }
    }

    #[tokio::test]
    async fn version_1_is_read_and_written_and_a_newer_file_is_rejected() {
        let stored = "priv/quorate/jobs/created/100.json";
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let (vmid, mut transaction) = (Vmid::try_from(100).unwrap(), Transaction::default());
        assert_eq!(time(&guests, vmid).await.unwrap(), None);

        record(&guests, vmid, Duration::from_millis(1_700_000_000_042), &mut transaction).await.unwrap();
        guests.store.transact(transaction).await.unwrap();
        assert_eq!(configd.text(stored).unwrap(), r#"{"format_version":1,"time":1700000000,"millis":42}"#);
        assert_eq!(time(&guests, vmid).await.unwrap(), Some(1_700_000_000));

        configd.put(stored, r#"{"format_version":2,"time":1700000000}"#);
        time(&guests, vmid).await.unwrap_err();
    }
}
