//! Each scenario meets each fault, on either node, at every step. Random runs overlap several faults.
//!
//! `QUORATE_REPLICATION_SEEDS` sets the length of `long_random_runs`.

use replication_core::{State, promotion::QuorumRule};

use crate::{
    faults::Kind::{self, *},
    scenario::{
        Command::{self, *},
        LONG,
        Role::{Primary, Replica},
        Run, SHORT,
    },
    world::World,
};

const LOSE_REPLICA: Command = Inject(KillExport, Replica, 1);

/// These begin with a running VM and a current replica.
const SCENARIOS: [(&str, &[Command]); 15] = [
    ("rotation", &[Wait(10)]),
    ("incremental resync", &[LOSE_REPLICA, Await(State::Stale)]),
    ("late commits in a resync", &[LOSE_REPLICA, Await(State::Syncing), Inject(DelayCommits, Primary, 6)]),
    ("missed error", &[Inject(KillDaemon, Primary, 4), LOSE_REPLICA]),
    ("clean restart", &[Stop, Start]),
    ("restarts while stale", &[Inject(Maintenance, Replica, 14), Stop, Start, Wait(6), Stop, Start]),
    ("offline write", &[Stop, Write, Start]),
    ("catch-up after an offline write", &[Stop, Write, Await(State::Current), Start]),
    (
        "catch-up after a clean stop",
        &[Inject(Maintenance, Replica, 8), Wait(4), Stop, Await(State::Current), Start],
    ),
    (
        "catch-up that is interrupted",
        &[Stop, Write, Await(State::Syncing), Write, Await(State::Syncing), Start],
    ),
    ("change of a disk", &[Inject(ChangeDisk, Primary, 1), Await(State::Stale)]),
    ("another target", &[Inject(Retarget, Primary, 1)]),
    ("migration", &[Migrate]),
    ("full disk", &[Inject(DiskFull, Primary, 6)]),
    ("takeover", &[Inject(PowerLoss, Primary, LONG)]),
];

fn sweep(name: &str, mut run: Run) {
    let mut step = 0;
    while run.advance() {
        step += 1;
        for kind in Kind::ALL {
            for role in [Primary, Replica] {
                for ticks in [SHORT, LONG].into_iter().take(if kind.is_instant() { 1 } else { 2 }) {
                    let mut faulty = run.clone();
                    faulty.inject(kind, role, ticks);
                    faulty
                        .verify(format_args!("{name}, step {step}: {kind:?} on {role:?} for {ticks} ticks"));
                }
            }
        }
    }
    run.verify(format_args!("{name}"));
    assert!(step > 10, "{name} has only {step} steps");
}

fn sweep_all(rule: QuorumRule, seed: u64) {
    sweep("first copy", Run::new(World::new(rule, seed), &[]));
    sweep("first copy of a stopped VM", Run::new(World::new(rule, seed), &[Await(State::Current)]));
    let mut running = World::new(rule, seed);
    running.launch_plain();
    sweep("first copy of a running VM", Run::new(running, &[]));
    for (name, script) in SCENARIOS {
        sweep(name, Run::protected(rule, seed, script));
    }
}

fn random_runs(seeds: u64) {
    for seed in 0..seeds {
        Run::random(seed).verify(format_args!("seed {seed}"));
    }
}

/// A QDevice adds failures of its own to those of a majority.
#[test]
fn every_fault_at_every_step_with_a_qdevice() {
    sweep_all(QuorumRule::FfSplit, 0);
}

#[test]
fn random_runs_with_both_quorum_rules() {
    random_runs(1500);
}

#[test]
#[ignore = "takes about a minute"]
fn long_sweeps() {
    for seed in 1..=5 {
        sweep_all(QuorumRule::Majority, seed);
        sweep_all(QuorumRule::FfSplit, seed);
    }
}

#[test]
#[ignore = "takes about a minute"]
fn long_random_runs() {
    random_runs(std::env::var("QUORATE_REPLICATION_SEEDS").map_or(80_000, |seeds| seeds.parse().unwrap()));
}
