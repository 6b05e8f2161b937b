//! HA, the rolling update and the floating address: runs replay, the sweep covers every step, and the checkers can fail.
//!
//! `make simulate` runs the seeds and the sweep themselves.

use std::time::Duration;

use simulator::{
    mutation::Mutation,
    outages::{Absence, Pair, ReplicaCase},
    services::{
        Return, distant, power_off_all,
        replication::{Race, race},
        return_without_replica, stall,
        sweep::Story,
    },
    simulation::{Options, Report, run, run_caught},
    trace::Lines,
};

fn options(seed: u64) -> Options {
    Options { services: true, ..Options::of(seed) }
}

#[test]
fn a_seed_replays_with_or_without_its_lines() {
    let (silent, told) = (run(options(1)), run(Options { lines: Lines::Tail, ..options(1) }));
    assert_eq!(silent.violation, None);
    assert_eq!((silent.hash, silent.events), (told.hash, told.events));
    assert!(silent.services.moves > 0 && silent.services.takeovers > 0, "{:?}", silent.services);
}

#[test]
fn a_distant_node_keeps_its_guest_and_helps_to_recover_that_of_the_master() {
    for (token, round_trip) in [(1000, 1500), (3000, 1500), (6000, 2400)] {
        let report = distant::run(token, round_trip, Lines::Off);
        assert_eq!(report.violation, None, "{round_trip} ms");
        assert_eq!((report.services.fences, report.services.moves), (1, 1), "{round_trip} ms");
    }
}

#[test]
fn a_sudden_long_delay_costs_no_vm() {
    for (far, delay) in [(2, 260), (2, 400), (2, 450), (2, 550), (2, 800), (2, 1800), (0, 400), (0, 1500)] {
        let report = distant::jump(far, delay, None, None);
        assert_eq!(report.violation, None, "node {far}, {delay} ms");
        assert_eq!((report.services.fences, report.services.moves), (0, 0), "node {far}, {delay} ms");
    }
}

#[test]
fn a_sudden_long_delay_with_packet_loss_costs_no_vm() {
    let report = distant::lossy_jump(2, 450, None);
    assert_eq!(report.violation, None);
    assert_eq!((report.services.fences, report.services.moves), (0, 0));
}

#[test]
fn a_manager_that_ignores_the_readmission_takes_the_distant_nodes_vm_over() {
    let report = distant::lossy_jump(2, 450, Some(Mutation::IgnoreReadmission));
    assert_eq!(report.services.fences, 1);
}

#[test]
fn a_node_that_dies_before_its_readmission_is_recovered_in_the_usual_time() {
    let report = distant::jump(2, 500, Some(Duration::from_secs(4)), None);
    assert_eq!(report.violation, None);
    assert_eq!((report.services.fences, report.services.moves), (1, 1));
}

/// Whether a VM is suspended, for stalls of 6 s that begin at four points between two renewals.
fn a_stall_suspends(mutation: Option<Mutation>) -> [bool; 4] {
    let ms = Duration::from_millis;
    [0, 500, 1000, 1500].map(|delay| stall::run(ms(delay), ms(6000), ms(500), mutation).violation.is_some())
}

#[test]
fn a_renewal_that_takes_most_of_the_lease_saves_it_unless_it_is_retried() {
    assert_eq!(a_stall_suspends(None), [false; 4]);
    assert!(a_stall_suspends(Some(Mutation::RetryRenewalEarly)).contains(&true));
}

#[test]
fn a_second_stall_keeps_the_lease_unless_the_renewal_has_aged_unsent() {
    let ms = Duration::from_millis;
    let suspends = |mutation| {
        [0, 500, 1000, 1500].map(|delay| stall::run_twice(ms(delay), ms(6000), mutation).violation.is_some())
    };
    assert_eq!(suspends(None), [false; 4]);
    assert!(suspends(Some(Mutation::KeepUnsentRenewal)).contains(&true));
}

#[test]
fn a_learner_keeps_its_guest_for_longer_than_a_lease_unless_it_does_not_touch() {
    let run = |delay, mutation| {
        stall::run_learner(Duration::from_millis(delay), Duration::from_secs(25), 0, mutation)
    };
    for delay in [0, 1000] {
        let report = run(delay, None);
        assert_eq!((report.violation, report.services.fences), (None, 0));
    }
    assert!(run(0, Some(Mutation::NoTouch)).violation.is_some());
}

#[test]
fn a_learner_keeps_its_guest_with_a_status_file_of_several_pieces() {
    let run = |mutation| stall::run_learner(Duration::ZERO, Duration::from_secs(25), 600_000, mutation);
    let report = run(None);
    assert_eq!((report.violation, report.services.fences), (None, 0));
    assert!(run(Some(Mutation::NoTouch)).violation.is_some());
}

