//! `priv/quorate/jobs/created/VMID.json`: when the VMID was last given to a new guest. Older archives are of an earlier guest.
//!
//! The file outlives its guest, so that a restore can continue that guest.

use quorate_client::Transaction;
use quorate_formats::jobs::record::DIRECTORY;
use quorate_state::Format;
use quorate_types::Vmid;
use serde::{Deserialize, Serialize};

use super::Guests;
use crate::error::Error;

#[derive(Serialize, Deserialize)]
struct Creation {
    /// Seconds since the epoch.
    time: u64,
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
    let content = serde_json::to_vec(&Format::V1.marked(&Creation { time })).expect("a number is valid JSON");
    transaction.put(path(vmid), content, None);
    Ok(())
}

/// The recorded time, in seconds since the epoch; `None` if the guest predates these files.
pub(crate) async fn time(guests: &Guests, vmid: Vmid) -> Result<Option<u64>, Error> {
    let Some(file) = guests.store.get(&path(vmid)).await? else { return Ok(None) };
    match Format::V1.parse::<Creation>(path(vmid), &file.content) {
        Ok(creation) => Ok(Some(creation.time)),
        Err(error) => Err(Error::file(path(vmid))(std::io::Error::other(error))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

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
