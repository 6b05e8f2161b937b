//! `priv/quorate/jobs/created/VMID.json`: when the VMID was last given to a new guest. Older archives are of an earlier guest.
//! For a guest without that time, the file has the time of its first backup.
//!
//! The file outlives its guest, so that a restore can continue that guest. It then also names the backup jobs that excluded it.

use quorate_client::Transaction;
use quorate_formats::{guest::purge::excluded_from_jobs, jobs::record::DIRECTORY, paths::JOBS_CFG};
use quorate_state::Format;
use quorate_types::Vmid;
use serde::{Deserialize, Serialize};

use super::Guests;
use crate::error::Error;

#[derive(Default, Serialize, Deserialize)]
struct Creation {
    /// Seconds since the epoch; 0 if unknown.
    time: u64,
    /// When a guest without a usable creation time was first backed up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    first_backup: Option<u64>,
    /// The backup jobs that excluded the guest when it was destroyed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    excluded_by: Vec<String>,
}

impl Creation {
    async fn read(guests: &Guests, vmid: Vmid) -> Result<Self, Error> {
        let Some(file) = guests.store.get(&path(vmid)).await? else { return Ok(Self::default()) };
        let parsed = Format::V1.parse::<Self>(path(vmid), &file.content);
        parsed.map_err(|error| Error::file(path(vmid))(std::io::Error::other(error)))
    }

    async fn write(&self, guests: &Guests, vmid: Vmid) -> Result<(), Error> {
        guests.store.ensure_dir(&directory()).await?;
        guests.store.put(&path(vmid), self.print(), None).await?;
        Ok(())
    }

    fn print(&self) -> Vec<u8> {
        serde_json::to_vec(&Format::V1.marked(self)).expect("numbers and strings are valid JSON")
    }
}

fn directory() -> String {
    format!("{DIRECTORY}/created")
}

fn path(vmid: Vmid) -> String {
    format!("{}/{vmid}.json", directory())
}

/// Adds the write of a new guest's creation time to its commit.
pub(crate) async fn record(
    guests: &Guests,
    vmid: Vmid,
    time: u64,
    transaction: &mut Transaction,
) -> Result<(), Error> {
    guests.store.ensure_dir(&directory()).await?;
    transaction.put(path(vmid), Creation { time, ..Creation::default() }.print(), None);
    Ok(())
}

/// The recorded time, in seconds since the epoch; `None` if the guest predates these files.
pub(crate) async fn time(guests: &Guests, vmid: Vmid) -> Result<Option<u64>, Error> {
    Ok(Some(Creation::read(guests, vmid).await?.time).filter(|time| *time != 0))
}

/// Returns the time of the guest's first backup, and records `time` if there was none before it.
pub(crate) async fn first_backup(guests: &Guests, vmid: Vmid, time: u64) -> Result<u64, Error> {
    let creation = Creation::read(guests, vmid).await?;
    if let Some(first) = creation.first_backup.filter(|first| *first <= time) {
        return Ok(first);
    }
    Creation { first_backup: Some(time), ..creation }.write(guests, vmid).await.map(|()| time)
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

/// Records the backup jobs that exclude a guest that is about to be destroyed. A `purge` leaves none.
/// Its first backup is forgotten, because a successor may get no record of its own.
pub(crate) async fn record_exclusions(guests: &Guests, vmid: Vmid, purge: bool) -> Result<(), Error> {
    let excluded_by = if purge { Vec::new() } else { excluding_jobs(guests, vmid).await? };
    let creation = Creation::read(guests, vmid).await?;
    if creation.excluded_by != excluded_by || creation.first_backup.is_some() {
        Creation { excluded_by, first_backup: None, ..creation }.write(guests, vmid).await?;
    }
    Ok(())
}

/// The jobs whose exclusion of a VMID was meant for a destroyed guest. Any other was added for the guest to come.
pub(crate) async fn stale_exclusions(guests: &Guests, vmid: Vmid) -> Result<Vec<String>, Error> {
    // An invalid file must not prevent a new guest, which replaces it.
    let mut jobs = Creation::read(guests, vmid).await.unwrap_or_default().excluded_by;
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
        engine::Reservation,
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
            destroy(&guests, vmid, false, false, false).await.unwrap();
            let stored = configd.text("priv/quorate/jobs/created/100.json").unwrap();
            assert_eq!(stored, r#"{"format_version":1,"time":0,"excluded_by":["a","b"]}"#);
            assert_eq!(time(&guests, vmid).await.unwrap(), None);

            configd.put(JOBS_CFG, format!("{earlier}{later}"));
            let operation = guests.volumes.journal.begin(vmid);
            let reservation = Reservation::new(&guests, &operation, GuestKind::Vm, false, "").await.unwrap();
            reservation.continued(is_continued).commit(&config, &[]).await.unwrap();
            assert_eq!(configd.text(JOBS_CFG).unwrap(), format!("{expected}{later}"));
        }
    }

    #[tokio::test]
    async fn version_1_is_read_and_written_and_a_newer_file_is_rejected() {
        let stored = "priv/quorate/jobs/created/100.json";
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let (vmid, mut transaction) = (Vmid::try_from(100).unwrap(), Transaction::default());
        assert_eq!(time(&guests, vmid).await.unwrap(), None);

        record(&guests, vmid, 1_700_000_000, &mut transaction).await.unwrap();
        guests.store.transact(transaction).await.unwrap();
        assert_eq!(configd.text(stored).unwrap(), r#"{"format_version":1,"time":1700000000}"#);
        assert_eq!(time(&guests, vmid).await.unwrap(), Some(1_700_000_000));

        configd.put(stored, r#"{"format_version":2,"time":1700000000}"#);
        time(&guests, vmid).await.unwrap_err();
    }
}
