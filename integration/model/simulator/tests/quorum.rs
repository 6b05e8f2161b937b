//! Who may act: votes in whole clusters.

use std::time::Duration;

use quorum_core::QuorumConfig;
use simulator::{
    fault::Daemon,
    history::{Event, Outcome},
    scenario::Scenario,
    setup::{Override, QuorumOptions, Setup},
};

const SECOND: Duration = Duration::from_secs(1);

fn with_options(count: u32, quorum: QuorumOptions) -> Setup {
    Setup { quorum, ..Setup::healthy(count) }
}

#[test]
fn only_the_majority_of_a_partition_stays_quorate() {
    // given
    let mut scenario = Scenario::formed(5);
    // when
    scenario.partition(&[&[1, 2], &[3, 4, 5]]);
    // then
    scenario.expect(30 * SECOND, "both sides have noticed", |now| {
        now.share_a_ring(&[1, 2]) && now.share_a_ring(&[3, 4, 5]) && now.is_quorate(4)
    });
    scenario.pass(5 * SECOND);
    assert!([3, 4, 5].iter().all(|id| scenario.now().is_quorate(*id)));
    assert!([1, 2].iter().all(|id| !scenario.now().is_quorate(*id)));
    scenario.ends_well();
}

#[test]
fn an_even_split_without_a_tie_breaker_leaves_nobody_quorate() {
    // given
    let mut scenario = Scenario::formed(4);
    // when
    scenario.partition(&[&[1, 2], &[3, 4]]);
    scenario.expect(30 * SECOND, "apart", |now| now.share_a_ring(&[1, 2]) && now.share_a_ring(&[3, 4]));
    scenario.pass(5 * SECOND);
    // then
    assert!((1..=4).all(|id| !scenario.now().is_quorate(id)));
    scenario.ends_well();
}

#[test]
fn the_tie_breaker_keeps_the_half_with_the_lowest_node_quorate() {
    // given
    let options = QuorumOptions { auto_tie_breaker: true, ..QuorumOptions::default() };
    let mut scenario = Scenario::formed_from(with_options(4, options));
    // when
    scenario.partition(&[&[1, 4], &[2, 3]]);
    scenario.expect(30 * SECOND, "apart", |now| now.share_a_ring(&[1, 4]) && now.share_a_ring(&[2, 3]));
    scenario.pass(5 * SECOND);
    // then
    let quorate: Vec<u32> = (1..=4).filter(|id| scenario.now().is_quorate(*id)).collect();
    assert_eq!(quorate, [1, 4]);
    scenario.ends_well();
}

/// Scenario 21.
#[test]
fn a_tie_breaker_in_an_odd_cluster_lets_only_one_side_go_on() {
    // given
    let options = QuorumOptions { auto_tie_breaker: true, wait_for_all: true, ..QuorumOptions::default() };
    let mut scenario = Scenario::formed_from(with_options(5, options));
    // when
    scenario.partition(&[&[1, 2], &[3, 4, 5]]);
    scenario.expect(30 * SECOND, "apart", |now| now.share_a_ring(&[1, 2]) && now.share_a_ring(&[3, 4, 5]));
    scenario.pass(5 * SECOND);
    // then
    let quorate: Vec<u32> = (1..=5).filter(|id| scenario.now().is_quorate(*id)).collect();
    assert_eq!(quorate, [3, 4, 5]);
    scenario.ends_well();
}

#[test]
fn a_two_node_cluster_survives_one_crash() {
    // given
    let options = QuorumOptions { two_node: true, wait_for_all: true, ..QuorumOptions::default() };
    let mut scenario = Scenario::formed_from(with_options(2, options));
    // when
    scenario.crash(2);
    // then
    scenario.expect(15 * SECOND, "the other goes on", |now| now.share_a_ring(&[1]) && now.is_quorate(1));
    scenario.pass(5 * SECOND);
    let write = scenario.write(1);
    scenario.pass(5 * SECOND);
    assert!(scenario.outcome(write).is_some(), "it writes alone");
    scenario.ends_well();
}

