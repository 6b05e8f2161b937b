//! The rolling update in a small model of a cluster. The whole-cluster simulator adds the real config store and mover.

use std::{collections::BTreeMap, time::Duration};

use proptest::prelude::*;
use update_core::{
    Action, Facts, Job, JobKind, LineKind, Local, Maintenance, Member, Options, Output, Reboot, Record,
    Rejected, Report, Request, State, Step, Transfer, Updater,
};

const NAMES: [&str; 3] = ["a", "b", "c"];
const OPTIONS: Options = Options { reboot: None, node_timeout: 60, shutdown_unplaced: false };
const FIXTURE: &str = include_str!("data/update-v1.json");

struct Host {
    updater: Updater,
    is_up: bool,
    report: Report,
    local: Local,
    jobs: BTreeMap<String, Job>,
    /// The job that runs.
    running: Option<(String, JobKind)>,
    /// How its update command ends.
    result: Job,
    /// Starts of its update command.
    runs: u32,
}

struct Cluster {
    record: Record,
    hosts: BTreeMap<&'static str, Host>,
    now: Duration,
}

impl Host {
    fn power_off(&mut self, name: &str) {
        if let Some((id, _)) = self.running.take() {
            self.jobs.insert(id, Job::Interrupted);
        }
        (self.updater, self.is_up, self.local.reboot_required) = (Updater::new(name), false, false);
        self.local.boot.push('+');
    }

    /// Whatever is under way ends.
    fn advance(&mut self, name: &str) {
        match self.running.clone() {
            Some((id, JobKind::Update)) => {
                self.jobs.insert(id, self.result.clone());
                (self.running, self.local.reboot_required) = (None, true);
            }
            Some((_, JobKind::Reboot)) => {
                self.power_off(name);
                self.is_up = true;
            }
            None => {}
        }
        match self.local.maintenance {
            Maintenance::Draining(_) => self.local.maintenance = Maintenance::Drained,
            Maintenance::Returning(_) => self.local.maintenance = Maintenance::Off,
            _ => {}
        }
    }
}

impl Cluster {
    fn new() -> Self {
        let host = |name| Host {
            updater: Updater::new(name),
            is_up: true,
            report: Report { has_command: true, can_reboot: true, ..Report::default() },
            local: Local::default(),
            jobs: BTreeMap::new(),
            running: None,
            result: Job::Succeeded,
            runs: 0,
        };
        let record = Record::new("u1", "root@pam", &NAMES.map(str::to_owned), OPTIONS);
        Self { record, hosts: NAMES.map(|name| (name, host(name))).into(), now: Duration::ZERO }
    }

    fn host(&mut self, name: &str) -> &mut Host {
        self.hosts.get_mut(name).expect("a node")
    }

    fn facts(&self, name: &str) -> Facts {
        let member = |host: &Host| {
            let report = Report { is_busy: host.running.is_some(), ..host.report.clone() };
            Member { votes: 1, report: host.is_up.then_some(report).ok_or_else(|| "is offline".to_owned()) }
        };
        let own = &self.hosts[name];
        let job = self.record.job().and_then(|id| own.jobs.get(&id).cloned()).unwrap_or_default();
        let members = self.hosts.iter().map(|(name, host)| ((*name).to_owned(), member(host))).collect();
        Facts { members, quorum: 2, local: Local { job, ..own.local.clone() } }
    }

