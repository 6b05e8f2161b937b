//! The sections of `jobs.cfg` that take and prune snapshots.
//!
//! ```text
//! snapshot: hourly
//!         schedule hourly
//!         pool prod
//!         prune-snapshots keep-last=6,keep-daily=3
//! ```

use super::retention::KeepCounts;
use crate::syntax::section::Section;

/// The longest job ID. With the time that follows it, a snapshot's name then has at most 40 characters.
const ID_MAX: usize = 24;

/// The options of a snapshot job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotOptions {
    /// The job's own snapshots to keep for each guest.
    pub keep: KeepCounts,
    /// The memory of a running VM is saved too.
    pub with_memory: bool,
}

impl SnapshotOptions {
    /// The options in a section whose values are valid.
    pub(super) fn of(section: &Section) -> Result<Self, String> {
        let id = section.name.as_str();
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        if id.len() > ID_MAX
            || !id.starts_with(|first: char| first.is_ascii_alphabetic())
            || !id.bytes().all(is_plain)
        {
            return Err(format!(
                "invalid ID: it names the snapshots, so expected a letter, then letters, digits, '-' and '_', at most {ID_MAX} characters"
            ));
        }
        // No storage has a policy for snapshots, and a default of keeping all would fill the storage unnoticed.
        let policy = section.get("prune-snapshots").filter(|policy| !policy.is_empty());
        let policy = policy
            .ok_or("'prune-snapshots' is missing; set a retention such as keep-last=7, or keep-all=1")?;
        let keep = policy.parse().map_err(|error| format!("prune-snapshots: {error}"))?;
        Ok(Self { keep, with_memory: section.flag("vmstate", false) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::{Action, Job, Kind, check, parse};

    fn job(id: &str, lines: &str) -> Result<Job, String> {
        let file = format!("snapshot: {id}\n\tschedule hourly\n\tall 1\n\t{}\n", lines.replace(';', "\n\t"));
        let definition = parse(file.as_bytes()).unwrap().remove(0);
        assert_eq!(definition.kind, Kind::Snapshot);
        assert_eq!(check(&file).unwrap().is_empty(), definition.job.is_ok(), "{file}");
        definition.job
    }

    #[test]
    fn a_snapshot_job_needs_a_retention_and_rejects_the_keys_of_a_backup() {
        let options = SnapshotOptions { keep: KeepCounts([2, 0, 0, 0, 0, 0]), with_memory: true };
        assert_eq!(
            job("a", "prune-snapshots keep-last=2;vmstate 1").unwrap().action,
            Action::Snapshot(options)
        );
        for (id, lines, cause) in [
            ("a", "comment b", "'prune-snapshots' is missing"),
            ("a", "prune-snapshots keep-lats=2", "keep-lats"),
            ("a", "prune-snapshots keep-last=2;storage nas", ""),
            ("a", "prune-snapshots keep-last=2;script /bin/true", ""),
            ("1a", "prune-snapshots keep-last=2", "invalid ID"),
            ("a234567890123456789012345", "prune-snapshots keep-last=2", "invalid ID"),
        ] {
            let error = job(id, lines).unwrap_err();
            assert!(error.contains(cause), "{lines}: {error}");
        }
    }
}
