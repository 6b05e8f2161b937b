//! When a job is due, and which jobs run next. All times are Unix seconds.

use std::collections::BTreeSet;

use quorate_formats::replication::{JobId, scheduled::JobState};
use quorate_types::Vmid;

/// The guests that a node replicates at once. With one, a first copy would delay all other jobs for hours.
pub const CONCURRENCY: usize = 3;
/// The pause after the first failure. It doubles with each further one.
const RETRY_MIN: u64 = 30;
/// The longest pause after a failure. Source: pvesr(1).
const RETRY_MAX: u64 = 30 * 60;

/// The pause after this many failures in a row.
#[must_use]
pub fn retry_delay(failures: u32) -> u64 {
    (RETRY_MIN << failures.saturating_sub(1).min(16)).min(RETRY_MAX)
}

/// When a job is due; `None` if never. `next_event` returns the schedule's first time after the given one.
///
/// A job runs at once if it never has, or if its replica lacks a volume that the guest needs or the writes before a shutdown.
/// Missed times yield one run.
#[must_use]
pub fn due(
    state: &JobState,
    required: &BTreeSet<String>,
    now: u64,
    next_event: impl Fn(u64) -> Option<u64>,
) -> Option<u64> {
    let Some(last) = state.last_attempt else { return Some(0) };
    // The clock was set back, or another node's clock is ahead.
    if last > now.saturating_add(RETRY_MIN) {
        return Some(0);
    }
    if state.failures > 0 {
        let ended = last.saturating_add(state.duration_ms / 1000);
        let retry = ended.saturating_add(retry_delay(state.failures));
        return Some(next_event(ended).map_or(retry, |event| event.min(retry)));
    }
    let is_complete = state.replica.as_ref().is_some_and(|replica| required.is_subset(&replica.volumes));
    if is_complete && state.shutdown_time.is_none() { next_event(last) } else { Some(last) }
}

/// The jobs to start now, from each job's due time and the guests that are `busy`: the longest waiting first, one per guest.
#[must_use]
pub fn select(mut jobs: Vec<(u64, JobId)>, busy: &BTreeSet<Vmid>, now: u64) -> Vec<JobId> {
    jobs.sort_unstable();
    let mut taken = busy.clone();
    let ready = jobs.into_iter().filter(|(due, id)| *due <= now && taken.insert(id.vmid));
    ready.map(|(_, id)| id).take(CONCURRENCY.saturating_sub(busy.len())).collect()
}

#[cfg(test)]
mod tests {
    use quorate_formats::replication::scheduled::Replica;

    use super::*;

    #[test]
    fn a_job_follows_its_schedule_and_backs_off_after_failures() {
        let hourly = |time: u64| Some((time / 3600 + 1) * 3600);
        let volumes: BTreeSet<String> = ["a".to_owned()].into();
        let mut state = JobState::new("hp2");
        assert_eq!(due(&state, &volumes, 100, hourly), Some(0));
        state.succeed(Replica { snapshot: "s".to_owned(), time: 100, volumes: volumes.clone() }, 0);
        assert_eq!(due(&state, &volumes, 90_000, hourly), Some(3600));
        assert_eq!(due(&state, &["b".to_owned()].into(), 200, hourly), Some(100), "a new disk");
        assert_eq!(due(&state, &volumes, 10, hourly), Some(0), "the clock was set back");
        let pauses = [(); 8].map(|()| {
            state.fail(3600, 10_000, "why");
            due(&state, &volumes, 3610, hourly).unwrap() - 3610
        });
        assert_eq!(pauses, [30, 60, 120, 240, 480, 960, 1800, 1800]);
        state.fail(7100, 0, "why");
        assert_eq!(due(&state, &volumes, 7100, hourly), Some(7200));
        assert_eq!(retry_delay(u32::MAX), RETRY_MAX);
    }

    #[test]
    fn the_longest_waiting_jobs_of_idle_guests_run_first() {
        let id = |text: &str| text.parse::<JobId>().unwrap();
        let jobs = [(5, "100-0"), (4, "100-1"), (1, "101-0"), (9, "102-0"), (6, "103-0"), (7, "104-0")];
        let jobs = jobs.map(|(due, text)| (due, id(text))).to_vec();
        assert_eq!(select(jobs.clone(), &[id("101-0").vmid].into(), 8), [id("100-1"), id("103-0")]);
        assert_eq!(select(jobs, &BTreeSet::new(), 3), [id("101-0")]);
    }
}
