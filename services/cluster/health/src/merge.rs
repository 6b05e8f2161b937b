//! Merges the results of all checks, and the previous list, into one list. No I/O.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

use prost_types::Timestamp;
use quorate_daemon::findings::Finding;
use quorate_types::Reason;

/// Findings that stand for a check without a complete result.
const INCOMPLETE: [Reason; 3] = [Reason::CheckFailed, Reason::SettingsNotChecked, Reason::FindingsOmitted];
/// Nearly every check needs these daemons.
const BASE: [&str; 3] = ["membershipd", "quorumd", "configd"];
/// The most unverified findings that are kept.
const UNVERIFIED_MAX: usize = 2000;

/// The identity of a finding: its ID, node and object.
#[must_use]
pub fn key(finding: &Finding) -> (String, String, String) {
    (finding.id.clone(), finding.node.clone(), finding.object.clone())
}

/// The results of one examination.
pub(super) struct Results {
    /// The findings, the most severe first. No two have the same key.
    findings: Vec<Finding>,
    /// Paths of the checks that did not run, or not completely.
    skipped: Vec<String>,
}

impl Results {
    pub(super) fn new(mut findings: Vec<Finding>, mut skipped: Vec<String>) -> Self {
        let incomplete = findings.iter().filter(|found| INCOMPLETE.iter().any(|id| id.is(&found.id)));
        skipped.extend(incomplete.map(|found| found.check.clone()));
        let causes = [Reason::NotQuorate, Reason::DaemonNotServing, Reason::DaemonMasked];
        let causes: Vec<Finding> =
            findings.iter().filter(|found| causes.iter().any(|id| id.is(&found.id))).cloned().collect();
        findings.retain(|found| !causes.iter().any(|cause| explains(cause, found)));
        findings.sort_by_key(|found| Reverse(found.severity));
        let (mut counts, mut listed) = (BTreeMap::new(), BTreeSet::new());
        findings.retain_mut(|found| {
            // One check can find several faults in one object, whereas several nodes report the same fault.
            let count = counts.entry((found.check.clone(), key(found))).or_insert(0);
            *count += 1;
            if *count > 1 {
                found.object = format!("{}#{count}", found.object);
            }
            let (id, node, object) = key(found);
            // Each node of the losing side has the same conflict copy.
            let is_copy = object.starts_with("conflict:");
            listed.insert((id, if is_copy { String::new() } else { node }, object))
        });
        Self { findings, skipped }
    }

    /// Adds an error.
    pub(super) fn prepend(&mut self, finding: Finding) {
        self.findings.insert(0, finding);
    }

    /// The current findings, each with its start, and the `earlier` ones whose check was skipped.
    pub(super) fn follow(self, earlier: &[Finding], now: SystemTime) -> (Vec<Finding>, Vec<Finding>) {
        let Self { mut findings, skipped } = self;
        let mut earlier: BTreeMap<_, _> = earlier.iter().map(|found| (key(found), found)).collect();
        for found in &mut findings {
            let known = earlier.remove(&key(found)).and_then(|earlier| earlier.since);
            let starts = [found.since, known, Some(now.into())].into_iter().flatten();
            found.since = starts.map(|time| time.seconds).min().map(at);
        }
        let is_unknown = |found: &&Finding| skipped.iter().any(|check| found.check.starts_with(check));
        (findings, earlier.into_values().filter(is_unknown).take(UNVERIFIED_MAX).cloned().collect())
    }
}

/// A Unix time.
pub(super) fn at(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanos: 0 }
}

/// Whether `found` is a failed check that only repeats `cause`: a lost quorum, or a daemon that the check needs.
fn explains(cause: &Finding, found: &Finding) -> bool {
    let needs = |daemon: &str| BASE.contains(&daemon) || found.check.split('/').any(|part| part == daemon);
    Reason::CheckFailed.is(&found.id)
        && cause.node == found.node
        && cause.object.strip_prefix("daemon:").is_none_or(needs)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_daemon::findings::{checked, error};

    use super::*;
    use crate::check::under;

    fn found(check: &str, id: Reason, node: &str, object: &str) -> Vec<Finding> {
        under(check, vec![error(id, node, object, "cause", "remedy")])
    }

    fn failed(check: &str) -> Vec<Finding> {
        checked("a", check, Err("no response"))
    }

    fn follow(findings: Vec<Finding>, earlier: &[Finding], seconds: u64) -> (Vec<Finding>, Vec<Finding>) {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        Results::new(findings, Vec::new()).follow(earlier, now)
    }

    fn objects(parts: &[Vec<Finding>]) -> Vec<String> {
        follow(parts.concat(), &[], 0).0.into_iter().map(|found| found.object).collect()
    }

    #[test]
    fn a_finding_clears_only_when_its_check_has_run_and_keeps_its_start_until_then() {
        let offline = found("guestd/storages", Reason::StorageOffline, "a", "storage:nas");
        let (first, _) = follow(offline.clone(), &[], 10);

        let (current, unverified) = follow(failed("guestd"), &first, 20);

        assert_eq!((current[0].id.as_str(), &unverified), ("CHECK_FAILED", &first));
        assert_eq!(follow(offline, &unverified, 30).0[0].since, Some(at(10)));
        assert_eq!(follow(failed("guestd/jobs"), &unverified, 30).1, []);
    }

    #[test]
    fn a_dead_daemon_hides_only_the_failures_that_it_causes() {
        let with = |node, daemon| {
            objects(&[found("x", Reason::DaemonNotServing, node, daemon), failed("had"), failed("guestd")])
        };
        assert_eq!(with("a", "daemon:had"), ["daemon:had", "check:guestd"]);
        assert_eq!(with("a", "daemon:configd"), ["daemon:configd"]);
        assert_eq!(with("b", "daemon:had"), ["daemon:had", "check:had", "check:guestd"]);
    }

    #[test]
    fn reports_of_several_nodes_are_merged_and_faults_of_one_object_are_not() {
        let by = |check| found(check, Reason::SettingUnsupported, "", "file:x");
        assert_eq!(objects(&[by("a"), by("a"), by("b"), by("b")]), ["file:x", "file:x#2"]);
    }
}
