//! `priv/quorate/jobs/VMID.json`: the state of a guest's backup jobs. All times are Unix seconds.
//!
//! The state belongs to the guest, not to a node, and every change is a compare-and-swap. A run therefore starts once, even if the
//! guest migrates.

use std::collections::BTreeMap;

use quorate_state::Format;
use quorate_types::Vmid;
use serde::{Deserialize, Serialize};

/// The directory of the records.
pub const DIRECTORY: &str = "priv/quorate/jobs";

/// The record of one guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// By job ID.
    pub jobs: BTreeMap<String, JobState>,
}

/// The state of one job for one guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobState {
    /// The schedule from which `due` was computed.
    pub schedule: String,
    /// The first event that has not been queued; `None` if the schedule has no more.
    pub due: Option<i64>,
    /// Events from `due` up to this time have been reported as missed.
    pub reported: i64,
    /// The run that is queued or in progress.
    pub run: Option<Run>,
    /// The latest outcome.
    pub last: Option<Outcome>,
    /// The end of the last successful run, or of a later manual backup to the same destination.
    pub last_success: Option<i64>,
    /// The event of the last failed or missed run that a manual backup has replaced. Release 0.2.0 drops it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced: Option<i64>,
}

impl JobState {
    /// The latest outcome, if it has left the guest without a current backup.
    #[must_use]
    pub fn failure(&self) -> Option<&Outcome> {
        self.last
            .as_ref()
            .filter(|last| last.result != RunResult::Succeeded && self.replaced != Some(last.event))
    }
}

/// A run that has not ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Its scheduled time.
    pub event: i64,
    /// The node that has started it; `None` while it is queued.
    pub node: Option<String>,
    /// The first attempt that found the guest locked.
    pub blocked_since: Option<i64>,
    /// The earliest time of the next attempt.
    pub retry_at: i64,
}

/// The end of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// Its scheduled time.
    pub event: i64,
    /// How it ended.
    pub result: RunResult,
    /// The node that ran it or should have.
    pub node: String,
    /// The archive, or the cause of the failure.
    pub detail: String,
}

/// How a run ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunResult {
    /// The archive is complete.
    Succeeded,
    /// The backup failed or was interrupted.
    Failed,
    /// The backup did not start.
    Missed,
}

impl RunResult {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Succeeded, Self::Failed, Self::Missed];

    /// The value in the file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Missed => "missed",
        }
    }
}

impl Record {
    /// The path of a guest's record.
    #[must_use]
    pub fn path(vmid: Vmid) -> String {
        format!("{DIRECTORY}/{vmid}.json")
    }

    /// The guest whose record has this path.
    #[must_use]
    pub fn vmid_of(path: &str) -> Option<Vmid> {
        let vmid = path.rsplit('/').next()?.strip_suffix(".json")?.parse().ok()?;
        (Self::path(vmid) == path).then_some(vmid)
    }

    /// Reads a guest's record.
    ///
    /// # Errors
    /// It is damaged, or from a newer release.
    pub fn parse(vmid: Vmid, content: &[u8]) -> Result<Self, quorate_state::Error> {
        Format::V1.parse(Self::path(vmid), content)
    }

    /// The file's content.
    ///
    /// # Panics
    /// Never: all keys are strings.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut text = serde_json::to_vec(&Format::V1.marked(self)).expect("all keys are strings");
        text.push(b'\n');
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str = concat!(
        r#"{"format_version":1,"jobs":{"nightly":{"schedule":"21:00","due":300,"reported":0,"#,
        r#""run":{"event":200,"node":"hp1","blocked_since":null,"retry_at":0},"#,
        r#""last":{"event":100,"result":"missed","node":"hp2","detail":"offline"},"last_success":7}}}"#,
        "\n"
    );

    #[test]
    fn version_1_is_read_and_written_and_a_newer_one_is_rejected() {
        let vmid = Vmid::try_from(100).unwrap();
        let record = Record::parse(vmid, VERSION_1.as_bytes()).unwrap();
        assert_eq!(record.jobs["nightly"].last.as_ref().unwrap().result, RunResult::Missed);
        assert_eq!(record.encode(), VERSION_1.as_bytes());
        let newer = VERSION_1.replace("version\":1", "version\":2");
        assert!(matches!(Record::parse(vmid, newer.as_bytes()), Err(quorate_state::Error::Newer(_))));
        assert_eq!(Record::vmid_of("priv/quorate/jobs/100.json"), Some(vmid));
    }

    #[test]
    fn a_manual_backup_replaces_only_the_run_before_it() {
        for (event, has_failure) in [(100, false), (50, true)] {
            let text = VERSION_1.replace(":7}", &format!(":7,\"replaced\":{event}}}"));
            let record = Record::parse(Vmid::try_from(100).unwrap(), text.as_bytes()).unwrap();
            assert_eq!(record.jobs["nightly"].failure().is_some(), has_failure);
            assert_eq!(record.encode(), text.as_bytes());
        }
    }
}
