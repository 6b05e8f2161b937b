//! The stamp that each node stores durably for its copy. It exposes volumes that were recreated or restored behind the record's back.

use std::{collections::BTreeMap, fmt::Display};

use quorate_state::Format;
use serde::{Deserialize, Serialize};

/// For each replicated disk, by its key, a value that changes when its volume is recreated but not when it is written or
/// resized: the UUID of an LV, the GUID of a zvol, or the inode and birth time of a file.
pub type VolumeIdentity = BTreeMap<String, String>;

/// States that these volumes were a copy of this generation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// See [`Record::generation`](crate::Record::generation).
    pub generation: u64,
    /// The volumes.
    pub volumes: VolumeIdentity,
}

/// A node's copy, as found on its disks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalCopy {
    /// `None` if the stamp is missing or damaged.
    pub stamp: Option<Stamp>,
    /// The volumes that exist. `None` if a storage is offline.
    pub volumes: Option<VolumeIdentity>,
}

/// The reason for which a copy is not the expected one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// The volumes cannot be examined, which proves nothing about their contents.
    #[error("a storage is offline; bring it online")]
    Offline,
    /// A volume of the stamp is absent. It may return unchanged, as when its file system is mounted late.
    #[error(
        "a volume is missing; mount its storage; if the volume is lost, delete the replication job with --keep, then restore the guest from a backup"
    )]
    Missing,
    /// There is no stamp, so the volumes may or may not be that copy.
    #[error("its stamp is lost; check both copies, then run 'pvesr delete --force' to start from this one")]
    Unstamped,
    /// The stamp is for other volumes.
    #[error(
        "its volumes were recreated; delete the replication job with --keep, then restore the guest from a backup"
    )]
    Replaced,
    /// The stamp is too old.
    #[error(
        "it was reverted to an earlier state; delete the replication job with --keep, then restore the guest from a backup"
    )]
    Reverted,
    /// The stamp is from a history of the config store that was discarded, so this copy may have the newest data.
    #[error(
        "it is newer than the config store's record; check both copies, then create the replication job again"
    )]
    Newer,
}

impl Stamp {
    /// Parses the stored form. `file` names it in errors.
    ///
    /// # Errors
    /// If it is damaged, or from a newer release.
    pub fn parse(file: impl Display, content: &[u8]) -> Result<Self, quorate_state::Error> {
        Format::V1.parse(file, content)
    }

    /// The stored form: JSON with a format version.
    #[must_use]
    pub fn print(&self) -> String {
        serde_json::to_string(&Format::V1.marked(self)).expect("a stamp has only string keys")
    }
}

impl LocalCopy {
    /// The stamp's generation, if it describes the existing volumes and is within `min..=max`.
    ///
    /// # Errors
    /// If it does not.
    pub fn check(&self, min: u64, max: u64) -> Result<u64, Mismatch> {
        let volumes = self.volumes.as_ref().ok_or(Mismatch::Offline)?;
        let stamp = self.stamp.as_ref().ok_or(Mismatch::Unstamped)?;
        if volumes.iter().any(|(id, identity)| stamp.volumes.get(id) != Some(identity)) {
            return Err(Mismatch::Replaced);
        }
        if volumes.len() < stamp.volumes.len() {
            return Err(Mismatch::Missing);
        }
        match stamp.generation {
            generation if generation < min => Err(Mismatch::Reverted),
            generation if generation > max => Err(Mismatch::Newer),
            generation => Ok(generation),
        }
    }

    /// Checks for a stamp of exactly this generation.
    pub(crate) fn check_exact(&self, generation: u64) -> Result<(), Mismatch> {
        self.check(generation, generation).map(drop)
    }

    /// A stamp for the existing volumes, unless a storage is offline.
    pub(crate) fn new_stamp(&self, generation: u64) -> Option<Stamp> {
        Some(Stamp { generation, volumes: self.volumes.clone()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volumes(identity: &str) -> VolumeIdentity {
        [("scsi0".to_owned(), identity.to_owned())].into()
    }

    #[test]
    fn format_1_is_stable() {
        let stored = include_str!("../tests/data/stamp-v1.json").trim_end();
        let stamp = Stamp { generation: 42, volumes: volumes("lv:Xq3f") };
        assert_eq!(stamp.print(), stored);
        assert_eq!(Stamp::parse("stamp.json", stored.as_bytes()).unwrap(), stamp);
    }

    #[test]
    fn a_copy_needs_its_own_volumes_and_a_generation_in_range() {
        let stamp = Some(Stamp { generation: 5, volumes: volumes("a") });
        let copy = LocalCopy { stamp, volumes: Some(volumes("a")) };
        assert_eq!(copy.check(4, 6), Ok(5));
        assert_eq!(copy.check_exact(6), Err(Mismatch::Reverted));
        assert_eq!(copy.check_exact(4), Err(Mismatch::Newer));
        for (changed, expected) in [
            (LocalCopy { volumes: Some(volumes("b")), ..copy.clone() }, Mismatch::Replaced),
            (LocalCopy { stamp: None, ..copy.clone() }, Mismatch::Unstamped),
            (LocalCopy { volumes: Some(VolumeIdentity::new()), ..copy.clone() }, Mismatch::Missing),
            (LocalCopy { volumes: None, ..copy.clone() }, Mismatch::Offline),
        ] {
            assert_eq!(changed.check_exact(5), Err(expected));
        }
    }
}
