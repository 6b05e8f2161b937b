//! What a seed wants: an endless sequence of migrations, each with what goes wrong.

use std::{fmt, time::Duration};

use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

/// Number of nodes: with one of them away the others have quorum.
pub const NODES: usize = 3;

/// The guests, by what of them moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Guest {
    /// Runs; its disk is on a storage that all nodes see.
    Shared,
    /// Runs; its two disks are on its node.
    Local,
    /// Is off; its disk is on its node.
    Off,
}

impl Guest {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Shared, Self::Local, Self::Off];

    /// Its number.
    #[must_use]
    pub fn vmid(self) -> u32 {
        match self {
            Self::Shared => 100,
            Self::Local => 101,
            Self::Off => 102,
        }
    }

    /// Whether it is to run.
    #[must_use]
    pub fn runs(self) -> bool {
        self != Self::Off
    }
}

/// One of the two nodes of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Side {
    /// Where the guest is.
    Source,
    /// Where it goes.
    Target,
}

/// What goes wrong.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// Somebody changes his mind.
    Cancel,
    /// SIGKILL of the guest's QEMU.
    KillQemu(Side),
    /// SIGKILL of one daemon; its supervisor starts it again.
    KillDaemon(Side, String),
    /// SIGSTOP of the migration daemon for a while.
    PauseDaemon(Side),
    /// The network that carries the data is cut, and only that.
    CutData,
    /// A node is cut off from everybody.
    CutOff(Side),
    /// A node loses its power, and gets it back.
    KillNode(Side),
    /// The source loses its power and is not there any more when all is judged: nobody helps the others.
    Lose,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |side: &Side| if *side == Side::Source { "source" } else { "target" };
        match self {
            Self::Cancel => write!(f, "cancel"),
            Self::KillQemu(side) => write!(f, "kill QEMU of the {}", name(side)),
            Self::KillDaemon(side, daemon) => write!(f, "kill {daemon} of the {}", name(side)),
            Self::PauseDaemon(side) => write!(f, "pause migrationd of the {}", name(side)),
            Self::CutData => write!(f, "cut the migration network"),
            Self::CutOff(side) => write!(f, "cut off the {}", name(side)),
            Self::KillNode(side) => write!(f, "power failure of the {}", name(side)),
            Self::Lose => write!(f, "the source is lost"),
        }
    }
}

/// A fault and its time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blow {
    /// What.
    pub fault: Fault,
    /// In which state of the migration; in one that it skips: at the next that it has.
    pub state: String,
    /// So long after the state was told.
    pub after: Duration,
    /// For how long.
    pub lasts: Duration,
}

/// One migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// Who moves.
    pub guest: Guest,
    /// To which of the two other nodes.
    pub second: bool,
    /// All of it in TLS.
    pub secure: bool,
    /// Bytes per second; 0: no limit.
    pub limit: u64,
    /// What goes wrong; `None`: nothing, and it must succeed.
    pub blow: Option<Blow>,
}

impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let how = if self.secure { "secure" } else { "insecure" };
        write!(f, "{:?} {how}", self.guest)?;
        if self.limit > 0 {
            write!(f, " at {} MB/s", self.limit / 1_000_000)?;
        }
        match &self.blow {
            None => Ok(()),
            Some(Blow { fault, state, after, .. }) => {
                write!(f, ", {fault} in {state} +{} ms", after.as_millis())
            }
        }
    }
}

/// The states in which something may go wrong, as migrations tell them.
pub const STATES: [&str; 5] = ["preparing", "mirroring", "precopy", "switching", "committed"];

/// The migrations of a seed.
#[derive(Debug, Clone)]
pub struct Moves(ChaCha8Rng);