    /// One second, in which each node that is up takes one step.
    fn tick(&mut self) {
        self.now += Duration::from_secs(1);
        for name in self.hosts.keys().copied().collect::<Vec<_>>() {
            let up = self.hosts.values().filter(|host| host.is_up).count();
            let (are_all_up, facts) = (up == self.hosts.len(), self.facts(name));
            let host = self.hosts.get_mut(name).expect("a node");
            if !host.is_up || up < 2 {
                host.updater.disconnected();
                continue;
            }
            match host.updater.step(self.now, &self.record, &facts) {
                Some(Action::Write(record)) => {
                    self.record = Record::parse(&record.to_bytes()).expect("valid")
                }
                Some(action @ (Action::Drain | Action::Return)) => {
                    let is_drain = action == Action::Drain;
                    host.local.maintenance =
                        if is_drain { Maintenance::Draining(1) } else { Maintenance::Returning(1) };
                    host.updater.called(Ok(()));
                }
                Some(Action::Launch { job, kind }) => {
                    assert!(are_all_up && host.local.maintenance == Maintenance::Drained);
                    assert_eq!(host.jobs.insert(job.clone(), Job::Running), None);
                    host.runs += u32::from(kind == JobKind::Update);
                    host.running = Some((job, kind));
                }
                None => {}
            }
            if self.now.as_secs().is_multiple_of(4) {
                host.advance(name);
            }
        }
    }

    fn until(&mut self, wanted: impl Fn(&Self) -> bool) {
        for _ in 0..1000 {
            if wanted(self) {
                return;
            }
            self.tick();
        }
        panic!("{:#?}", self.record);
    }

    fn reach(&mut self, name: &str, step: Step) {
        self.until(|it| it.record.current().is_some_and(|node| node.name == name && node.step == step));
    }

    fn settle(&mut self) -> State {
        self.until(|it| !it.record.state.is_active());
        self.record.state
    }

    fn request(&mut self, request: Request) {
        self.record = self.record.request(request, "root@pam").expect("allowed");
    }

    fn runs(&self) -> Vec<u32> {
        self.hosts.values().map(|host| host.runs).collect()
    }

    fn steps(&self) -> Vec<Step> {
        self.record.nodes.iter().map(|node| node.step).collect()
    }

    #[track_caller]
    fn fails_with(&mut self, text: &str) {
        assert_eq!(self.settle(), State::Failed);
        assert!(self.record.failure.contains(text), "{}", self.record.failure);
    }
}

#[test]
fn a_node_waits_for_its_replicas_before_its_drain_and_its_return_but_not_for_ever() {
    let mut cluster = Cluster::new();
    for (node, before, step) in [("a", Step::Command, Step::Check), ("b", Step::Command, Step::Wait)] {
        cluster.reach(node, before);
        cluster.host("b").local.resyncing = vec!["guest 100 on node 'b'".to_owned()];
        (0..1000).for_each(|_| cluster.tick());
        assert_eq!((cluster.record.state, cluster.steps()[1]), (State::Running, step));
        assert!(
            cluster.record.waiting_for.starts_with("the replica of guest 100 on node 'b' is not current")
        );
        cluster.host("b").local.resyncing.clear();
    }
    cluster.host("c").local.resyncing = vec!["guest 101 on node 'a'".to_owned()];
    cluster.reach("c", Step::Check);
    (0..7000).for_each(|_| cluster.tick());
    cluster.fails_with("timed out after 7200 s: the replica of guest 101");
    assert_eq!(cluster.runs(), [1, 1, 0]);
}

#[test]
fn a_node_is_not_rebooted_while_it_has_the_only_current_copy_of_a_running_vm() {
    let mut cluster = Cluster::new();
    cluster.reach("b", Step::Reboot);
    let boot = cluster.host("b").local.boot.clone();
    cluster.host("b").local.only_copies = vec!["guest 100 on node 'a'".to_owned()];
    (0..1000).for_each(|_| cluster.tick());
    assert_eq!((cluster.steps()[1], &cluster.host("b").local.boot), (Step::Reboot, &boot));
    cluster.host("b").local.only_copies.clear();
    assert_eq!(cluster.settle(), State::Succeeded);
}

