//! Feature levels: negotiation of extensions to corosync's protocol, as a Quorate-only sync service.
//!
//! In each synchronisation every Quorate node announces its level. When all have passed the barrier of this service,
//! the ring's level is the lowest that was announced, and 0 if any member announced none, as corosync does: it takes
//! part in the barrier and ignores the messages. Total order makes the result the same on all members; it is known
//! before ordinary messages flow again. A node whose offer changes announces it again, in order.
//!
//! One message, function 0:
//!
//! | offset | field |
//! |---:|---|
//! | 16 | u32 magic, "QLVL" |
//! | 20 | u32 layout, 1 |
//! | 24 | ring id: rep u32, seq u64 @28 |
//! | 40 | u32 level |
//! | 44 | u32 lowest level that the sender still works with |
//! | 48 | u64 features switched on, one bit each |
//! | 56 | u32 bytes that the sender's sockets hold; 0 if the message ends before |
//! | 64 | more, skipped: the header states the size |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_types::{NodeId, RingId};

use crate::{
    service::{self, FEATURES, MessageError, put, put_ring, put_u32, read_ring, read_u32, read_u64},
    srp::{Extensions, Params},
};

/// The level that this program has. Level 1: features by their bits.
pub const LEVEL: u32 = 1;
/// Feature bit: the timers of [`Pace::fast`](crate::srp::Pace::fast) while the ring has the level for it.
const FAST_DETECTION: u64 = 1;
/// Feature bit: [`Extensions::lingering`].
const LINGERING: u64 = 1 << 1;
/// Feature bit: [`Extensions::accelerated_token`].
const ACCELERATED_TOKEN: u64 = 1 << 2;
/// Feature bit: [`Extensions::window_bytes`].
const ADAPTIVE_WINDOWS: u64 = 1 << 3;
/// Feature bit: [`Input::GroupHint`](crate::stack::Input::GroupHint) needs no token.
const HINTS: u64 = 1 << 4;
/// Feature bit: [`Extensions::deferred_entry`].
const DEFERRED_ENTRY: u64 = 1 << 5;
/// Feature bit: [`Extensions::early_hold`].
const EARLY_HOLD: u64 = 1 << 6;
/// The level from which on these bits have a meaning.
const BITS_LEVEL: u32 = 1;

const FUNCTION_ANNOUNCE: u16 = 0;
const MAGIC: u32 = u32::from_le_bytes(*b"QLVL");
const LAYOUT: u32 = 1;
const SIZE: usize = 64;

/// A node's supported level and enabled features.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offer {
    /// The highest supported level.
    pub level: u32,
    /// The lowest compatible level. So far always 0 (corosync).
    pub level_min: u32,
    /// Features that its configuration allows, one bit each.
    pub features: u64,
    /// Socket buffer capacity in bytes.
    pub buffer: u32,
}

impl Offer {
    fn new(level: u32, params: &Params) -> Self {
        let bits = |on: bool, bits: u64| if on { bits } else { 0 };
        let features = bits(params.fast_detection, FAST_DETECTION | LINGERING | HINTS | EARLY_HOLD)
            | bits(params.accelerated_token, ACCELERATED_TOKEN)
            | bits(params.adaptive_windows, ADAPTIVE_WINDOWS)
            | DEFERRED_ENTRY;
        Self { level, level_min: 0, features, buffer: params.socket_buffer }
    }
}

/// The level and features common to all members of a ring; none by default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Agreed {
    /// The lowest level of any member; 0 if one announced none.
    pub level: u32,
    /// Features enabled on all members, one bit each.
    pub features: u64,
    /// The smallest [`Offer::buffer`].
    pub buffer: u32,
}

impl Agreed {
    /// Whether the ring runs with the fast timers.
    #[must_use]
    pub fn has_fast_detection(self) -> bool {
        self.has(FAST_DETECTION)
    }

    /// Whether all members take hints.
    #[must_use]
    pub fn has_hints(self) -> bool {
        self.has(HINTS)
    }

    /// How the ring differs from corosync's.
    #[must_use]
    pub fn extensions(self) -> Extensions {
        Extensions {
            lingering: self.has(LINGERING),
            accelerated_token: self.has(ACCELERATED_TOKEN),
            window_bytes: self.has(ADAPTIVE_WINDOWS).then_some(self.buffer),
            deferred_entry: self.has(DEFERRED_ENTRY),
            early_hold: self.has(EARLY_HOLD),
        }
    }

    fn has(self, feature: u64) -> bool {
        self.level >= BITS_LEVEL && self.features & feature != 0
    }
}

/// The wire form of an announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Announcement {
    /// The ring for which it is meant.
    pub ring: RingId,
    /// The sender's offer.
    pub offer: Offer,
}

impl Announcement {
    /// The complete message.
    #[must_use]
    pub fn to_wire(self) -> Bytes {
        let mut out = service::message(service::id(FEATURES, FUNCTION_ANNOUNCE), SIZE, SIZE);
        put_u32(&mut out, 16, MAGIC);
        put_u32(&mut out, 20, LAYOUT);
        put_ring(&mut out, 24, self.ring);
        put_u32(&mut out, 40, self.offer.level);
        put_u32(&mut out, 44, self.offer.level_min);
        put(&mut out, 48, &self.offer.features.to_le_bytes());
        put_u32(&mut out, 56, self.offer.buffer);
        out.into()
    }

