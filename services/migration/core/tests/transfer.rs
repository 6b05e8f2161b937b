//! What ends a migration, or lets it go on, before the guest is stopped: numbers and words of QEMU alone.

use std::time::{Duration, Instant};

use migration_core::{
    Disk, Failure, Input, Migration, Outcome, Output, Plan, Ready, Side, State, Timings,
    qmp::{Command, Event},
};
use quorate_types::Reason;
use serde_json::{Value, json};

fn plan(disks: usize) -> Plan {
    let disk = |index| Disk {
        key: format!("virtio{index}"),
        source_node: format!("drive-virtio{index}"),
        target_node: String::new(),
        storage: "fast".to_owned(),
        is_sent: false,
    };
    Plan {
        id: "m-1".parse().expect("a good name"),
        vmid: 100,
        source: "hp1".parse().expect("a good name"),
        target: "hp2".parse().expect("a good name"),
        online: true,
        paused: false,
        disks: (0..disks).map(disk).collect(),
        has_detached_volumes: false,
        sends_snapshots: false,
        speed: None,
        downtime: Duration::from_millis(100),
        downtime_max: Duration::from_millis(400),
    }
}

fn outputs(migration: &mut Migration) -> Vec<Output> {
    std::iter::from_fn(|| migration.poll_output()).collect()
}

/// One that copies disks, or without any the memory.
fn under_way(now: Instant, disks: usize) -> Migration {
    let mut migration = Migration::new(now, plan(disks), Timings::default());
    migration.handle_input(now, Input::Prepared(Ok(Ready::default())));
    let first = if disks > 0 { State::Mirroring } else { State::Precopy };
    migration.handle_input(now, Input::RecordWritten(first, Ok(())));
    outputs(&mut migration);
    migration
}

fn answer(migration: &mut Migration, now: Instant, command: Command, answer: Value) -> Vec<Output> {
    migration.handle_input(now, Input::Reply { side: Side::Source, command, result: Ok(answer) });
    outputs(migration)
}

/// Memory of which the same is left after each pass.
fn active(pass: u64) -> Value {
    let ram = json!({
        "transferred": pass << 27, "remaining": 1 << 27, "total": 1 << 28, "dirty-sync-count": pass,
        "dirty-pages-rate": 25600, "page-size": 4096,
    });
    json!({ "status": "active", "ram": ram, "expected-downtime": 3685 })
}

/// Ends the roll-back of a migration whose guest never stopped; gives the reason.
fn reason(migration: &mut Migration, now: Instant) -> Failure {
    let status = |word: &str| json!({ "status": word });
    answer(migration, now, Command::QueryMigrate, status("cancelled"));
    answer(migration, now, Command::QueryJobs, json!([]));
    answer(migration, now, Command::QueryStatus, status("running"));
    migration.handle_input(now, Input::TargetStopped(Ok(())));
    migration.handle_input(now, Input::Abort(migration_core::WriteResult::Done));
    let ended = outputs(migration).into_iter().find_map(|output| match output {
        Output::Ended(Outcome::Failed(failure)) => Some(failure),
        _ => None,
    });
    ended.expect("it has ended, and the guest stayed")
}

#[test]
fn a_guest_that_changes_its_memory_too_fast_is_given_up_with_numbers() {
    let now = Instant::now();
    let mut migration = under_way(now, 0);
    let mut passes = 0;
    while migration.state() == State::Precopy {
        passes += 1;
        assert!(passes < 100, "it goes on for ever");
        answer(&mut migration, now + Duration::from_secs(passes), Command::QueryMigrate, active(passes));
    }
    let failure = reason(&mut migration, now + Duration::from_secs(passes));
    assert_eq!(failure.reason, Reason::NotConverging);
    for told in ["100 MiB/s", "3685 ms", "400 ms"] {
        assert!(failure.message.contains(told), "{}", failure.message);
    }
}

#[test]
fn each_step_of_the_cpu_throttle_is_reported_and_gets_its_time() {
    let now = Instant::now();
    let (mut migration, mut notices) = (under_way(now, 0), 0);
    for pass in 1..=42 {
        assert_eq!(migration.state(), State::Precopy, "pass {pass}");
        let mut info = active(pass);
        info["cpu-throttle-percentage"] = (pass / 8 * 30).min(99).into();
        let seen = answer(&mut migration, now + Duration::from_secs(pass), Command::QueryMigrate, info);
        notices += seen.iter().filter(|output| matches!(output, Output::Notice(_))).count();
    }
    assert_eq!((notices, migration.state()), (4, State::Aborting));
}