#[test]
fn each_node_is_updated_once_and_keeps_its_maintenance_mode_and_its_reboot_policy() {
    let mut cluster = Cluster::new();
    cluster.host("b").local.maintenance = Maintenance::Drained;
    cluster.host("c").report.reboot = Reboot::Never;
    assert_eq!(cluster.settle(), State::Succeeded);
    assert_eq!(cluster.runs(), [1, 1, 1]);
    let modes: Vec<_> = cluster.hosts.values().map(|host| host.local.maintenance.clone()).collect();
    assert_eq!(modes, [Maintenance::Off, Maintenance::Drained, Maintenance::Off]);
    assert_eq!(
        cluster.record.nodes.iter().map(|node| node.rebooted).collect::<Vec<_>>(),
        [true, true, false]
    );
    assert!(
        cluster
            .record
            .log
            .iter()
            .any(|line| line.kind == LineKind::Warning && line.text.contains("c: it needs a reboot"))
    );
    assert_eq!(cluster.record.request(Request::Resume, "x"), Err(Rejected(State::Succeeded)));
}

#[test]
fn a_failed_or_interrupted_command_runs_again_only_on_request() {
    let mut cluster = Cluster::new();
    cluster.host("a").result = Job::Failed("exited with status 1".into());
    cluster.fails_with("the update command of node 'a' exited with status 1; node 'a' is in maintenance");
    cluster.host("a").result = Job::Succeeded;
    cluster.request(Request::Resume);
    cluster.until(|it| it.hosts["a"].running.is_some());
    cluster.host("a").power_off("a");
    cluster.host("a").is_up = true;
    cluster.fails_with("was interrupted");
    assert_eq!(cluster.runs(), [2, 0, 0]);
    cluster.request(Request::Resume);
    assert_eq!((cluster.settle(), cluster.runs()), (State::Succeeded, vec![3, 1, 1]));
}

#[test]
fn the_others_fail_the_update_if_its_node_stays_away_and_a_resume_does_not_reboot_it_again() {
    let mut cluster = Cluster::new();
    cluster.reach("b", Step::Reboot);
    cluster.host("b").power_off("b");
    cluster.fails_with("timed out after 60 s: node 'b' is offline");
    cluster.host("b").is_up = true;
    cluster.request(Request::Resume);
    assert_eq!((cluster.settle(), cluster.runs()), (State::Succeeded, vec![1, 1, 1]));
    assert_eq!(cluster.host("b").local.boot, "+");
}

#[test]
fn no_node_reboots_while_another_is_down() {
    let mut cluster = Cluster::new();
    cluster.until(|it| it.hosts["a"].running.is_some());
    cluster.host("c").power_off("c");
    cluster.fails_with("node 'c' is offline; without node 'a' the cluster would lose quorum");
    cluster.request(Request::Cancel);
    assert_eq!(cluster.record.state, State::Cancelled);
    assert_eq!(
        (cluster.host("a").local.boot.len(), &cluster.hosts["a"].local.maintenance),
        (0, &Maintenance::Drained)
    );
}

#[test]
fn an_obstacle_stops_the_update_before_anything_moves() {
    type Spoil = fn(&mut Cluster);
    let cases: [(Spoil, &str); 3] = [
        (|it| it.host("a").report.has_command = false, "has no update command"),
        (|it| it.host("c").report.problems.push("had is not responding".into()), "node 'c': had is not"),
        (|it| it.host("a").local.drain_obstacles.push("guest 100 cannot leave".into()), "guest 100"),
    ];
    for (spoil, text) in cases {
        let mut cluster = Cluster::new();
        spoil(&mut cluster);
        cluster.fails_with(text);
        assert_eq!(
            (cluster.steps()[0], &cluster.hosts["a"].local.maintenance),
            (Step::Check, &Maintenance::Off)
        );
    }
}