#[test]
fn a_node_of_two_that_starts_alone_waits_for_the_other() {
    // given
    let options = QuorumOptions { two_node: true, wait_for_all: true, ..QuorumOptions::default() };
    let mut scenario = Scenario::formed_from(with_options(2, options));
    scenario.crash(1);
    scenario.crash(2);
    // when
    scenario.boot(1);
    scenario.pass(30 * SECOND);
    // then
    assert!(!scenario.now().is_quorate(1));
    scenario.boot(2);
    scenario.expect(15 * SECOND, "both go on", |now| now.is_quorate(1) && now.is_quorate(2));
    scenario.ends_well();
}

/// Scenario 23: for a moment two sides believe that they are quorate; once both have noticed, one does.
#[test]
fn the_window_of_two_primaries_ends_with_the_token_timeout_of_the_minority() {
    // given
    let mut scenario = Scenario::formed(3);
    let params = scenario.cluster().setup().params.clone();
    // when
    scenario.partition(&[&[1, 2], &[3]]);
    // then
    let bound = params.token + params.consensus + SECOND;
    scenario.expect(bound, "the minority has noticed", |now| !now.is_quorate(3));
    scenario.ends_well();
}

#[test]
fn a_quorum_daemon_that_restarts_is_quorate_again_at_once() {
    // given
    let mut scenario = Scenario::formed(3);
    let ring = scenario.now().ring(2);
    // when
    scenario.kill(2, Daemon::Quorum);
    scenario.pass(SECOND);
    scenario.start(2, Daemon::Quorum);
    // then
    scenario.expect(3 * SECOND, "quorate again", |now| now.is_quorate(2) && now.is_writable(2));
    assert_eq!(scenario.now().ring(2), ring, "the ring has not even noticed");
    scenario.ends_well();
}

#[test]
fn without_the_membership_daemon_quorum_ends_at_once() {
    // given
    let mut scenario = Scenario::formed(3);
    // when
    scenario.kill(3, Daemon::Membership);
    // then
    scenario.expect(SECOND / 10, "not quorate", |now| !now.is_quorate(3));
    scenario.start(3, Daemon::Membership);
    scenario.ends_well();
}

/// Scenario 20.
#[test]
fn expected_votes_below_the_votes_present_are_refused() {
    // given
    let mut scenario = Scenario::formed(3);
    // when
    scenario.cluster().set_expected(1.try_into().unwrap(), 2);
    scenario.pass(SECOND);
    // then
    let last = scenario.history().iter().rev().find_map(|observation| match observation.event {
        Event::Quorum { expected_votes, .. } => Some(expected_votes),
        _ => None,
    });
    assert_eq!(last, Some(3));
    scenario.ends_well();
}

/// Scenario 19 without two_node: the node list of a running cluster changes, one node after the other, as a slow
/// reload does; at no time may two sides be quorate.
#[test]
fn a_node_taken_out_of_the_list_one_reload_at_a_time_splits_nothing() {
    // given
    let mut scenario = Scenario::formed(3);
    // when: 3 is gone for good, and the list shrinks to two nodes without two_node
    scenario.crash(3);
    scenario.expect(15 * SECOND, "two remain", |now| now.share_a_ring(&[1, 2]));
    scenario.cluster().configure_quorum(1.try_into().unwrap(), QuorumConfig::majority(1, 2, 2));
    scenario.pass(SECOND);
    scenario.cluster().configure_quorum(2.try_into().unwrap(), QuorumConfig::majority(1, 2, 2));
    scenario.pass(SECOND);
    // then: of two nodes with a vote each, none goes on alone
    scenario.partition(&[&[1], &[2]]);
    scenario.expect(30 * SECOND, "apart", |now| now.share_a_ring(&[1]) && now.share_a_ring(&[2]));
    scenario.pass(5 * SECOND);
    assert!(!scenario.now().is_quorate(1) && !scenario.now().is_quorate(2));
    scenario.ends_well();
}

