//! The record of a pull, `priv/quorate/pulls/VMID.json`. It stays after the arrival, for an undo.

use std::collections::BTreeMap;

use guestd_registry::{Error as GuestError, Registry};
use pull_core::Phase;
use quorate_client::Transaction;
use quorate_formats::guest::{VmConfig, VolumeId, config::DESCRIPTION};
use quorate_proto::guest::v1::PullSource;
use quorate_state::Format;
use quorate_types::Vmid;
use serde::{Deserialize, Serialize};

use crate::{
    Result,
    platform::Platform,
    source::{Options, Shutdown, Ticket},
    ssh::Ssh,
};

/// The directory of the records.
pub(crate) const DIRECTORY: &str = "priv/quorate/pulls";
/// The config lock of a placeholder, and of a guest after an undo.
pub const LOCK: &str = "pull";

/// A pull of one guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) phase: Phase,
    /// The node that executes its steps.
    pub(crate) node: String,
    /// Marks its placeholder.
    pub(crate) id: String,
    pub(crate) address: String,
    pub(crate) ssh_config: String,
    pub(crate) platform: Platform,
    /// The guest as the request has named it.
    pub(crate) guest: String,
    pub(crate) options: Options,
    pub(crate) shutdown: Shutdown,
    pub(crate) bytes_per_second: u64,
    /// The volumes here, by their keys.
    pub(crate) volumes: Volumes,
    /// Set from [`Phase::Switching`] on.
    pub(crate) switch: Option<Switch>,
}

/// The new volumes of a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volumes {
    /// The copies of its disks.
    pub copies: BTreeMap<String, Copy>,
    /// The lines of the volumes that have no original, such as the UEFI variables of a VMware VM.
    pub blank: BTreeMap<String, String>,
}

/// The copy of a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copy {
    /// The ID of its volume.
    pub volume: String,
    /// The size of that volume, which may exceed the original's.
    pub volume_bytes: u64,
    /// [`Disk::location`](crate::source::Disk::location).
    pub location: String,
    /// The original's size.
    pub bytes: u64,
    /// The name of the original's format.
    pub format: String,
}

/// What the steps after the shutdown need, because the source can then no longer describe the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Switch {
    pub(crate) ticket: Ticket,
    /// The guest's configuration here.
    pub(crate) config: String,
    /// When its VMID was taken here, which distinguishes it from a later guest: seconds since the epoch, and milliseconds.
    pub(crate) created: (u64, Option<u32>),
}

/// A record with its place.
#[derive(Debug, Clone)]
pub(crate) struct Stored {
    pub(crate) vmid: Vmid,
    pub(crate) version: u64,
    pub(crate) record: Record,
}

impl Copy {
    pub(crate) fn volume(&self) -> Result<VolumeId> {
        Ok(self.volume.parse()?)
    }
}

impl Record {
    pub(crate) fn ssh(&self) -> Result<Ssh> {
        Ssh::new(&PullSource { address: self.address.clone(), ssh_config: self.ssh_config.clone() })
    }

    /// Whether a configuration is its placeholder, locked or not.
    pub(crate) fn is_placeholder(&self, config: &VmConfig) -> bool {
        config.entries().get(DESCRIPTION).is_some_and(|text| text.contains(&self.id))
    }

    /// The compare-and-swap that stores it, or deletes it in [`Phase::Gone`]. Version 0 stands for no record.
    pub(crate) fn write(&self, vmid: Vmid, version: u64) -> Transaction {
        let mut transaction = Transaction::default();
        if self.phase == Phase::Gone {
            transaction.delete(path(vmid), Some(version));
        } else {
            let content = serde_json::to_vec(&Format::V1.marked(self)).expect("its maps have text as keys");
            transaction.put(path(vmid), content, Some(version));
        }
        transaction
    }
}

fn path(vmid: Vmid) -> String {
    format!("{DIRECTORY}/{vmid}.json")
}

/// The latest record of a VMID.
pub(crate) async fn load(registry: &Registry, vmid: Vmid) -> Result<Option<Stored>> {
    let Some(file) = registry.store.get_linearizable(&path(vmid)).await? else { return Ok(None) };
    let record = Format::V1.parse(path(vmid), &file.content);
    let record = record.map_err(|error| GuestError::file(path(vmid))(std::io::Error::other(error)))?;
    Ok(Some(Stored { vmid, version: file.version, record }))
}

/// All records. It fails for an invalid one, which could be of the guest that a request names.
pub(crate) async fn all(registry: &Registry) -> Result<Vec<Stored>> {
    // This waits until the replica is current.
    registry.store.get_linearizable(&format!("{DIRECTORY}/0.json")).await?;
    let mut records = Vec::new();
    for name in registry.store.names(DIRECTORY).await? {
        if let Some(vmid) = name.strip_suffix(".json").and_then(|number| number.parse().ok()) {
            records.extend(load(registry, vmid).await?);
        }
    }
    Ok(records)
}

/// Hexadecimal digits that are never repeated.
pub(crate) fn new_token() -> String {
    format!("{:032x}", rand::random::<u128>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read_and_written_and_a_newer_record_is_rejected() {
        let text = include_str!("../tests/data/pull-v1.json").trim_end();
        let record: Record = Format::V1.parse("a", text.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&Format::V1.marked(&record)).unwrap(), text);
        let newer: Result<Record, _> = Format::V1.parse("a", text.replacen(":1,", ":2,", 1).as_bytes());
        assert!(matches!(newer, Err(quorate_state::Error::Newer(_))), "{newer:?}");
    }
}
