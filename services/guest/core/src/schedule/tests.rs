//! Three schedulers that share the record of one guest.

use proptest::prelude::*;
use quorate_formats::jobs;

use super::*;

const HOUR: i64 = 3600;
/// A midnight in UTC.
const START: i64 = 1_800_057_600;
const NODES: [&str; 3] = ["a", "b", "c"];

struct Node {
    scheduler: Scheduler,
    is_up: bool,
    skew: i64,
    active: Option<RunId>,
}

struct Cluster {
    now: i64,
    jobs: Jobs,
    nodes: Vec<Node>,
    owner: usize,
    record: Record,
    is_locked: bool,
    /// Hours since `START` and node of each backup that began.
    backups: Vec<(i64, usize)>,
    /// Hours since `START` and result of each report.
    reports: Vec<(i64, RunResult)>,
}

fn jobs_of(lines: &str) -> Jobs {
    let definitions =
        jobs::parse(format!("vzdump: j\n\t{}\n", lines.replace(';', "\n\t")).as_bytes()).unwrap();
    let users = UserConfig::parse(b"pool:prod:a comment:100,101:nas:\n");
    let enabled = definitions.iter().filter(|definition| definition.is_enabled);
    enabled.map(|definition| (definition.id.clone(), resolve(definition, &users).ok())).collect()
}

impl Cluster {
    fn new(lines: &str) -> Self {
        let node = |name| Node {
            scheduler: Scheduler::new(name, TimeZone::UTC, START),
            is_up: true,
            skew: 0,
            active: None,
        };
        let mut cluster = Self {
            now: START,
            jobs: jobs_of(lines),
            nodes: NODES.map(node).into(),
            owner: 0,
            record: Record::default(),
            is_locked: false,
            backups: Vec::new(),
            reports: Vec::new(),
        };
        cluster.run_until(60);
        cluster
    }

    fn apply(&mut self, update: Update) {
        self.record = Record::parse(vmid(), &update.record.encode()).unwrap();
        self.reports.extend(
            update.reports.iter().map(|(_, outcome)| ((outcome.event - START) / HOUR, outcome.result)),
        );
    }

    fn tick(&mut self, index: usize) {
        let online =
            NODES.iter().zip(&self.nodes).filter(|(_, node)| node.is_up).map(|(name, _)| (*name).to_owned());
        let (online, guest) = (online.collect(), Guest { vmid: vmid(), node: NODES[self.owner] });
        let node = &mut self.nodes[index];
        node.scheduler.observe(self.now + node.skew, self.jobs.clone(), &online);
        if let Some(update) = node.scheduler.review(guest, &self.record, node.active.as_ref()) {
            self.apply(update);
        }
        let node = &mut self.nodes[index];
        if let Some(run) = node
            .scheduler
            .next_run(jobs::Kind::Backup, [(guest, &self.record)])
            .filter(|_| node.active.is_none())
        {
            self.record = node.scheduler.claim(&self.record, &run);
            let hour = (run.event - START) / HOUR;
            node.active = Some(run);
            match self.is_locked {
                true => self.finish(index, Ending::Blocked("locked".into())),
                false => self.backups.push((hour, index)),
            }
        }
    }

    fn finish(&mut self, index: usize, ending: Ending) {
        let node = &mut self.nodes[index];
        if let Some(run) = node.active.take() {
            let update = node.scheduler.finish(&self.record, &run, ending, self.now + node.skew);
            self.apply(update);
        }
    }

    fn succeed(&mut self, index: usize) {
        self.finish(index, Ending::Succeeded("archive".into()));
    }

    /// Runs until this many seconds after `START`.
    fn run_until(&mut self, seconds: i64) {
        while self.now < START + seconds {
            self.now += 60;
            for index in 0..NODES.len() {
                if self.nodes[index].is_up {
                    self.tick(index);
                }
            }
        }
    }

    fn restart(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.scheduler = Scheduler::new(NODES[index], TimeZone::UTC, self.now + node.skew);
        (node.is_up, node.active) = (true, None);
    }
}

fn vmid() -> Vmid {
    Vmid::try_from(100).unwrap()
}

