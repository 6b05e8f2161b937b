//! P12: a sick minority does not stall the healthy majority.

use std::time::Duration;

use membership_core::srp::Votes;
use quorate_types::NodeId;
use simulator::{
    fault::Fault,
    gray::Ailment,
    history::Outcome,
    mutation::Mutation,
    network::Quality,
    scenario::Scenario,
    setup::Setup,
    simulation::{Options, Report, run},
};

const MILLI: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The first seed with this ailment, on three nodes.
fn run_with(ailment: Ailment, mutation: Option<Mutation>) -> Report {
    let seed = (1..).find(|seed| Ailment::of(*seed) == ailment).expect("seeds take the ailments in turn");
    run(Options { gray: true, nodes: Some(3), mutation, ..Options::of(seed) })
}

#[test]
fn a_node_with_a_slow_disk_does_not_stall_the_others() {
    let report = run_with(Ailment::SlowDisk(5000), None);

    assert_eq!(report.violation, None);
    assert!(report.tally.acknowledged > 200, "{:?}", report.tally);
}

#[test]
fn a_wiped_node_catches_up_as_a_learner_while_the_others_write() {
    let report = run_with(Ailment::WipedStore, None);

    assert_eq!(report.violation, None);
    assert!(report.tally.snapshots > 0 && report.tally.acknowledged > 200, "{:?}", report.tally);
}

#[test]
fn a_ring_forms_in_time_with_members_that_lose_too_few_packets_to_be_expelled() {
    for (seed, percent) in [(44, 10), (255, 20)] {
        assert_eq!(Ailment::of(seed), Ailment::LossyLink(percent));
        assert_eq!(run(Options { gray: true, ..Options::of(seed) }).violation, None, "seed {seed}");
    }
}

#[test]
fn rounds_that_wait_for_slow_members_are_noticed() {
    let report = run_with(Ailment::SlowDisk(5000), Some(Mutation::WaitForStragglers));

    let (_, violation) = report.violation.expect("a write stalls");
    assert_eq!(violation.property, "P12 a minority does not stall the others");
}

#[test]
fn a_hung_disk_does_not_delay_the_formation_of_rings() {
    // given
    let mut scenario = Scenario::formed_from(Setup::created(3));
    scenario.pass(SECOND);
    scenario.fault(Fault::HangDisk(NodeId::new(3).unwrap(), 20 * SECOND));
    // when
    scenario.partition(&[&[1, 2], &[3]]);
    scenario.expect(SECOND, "apart", |now| now.share_a_ring(&[1, 2]) && now.share_a_ring(&[3]));
    scenario.join_again();
    // then
    scenario.expect(SECOND / 2, "one ring", |now| now.share_a_ring(&[1, 2, 3]));
    scenario.ends_well();
}

#[test]
fn a_ring_that_keeps_a_sick_member_is_noticed() {
    for ailment in [Ailment::LossyLink(40), Ailment::SlowLink(1700), Ailment::StarvedNode(1000)] {
        assert_eq!(run_with(ailment, None).violation, None, "{ailment:?}");

        let (_, violation) =
            run_with(ailment, Some(Mutation::NoQuarantine)).violation.expect("a write stalls");
        assert_eq!(violation.property, "P12 a minority does not stall the others", "{ailment:?}");
    }
}

fn node(id: u32) -> NodeId {
    NodeId::new(id).expect("node ids start at 1")
}

/// Three nodes, of which the third is 290 ms away from the others: the jump excludes it, and it is too far to return
/// within the configured token timeout, which is the limit here.
fn with_a_distant_node(mut setup: Setup) -> Scenario {
    setup.params.slow_link_token = Duration::ZERO;
    let mut scenario = Scenario::formed_from(setup);
    set_links(
        &mut scenario,
        Some(Quality { delay_min: 290 * MILLI, delay_max: 290 * MILLI, ..Quality::PERFECT }),
    );
    scenario.pass(10 * SECOND);
    scenario
}

fn set_links(scenario: &mut Scenario, quality: Option<Quality>) {
    for (from, to) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
        scenario.fault(Fault::Link(node(from), node(to), quality));
    }
}

#[test]
fn a_quarantine_does_not_grow_because_a_returning_node_proposes_its_subject() {
    // given
    let mut scenario = Scenario::formed_from(Setup::created(5));
    scenario.partition(&[&[1, 2, 3], &[4, 5]]);
    scenario.expect(2 * SECOND, "apart", |now| now.share_a_ring(&[1, 2, 3]) && now.share_a_ring(&[4, 5]));
    scenario.join_again();
    scenario.block(&[1, 2, 3], &[5]);
    scenario.block(&[5], &[1, 2, 3]);
    scenario.expect(10 * SECOND, "the fourth is back", |now| now.share_a_ring(&[1, 2, 3, 4]));
    scenario.pass(3 * SECOND);
    // when
    scenario.join_again();
    // then
    scenario.expect(SECOND * 3 / 4, "one ring", |now| now.share_a_ring(&[1, 2, 3, 4, 5]));
    scenario.ends_well();
}

