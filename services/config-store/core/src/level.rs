//! Protocol levels, the features that they unlock, and how a replica announces its level.
//!
//! See `services/membership/core/README.md`, "Config store levels".

use std::fmt;

/// A protocol level of the config store. Each level includes all lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Level(u8);

impl Level {
    /// The level of the first release, whose replicas announce nothing.
    pub const BASE: Self = Self(1);
    /// The highest level that this release supports. Level 4 has no [`Feature`]; it tells the other daemons that every node reads
    /// hashed secrets of API tokens.
    pub const OURS: Self = Self(4);

    /// The level with this number; `None` for 0.
    #[must_use]
    pub const fn new(number: u8) -> Option<Self> {
        if number == 0 { None } else { Some(Self(number)) }
    }

    /// Its number, from 1.
    #[must_use]
    pub const fn get(self) -> u8 {
        self.0
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An operation or stored format that older members cannot read. Using one requires [`Replica::allows`](crate::Replica::allows).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// Additional fields in the JSON records of the config store. A level 1 gateway rejects such a join token record, and
    /// replaces such a session record.
    ExtensibleRecords,
    /// Members that enter an epoch without taking part in its round, and the `Fetch` and `Fetched` messages. The participants of
    /// each round decide it, so offline nodes do not hold it back.
    Learners,
    /// Operations that are exempt from `limits.cfg`. Only the members of the group need it: the others adopt the result.
    Reserve,
    /// Forked histories are ranked by users' changes and overrides (`fork.rs`). The participants of each round decide it.
    Lineage,
    /// A learner chooses the size of each piece, and fetches only the log records that it lacks. Its sources need it.
    PacedTransfers,
    /// A learner touches a file. It needs one participant that confirms the result.
    LearnerTouches,
    /// A far-behind member whose vote is needed gives it up while it catches up. All members of the group need it.
    Demotion,
}

impl Feature {
    /// The level that introduced the feature.
    #[must_use]
    pub const fn level(self) -> Level {
        match self {
            Self::ExtensibleRecords | Self::Learners => Level(2),
            Self::Reserve | Self::Lineage | Self::PacedTransfers | Self::LearnerTouches | Self::Demotion => {
                Level(3)
            }
        }
    }
}

/// The levels that a replica reports with its `State` message.
///
/// They occupy the top two bytes of the message's serial. Level 1 replicas warn about unknown message kinds and trailing bytes,
/// but never look at another member's serial, and leave these bytes zero in their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Announcement {
    /// The highest level that the sender supports.
    pub(crate) supported: Level,
    /// The lowest level of the sender and the configured nodes that do not take part in the round; `None` if the sender has
    /// not yet received the node list from quorumd.
    pub(crate) limit: Option<Level>,
}

impl Announcement {
    /// The bits of a serial that count messages.
    pub(crate) const COUNTER: u64 = (1 << 48) - 1;

    /// The bits to add to a serial.
    pub(crate) fn bits(self) -> u64 {
        if self.supported == Level::BASE {
            return 0;
        }
        u64::from_be_bytes([self.supported.0, self.limit.map_or(0, Level::get), 0, 0, 0, 0, 0, 0])
    }

    pub(crate) fn from_serial(serial: u64) -> Self {
        let [supported, limit, ..] = serial.to_be_bytes();
        Self { supported: Level::new(supported).unwrap_or(Level::BASE), limit: Level::new(limit) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_announcement_and_the_counter_share_a_serial(
            supported in 2..=u8::MAX,
            limit: u8,
            counter in 0..=Announcement::COUNTER,
        ) {
            let sent = Announcement { supported: Level(supported), limit: Level::new(limit) };
            let serial = counter | sent.bits();
            prop_assert_eq!((Announcement::from_serial(serial), serial & Announcement::COUNTER), (sent, counter));
            prop_assert_eq!(Announcement::from_serial(counter).supported, Level::BASE);
        }
    }
}
