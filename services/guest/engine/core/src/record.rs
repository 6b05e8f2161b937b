//! The record of an operation: everything that it owns, and that must not outlive it.

use std::{collections::BTreeSet, fmt::Display, path::PathBuf};

use quorate_formats::guest::{VmConfig, VolumeId, references};
use quorate_state::Format;
use quorate_types::Vmid;
use serde::{Deserialize, Serialize};

/// The key that marks a snapshot's section as incomplete, as in Proxmox VE.
pub const SNAPSHOT_STATE: &str = "snapstate";

/// What an operation owns. A record that [is empty](Self::is_empty) is deleted instead of stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The node that runs the operation.
    pub node: String,
    /// Its guest; 0 for an operation on files only.
    pub vmid: u32,
    /// How far it has come.
    pub phase: Phase,
    /// The guest's config lock. At most one record owns it.
    pub lock: Option<String>,
    /// The locked configuration only reserves the VMID.
    pub is_new: bool,
    /// The running VM may be mirroring a disk, or be paused to switch to the copy.
    pub mirror: bool,
    /// The guest is being stopped, or is about to be started, and must run again. A lock is kept until then.
    pub restart: Option<Restart>,
    /// The snapshot to which disks are being reverted. That cannot be undone, only completed.
    pub rollback: Option<String>,
    /// A snapshot that is deleted if its section is incomplete.
    pub snapshot: Option<Snapshot>,
    /// Volumes to delete, without their bases: the new ones before the commit, the replaced ones after it. Their names are reserved.
    #[serde(with = "volume_ids")]
    pub volumes: BTreeSet<VolumeId>,
    /// A template's volumes that are being renamed to base images, under their old names and without their bases.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty", with = "volume_ids")]
    pub bases: BTreeSet<VolumeId>,
    /// A container's volumes that may have a temporary snapshot, which is deleted with the lock or after it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty", with = "volume_ids")]
    pub temporary_snapshots: BTreeSet<VolumeId>,
    /// A file to delete.
    pub file: Option<PartialFile>,
}

/// The progress of an operation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// It may still commit.
    #[default]
    Running,
    /// It has ended without a commit.
    Closed,
    /// The configuration has its result.
    Committed,
}

/// A start that is due once a process has exited. The default waits for none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restart {
    /// The process that is to exit.
    pub pid: u32,
    /// The end of the shutdown timeout, in seconds since the epoch.
    pub deadline: u64,
}

/// A snapshot that is being created or deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The name of its section.
    pub name: String,
    /// The section goes even if a volume keeps the snapshot.
    pub force: bool,
}

/// A temporary file. Its name is never reused, and a complete file is renamed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialFile {
    /// Empty for a directory of the host.
    pub storage: String,
    /// Its absolute path.
    pub path: PathBuf,
}

impl Record {
    /// The record of an operation that owns nothing yet.
    #[must_use]
    pub fn new(node: &str, vmid: Option<Vmid>) -> Self {
        Self { node: node.to_owned(), vmid: vmid.map_or(0, Vmid::get), ..Self::default() }
    }

    /// Reads a record; `file` names it in the error.
    ///
    /// # Errors
    /// If it is invalid, or of a newer release.
    pub fn parse(file: impl Display, content: &[u8]) -> Result<Self, quorate_state::Error> {
        Format::V1.parse(file, content)
    }

    /// The content of its file.
    ///
    /// # Errors
    /// If a path is not UTF-8.
    pub fn print(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(&Format::V1.marked(self))
    }

    /// Its guest.
    #[must_use]
    pub fn guest(&self) -> Option<Vmid> {
        Vmid::try_from(self.vmid).ok()
    }