#[test]
fn a_quarantined_node_returns_once_its_link_is_good() {
    // given
    let mut scenario = with_a_distant_node(Setup::created(3));
    scenario.expect(MILLI, "without the third", |now| now.share_a_ring(&[1, 2]));
    scenario.expect(MILLI, "all know why", |now| (1..=3).all(|id| now.quarantined(id) == [node(3)]));
    // when
    set_links(&mut scenario, None);
    // then
    scenario.expect(SECOND, "one ring", |now| now.share_a_ring(&[1, 2, 3]));
    scenario.expect(MILLI, "no quarantine", |now| (1..=3).all(|id| now.quarantined(id).is_empty()));
    scenario.ends_well();
}

#[test]
fn a_quarantined_node_is_taken_back_when_quorum_needs_it() {
    // given
    let mut scenario = with_a_distant_node(Setup::created(3));
    // when
    scenario.fault(Fault::Crash(node(2)));
    // then
    scenario.expect(8 * SECOND, "a ring with the third", |now| {
        now.members(1) == [1, 3] && now.members(3) == [1, 3]
    });
    // Synchronizing takes up to 15 more rotations of 580 ms.
    scenario.expect(9 * SECOND, "writes", |now| now.share_a_ring(&[1, 3]) && now.is_writable(1));
    scenario.ends_well();
}

#[test]
fn a_node_returns_from_a_crash_when_all_paths_are_equally_slow() {
    // given
    let quality = Quality { delay_min: 20 * MILLI, delay_max: 22 * MILLI, ..Quality::PERFECT };
    let mut scenario = Scenario::formed_from(Setup { quality, ..Setup::created(3) });
    scenario.crash(3);
    scenario.expect(5 * SECOND, "the others go on", |now| now.share_a_ring(&[1, 2]));
    // when
    scenario.boot(3);
    // then
    scenario.expect(10 * SECOND, "one ring", |now| now.share_a_ring(&[1, 2, 3]));
}

#[test]
fn a_sick_member_whose_vote_was_needed_keeps_no_healthy_node_out() {
    // given
    let mut scenario = Scenario::formed_from(Setup::created(5));
    scenario.crash(4);
    scenario.crash(5);
    scenario.expect(5 * SECOND, "three remain", |now| now.share_a_ring(&[1, 2, 3]));
    let slow = Some(Quality { delay_min: 350 * MILLI, delay_max: 350 * MILLI, ..Quality::PERFECT });
    for other in [1, 2, 4, 5] {
        scenario.fault(Fault::Link(node(3), node(other), slow));
        scenario.fault(Fault::Link(node(other), node(3), slow));
    }
    scenario.pass(2 * SECOND);
    // when
    scenario.boot(4);
    scenario.boot(5);
    // then
    scenario.expect(15 * SECOND, "the healthy ones", |now| now.share_a_ring(&[1, 2, 4, 5]));
    scenario.ends_well();
}

#[test]
fn with_wait_for_all_a_restarted_member_keeps_no_crashed_node_out() {
    // given
    let mut setup = Setup::created(5);
    setup.quorum.wait_for_all = true;
    setup.params.votes = Some(Votes::new(setup.votes.clone(), 5, true));
    let mut scenario = Scenario::formed_from(setup);
    scenario.crash(5);
    scenario.expect(5 * SECOND, "four remain", |now| now.share_a_ring(&[1, 2, 3, 4]));
    scenario.crash(4);
    scenario.expect(5 * SECOND, "three remain", |now| now.share_a_ring(&[1, 2, 3]));
    scenario.boot(4);
    scenario.expect(5 * SECOND, "four again", |now| now.share_a_ring(&[1, 2, 3, 4]));
    // when
    scenario.boot(5);
    // then
    scenario.expect(8 * SECOND, "one ring", |now| now.share_a_ring(&[1, 2, 3, 4, 5]));
    scenario.ends_well();
}

#[test]
fn a_ring_with_corosync_or_without_fast_detection_quarantines_nobody() {
    let with_corosync = Setup { levels: [(node(2), None)].into(), ..Setup::created(3) };
    let mut turned_off = Setup::created(3);
    turned_off.params.fast_detection = false;
    for setup in [with_corosync, turned_off] {
        let mut scenario = with_a_distant_node(setup);
        scenario.expect(MILLI, "one ring", |now| now.share_a_ring(&[1, 2, 3]));
        scenario.ends_well();
    }
}

#[test]
fn without_quarantine_a_deaf_node_leaves_the_others_time_to_write() {
    // given
    let mut setup = Setup::created(3);
    setup.params.votes = None;
    let mut scenario = Scenario::formed_from(setup);
    scenario.block(&[1, 2], &[3]);
    scenario.pass(15 * SECOND);
    // when
    let prompt = (0..100).filter(|_| {
        let write = scenario.write(1);
        scenario.pass(SECOND / 5);
        matches!(scenario.outcome(write), Some(Outcome::Acknowledged { .. }))
    });
    // then: attempts to admit it take 1.35 s and are at least 4 s apart
    let prompt = prompt.count();
    assert!(prompt >= 70, "{prompt} of 100 writes took less than 200 ms");
    scenario.ends_well();
}