#[test]
fn writes_are_throttled_in_steps_and_only_while_the_mirror_does_not_gain() {
    let limits = |left: fn(u64) -> u64| {
        let now = Instant::now();
        let mut migration = under_way(now, 1);
        let seen = (0..100).flat_map(|second| {
            let (done, total) = (second * 1600, second * 1600 + left(second));
            let job = json!({ "id": "mig0", "status": "running", "current-progress": done, "total-progress": total });
            answer(&mut migration, now + Duration::from_secs(second), Command::QueryJobs, json!([job]))
        });
        let limit = |output| match output {
            Output::Qmp { command: Command::LimitWrites { bytes_per_second, .. }, .. } => {
                Some(bytes_per_second)
            }
            _ => None,
        };
        seen.filter_map(limit).collect::<Vec<_>>()
    };
    assert_eq!(limits(|_| 5000), [400, 200, 100]);
    assert_eq!(limits(|second| 5000 - second), [0_u64; 0]);
}

/// Sends 10 MiB of a disk between two looks, at each of which so many MiB are left; gives why that was given up.
fn mirror(left: impl Iterator<Item = u64>) -> Option<Failure> {
    let mut now = Instant::now();
    let mut migration = under_way(now, 1);
    for (look, left) in (1_u64..).zip(left) {
        let (done, total) = ((look * 10) << 20, (look * 10 + left) << 20);
        let job =
            json!({ "id": "mig0", "status": "running", "current-progress": done, "total-progress": total });
        answer(&mut migration, now, Command::QueryJobs, json!([job]));
        now += Timings::default().stall;
        migration.handle_timeout(now);
        if migration.state() != State::Mirroring {
            return Some(reason(&mut migration, now));
        }
    }
    None
}

#[test]
fn a_guest_that_rewrites_its_disk_too_fast_is_given_up() {
    for left in [[50, 50], [50, 55]] {
        let failure = mirror(left.into_iter().cycle().take(60)).expect("it is given up");
        assert_eq!(failure.reason, Reason::NotConverging);
    }
}

#[test]
fn a_slow_copy_that_gains_goes_on_although_what_is_left_grew_at_first() {
    let growing = (0..20).map(|look| look * 50);
    assert_eq!(mirror(growing.chain((0..1000).rev())), None);
}

#[test]
fn the_final_flush_of_the_target_does_not_lower_the_rate() {
    let now = Instant::now();
    let mut migration = Migration::new(now, Plan { online: false, ..plan(1) }, Timings::default());
    for (second, input) in [
        (0, Input::Prepared(Ok(Ready::default()))),
        (1, Input::Copying { done: 1000, total: 2000, storing: false }),
        (2, Input::Copying { done: 2000, total: 2000, storing: true }),
        (4, Input::Copied(Ok(()))),
        (5, Input::RecordWritten(State::Switching, Ok(()))),
    ] {
        migration.handle_input(now + Duration::from_secs(second), input);
    }
    let last = outputs(&mut migration).into_iter().rev().find_map(|output| match output {
        Output::Progress(progress) => Some((progress.state, progress.per_second)),
        _ => None,
    });
    assert_eq!(last, Some((State::Switching, 1000)));
}

#[test]
fn the_target_gets_time_to_flush_the_mirrored_disks() {
    // 4000 MiB get 260 s.
    for (flush_seconds, is_in_time) in [(239, true), (261, false)] {
        let now = Instant::now();
        let mut migration = under_way(now, 1);
        let bytes = 4000_u64 << 20;
        let job =
            json!({ "id": "mig0", "status": "ready", "current-progress": bytes, "total-progress": bytes });
        answer(&mut migration, now, Command::QueryJobs, json!([job]));
        migration.handle_input(now, Input::RecordWritten(State::Precopy, Ok(())));
        for second in 0..=265 {
            let now = now + Duration::from_secs(second);
            migration.handle_timeout(now);
            if migration.state() != State::Precopy {
                break;
            }
            while let Some(output) = migration.poll_output() {
                if let Output::Qmp { side, command } = output
                    && !matches!(command, Command::Incoming { .. })
                {
                    migration.handle_input(now, Input::Reply { side, command, result: Ok(json!({})) });
                }
            }
            if second == flush_seconds {
                let command = Command::Incoming { uri: "unix:".to_owned() };
                migration
                    .handle_input(now, Input::Reply { side: Side::Target, command, result: Ok(json!({})) });
            }
        }
        assert_eq!(migration.state() == State::Precopy, is_in_time, "{flush_seconds} s");
        if !is_in_time {
            let failure = reason(&mut migration, now + Duration::from_secs(265));
            assert_eq!(failure.reason, Reason::MigrationStalled);
            assert!(failure.message.contains("node 'hp2' has not flushed"), "{}", failure.message);
        }
    }
}

