//! Whole-cluster outages with a QDevice, overrides and `two_node`, and the mutations that their checkers must catch.

use qdevice_core::Algorithm;
use simulator::{
    checker::Violation,
    mutation::Mutation,
    outages::{Absence, OverrideScenario, Pair, ReplicaCase},
    simulation::{Options, run_caught},
};

fn violation(seed: u64, mutation: Option<Mutation>) -> Option<Violation> {
    run_caught(Options { outages: true, mutation, ..Options::of(seed) }).violation.map(|(_, it)| it)
}

/// Tries every other seed from `first`: even ones have a QDevice, odd ones a fork.
#[track_caller]
fn is_caught(mutation: Mutation, first: u64, property: &str) {
    let mut found = (first..400).step_by(2).filter_map(|seed| violation(seed, Some(mutation)));
    assert!(found.any(|violation| violation.property == property), "{mutation:?} never broke '{property}'");
}

#[test]
fn no_acknowledged_write_is_undone() {
    // In seed 441, a returning node inherits the override while the overriding replica is paused.
    // In seeds 3080 and 4820, a replica is in the group before quorumd lists its node.
    for seed in (1..=24).chain([441, 3080, 4820]) {
        assert_eq!(violation(seed, None), None, "seed {seed}");
    }
}

#[test]
fn a_stale_node_that_trusts_the_vote_of_the_qdevice_loses_writes() {
    is_caught(Mutation::TrustDeviceVote, 2, "P11 no acknowledged write is lost");
}

#[test]
fn a_node_that_overlooks_a_gap_in_the_vote_loses_writes() {
    is_caught(Mutation::IgnoreVoteGaps, 2, "P11 no acknowledged write is lost");
}

#[test]
fn ranking_histories_by_ring_sequence_undoes_users_changes() {
    is_caught(Mutation::RingDecides, 1, "P21 the only side with users' changes wins");
}

#[test]
fn an_override_that_is_not_recorded_loses_to_the_nodes_that_it_gave_up() {
    is_caught(Mutation::ForgetOverride, 1, "P21 the side under an override wins");
}

fn without_replica(seed: u64, mutation: Option<Mutation>) -> Option<Violation> {
    let options = Options { outages: true, absent_replica: true, mutation, ..Options::of(seed) };
    run_caught(options).violation.map(|(_, it)| it)
}

#[test]
fn a_member_without_a_replica_blocks_no_write_and_undoes_none() {
    for seed in 0..ReplicaCase::COUNT {
        assert_eq!(without_replica(seed, None), None, "seed {seed}: {:?}", ReplicaCase::of(seed));
    }
}

#[test]
fn a_stale_replica_that_continues_alone_loses_writes() {
    for pair in [Pair::Device(Algorithm::Ffsplit), Pair::TwoNode] {
        let case = ReplicaCase { pair, absence: Absence::Down, loses_writer: true };
        let property = without_replica(case.seed(), Some(Mutation::TrustLoneNode)).map(|it| it.property);
        assert_eq!(property, Some("P11 no acknowledged write is lost"), "{case:?}");
    }
}

#[test]
fn a_replica_that_stays_in_the_group_with_a_hung_disk_blocks_writes() {
    let case = ReplicaCase { pair: Pair::TwoNode, absence: Absence::HungDisk, loses_writer: false };
    let property = without_replica(case.seed(), Some(Mutation::StayInGroup)).map(|it| it.property);
    assert_eq!(property, Some("P22.1 the healthy node continues to write"));
}

/// Node 1 of two continues under an override while the server is down.
const PAIR: OverrideScenario = OverrideScenario {
    algorithm: Algorithm::Ffsplit,
    nodes: 2,
    survivors: 1,
    has_server: false,
    all_return: false,
    ends_overrides: true,
};
/// Nodes 1 and 2 of three continue under an override, with the server's vote.
const TRIO: OverrideScenario =
    OverrideScenario { algorithm: Algorithm::Lms, nodes: 3, survivors: 2, has_server: true, ..PAIR };

/// All permutations of `0..count`.
fn boot_orders(count: usize) -> Vec<Vec<usize>> {
    let Some(last) = count.checked_sub(1) else { return vec![Vec::new()] };
    let insertions =
        |order: Vec<usize>| (0..count).map(move |at| [&order[..at], &[last], &order[at..]].concat());
    boot_orders(last).into_iter().flat_map(insertions).collect()
}

/// The boot orders in which a scenario fails.
fn failures(scenario: OverrideScenario) -> Vec<(Vec<usize>, Violation)> {
    let failure = |order: Vec<usize>| scenario.run(&order).violation.map(|(_, violation)| (order, violation));
    boot_orders(scenario.nodes as usize).into_iter().filter_map(failure).collect()
}

#[track_caller]
fn holds_in_every_boot_order(scenario: OverrideScenario) {
    let failures = failures(scenario);
    assert!(failures.is_empty(), "{scenario:?}: {failures:#?}");
}

#[test]
fn every_boot_order_is_enumerated() {
    assert_eq!(boot_orders(3), [[2, 1, 0], [1, 2, 0], [1, 0, 2], [2, 0, 1], [0, 2, 1], [0, 1, 2]]);
}

#[test]
fn with_a_qdevice_writes_under_an_override_survive_every_boot_order() {
    for algorithm in [Algorithm::Ffsplit, Algorithm::Lms] {
        holds_in_every_boot_order(OverrideScenario { algorithm, ..PAIR });
    }
}

#[test]
fn an_override_does_not_outlive_the_return_of_all_nodes_without_the_qdevice() {
    for algorithm in [Algorithm::Ffsplit, Algorithm::Lms] {
        holds_in_every_boot_order(OverrideScenario { algorithm, all_return: true, ..PAIR });
    }
}

#[test]
fn with_lms_an_override_does_not_give_up_a_node_that_fails_later() {
    for has_server in [true, false] {
        holds_in_every_boot_order(OverrideScenario { has_server, ..TRIO });
    }
}

#[test]
fn with_ffsplit_an_override_does_not_give_up_nodes_that_fail_later() {
    holds_in_every_boot_order(OverrideScenario { nodes: 4, survivors: 3, ..PAIR });
}

#[test]
fn without_the_server_a_further_loss_waits_until_the_override_is_repeated() {
    assert_eq!(OverrideScenario::run_repeated().violation.map(|(_, it)| it), None);
}

#[test]
fn an_obsolete_override_that_is_kept_loses_writes() {
    for scenario in [OverrideScenario { all_return: true, ..PAIR }, TRIO] {
        let failures = failures(OverrideScenario { ends_overrides: false, ..scenario });
        assert!(
            failures.iter().any(|(_, violation)| violation.checker == "store"),
            "{scenario:?}: {failures:#?}"
        );
    }
}