/// Fails unless even the quick sweep has a case for each of the three nodes at each of these steps.
#[track_caller]
fn sweeps(story: Story, prefix: &str, expected: &[&str]) {
    let (report, steps) = story.rehearse(Lines::Off, None);
    assert_eq!(report.violation, None);
    let cases = story.cases(&steps, false);
    for step in expected.iter().map(|step| format!("{prefix}{step}")) {
        let nodes: Vec<usize> = cases.iter().filter(|case| case.step == step).map(|case| case.node).collect();
        assert_eq!(nodes, [0, 1, 2], "'{step}' among {steps:#?}");
    }
}

#[test]
fn the_sweep_covers_every_step_of_an_update() {
    let steps = [
        "Check",
        "Drain",
        "Command",
        "command started",
        "command stopped the daemons",
        "command succeeded",
        "Reboot",
        "reboot command started",
        "powering off",
        "Wait",
        "Return",
        "Done",
    ];
    sweeps(Story::Update, "update of hp2: ", &steps);
}

#[test]
fn the_sweep_covers_every_step_of_a_recovery() {
    let steps = [
        "hp2 is cut off",
        "vm:100 is Fence on hp2",
        "vm:100 suspended by its guard on hp2",
        "vm:100 killed by fencing on hp2",
        "hp2 fenced",
        "vm:100 moved from hp2 to hp3",
        "vm:100 lease acquired on hp3",
        "vm:100 started on hp3",
    ];
    sweeps(Story::Recovery, "", &steps);
}

#[test]
fn the_sweep_covers_every_step_of_a_migration() {
    let steps = [
        "vm:100 migration requested",
        "vm:100 is Migrate on hp2",
        "vm:100 migration from hp2 to hp3: locked",
        "vm:100 migration from hp2 to hp3: target ready",
        "vm:100 migration from hp2 to hp3: paused",
        "vm:100 moved from hp2 to hp3",
        "vm:100 resumed on hp3",
        "ct:101 is Relocate on hp2",
        "ct:101 shut down on hp2",
        "ct:101 moved from hp2 to hp3",
        "ct:101 started on hp3",
    ];
    sweeps(Story::Migration, "", &steps);
}

/// Fails unless one of the runs breaks this property.
#[track_caller]
fn breaks(property: &str, runs: impl IntoIterator<Item = Report>) {
    let mut others = Vec::new();
    for (_, violation) in runs.into_iter().filter_map(|report| report.violation) {
        if violation.property.starts_with(property) {
            return;
        }
        others.push(violation.to_string());
    }
    panic!("{property} was never broken, but: {others:#?}");
}

fn rehearsal(story: Story, mutation: Mutation) -> [Report; 1] {
    [story.rehearse(Lines::Off, Some(mutation)).0]
}

/// The cases of the update at one step.
fn update_at(step: &str, mutation: Mutation) -> impl Iterator<Item = Report> {
    let cases = Story::Update.cases(&[step.to_owned()], true);
    cases.into_iter().map(move |case| case.run(Lines::Off, Some(mutation)))
}

fn seeds(mutation: Mutation) -> impl Iterator<Item = Report> {
    (1..=40).map(move |seed| run_caught(Options { mutation: Some(mutation), ..options(seed) }))
}

#[test]
fn without_guards_a_guest_runs_twice() {
    breaks("P13", rehearsal(Story::Recovery, Mutation::NoGuards));
}

/// Seeds that begin with this outage, under a majority quorum.
fn outages(number: u64, mutation: Mutation) -> impl Iterator<Item = Report> {
    let seeds = (0..20).map(move |round| round * 24 + number * 4);
    seeds.map(move |seed| run_caught(Options { outages: true, mutation: Some(mutation), ..options(seed) }))
}

#[test]
fn a_needless_kill_a_stale_resume_and_a_hasty_takeover_are_caught() {
    breaks("P18.1", outages(0, Mutation::KillOnExpiry));
    breaks("P18.2", outages(1, Mutation::ResumeBlindly));
    breaks("P18.3", outages(0, Mutation::NoGrace));
}

#[test]
fn guests_that_do_not_wait_for_their_storage_stay_down_after_a_power_cut() {
    breaks("P19.1", outages(2, Mutation::GiveUpOnStorage));
}

#[test]
fn a_lease_without_its_exemptions_is_caught() {
    breaks("P18.4", outages(4, Mutation::DropExemptions));
}

#[test]
fn with_two_node_a_manager_that_overlooks_the_override_recovers_nothing() {
    let mutation = Some(Mutation::OverlookOverride);
    // These seeds have `two_node`, and begin with an override.
    let seeds = (0..20).map(|round| round * 24 + 13);
    breaks("P19.2", seeds.map(|seed| run_caught(Options { outages: true, mutation, ..options(seed) })));
}

#[test]
fn when_all_hosts_power_off_only_the_extended_lease_gives_guests_their_shutdown_time() {
    // The last time exceeds one step of the local lease.
    let cases = [("conditional", 60), ("migrate", 60), ("freeze", 30), ("failover", 620)];
    for (seed, (policy, down)) in (1..).zip(cases) {
        let down = Duration::from_secs(down);
        assert_eq!(power_off_all(policy, down, options(seed)).violation, None, "{policy}");
        let mutated = Options { mutation: Some(Mutation::NoLeaseExtension), ..options(seed) };
        breaks("P19.3", [power_off_all(policy, down, mutated)]);
    }
}