#[test]
fn a_queued_run_follows_a_migrating_guest_and_is_not_repeated_after_another_migration() {
    let mut cluster = Cluster::new("schedule hourly;pool prod");
    cluster.is_locked = true;
    cluster.run_until(HOUR + 1200);
    (cluster.owner, cluster.is_locked) = (1, false);
    cluster.run_until(HOUR + 1260);
    cluster.succeed(1);
    cluster.owner = 2;
    cluster.run_until(2 * HOUR - 60);
    assert_eq!((cluster.backups, cluster.reports), (vec![(1, 1)], vec![(1, RunResult::Succeeded)]));
}

#[test]
fn a_guest_that_stays_locked_fails_after_lockwait() {
    let mut cluster = Cluster::new("schedule 1:00;all 1;lockwait 10");
    cluster.is_locked = true;
    cluster.run_until(HOUR + 540);
    assert_eq!(cluster.reports, []);
    cluster.run_until(2 * HOUR);
    assert_eq!((cluster.backups, cluster.reports), (vec![], vec![(1, RunResult::Failed)]));
}

#[test]
fn the_other_nodes_report_each_event_of_an_offline_owner_once_and_one_is_made_up_for_on_request() {
    for (option, made_up) in [(0, vec![]), (1, vec![(1, 0)])] {
        let mut cluster = Cluster::new(&format!("schedule hourly;all 1;repeat-missed {option}"));
        cluster.nodes[0].is_up = false;
        cluster.run_until(2 * HOUR + 1200);
        cluster.restart(0);
        cluster.run_until(2 * HOUR + 1800);
        assert_eq!(cluster.reports, [(1, RunResult::Missed), (2, RunResult::Missed)]);
        assert_eq!(cluster.backups, made_up);
    }
}

#[test]
fn an_owner_that_never_schedules_is_reported() {
    let mut cluster = Cluster::new("schedule hourly;all 1;enabled 0");
    cluster.nodes[0].is_up = false;
    cluster.jobs = jobs_of("schedule hourly;all 1");
    cluster.run_until(HOUR + GRACE);
    assert_eq!(cluster.reports, [(1, RunResult::Missed)]);
}

#[test]
fn a_guest_that_is_recovered_within_the_grace_time_is_backed_up() {
    let mut cluster = Cluster::new("schedule hourly;vmid 100");
    cluster.nodes[0].is_up = false;
    cluster.run_until(HOUR + 180);
    cluster.owner = 1;
    cluster.run_until(HOUR + 1200);
    assert_eq!((cluster.backups, cluster.reports), (vec![(1, 1)], vec![]));
}

#[test]
fn an_interrupted_run_fails_and_a_late_result_corrects_that() {
    let mut cluster = Cluster::new("schedule hourly;all 1");
    cluster.run_until(HOUR);
    cluster.restart(0);
    cluster.run_until(2 * HOUR);
    cluster.nodes[0].is_up = false;
    cluster.run_until(2 * HOUR + 600);
    cluster.succeed(0);
    assert_eq!(cluster.backups, [(1, 0), (2, 0)]);
    assert_eq!(cluster.reports, [(1, RunResult::Failed), (2, RunResult::Failed), (2, RunResult::Succeeded)]);
}

#[test]
fn an_event_during_a_long_backup_is_missed() {
    let mut cluster = Cluster::new("schedule hourly;all 1");
    cluster.run_until(2 * HOUR + 600);
    cluster.succeed(0);
    cluster.run_until(3 * HOUR);
    assert_eq!(cluster.backups, [(1, 0), (3, 0)]);
    assert_eq!(cluster.reports, [(2, RunResult::Missed), (1, RunResult::Succeeded)]);
}