    /// Decodes a message; unknown trailing fields are skipped.
    ///
    /// # Errors
    /// [`MessageError`] if the message is malformed.
    pub fn from_wire(bytes: &[u8]) -> Result<Self, MessageError> {
        let expect = |field, at, wanted| match read_u32(bytes, at)? {
            found if found == wanted => Ok(()),
            found => Err(MessageError::BadField { field, value: found.into() }),
        };
        expect("magic", 16, MAGIC)?;
        expect("layout", 20, LAYOUT)?;
        let ring = read_ring(bytes, 24)?;
        let (level, level_min, features) = (read_u32(bytes, 40)?, read_u32(bytes, 44)?, read_u64(bytes, 48)?);
        if level_min > level {
            return Err(MessageError::BadField { field: "level_min", value: level_min.into() });
        }
        let buffer = read_u32(bytes, 56).unwrap_or(0);
        Ok(Self { ring, offer: Offer { level, level_min, features, buffer } })
    }
}

/// This node's offer and those of the other ring members.
#[derive(Debug)]
pub struct Features {
    /// `None`: this node takes no part, as corosync.
    own: Option<Offer>,
    ring: RingId,
    members: BTreeSet<NodeId>,
    offers: BTreeMap<NodeId, Offer>,
    /// `None` until all have announced.
    agreed: Option<Agreed>,
    /// Announcements for another ring, or from a non-member.
    out_of_place: u64,
}

impl Features {
    /// A node of this level; without one it takes no part.
    #[must_use]
    pub fn new(level: Option<u32>, params: &Params) -> Self {
        Self {
            own: level.map(|level| Offer::new(level, params)),
            ring: RingId::default(),
            members: BTreeSet::new(),
            offers: BTreeMap::new(),
            agreed: None,
            out_of_place: 0,
        }
    }

    /// Whether this node takes part.
    #[must_use]
    pub fn takes_part(&self) -> bool {
        self.own.is_some()
    }

    /// Resets for a new configuration: nothing is agreed until its synchronisation is complete.
    pub fn start_sync(&mut self, ring: RingId, members: &[NodeId]) {
        self.ring = ring;
        self.members = members.iter().copied().collect();
        self.offers.clear();
        self.agreed = None;
    }

    /// This node's announcement for the current ring; `None` if it does not participate.
    #[must_use]
    pub fn announcement(&self) -> Option<Bytes> {
        self.own.map(|offer| Announcement { ring: self.ring, offer }.to_wire())
    }

    /// Updates this node's parameters. Returns the announcement if its offer changed.
    pub fn set_params(&mut self, params: &Params) -> Option<Bytes> {
        let own = self.own.as_mut()?;
        let offer = Offer::new(own.level, params);
        let before = std::mem::replace(own, offer);
        (before != offer).then(|| self.announcement()).flatten()
    }

    /// Handles an announcement, in ring order. Returns the agreed features if they changed. Announcements for another
    /// ring (left over from an aborted synchronisation) or from a non-member are ignored.
    ///
    /// # Errors
    /// [`MessageError`] if the announcement is malformed; it has no effect then.
    pub fn accept(
        &mut self,
        from: NodeId,
        function: u16,
        message: &[u8],
    ) -> Result<Option<Agreed>, MessageError> {
        if function != FUNCTION_ANNOUNCE {
            return Err(MessageError::BadField { field: "function", value: function.into() });
        }
        let Announcement { ring, offer } = Announcement::from_wire(message)?;
        if ring != self.ring || !self.members.contains(&from) {
            self.out_of_place += 1;
            return Ok(None);
        }
        self.offers.insert(from, offer);
        let Some(before) = self.agreed else { return Ok(None) };
        let agreed = self.activate();
        Ok(Some(agreed).filter(|agreed| *agreed != before))
    }

    /// Computes the common features once all members have passed the barrier.
    pub fn activate(&mut self) -> Agreed {
        let common = |a: Agreed, b: Agreed| Agreed {
            level: a.level.min(b.level),
            features: a.features & b.features,
            buffer: a.buffer.min(b.buffer),
        };
        let offers = self.members.iter().map(|member| {
            let offer = self.offers.get(member);
            offer.map_or_else(Agreed::default, |o| Agreed {
                level: o.level,
                features: o.features,
                buffer: o.buffer,
            })
        });
        let agreed = offers.reduce(common).unwrap_or_default();
        self.agreed = Some(agreed);
        agreed
    }

    /// The features common to the current ring's members; none until its synchronisation is complete.
    #[must_use]
    pub fn agreed(&self) -> Agreed {
        self.agreed.unwrap_or_default()
    }

    /// Announcements for another ring, or from a non-member.
    #[must_use]
    pub fn out_of_place(&self) -> u64 {
        self.out_of_place
    }

    /// The level of each member of the present ring that announced one.
    #[must_use]
    pub fn levels(&self) -> BTreeMap<NodeId, u32> {
        self.offers.iter().map(|(node, offer)| (*node, offer.level)).collect()
    }
}

#[cfg(test)]
mod tests;
