//! The grouping and the recipients of results.

use std::collections::{BTreeMap, BTreeSet};

use quorate_formats::jobs::{
    Kind,
    record::{JobState, Outcome, Record, Run, RunResult},
};

use crate::results::{Task, of_jobs, of_tasks, run_keys};

fn backup(guest: &str, ended: Option<u64>, failed: bool) -> Task {
    Task { upid: guest.into(), kind: "vzdump".into(), guest: guest.into(), ended, failed, ..Task::default() }
}

#[test]
fn the_settings_select_the_recipients() {
    // No recipients stand for the matchers.
    for (settings, on_success, on_failure) in [
        ("mailnotification=failure", Some(""), Some("")),
        ("mailto=a;b", Some("a b"), Some("a b")),
        ("mailto=a mailnotification=failure", None, Some("a")),
        ("mailto=a notification-mode=notification-system", Some(""), Some("")),
        ("mailto=a notification-mode=legacy-sendmail", Some("a"), Some("a")),
        ("notification-mode=legacy-sendmail", None, None),
    ] {
        for (failed, expected) in [(false, on_success), (true, on_failure)] {
            let pairs = settings.split(' ').filter_map(|pair| pair.split_once('='));
            let task = Task {
                settings: pairs.map(|(key, value)| (key.into(), value.into())).collect(),
                ..backup("100", Some(0), failed)
            };
            let message = of_tasks("n", [&task], 10).remove(0).message;
            assert_eq!(message.map(|message| message.mailto.join(" ")).as_deref(), expected, "{settings}");
        }
    }
}

#[test]
fn consecutive_backups_share_a_message_for_up_to_an_hour() {
    let mut tasks = [backup("100", Some(10), false), backup("101", None, false)];
    assert!(of_tasks("n", &tasks, 100).is_empty());
    assert_eq!(of_tasks("n", &tasks, 3610)[0].covers, ["100"]);
    tasks[1] = backup("101", Some(100), true);
    assert!(of_tasks("n", &tasks, 101).is_empty());
    let report = of_tasks("n", &tasks, 104).remove(0);
    assert_eq!((report.covers.len(), &*report.message.unwrap().title), (2, "Backup on n failed"));
}

#[test]
fn a_run_is_reported_once_when_the_guests_of_this_node_are_done() {
    let record = |state| Record { jobs: [("j".to_owned(), state)].into() };
    let ended = |node: &str, result| {
        let last = Some(Outcome { event: 7, result, node: node.into(), detail: String::new() });
        record(JobState { last, ..JobState::default() })
    };
    let queued = |blocked_since| {
        record(JobState {
            run: Some(Run { event: 7, blocked_since, ..Run::default() }),
            ..JobState::default()
        })
    };
    for (second, expected) in [
        (queued(None), None),
        (queued(Some(8)), Some("Backup job 'j' on n succeeded")),
        (ended("n", RunResult::Missed), Some("Backup job 'j' on n failed for 1 of 2 guests")),
    ] {
        let records = BTreeMap::from([
            (100, ended("n", RunResult::Succeeded)),
            (101, second),
            (200, ended("other", RunResult::Failed)),
            (201, queued(None)),
        ]);
        let reports = |reported: BTreeSet<String>| {
            of_jobs("n", &records, &[100, 101].into(), &BTreeMap::new(), &reported)
        };
        assert_eq!(reports(BTreeSet::new()).pop().map(|it| it.message.unwrap().title).as_deref(), expected);
        assert!(reports(run_keys("n", &records)).is_empty());
    }
}

#[test]
fn a_snapshot_job_reports_a_success_only_on_request() {
    for (result, when, expected) in [
        (RunResult::Succeeded, None, None),
        (RunResult::Succeeded, Some("always"), Some("Snapshot job 'j' on n succeeded")),
        (RunResult::Failed, None, Some("Snapshot job 'j' on n failed for 1 of 1 guests")),
    ] {
        let last = Some(Outcome { event: 7, result, node: "n".into(), detail: String::new() });
        let record = Record { jobs: [("j".to_owned(), JobState { last, ..JobState::default() })].into() };
        let settings = when.iter().map(|when| ("mailnotification".to_owned(), (*when).to_owned())).collect();
        let jobs = [("j".to_owned(), (Kind::Snapshot, settings))].into();
        let report = of_jobs("n", &[(100, record)].into(), &[100].into(), &jobs, &BTreeSet::new()).remove(0);
        assert_eq!(report.message.map(|message| message.title).as_deref(), expected);
    }
}
