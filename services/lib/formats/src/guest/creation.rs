//! `priv/quorate/jobs/created/VMID.json`: when the VMID was last given to a new guest. That time distinguishes the guest from
//! earlier ones with its VMID.
//!
//! The file outlives its guest, so that a restore can continue that guest, and so that the VMID is not offered again soon.

use quorate_state::Format;
use quorate_types::Vmid;
use serde::{Deserialize, Serialize};

/// The directory of the records.
pub const DIRECTORY: &str = "priv/quorate/jobs/created";
/// The number of free VMIDs that [`preferred`] chooses from. It bounds the records of destroyed guests.
const CANDIDATES: usize = 1000;

/// The record of a VMID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Creation {
    /// Seconds since the epoch; 0 if unknown.
    pub time: u64,
    /// The milliseconds after `time`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub millis: Option<u32>,
    /// An earlier guest had the VMID, so a volume that is only named for it may be of either.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reused: bool,
    /// When a guest without a usable creation time was first backed up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_backup: Option<u64>,
    /// The backup jobs that excluded the guest when it was destroyed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub excluded_by: Vec<String>,
    /// The latest volumes that logins have allocated for the guest without attaching them, each as `NODE/VOLUME` or, on a shared
    /// storage, as its ID.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allocated: Vec<String>,
}

impl Creation {
    /// Parses the record of a VMID.
    ///
    /// # Errors
    /// It is damaged, or of a newer release.
    pub fn parse(vmid: Vmid, content: &[u8]) -> Result<Self, quorate_state::Error> {
        Format::V1.parse(path(vmid), content)
    }

    /// The content of the file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&Format::V1.marked(self)).expect("numbers and strings are valid JSON")
    }

    /// The creation time in milliseconds since the epoch; 0 if it is unknown.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.time.saturating_mul(1000).saturating_add(self.millis.unwrap_or(0).into())
    }

    /// The identity of its guest: the time of its creation or else of its first backup, in milliseconds.
    #[must_use]
    pub fn identity(&self) -> Option<u64> {
        let first_backup = self.first_backup.map(|seconds| seconds.saturating_mul(1000));
        Some(self.incarnation()).filter(|time| *time != 0).or(first_backup)
    }
}

/// The path of a VMID's record.
#[must_use]
pub fn path(vmid: Vmid) -> String {
    format!("{DIRECTORY}/{vmid}.json")
}

/// The VMID of the record with this path or file name.
#[must_use]
pub fn vmid_of(path: &str) -> Option<u32> {
    path.rsplit('/').next()?.strip_suffix(".json")?.parse().ok()
}

/// The VMID to offer: the first `free` one that no guest has had, or else the one that has been free for the longest time.
/// `version` gives the config store's version of a VMID's record.
pub fn preferred(free: impl Iterator<Item = u32>, version: impl Fn(u32) -> Option<u64>) -> Option<u32> {
    free.take(CANDIDATES).min_by_key(|vmid| version(*vmid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_without_milliseconds_has_an_incarnation() {
        let parse = |text: &str| Creation::parse(Vmid::try_from(100).unwrap(), text.as_bytes()).unwrap();
        assert_eq!(parse(r#"{"format_version":1,"time":17}"#).incarnation(), 17_000);
        let full = r#"{"format_version":1,"time":17,"millis":5,"is_reused":true,"allocated":["hp1/local:100/a.raw"]}"#;
        assert_eq!((parse(full).incarnation(), parse(full).encode()), (17_005, full.into()));
    }

    #[test]
    fn a_used_vmid_is_offered_only_if_no_new_one_is_near() {
        assert_eq!(preferred(100..200, |vmid| (vmid < 102).then_some(7)), Some(102));
        let version = |vmid| (vmid < 5000).then_some(if vmid == 300 { 1 } else { 2 });
        assert_eq!(preferred(100..9000, version), Some(300));
        assert_eq!(preferred(100..100, |_| None), None);
    }
}
