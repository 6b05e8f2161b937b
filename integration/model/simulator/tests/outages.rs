//! Whole-cluster outages with a QDevice, overrides and `two_node`, and the mutations that their checkers must catch.

use simulator::{
    checker::Violation,
    mutation::Mutation,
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
    for seed in (1..=24).chain([441]) {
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