#[test]
fn after_a_power_cut_two_nodes_run_all_guests_although_the_third_has_no_replica() {
    assert_eq!(return_without_replica(Return::PowerCut, options(1)).violation, None);
}

#[test]
fn no_stale_copy_resumes_when_the_overriding_node_returns_without_its_replica() {
    assert_eq!(return_without_replica(Return::Takeover, options(1)).violation, None);
    let mutated = Options { mutation: Some(Mutation::IgnoreUnsynced), ..options(1) };
    breaks("P18.2", [return_without_replica(Return::Takeover, mutated)]);
}

fn without_replica(seed: u64, mutation: Option<Mutation>) -> Report {
    run_caught(Options { outages: true, absent_replica: true, mutation, ..options(seed) })
}

#[test]
fn a_member_without_a_replica_costs_the_healthy_node_no_guest() {
    // These cases pass through all that the others do, until the writer loses power.
    for seed in (0..ReplicaCase::COUNT).filter(|seed| ReplicaCase::of(*seed).loses_writer) {
        assert_eq!(without_replica(seed, None).violation, None, "seed {seed}: {:?}", ReplicaCase::of(seed));
    }
}

#[test]
fn a_replica_that_stays_in_the_group_with_a_hung_disk_costs_the_healthy_node_its_guests() {
    let case = ReplicaCase { pair: Pair::TwoNode, absence: Absence::HungDisk, loses_writer: false };
    breaks("P22.3", [without_replica(case.seed(), Some(Mutation::StayInGroup))]);
}

#[test]
fn a_stale_replica_that_continues_alone_is_caught() {
    let case = ReplicaCase { pair: Pair::TwoNode, absence: Absence::Down, loses_writer: true };
    breaks("P22.2", [without_replica(case.seed(), Some(Mutation::TrustLoneNode))]);
}

/// The races around the moment of the takeover.
fn close_races(has_device: bool, mutation: Option<Mutation>) -> impl Iterator<Item = Report> {
    let cases = (0..2).flat_map(|seed| (0..4).map(move |ticks| (seed, ticks)));
    cases.map(move |(seed, ticks)| {
        race(Race::Fenced(ticks), has_device, Options { mutation, ..options(seed) })
    })
}

#[test]
fn of_a_takeover_and_a_commit_of_stale_either_wins_but_never_both() {
    for has_device in [false, true] {
        let moves = close_races(has_device, None).map(|report| {
            assert_eq!(report.violation, None, "QDevice: {has_device}");
            report.services.moves
        });
        let moves: Vec<u64> = moves.collect();
        assert!(moves.contains(&0) && moves.contains(&1), "QDevice: {has_device}: {moves:?}");
    }
}

#[test]
fn a_takeover_without_the_compare_and_swap_is_caught() {
    for has_device in [false, true] {
        breaks("P23", close_races(has_device, Some(Mutation::PromoteUnchecked)));
    }
}

#[test]
fn a_replica_is_promoted_only_by_the_side_that_knows_it_to_be_current() {
    // The QDevice sides with the lowest node ID, and the seed selects the primary.
    for (case, has_device, seed, moves) in [
        (Race::Partition, false, 0, 1),
        (Race::Partition, true, 0, 0),
        (Race::Partition, true, 1, 1),
        (Race::Outdated, false, 0, 0),
        (Race::Outdated, true, 0, 0),
        (Race::Outdated, true, 1, 0),
    ] {
        let report = race(case, has_device, options(seed));
        assert_eq!((report.violation, report.services.moves), (None, moves), "{case:?} {has_device} {seed}");
    }
}

#[test]
fn a_planner_that_lacks_the_rules_or_the_memory_is_caught() {
    breaks("P14.1", seeds(Mutation::IgnoreRules));
    breaks("P14.2", seeds(Mutation::IgnoreMemory));
}

#[test]
fn an_update_that_skips_the_drain_or_the_return_is_caught() {
    breaks("P15.1", rehearsal(Story::Update, Mutation::SkipReturn));
    breaks("P15.3", rehearsal(Story::Update, Mutation::AssumeDrained));
}

#[test]
fn an_update_that_overlooks_a_dead_node_costs_quorum() {
    breaks(
        "P15.2",
        update_at("update of hp2: Command", Mutation::AssumeHealthy).chain(seeds(Mutation::AssumeHealthy)),
    );
}

#[test]
fn a_forgotten_command_is_repeated_silently() {
    breaks("P15.4", update_at("update of hp2: command started", Mutation::ForgetJob));
}

#[test]
fn an_address_without_a_lifetime_is_held_twice() {
    breaks("P16", seeds(Mutation::KeepAddress));
}