/// The estimate in the progress report among these outputs, in milliseconds.
fn estimate(seen: Vec<Output>) -> Option<u128> {
    let progress = seen.into_iter().find_map(|output| match output {
        Output::Progress(progress) => Some(progress),
        _ => None,
    });
    progress.expect("progress is reported").remaining.map(|left| left.as_millis())
}

/// The estimate after each sample of sent and remaining MiB of memory. They are a second apart, and begin after 3 s.
fn memory_estimates(samples: &[(u64, u64)]) -> Vec<Option<u128>> {
    let now = Instant::now();
    let mut migration = under_way(now, 0);
    let estimates = (3_u64..).zip(samples).map(|(second, &(sent, left))| {
        let ram = json!({ "transferred": sent << 20, "remaining": left << 20, "dirty-sync-count": 1 });
        let info = json!({ "status": "active", "ram": ram });
        estimate(answer(&mut migration, now + Duration::from_secs(second), Command::QueryMigrate, info))
    });
    estimates.collect()
}

#[test]
fn the_estimate_counts_zero_pages_as_progress() {
    let samples = [(1, 8000), (3, 7000), (5, 6000), (7, 5000)];
    assert_eq!(memory_estimates(&samples), [None, None, Some(6000), Some(5000)]);
}

#[test]
fn a_slow_start_gives_no_estimate() {
    let samples = [(1, 8000), (2, 7999), (3, 7998), (4, 7997), (6, 4000)];
    assert_eq!(memory_estimates(&samples), [None, None, None, None, Some(4000)]);
}

#[test]
fn the_estimate_assumes_that_the_guest_dirties_nothing_more() {
    let samples = [(100, 300), (200, 200), (300, 100), (400, 400)];
    assert_eq!(memory_estimates(&samples), [None, None, Some(1000), Some(4000)]);
}

#[test]
fn the_estimate_for_the_disks_ends_with_their_phase() {
    let now = Instant::now();
    let at = |second: u64| now + Duration::from_secs(second);
    let mut migration = under_way(now, 1);
    let estimates = [1_u64, 2, 3, 4].map(|second| {
        let job = json!({ "id": "mig0", "status": "running", "current-progress": second * 1000, "total-progress": 4000 });
        estimate(answer(&mut migration, at(second), Command::QueryJobs, json!([job])))
    });
    assert_eq!(estimates, [None, None, Some(1000), Some(0)]);
    migration.handle_input(at(5), Input::RecordWritten(State::Precopy, Ok(())));
    assert_eq!(estimate(outputs(&mut migration)), None);
}

#[test]
fn qemu_is_not_asked_how_far_it_is_before_it_has_begun() {
    let now = Instant::now();
    let mut migration = under_way(now, 0);
    migration.handle_timeout(now + Timings::default().poll);
    assert_eq!(outputs(&mut migration), []);
}

#[test]
fn a_guest_that_was_stopped_is_seen_by_who_asks_although_the_event_was_missed() {
    let now = Instant::now();
    let mut migration = under_way(now, 0);
    let seen = answer(&mut migration, now, Command::QueryMigrate, json!({ "status": "pre-switchover" }));
    assert!(seen.contains(&Output::Qmp { side: Side::Source, command: Command::Continue }), "{seen:?}");
}

#[test]
fn copies_are_complete_when_qemu_says_so_of_all_of_them_and_the_tree_is_told_once() {
    let now = Instant::now();
    let mut migration = under_way(now, 2);
    let jobs =
        |second: &str| json!([{ "id": "mig0", "status": "ready" }, { "id": "mig1", "status": second }]);
    let told = |outputs: &[Output]| outputs.contains(&Output::WriteRecord(State::Precopy));
    assert!(!told(&answer(&mut migration, now, Command::QueryJobs, jobs("running"))));
    migration.handle_input(now, Input::Event { side: Side::Source, event: Event::JobReady("mig1".into()) });
    assert!(
        outputs(&mut migration).contains(&Output::Qmp { side: Side::Source, command: Command::QueryJobs })
    );
    assert!(told(&answer(&mut migration, now, Command::QueryJobs, jobs("ready"))));
    assert!(!told(&answer(&mut migration, now, Command::QueryJobs, jobs("ready"))));
}