#[test]
fn a_pause_lets_the_command_finish_and_a_cancellation_brings_the_guests_back() {
    let mut cluster = Cluster::new();
    cluster.until(|it| it.hosts["b"].running.is_some());
    cluster.request(Request::Pause);
    assert_eq!((cluster.settle(), cluster.steps()[1]), (State::Paused, Step::Reboot));
    cluster.request(Request::Cancel);
    assert_eq!(
        (cluster.settle(), cluster.steps()),
        (State::Cancelled, vec![Step::Done, Step::Done, Step::Skipped])
    );
    assert_eq!(
        (cluster.host("b").local.boot.len(), &cluster.hosts["b"].local.maintenance),
        (0, &Maintenance::Off)
    );
}

#[test]
fn a_cancellation_outlasts_a_failure() {
    let mut cluster = Cluster::new();
    cluster.host("a").result = Job::Failed("exited with status 1".into());
    cluster.until(|it| it.hosts["a"].running.is_some());
    cluster.request(Request::Cancel);
    cluster.fails_with("complete the cancellation");
    cluster.request(Request::Resume);
    assert_eq!((cluster.settle(), cluster.runs()), (State::Cancelled, vec![1, 0, 0]));
    assert_eq!(cluster.hosts["a"].local.maintenance, Maintenance::Off);
}

#[test]
fn a_ring_member_whose_command_has_stopped_its_daemon_gets_an_hour_more() {
    let mut cluster = Cluster::new();
    cluster.reach("a", Step::Command);
    let (mut facts, mut watcher) = (cluster.facts("b"), Updater::new("b"));
    facts.members.insert("a".into(), Member { votes: 1, report: Err("does not respond".into()) });
    let fails = [0, 3600, 3660].map(|seconds| {
        let action = watcher.step(Duration::from_secs(seconds), &cluster.record, &facts);
        matches!(action, Some(Action::Write(record)) if record.state == State::Failed)
    });
    assert_eq!(fails, [false, false, true]);
}

#[test]
fn a_node_that_left_the_cluster_is_skipped() {
    let mut cluster = Cluster::new();
    cluster.record = Record::new("u2", "root@pam", &["gone".to_owned(), "a".to_owned()], OPTIONS);
    assert_eq!((cluster.settle(), cluster.steps()), (State::Succeeded, vec![Step::Skipped, Step::Done]));
}

#[test]
fn votes_count_and_so_does_a_quorum_device_that_votes_for_every_remaining_node() {
    let keeps_quorum = |quorum, nodes: &[(u32, u32)]| {
        let member = |&(votes, device_votes)| Member {
            votes,
            report: Ok(Report { has_command: true, device_votes, ..Report::default() }),
        };
        let members = NAMES.map(str::to_owned).into_iter().zip(nodes.iter().map(member)).collect();
        Facts { members, quorum, ..Facts::default() }.node_obstacles("a", None).is_empty()
    };
    assert!(!keeps_quorum(1, &[(1, 0)]));
    assert!(!keeps_quorum(2, &[(1, 0), (1, 0)]));
    assert!(keeps_quorum(1, &[(1, 0), (1, 0)]), "two_node");
    assert!(keeps_quorum(2, &[(1, 1), (1, 1)]));
    assert!(!keeps_quorum(2, &[(1, 1), (1, 0)]));
    assert!(!keeps_quorum(3, &[(2, 0), (1, 0), (1, 0)]));
}

#[test]
fn the_log_is_bounded_and_drops_old_output_first() {
    let mut cluster = Cluster::new();
    cluster.reach("a", Step::Command);
    cluster.host("a").local.output = Output { lines: vec!["x\n".repeat(5000); 200], offset: 1 };
    cluster.tick();
    assert!(cluster.record.to_bytes().len() < 100 << 10);
    assert_eq!((cluster.record.log[0].sequence, cluster.record.output_offset), (1, 1));
    assert!(cluster.record.log.iter().all(|line| !line.text.contains('\n')));
}