/// Scenario 19: two_node comes into force at run time, and with it wait_for_all.
#[test]
fn two_nodes_that_learn_apart_that_the_third_is_removed_wait_for_each_other() {
    // given
    let options = QuorumOptions { two_node: true, ..QuorumOptions::default() };
    let two = QuorumConfig { two_node: true, wait_for_all: true, ..QuorumConfig::majority(1, 2, 2) };
    let mut scenario = Scenario::formed_from(with_options(3, options));
    scenario.crash(3);
    scenario.expect(15 * SECOND, "two remain", |now| now.share_a_ring(&[1, 2]));
    scenario.partition(&[&[1], &[2]]);
    scenario.expect(30 * SECOND, "apart", |now| now.share_a_ring(&[1]) && now.share_a_ring(&[2]));
    // when: both are told that they are two now
    for id in 1..=2 {
        scenario.cluster().configure_quorum(id.try_into().unwrap(), two.clone());
    }
    scenario.pass(5 * SECOND);
    // then: one vote would do, but neither has seen the other since
    assert!(!scenario.now().is_quorate(1) && !scenario.now().is_quorate(2));
    scenario.join_again();
    scenario.expect(30 * SECOND, "together", |now| now.is_quorate(1) && now.is_quorate(2));
    scenario.crash(2);
    scenario.expect(30 * SECOND, "one vote does", |now| now.share_a_ring(&[1]) && now.is_quorate(1));
}

/// Scenario 18: the list of a node that is quorate alone grows to three. Its store follows its votes at once, and two of
/// three do not end the wait.
#[test]
fn a_reload_from_one_node_to_three_with_wait_for_all_stops_votes_and_writes_together() {
    // given
    let of = |nodes: u8| QuorumConfig {
        wait_for_all: true,
        ..QuorumConfig::majority(1, nodes.into(), nodes.into())
    };
    let options = QuorumOptions { wait_for_all: true, ..QuorumOptions::default() };
    // To the checkers a list of one is a lowering of the expected votes.
    let setup = Setup { overridden: Some(Override::Survivors), ..with_options(3, options) };
    let mut scenario = Scenario::booting(setup);
    scenario.partition(&[&[1], &[2], &[3]]);
    scenario.pass(5 * SECOND);
    scenario.cluster().configure_quorum(1.try_into().unwrap(), of(1));
    scenario.expect(5 * SECOND, "quorate alone", |now| now.is_quorate(1) && now.is_writable(1));
    // when
    scenario.cluster().configure_quorum(1.try_into().unwrap(), of(3));
    // then
    scenario.expect(SECOND, "it waits", |now| !now.is_quorate(1) && !now.is_writable(1));
    scenario.join_again();
    scenario.partition(&[&[1, 2], &[3]]);
    scenario.expect(30 * SECOND, "two of three", |now| now.share_a_ring(&[1, 2]));
    scenario.pass(5 * SECOND);
    assert!(!scenario.now().is_quorate(1) && !scenario.now().is_writable(1));
    scenario.join_again();
    scenario.expect(30 * SECOND, "all three", |now| now.all_writable());
    scenario.ends_well();
}

/// Under wait_for_all what was never seen counts, and after that a majority does.
#[test]
fn with_wait_for_all_two_of_three_are_quorate_only_after_all_three_were_there() {
    // given
    let options = QuorumOptions { wait_for_all: true, ..QuorumOptions::default() };
    let mut scenario = Scenario::booting(with_options(3, options));
    scenario.partition(&[&[1, 2], &[3]]);
    scenario.expect(30 * SECOND, "apart", |now| now.share_a_ring(&[1, 2]) && now.share_a_ring(&[3]));
    scenario.pass(5 * SECOND);
    assert!((1..=3).all(|id| !scenario.now().is_quorate(id)));
    // when
    scenario.join_again();
    scenario.expect(30 * SECOND, "all three", |now| (1..=3).all(|id| now.is_quorate(id)));
    scenario.crash(3);
    // then
    scenario.expect(20 * SECOND, "two go on", |now| now.share_a_ring(&[1, 2]) && now.is_quorate(1));
    scenario.ends_well();
}

