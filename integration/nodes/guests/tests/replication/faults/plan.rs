//! The rounds of a run. In a [`Fault`], the source is the primary and the target is the replica.

use std::time::Duration;

use guest_tests::moves::plan::{
    Fault::{self, CutData, CutOff, KillDaemon, KillNode, KillQemu, Lose},
    Side::{self, Source, Target},
};
use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

const DAEMONS: [&str; 8] =
    ["membershipd", "quorumd", "configd", "guestd", "migrationd", "had", "clusterd", "gatewayd"];

/// The fault of a round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Failure {
    Nothing,
    /// SIGKILL of the replica's export.
    Export,
    /// A node loses power, and boots before the disk with the guest's volumes is mounted.
    LateMount(Side),
    Other(Fault),
}

/// The target of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination {
    Replica,
    ThirdNode,
}

/// An operation on the running VM.
#[derive(Debug, Clone, Copy)]
pub(super) enum Chore {
    Snapshot { has_memory: bool },
    Resize,
    AddOrRemoveDisk,
}

#[derive(Debug, Clone)]
pub(super) struct Round {
    /// Done before the round begins.
    pub(super) chore: Option<Chore>,
    /// It begins once HA could restart the guest on its replica, and otherwise possibly during a resync.
    pub(super) is_protected: bool,
    /// Requested first.
    pub(super) migration: Option<Destination>,
    /// The time until the failure.
    pub(super) delay: Duration,
    pub(super) failure: Failure,
    /// The time until it is undone. Without one, the guest must write again first.
    pub(super) duration: Option<Duration>,
}

impl Round {
    fn of(failure: Failure) -> Self {
        Self {
            chore: None,
            is_protected: true,
            migration: None,
            delay: Duration::ZERO,
            failure,
            duration: None,
        }
    }
}

/// Two takeovers, a migration, and the failures of the replica and of the processes.
pub(super) fn short() -> Vec<Round> {
    vec![
        Round::of(Failure::Export),
        Round::of(Failure::Other(KillNode(Source))),
        Round { migration: Some(Destination::Replica), ..Round::of(Failure::Nothing) },
        Round::of(Failure::Other(KillDaemon(Source, "guestd".to_owned()))),
        Round::of(Failure::Other(CutData)),
        Round::of(Failure::Other(KillQemu(Source))),
        Round::of(Failure::Other(CutOff(Source))),
    ]
}

/// Random rounds. In the middle one, the VM's node is lost for good.
pub(super) fn long(seed: u64, count: usize) -> Vec<Round> {
    let mut rounds: Vec<Round> = random(seed).take(count.saturating_sub(1)).collect();
    rounds.insert(rounds.len() / 2, Round::of(Failure::Other(Lose)));
    rounds
}

/// An endless sequence.
fn random(seed: u64) -> impl Iterator<Item = Round> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    std::iter::repeat_with(move || {
        let side = if rng.random() { Source } else { Target };
        let migration = match rng.random_range(0..12) {
            0..=2 => Some(Destination::Replica),
            3 => Some(Destination::ThirdNode),
            _ => None,
        };
        let chore = match rng.random_range(0..8) {
            0..=2 => Some(Chore::Snapshot { has_memory: rng.random() }),
            3 => Some(Chore::Resize),
            4 | 5 => Some(Chore::AddOrRemoveDisk),
            _ => None,
        };
        let failure = match rng.random_range(0..14) {
            12 | 13 if migration.is_none() => Failure::LateMount(side),
            0..=3 if migration.is_some() => Failure::Nothing,
            0 | 4 => Failure::Other(KillNode(side)),
            1 | 5 => Failure::Other(CutOff(side)),
            2 => Failure::Other(CutData),
            3 => Failure::Export,
            6 => Failure::Other(KillQemu(if migration.is_some() { side } else { Source })),
            _ => Failure::Other(KillDaemon(side, (*DAEMONS.choose(&mut rng).expect("some")).to_owned())),
        };
        let is_protected = migration.is_some() || rng.random_ratio(3, 4);
        // Around the watchdog's 3 s, or around the end of the lease.
        let most = *[500, 5000, 16_000].choose(&mut rng).expect("some");
        let duration = Duration::from_millis(rng.random_range(most / 2..most));
        let is_survivable = is_protected && migration.is_none();
        Round {
            chore,
            is_protected,
            migration,
            delay: Duration::from_millis(rng.random_range(0..2500)),
            failure,
            duration: (!is_survivable || rng.random()).then_some(duration),
        }
    })
}