impl Moves {
    /// Begins.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(ChaCha8Rng::seed_from_u64(seed))
    }

    fn one_of<T: Clone>(&mut self, all: &[T]) -> T {
        all.choose(&mut self.0).expect("there are some").clone()
    }

    fn side(&mut self) -> Side {
        self.one_of(&[Side::Source, Side::Target])
    }

    fn fault(&mut self) -> Fault {
        let side = self.side();
        match self.0.random_range(0..20) {
            0..=1 => Fault::Cancel,
            2..=5 => Fault::KillQemu(side),
            6..=11 => {
                let often = ["migrationd", "migrationd", "guestd", "guestd", "configd", "gatewayd"];
                Fault::KillDaemon(side, self.one_of(&often).to_owned())
            }
            12 => Fault::PauseDaemon(side),
            13..=14 => Fault::CutData,
            15..=16 => Fault::CutOff(side),
            17..=18 => Fault::KillNode(side),
            _ => Fault::Lose,
        }
    }

    fn blow(&mut self) -> Blow {
        let fault = self.fault();
        let state = self.one_of(&STATES).to_owned();
        // Most steps take some milliseconds, some take seconds.
        let longest = self.one_of(&[1, 5, 20, 100, 1000]);
        let after = Duration::from_millis(self.0.random_range(0..longest));
        // Around the limits of a migration and of the ring.
        let longest = self.one_of(&[300, 3000, 12_000]);
        let lasts = Duration::from_millis(self.0.random_range(100..longest));
        Blow { fault, state, after, lasts }
    }
}

impl Iterator for Moves {
    type Item = Move;

    fn next(&mut self) -> Option<Move> {
        let guest = self.one_of(&[Guest::Shared, Guest::Shared, Guest::Local, Guest::Local, Guest::Off]);
        let limit = self.one_of(&[0, 0, 40_000_000, 15_000_000]);
        let (second, secure) = (self.0.random(), self.0.random());
        let blow = self.0.random_bool(0.85).then(|| self.blow());
        Some(Move { guest, second, secure, limit, blow })
    }
}

/// A few that were chosen: each kind of guest moves, and each part that a migration needs is killed once, where that hurts most.
#[must_use]
pub fn chosen() -> Vec<Move> {
    let daemon = |side, name: &str| Fault::KillDaemon(side, name.to_owned());
    let blows = [
        (Guest::Local, "mirroring", daemon(Side::Source, "migrationd")),
        (Guest::Shared, "precopy", Fault::KillQemu(Side::Target)),
        (Guest::Local, "switching", daemon(Side::Target, "migrationd")),
        (Guest::Off, "preparing", daemon(Side::Source, "configd")),
        (Guest::Shared, "precopy", Fault::CutData),
        (Guest::Local, "precopy", Fault::KillQemu(Side::Source)),
        (Guest::Shared, "committed", daemon(Side::Source, "migrationd")),
        (Guest::Local, "committed", Fault::Lose),
    ];
    let blow = |state: &str, fault| {
        let (after, lasts) = (Duration::from_millis(20), Duration::from_secs(1));
        Blow { fault, state: state.to_owned(), after, lasts }
    };
    // Slow enough for each state to last.
    let limit = 15_000_000;
    let undisturbed = Move { guest: Guest::Shared, second: false, secure: true, limit: 0, blow: None };
    let disturbed = blows.into_iter().map(|(guest, state, fault)| {
        let secure = guest == Guest::Local;
        Move { guest, second: false, secure, limit, blow: Some(blow(state, fault)) }
    });
    // In clear and without a limit QEMU has the connection itself.
    let lent = ["migrationd", "guestd"].map(|name| {
        let blow = Some(blow("precopy", daemon(Side::Source, name)));
        Move { guest: Guest::Shared, second: false, secure: false, limit: 0, blow }
    });
    // Encrypted and without a limit it has several.
    let multifd = [Side::Source, Side::Target]
        .map(|side| Move { blow: Some(blow("precopy", daemon(side, "migrationd"))), ..undisturbed.clone() });
    std::iter::once(undisturbed).chain(lent).chain(multifd).chain(disturbed).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_seed_gives_one_sequence_in_which_everything_goes_wrong_everywhere() {
        let moves = |seed| Moves::new(seed).take(2000).collect::<Vec<_>>();
        assert_eq!(moves(1), moves(1));
        assert_ne!(moves(1), moves(2));
        let kind = |fault: &Fault| format!("{fault:?}").split('(').next().unwrap_or_default().to_owned();
        let blows = moves(1).into_iter().filter_map(|one| one.blow);
        let seen: BTreeSet<(String, String)> = blows.map(|blow| (kind(&blow.fault), blow.state)).collect();
        assert_eq!(seen.len(), 8 * STATES.len(), "{seen:?}");
    }
}