/// Scenario 24: a node that loses its interface hears only itself.
#[test]
fn a_node_that_hears_only_itself_is_not_quorate() {
    // given
    let mut scenario = Scenario::formed(3);
    // when
    scenario.partition(&[&[2], &[1, 3]]);
    // then
    scenario.expect(15 * SECOND, "it is alone", |now| now.share_a_ring(&[2]) && !now.is_quorate(2));
    scenario.ends_well();
}

/// Seeds 2484 and 5618: with `last_man_standing` a lost node that meets one of the survivors votes in the place of
/// the missing ones. corosync does the same: without fencing this option does not keep a cluster in one piece.
#[test]
fn without_fencing_a_lost_node_that_meets_the_last_men_standing_is_a_second_primary() {
    // given
    let options = QuorumOptions { last_man_standing: true, ..QuorumOptions::default() };
    let mut setup = with_options(4, options);
    // With quarantine, node 1 would be alone before it meets node 4.
    setup.params.votes = None;
    let mut scenario = Scenario::formed_from(setup);
    scenario.partition(&[&[1, 2, 3], &[4]]);
    scenario.expect(30 * SECOND, "three remain", |now| now.share_a_ring(&[1, 2, 3]) && !now.is_quorate(4));
    scenario.pass(QuorumConfig::LAST_MAN_STANDING_WINDOW + SECOND);
    // when
    scenario.join_again();
    scenario.partition(&[&[1, 4], &[2, 3]]);
    scenario.expect(30 * SECOND, "apart", |now| now.share_a_ring(&[1, 4]) && now.share_a_ring(&[2, 3]));
    scenario.pass(5 * SECOND);
    // then
    assert!((1..=4).all(|id| scenario.now().is_quorate(id)));
    scenario.ends_well();
}

/// The same before the window is over: expected votes are still those of the whole cluster.
#[test]
fn before_its_window_is_over_the_last_men_standing_are_as_many_as_ever() {
    // given
    let options = QuorumOptions { last_man_standing: true, ..QuorumOptions::default() };
    let mut scenario = Scenario::formed_from(with_options(4, options));
    scenario.partition(&[&[1, 2, 3], &[4]]);
    scenario.expect(30 * SECOND, "three remain", |now| now.share_a_ring(&[1, 2, 3]) && now.is_quorate(1));
    // when
    scenario.join_again();
    scenario.partition(&[&[1, 4], &[2, 3]]);
    scenario.expect(30 * SECOND, "apart", |now| now.share_a_ring(&[1, 4]) && now.share_a_ring(&[2, 3]));
    scenario.pass(2 * QuorumConfig::LAST_MAN_STANDING_WINDOW);
    // then
    assert!((1..=4).all(|id| !scenario.now().is_quorate(id)));
    scenario.ends_well();
}

/// The first of two rings acknowledges a write; the second has one of its members, whose configd is down. `heirs` are the
/// second without that one: quorate, by the options alone.
fn heirs_without_the_write(
    count: u32,
    options: QuorumOptions,
    rings: [&[u32]; 2],
    heirs: &[u32],
) -> Scenario {
    let [writers, between] = rings;
    let mut scenario = Scenario::formed_from(with_options(count, options));
    let only = |scenario: &mut Scenario, ring: &[u32]| {
        let others: Vec<[u32; 1]> = (1..=count).filter(|id| !ring.contains(id)).map(|id| [id]).collect();
        scenario.join_again();
        scenario.partition(&others.iter().map(|id| &id[..]).chain([ring]).collect::<Vec<_>>());
        scenario.expect(30 * SECOND, "quorate", |now| now.share_a_ring(ring) && now.is_quorate(ring[0]));
        scenario.pass(SECOND);
    };
    if options.auto_tie_breaker {
        only(&mut scenario, &[writers, &[count]].concat());
    }
    only(&mut scenario, writers);
    let write = scenario.write(writers[0]);
    scenario.pass(SECOND);
    assert!(matches!(scenario.outcome(write), Some(Outcome::Acknowledged { .. })));
    writers.iter().for_each(|id| scenario.kill(*id, Daemon::Config));
    only(&mut scenario, &(1..=count).collect::<Vec<_>>());
    only(&mut scenario, between);
    scenario.pass(QuorumConfig::LAST_MAN_STANDING_WINDOW);
    only(&mut scenario, heirs);
    scenario.pass(5 * SECOND);
    assert!(heirs.iter().all(|id| scenario.now().is_quorate(*id) && !scenario.now().is_writable(*id)));
    scenario
}

