//! P12: a sick minority does not stall the healthy majority.

use std::time::Duration;

use quorate_types::NodeId;
use simulator::{
    fault::Fault,
    gray::Ailment,
    history::Outcome,
    mutation::Mutation,
    scenario::Scenario,
    setup::Setup,
    simulation::{Options, Report, run},
};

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
fn a_node_that_is_heard_but_does_not_hear_leaves_the_others_time_to_write() {
    // given
    let mut scenario = Scenario::formed_from(Setup::created(3));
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