#[test]
fn a_full_disk_of_the_target_is_told_with_the_names_of_disk_storage_and_node() {
    let now = Instant::now();
    let mut migration = under_way(now, 1);
    let full = json!([{ "id": "mig0", "status": "concluded", "error": "No space left on device" }]);
    answer(&mut migration, now, Command::QueryJobs, full);
    let failure = reason(&mut migration, now);
    assert_eq!(
        (failure.reason, failure.message.as_str()),
        (
            Reason::MirrorFailed,
            "disk virtio0 cannot be copied to storage 'fast' of node 'hp2': No space left on device"
        )
    );
}

#[test]
fn a_target_that_is_never_ready_is_not_waited_for_for_ever() {
    let now = Instant::now();
    let mut migration = Migration::new(now, plan(0), Timings::default());
    let due = migration.poll_timeout().expect("there is a limit");
    migration.handle_timeout(due);
    outputs(&mut migration);
    assert_eq!(reason(&mut migration, due).reason, Reason::PrepareTimeout);
}

#[test]
fn a_rollback_reports_its_failure_although_the_source_qemu_hangs() {
    let now = Instant::now();
    let mut migration = under_way(now, 0);
    migration.handle_input(now, Input::Cancel);
    let late = now + Duration::from_secs(120);
    let mut unconfirmed = under_way(now, 0);
    unconfirmed.handle_input(now, Input::Cancel);
    unconfirmed.handle_timeout(late);
    assert!(unconfirmed.overdue_failure().is_none(), "the abort is not applied yet");

    migration.handle_input(now, Input::Abort(migration_core::WriteResult::Done));
    assert!(migration.overdue_failure().is_none());
    migration.handle_timeout(late);
    assert!(migration.overdue_failure().unwrap().message.contains("within 120 s"));
    assert_eq!(migration.state(), State::Aborting);
}

#[test]
fn each_connection_is_broken_by_a_command_of_its_own_as_qemu_breaks_none_if_one_is_missing() {
    let now = Instant::now();
    let mut migration = under_way(now, 0);
    answer(&mut migration, now, Command::QueryMigrate, json!({ "status": "pre-switchover" }));
    migration.handle_timeout(now + Timings::default().switching + plan(0).downtime_max);
    let yanked = outputs(&mut migration).into_iter().filter_map(|output| match output {
        Output::Qmp { command: command @ Command::Yank { .. }, .. } => command.arguments(),
        _ => None,
    });
    assert_eq!(yanked.collect::<Vec<_>>(), [json!({ "instances": [{ "type": "migration" }] })]);
}

#[test]
fn an_abort_is_retried_only_after_its_result() {
    let now = Instant::now();
    let mut migration = under_way(now, 0);
    migration.handle_input(now, Input::Cancel);
    migration.handle_input(now, Input::TargetStopped(Ok(())));
    for round in 0..2 {
        let at = |second: u64| now + Duration::from_secs(10 * round + second);
        (1..9).for_each(|second| migration.handle_timeout(at(second)));
        assert_eq!(outputs(&mut migration).iter().filter(|output| **output == Output::Abort).count(), 1);
        migration.handle_input(at(9), Input::Abort(migration_core::WriteResult::Failed("timeout".into())));
    }
}

#[test]
fn the_memory_waits_for_the_writes_that_followed_the_snapshot() {
    let (now, mut plan) = (Instant::now(), Plan { sends_snapshots: true, ..plan(1) });
    plan.disks[0].is_sent = true;
    let mut migration = Migration::new(now, plan, Timings::default());
    assert_eq!(outputs(&mut migration).last(), Some(&Output::Send));
    migration.handle_input(now, Input::Copied(Ok(())));
    assert_eq!(outputs(&mut migration).last(), Some(&Output::Prepare));
    migration.handle_input(now, Input::Prepared(Ok(Ready::default())));
    migration.handle_input(now, Input::RecordWritten(State::Mirroring, Ok(())));
    let mut names = Vec::new();
    while let Some(Output::Qmp { side, command }) = outputs(&mut migration).pop() {
        names.push(command.name());
        migration.handle_input(now, Input::Reply { side, command, result: Ok(json!({})) });
    }
    assert_eq!(names[2..], ["blockdev-add", "blockdev-reopen", "job-resume"]);

    for (done, is_caught_up) in [(0, false), (1 << 30, true)] {
        let job =
            json!({ "id": "mig0", "status": "ready", "current-progress": done, "total-progress": 1 << 30 });
        let seen = answer(&mut migration, now, Command::QueryJobs, json!([job]));
        assert_eq!(seen.contains(&Output::WriteRecord(State::Precopy)), is_caught_up);
    }
}