#[test]
fn version_1_is_read_and_written_and_a_newer_or_damaged_record_is_rejected() {
    let record = Record::parse(FIXTURE.as_bytes()).expect("valid");
    assert_eq!(record.job().as_deref(), Some("5f0c1f0e7d534d0b-10"));
    assert_eq!(record.to_bytes(), FIXTURE.trim_end().as_bytes());
    let changed = |old, new| Record::parse(FIXTURE.replace(old, new).as_bytes());
    assert!(matches!(changed("version\":1", "version\":3"), Err(quorate_state::Error::Newer(_))));
    for (old, new) in
        [("5f0c", "../"), ("pending", "drain"), ("\"step\":\"reboot", "\"step\":\"done"), ("{", "")]
    {
        assert!(matches!(changed(old, new), Err(quorate_state::Error::Invalid(_))), "{new}");
    }
}

#[test]
fn a_record_with_a_package_has_version_2_and_a_valid_checksum() {
    let fixture = include_str!("data/update-v2.json").trim_end();
    let record = Record::parse(fixture.as_bytes()).expect("valid");
    assert!(record.package.is_some() && record.to_bytes() == fixture.as_bytes());
    assert!(Record::parse(fixture.replacen("0123456789", "../../../a", 1).as_bytes()).is_err());
}

#[test]
fn a_node_is_not_drained_before_it_has_the_package_and_only_a_stalled_copy_fails() {
    let mut cluster = Cluster::new();
    for received in 0..3 * OPTIONS.node_timeout {
        cluster.host("a").local.transfer = Some(Transfer { received, failure: None });
        cluster.tick();
    }
    assert_eq!((cluster.record.state, cluster.record.nodes[0].step), (State::Running, Step::Check));
    cluster.host("a").local.transfer = Some(Transfer { received: 1, failure: Some("disk full".to_owned()) });
    assert_eq!(cluster.settle(), State::Failed);
    assert!(
        cluster.record.failure.contains("disk full")
            && cluster.host("a").local.maintenance == Maintenance::Off
    );
    cluster.host("a").local.transfer = None;
    cluster.request(Request::Resume);
    assert_eq!(cluster.settle(), State::Succeeded);
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 128,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn after_any_crashes_and_requests_it_ends_with_all_nodes_in_service(
        events in proptest::collection::vec((0..12_u32, 0..3_usize, 0..16_u8), 0..12),
    ) {
        let (mut cluster, mut retries) = (Cluster::new(), 0);
        for (ticks, index, event) in events {
            (0..ticks).for_each(|_| cluster.tick());
            let (name, state) = (NAMES[index], cluster.record.state);
            let request = match event {
                0..4 => { cluster.host(name).power_off(name); continue }
                4..8 => { cluster.host(name).is_up = true; continue }
                8..11 => { cluster.host(name).updater = Updater::new(name); continue }
                11..13 => Request::Pause,
                13 if state != State::Failed => Request::Cancel,
                _ => Request::Resume,
            };
            retries += u32::from(state == State::Failed && request == Request::Resume);
            if let Ok(record) = cluster.record.request(request, "root@pam") {
                cluster.record = record;
            }
            prop_assert!(cluster.hosts.values().filter(|host| host.local.maintenance != Maintenance::Off).count() <= 1);
        }
        cluster.hosts.values_mut().for_each(|host| host.is_up = true);
        while !cluster.settle().is_final() {
            retries += u32::from(cluster.record.state == State::Failed);
            prop_assert!(retries < 20);
            cluster.request(Request::Resume);
        }
        prop_assert!(cluster.runs().iter().map(|runs| runs.saturating_sub(1)).sum::<u32>() <= retries);
        prop_assert!(cluster.hosts.values().all(|host| host.local.maintenance == Maintenance::Off));
    }

    #[test]
    fn a_corrupted_record_never_panics(at in 0..FIXTURE.len(), byte: u8) {
        let mut content = FIXTURE.as_bytes().to_vec();
        content[at] = byte;
        if let Ok(record) = Record::parse(&content) {
            Updater::new("a").step(Duration::ZERO, &record, &Cluster::new().facts("a"));
        }
    }
}