#[test]
fn a_changed_job_does_not_run_for_past_events_and_an_unselected_guest_is_forgotten() {
    let mut cluster = Cluster::new("schedule 5:00;all 1");
    cluster.run_until(2 * HOUR + 60);
    cluster.jobs = jobs_of("schedule 2,3:00;all 1");
    cluster.run_until(3 * HOUR);
    cluster.succeed(0);
    assert_eq!(
        (&cluster.backups[..], &cluster.reports[..]),
        (&[(3, 0)][..], &[(3, RunResult::Succeeded)][..])
    );
    for (lines, is_kept) in
        [("all 1;mode fast", true), ("all 1;node b", false), ("exclude 100", false), ("pool none", false)]
    {
        cluster.jobs = jobs_of(&format!("schedule 2,3:00;{lines}"));
        cluster.run_until(cluster.now - START + 120);
        assert_eq!(cluster.record.jobs.contains_key("j"), is_kept, "{lines}");
    }
}

#[test]
fn a_wrong_clock_does_not_suppress_backups() {
    let mut cluster = Cluster::new("schedule hourly;all 1");
    cluster.nodes[1].skew = 1000 * HOUR;
    cluster.run_until(HOUR);
    cluster.succeed(0);
    assert_eq!(cluster.backups, [(1, 0)]);

    (cluster.nodes[0].skew, cluster.nodes[1].skew) = (1000 * HOUR, 0);
    cluster.run_until(HOUR + 60);
    cluster.succeed(0);
    cluster.nodes[0].skew = 0;
    cluster.run_until(2 * HOUR);
    assert_eq!(cluster.backups.last(), Some(&(2, 0)));
}

#[derive(Debug, Clone)]
enum Step {
    Wait(i64),
    Migrate(usize),
    Crash(usize),
    Restart(usize),
    Finish(usize, bool),
    Lock(bool),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (1_i64..50).prop_map(Step::Wait),
        1 => (0_usize..3).prop_map(Step::Migrate),
        1 => (0_usize..3).prop_map(Step::Crash),
        1 => (0_usize..3).prop_map(Step::Restart),
        3 => (0_usize..3, any::<bool>()).prop_map(|(node, succeeds)| Step::Finish(node, succeeds)),
        1 => any::<bool>().prop_map(Step::Lock),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn every_event_is_backed_up_at_most_once_and_none_passes_silently(
        steps in prop::collection::vec(step(), 0..40),
        repeats in 0..2,
        skews in [-90_i64..90, -90_i64..90],
    ) {
        let mut cluster = Cluster::new(&format!("schedule hourly;all 1;lockwait 90;repeat-missed {repeats}"));
        [cluster.nodes[1].skew, cluster.nodes[2].skew] = skews;
        for step in steps {
            match step {
                Step::Wait(minutes) => cluster.run_until(cluster.now - START + minutes * 60),
                Step::Migrate(node) => cluster.owner = node,
                // One node stays up, so that each event gets a report of its own.
                Step::Crash(node) if cluster.nodes.iter().filter(|node| node.is_up).count() > 1 => {
                    (cluster.nodes[node].is_up, cluster.nodes[node].active) = (false, None);
                }
                Step::Crash(_) => {}
                Step::Restart(node) => cluster.restart(node),
                Step::Finish(node, true) => cluster.succeed(node),
                Step::Finish(node, false) => cluster.finish(node, Ending::Failed("full".into())),
                Step::Lock(is_locked) => cluster.is_locked = is_locked,
            }
        }
        cluster.is_locked = false;
        (0..3).for_each(|node| cluster.restart(node));
        let last = (cluster.now - START) / HOUR + 2;
        while cluster.now < START + last * HOUR + 600 {
            cluster.run_until(cluster.now - START + 60);
            (0..3).for_each(|node| cluster.succeed(node));
        }

        for hour in 1..=last {
            let backups = cluster.backups.iter().filter(|(event, _)| *event == hour).count();
            let reports: Vec<RunResult> =
                cluster.reports.iter().filter(|(event, _)| *event == hour).map(|(_, result)| *result).collect();
            let successes = reports.iter().filter(|result| **result == RunResult::Succeeded).count();
            prop_assert!(backups <= 1 && successes <= backups, "hour {hour}: {:?}", cluster.backups);
            prop_assert!(!reports.is_empty(), "hour {hour}: {:?}", cluster.reports);
        }
        prop_assert_eq!(cluster.reports.last(), Some(&(last, RunResult::Succeeded)));
    }
}