/// Seed 30014.
#[test]
fn the_last_men_standing_write_nothing_until_they_have_what_was_acknowledged_before() {
    // given
    let options = QuorumOptions { last_man_standing: true, ..QuorumOptions::default() };
    let mut scenario = heirs_without_the_write(5, options, [&[1, 3, 4], &[2, 4, 5]], &[2, 5]);
    // when
    scenario.join_again();
    scenario.partition(&[&[2, 4, 5], &[1], &[3]]);
    scenario.start(4, Daemon::Config);
    // then
    scenario.expect(30 * SECOND, "writable", |now| now.is_writable(2) && now.hold_the_same(&[2, 4, 5]));
    scenario.ends_well();
}

#[test]
fn the_half_that_wins_a_tie_writes_nothing_until_it_has_what_the_other_half_acknowledged() {
    // given
    let options = QuorumOptions { auto_tie_breaker: true, ..QuorumOptions::default() };
    let mut scenario = heirs_without_the_write(4, options, [&[2, 3], &[1, 3, 4]], &[1, 4]);
    // when
    scenario.join_again();
    scenario.partition(&[&[1, 2, 4], &[3]]);
    scenario.start(2, Daemon::Config);
    // then
    scenario.expect(30 * SECOND, "writable", |now| now.is_writable(1) && now.hold_the_same(&[1, 2, 4]));
    scenario.ends_well();
}

#[test]
fn an_operator_lets_the_last_men_standing_go_on_without_those_who_last_wrote() {
    // given
    let options = QuorumOptions { last_man_standing: true, ..QuorumOptions::default() };
    let mut scenario = heirs_without_the_write(5, options, [&[1, 3, 4], &[2, 4, 5]], &[2, 5]);
    // when
    scenario.cluster().set_expected(2.try_into().unwrap(), 2);
    // then: at the price that the store's checker names
    let lost = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| scenario.pass(SECOND))).unwrap_err();
    assert!(lost.downcast_ref::<String>().unwrap().contains("no acknowledged write is lost"));
}

/// After seed 2204.
#[test]
fn who_the_last_men_standing_were_outlasts_a_restart_of_all() {
    // given: 1 and 2 of the last three have a write; 3, 4 and 5 are a majority of corosync.conf
    let options = QuorumOptions { last_man_standing: true, ..QuorumOptions::default() };
    let mut scenario = Scenario::formed_from(with_options(5, options));
    scenario.partition(&[&[1, 2, 3], &[4], &[5]]);
    scenario.pass(QuorumConfig::LAST_MAN_STANDING_WINDOW + 10 * SECOND);
    scenario.crash(3);
    scenario.expect(30 * SECOND, "writable", |now| now.share_a_ring(&[1, 2]) && now.is_writable(1));
    let write = scenario.write(1);
    scenario.pass(SECOND);
    assert!(matches!(scenario.outcome(write), Some(Outcome::Acknowledged { .. })));
    // when
    [1, 2, 4, 5].into_iter().for_each(|id| scenario.crash(id));
    scenario.join_again();
    [3, 4, 5].into_iter().for_each(|id| scenario.boot(id));
    scenario.expect(30 * SECOND, "quorate", |now| now.share_a_ring(&[3, 4, 5]) && now.is_quorate(3));
    scenario.pass(5 * SECOND);
    // then
    assert!(!scenario.now().is_writable(3));
    scenario.boot(2);
    scenario.expect(30 * SECOND, "writable", |now| now.is_writable(3) && now.hold_the_same(&[2, 3, 4, 5]));
    scenario.ends_well();
}
