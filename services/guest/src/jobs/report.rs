//! What operators see of the jobs: the cluster log, and the metrics of backups.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::{Duration, Instant},
};

use jiff::{Timestamp, tz::TimeZone};
use quorate_client::Priority;
use quorate_formats::{
    jobs::{
        Kind,
        record::{Outcome, RunResult},
        unknown_key,
    },
    settings::excerpt,
};
use quorate_types::Vmid;

use super::view::{Records, View};
use crate::guests::{Guests, JobMetrics};

/// The most guests that one log entry names.
const NAMED_MAX: usize = 20;
/// Rounds that fail for less than this, as during a change of the membership, are not reported.
const STALL_TIME: Duration = Duration::from_secs(60);

/// Collects the log entries of one round, so that a node's failure does not take one entry for each of its guests.
#[derive(Default)]
pub(super) struct Reporter {
    /// The guests, by the text before and after them.
    outcomes: BTreeMap<(String, String), Vec<Vmid>>,
    problems: BTreeSet<String>,
    new_problems: Vec<String>,
    /// The first of the rounds that have failed in a row.
    failing_since: Option<Instant>,
    is_stall_reported: bool,
}

impl JobMetrics {
    /// Updates the gauges. A file that cannot be parsed counts as one invalid job.
    pub(super) fn set(&self, view: &View, records: &Records) {
        let enabled =
            view.definitions.iter().flatten().filter(|one| one.is_enabled && one.kind == Kind::Backup);
        let (valid, invalid): (Vec<_>, Vec<_>) = enabled.partition(|definition| definition.job.is_ok());
        let states = records.of(view).flat_map(|(_, record)| &record.jobs);
        let states = states.filter(|(id, _)| view.kind_of(id) == Kind::Backup);
        let results: Vec<RunResult> =
            states.filter_map(|(_, state)| Some(state.last.as_ref()?.result)).collect();
        self.set_counts(valid.len(), invalid.len() + usize::from(view.definitions.is_err()), &results);
    }

    /// Whether the scheduler's rounds have failed for [`STALL_TIME`].
    pub(super) fn is_stalled(&self) -> bool {
        self.stalled.get() != 0
    }
}

impl Reporter {
    /// Takes the outcomes that were written to a guest's record. The backup itself logs a success.
    pub(super) fn note_outcomes(
        &mut self,
        metrics: &JobMetrics,
        vmid: Vmid,
        reports: Vec<(String, Outcome)>,
        kind_of: impl Fn(&str) -> Kind,
    ) {
        for (job, Outcome { event, result, node, detail }) in reports {
            let kind = kind_of(&job);
            metrics.runs.get_or_create(&[("result", result.as_str())]).inc_by((kind == Kind::Backup).into());
            let verb = match result {
                RunResult::Succeeded => continue,
                RunResult::Failed => "failed",
                RunResult::Missed => "was missed",
            };
            let time =
                Timestamp::from_second(event).unwrap_or_default().to_zoned_datetime(TimeZone::system());
            let before = format!(
                "{kind} job '{}': the run of {} {verb}",
                excerpt(&job),
                time.strftime("%Y-%m-%d %H:%M:%S")
            );
            self.outcomes.entry((before, format!("on node {node}: {detail}"))).or_default().push(vmid);
        }
    }

    /// Takes the faults of the enabled jobs. Every node sees them, so only the one with `is_responsible` logs a new one.
    pub(super) fn note_problems(&mut self, view: &View, is_responsible: bool) {
        let mut problems: BTreeSet<String> = BTreeSet::new();
        problems.extend(
            view.definitions.as_ref().err().map(|error| format!("no backup job runs: jobs.cfg: {error}")),
        );
        for definition in view.definitions.iter().flatten().filter(|definition| definition.is_enabled) {
            let (id, kind) = (excerpt(&definition.id), definition.kind);
            problems.extend(unknown_key(&definition.settings).filter(|_| kind == Kind::Backup).map(|key| {
                format!(
                    "backup job '{id}' prunes nothing: its key '{}' is unknown; correct or remove it",
                    excerpt(key)
                )
            }));
            problems.extend(match definition.job.as_ref().map(|job| view.unknown_vmids(job)) {
                Err(reason) => Some(format!("{kind} job '{id}' does not run: {reason}")),
                Ok(vmids) if vmids.is_empty() => None,
                Ok(vmids) => {
                    Some(format!("{kind} job '{id}' skips {}: there is no such guest", name_guests(&vmids)))
                }
            });
        }
        if is_responsible {
            self.new_problems.extend(problems.difference(&self.problems).cloned());
        }
        self.problems = problems;
    }

    /// Takes the error of a round, if it has one. While rounds fail, no backup starts, and none is recorded as missed.
    pub(super) fn note_round(&mut self, metrics: &JobMetrics, error: Option<String>, now: Instant) {
        let Some(error) = error else {
            (self.failing_since, self.is_stall_reported) = (None, false);
            metrics.stalled.set(0);
            return;
        };
        let since = *self.failing_since.get_or_insert(now);
        if now - since >= STALL_TIME && !mem::replace(&mut self.is_stall_reported, true) {
            metrics.stalled.set(1);
            self.new_problems.push(format!("no backup job runs on this node: {error}"));
        }
    }

    /// Writes the collected entries.
    pub(super) async fn flush(&mut self, guests: &Guests) {
        let mut messages = mem::take(&mut self.new_problems);
        for ((before, after), vmids) in mem::take(&mut self.outcomes) {
            messages.push(format!("{before} for {} {after}", name_guests(&vmids)));
        }
        for message in messages {
            tracing::error!("{message}");
            guests.cluster_log(Priority::Error, message).await;
        }
    }
}

/// `guest 100`, `guests 100, 101`, or the first ones `and 7 more`.
pub(super) fn name_guests(vmids: &[impl ToString]) -> String {
    let named: Vec<String> = vmids.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    match vmids.len() {
        1 => format!("guest {}", named[0]),
        count if count <= NAMED_MAX => format!("guests {}", named.join(", ")),
        count => format!("guests {} and {} more", named.join(", "), count - NAMED_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_that_keep_failing_are_reported_once() {
        let (mut reporter, start) = (Reporter::default(), Instant::now());
        let metrics = JobMetrics::default();
        let rounds = [(0, true), (59, true), (60, false), (61, true), (121, true), (500, true)];
        let reported = rounds.map(|(second, fails)| {
            reporter.note_round(
                &metrics,
                fails.then(|| "full".to_owned()),
                start + Duration::from_secs(second),
            );
            reporter.new_problems.len()
        });
        assert_eq!(reported, [0, 0, 0, 0, 1, 1]);
        assert_eq!(reporter.new_problems, ["no backup job runs on this node: full"]);
        assert_eq!(metrics.stalled.get(), 1);
        reporter.note_round(&metrics, None, start + Duration::from_secs(501));
        assert_eq!(metrics.stalled.get(), 0);
    }
}
