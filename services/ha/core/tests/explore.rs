//! Searches many seeds of random faults for a guest that runs twice or is not recovered.
//!
//! Each [`world::InjectedBug`] must be found, which validates the search. A failure names its seed:
//! `HA_SEED=4711 cargo test -p ha-core --test explore -- --nocapture` prints its trace.

mod world;

use world::{InjectedBug, World};

/// Seeds of one test. More with `HA_SEEDS=100000`.
const SEEDS: u64 = 40;
/// Seeds in which an injected bug must be found.
const SEEDS_MAX: u64 = 2000;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn explore(world: impl Fn(u64) -> World) {
    let seeds = match number("HA_SEED") {
        Some(seed) => seed..=seed,
        None => 1..=number("HA_SEEDS").unwrap_or(SEEDS),
    };
    for seed in seeds {
        if let Err(problem) = world(seed).run() {
            panic!("HA_SEED={seed}: {problem}");
        }
    }
}

#[test]
fn no_guest_runs_twice_and_all_come_back_when_a_majority_lives() {
    explore(|seed| World::new(seed, None));
}

#[test]
fn a_strict_rule_always_holds_and_the_others_hold_again_after_the_faults() {
    explore(World::with_rules);
}

#[test]
fn a_node_without_quorum_after_a_stop_of_its_agent_keeps_its_guest() {
    for seed in 1..=3 {
        assert_eq!(World::new(seed, None).run_isolated_stop(), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_guest_of_a_node_that_is_lost_while_its_agent_restarts_is_recovered() {
    for seed in 1..=3 {
        assert_eq!(World::new(seed, None).run_lost_restart(), Ok(()), "seed {seed}");
    }
}

/// Searches for a guest that runs twice.
fn must_be_found(injected_bug: InjectedBug) {
    let found = (1..=SEEDS_MAX).find_map(|seed| {
        let problem = World::new(seed, Some(injected_bug)).run().err()?;
        problem.contains("runs on").then_some((seed, problem))
    });
    let (seed, problem) = found.unwrap_or_else(|| panic!("{injected_bug:?} was not found"));
    println!("{injected_bug:?}: seed {seed}: {problem}");
}

#[test]
fn an_early_takeover_and_inactive_guards_make_a_guest_run_twice() {
    [InjectedBug::EarlyTakeover, InjectedBug::NoGuards].into_iter().for_each(must_be_found);
}

#[test]
#[ignore = "searches for many minutes: subtle bugs need rare interleavings"]
fn long_subtle_mistakes_make_a_guest_run_twice() {
    InjectedBug::SUBTLE.into_iter().for_each(must_be_found);
}
