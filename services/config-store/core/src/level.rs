//! Protocol levels, and how a replica announces its level.
//!
//! See `services/membership/core/README.md`, "Config store levels".

/// A protocol level of the config store. Each level includes all lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub struct Level(u8);

impl Level {
    /// The lowest level with which this release synchronizes: that of release 0.2.1. A node that has not been heard counts as this.
    pub const FLOOR: Self = Self(3);
    /// The highest level that this release supports. Level 4 tells the other daemons that every node reads hashed secrets of API
    /// tokens.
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

/// The levels that a replica reports with its `State` message.
///
/// They occupy the top two bytes of the message's serial. Release 0.1.0 leaves them zero, which means level 1.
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
        u64::from_be_bytes([self.supported.0, self.limit.map_or(0, Level::get), 0, 0, 0, 0, 0, 0])
    }

    pub(crate) fn from_serial(serial: u64) -> Self {
        let [supported, limit, ..] = serial.to_be_bytes();
        Self { supported: Level::new(supported).unwrap_or(Level(1)), limit: Level::new(limit) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_announcement_and_the_counter_share_a_serial(
            supported in 1..=u8::MAX,
            limit: u8,
            counter in 0..=Announcement::COUNTER,
        ) {
            let sent = Announcement { supported: Level(supported), limit: Level::new(limit) };
            let serial = counter | sent.bits();
            prop_assert_eq!((Announcement::from_serial(serial), serial & Announcement::COUNTER), (sent, counter));
            prop_assert!(Announcement::from_serial(counter).supported < Level::FLOOR);
        }
    }
}