    /// Whether nothing is left to do.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.holds_guest()
            && self.restart.is_none()
            && self.rollback.is_none()
            && self.snapshot.is_none()
            && self.volumes.is_empty()
            && self.bases.is_empty()
            && self.temporary_snapshots.is_empty()
            && self.file.is_none()
    }

    /// Whether the guest has to wait for this record. Pending deletions block nothing.
    #[must_use]
    pub fn holds_guest(&self) -> bool {
        self.lock.is_some() || self.mirror
    }

    /// Reserves the names of volumes that are about to be created.
    pub fn reserve(&mut self, volumes: &[VolumeId]) {
        self.phase = Phase::Running;
        self.volumes.extend(volumes.iter().map(VolumeId::without_base));
    }

    /// The record to write in one transaction with the operation's result. The guest takes over the volumes that `config`
    /// names, and gives up those in `released`.
    #[must_use]
    pub fn committed(mut self, config: &VmConfig, released: &[VolumeId]) -> Self {
        (self.phase, self.is_new) = (Phase::Committed, false);
        self.volumes = &self.volumes - &named_volumes(config);
        self.volumes.extend(released.iter().map(VolumeId::without_base));
        self.snapshot.take_if(|snapshot| !is_incomplete(config, &snapshot.name));
        if config.lock() == self.lock.as_deref() { self } else { self.without_lock() }
    }

    /// Like [`Self::committed`], for an operation that starts its guest next if `starts`, and otherwise leaves it stopped.
    #[must_use]
    pub fn committed_before_start(self, config: &VmConfig, released: &[VolumeId], starts: bool) -> Self {
        Self { restart: starts.then(Restart::default), ..self.committed(config, released) }
    }

    /// The record without its lock and what depends on that. Whoever sets or removes a guest's lock writes this for all other
    /// records of the guest, in the same transaction.
    #[must_use]
    pub fn without_lock(self) -> Self {
        Self { lock: None, is_new: false, restart: None, rollback: None, ..self }
    }

    /// The record without a snapshot of this name, which another operation takes over.
    #[must_use]
    pub fn without_snapshot(mut self, name: &str) -> Self {
        self.snapshot.take_if(|snapshot| snapshot.name == name);
        self
    }

    /// The receipt that the node must have before this record replaces `old`.
    ///
    /// A receipt lists, on the node's own disk, the entries that cannot be undone. The record alone does not allow that: a merge
    /// of two histories can bring back the record of an operation that has since committed.
    #[must_use]
    pub fn receipt_before_write(&self, old: &Self, receipt: Self) -> Self {
        Self {
            rollback: self.rollback.clone().filter(|_| old.rollback.is_none()).or(receipt.rollback),
            snapshot: self.snapshot.clone().filter(|_| old.snapshot.is_none()).or(receipt.snapshot),
            volumes: &(&self.volumes - &old.volumes) | &receipt.volumes,
            bases: &(&self.bases - &old.bases) | &receipt.bases,
            ..Self::new(&self.node, self.guest())
        }
    }

    /// What remains of a receipt once this record is stored.
    #[must_use]
    pub fn receipt_after_write(&self, receipt: Self) -> Self {
        Self {
            rollback: receipt.rollback.filter(|_| self.rollback.is_some()),
            snapshot: receipt.snapshot.filter(|_| self.snapshot.is_some()),
            volumes: &self.volumes & &receipt.volumes,
            bases: &self.bases & &receipt.bases,
            ..receipt
        }
    }

    /// What is left to do if the config store no longer has the record: it was emptied, or lost in a merge.
    #[must_use]
    pub fn remnant(&self) -> Self {
        Self { mirror: self.mirror, file: self.file.clone(), ..Self::new(&self.node, self.guest()) }
    }
}

/// The volumes in all sections of a configuration, without their bases.
pub(crate) fn named_volumes(config: &VmConfig) -> BTreeSet<VolumeId> {
    references::all(config).iter().filter_map(|one| one.volume().map(VolumeId::without_base)).collect()
}

/// Whether a configuration lists this snapshot as being created or deleted.
pub(crate) fn is_incomplete(config: &VmConfig, name: &str) -> bool {
    config.snapshot(name).is_some_and(|section| section.get(SNAPSHOT_STATE).is_some())
}

/// Volumes as a list of their IDs.
pub(crate) mod volume_ids {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    use super::{BTreeSet, VolumeId};

    pub(crate) fn serialize<S: Serializer>(volumes: &BTreeSet<VolumeId>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(volumes.iter().map(ToString::to_string))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeSet<VolumeId>, D::Error> {
        let parse =
            |id: &String| id.parse::<VolumeId>().map(|id| id.without_base()).map_err(D::Error::custom);
        Vec::<String>::deserialize(from)?.iter().map(parse).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read_and_written_and_a_newer_record_is_rejected() {
        let text = include_str!("../tests/data/operation-v1.json").trim_end();
        let record = Record::parse("a", text.as_bytes()).unwrap();
        assert_eq!(record.print().unwrap(), text.as_bytes());
        assert_eq!(Record::parse("a", text.replacen('{', r#"{"later":1,"#, 1).as_bytes()).unwrap(), record);
        let newer = Record::parse("a", text.replacen(":1,", ":2,", 1).as_bytes());
        assert!(matches!(newer, Err(quorate_state::Error::Newer(_))), "{newer:?}");
    }

    #[test]
    fn the_record_of_a_conversion_is_read_and_written() {
        let text = include_str!("../tests/data/operation-v1-bases.json").trim_end();
        let record = Record::parse("a", text.as_bytes()).unwrap();
        assert!(!record.is_empty());
        assert_eq!(record.print().unwrap(), text.as_bytes());
    }

    #[test]
    fn the_record_of_a_temporary_snapshot_is_read_and_written_and_blocks_nothing() {
        let text = include_str!("../tests/data/operation-v1-temporary-snapshots.json").trim_end();
        let record = Record::parse("a", text.as_bytes()).unwrap();
        assert!(!record.is_empty() && !record.holds_guest());
        assert_eq!(record.print().unwrap(), text.as_bytes());
    }
}
