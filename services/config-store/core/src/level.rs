//! Protocol levels, and how a replica announces its level.
//!
//! See `services/membership/core/README.md`, "Config store levels".

use bytes::{BufMut, Bytes, BytesMut};

use crate::{
    epoch::Epoch,
    wire::{Put, Reader},
};

/// Key of the last epoch's level in [`Space::Meta`](crate::Space::Meta). Release 0.2.1 ignores it.
pub(crate) const LEVEL_KEY: &[u8] = b"level";
/// The format of that record.
const FORMAT: u8 = 1;

/// A protocol level of the config store. Each level includes all lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub struct Level(u8);

impl Level {
    /// The lowest level with which this release synchronizes: that of release 0.2.1.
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

    /// The record that stores this as the level of an epoch.
    pub(crate) fn stored(self, epoch: Epoch) -> Bytes {
        let mut out = BytesMut::new();
        out.put_slice(&[FORMAT, self.0]);
        out.put_epoch(epoch);
        out.freeze()
    }

    /// The level in a record; `None` unless it is that of this epoch, because another release may have used the store since.
    pub(crate) fn load(stored: Bytes, epoch: Epoch) -> Option<Self> {
        let mut reader = Reader::new(stored);
        let [format, number] = reader.array().ok()?;
        (format == FORMAT && reader.epoch().ok()? == epoch).then_some(number).and_then(Self::new)
    }
}

/// The levels that a replica reports with its `State` message.
///
/// They occupy the top two bytes of the message's serial. Release 0.1.0 leaves them zero, which means level 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Announcement {
    /// The highest level that the sender supports.
    pub(crate) supported: Level,
    /// The lowest level of the sender and the configured nodes that do not take part in the round; `None` if the sender
    /// knows neither the node list from quorumd nor the level of its last epoch.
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

    #[test]
    fn a_stored_level_holds_only_for_its_epoch() {
        let stored = Bytes::from_static(include_bytes!("../tests/data/level-v1"));
        let epoch = Epoch { seq: 12, rep: 1, round: 2 };
        assert_eq!(Level(4).stored(epoch), stored);
        assert_eq!(Level::load(stored.clone(), epoch), Some(Level(4)));
        assert_eq!(Level::load(stored, Epoch { round: 3, ..epoch }), None);
    }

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
