//! Negotiation of AEAD sessions, piggybacked on knet's pings and pongs.
//!
//! A ping's timestamp, which every implementation echoes, contains a challenge. A peer that recognizes it appends an [`Offer`] to
//! its pong. A link comes up only after pongs, so both ends know the format before they exchange data.
//!
//! Source: `services/membership/core/src/knet/README.md`.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use bytes::{BufMut, Bytes};

use super::{
    aead::{self, MasterKey, SessionId, SessionKeys, short_id},
    replay::ReplayWindow,
};

/// Last byte of a timestamp that requests an offer. kronosnet and releases up to 0.2.0 have 0 there.
const OFFER_REQUEST: u8 = b'Q';
/// Encoded length of an [`Offer`].
const OFFER_LENGTH: usize = 36;
/// How many of a peer's earlier sessions are remembered.
const RETIRED_MAX: usize = 16;

/// Issues and validates the timestamps of pings: nanoseconds since the start, 7 random bytes, and [`OFFER_REQUEST`].
#[derive(Debug)]
pub(super) struct PingClock {
    start: Instant,
    template: [u8; 16],
}

impl PingClock {
    pub(super) fn new(start: Instant, mut random: [u8; 16]) -> Self {
        random[15] = OFFER_REQUEST;
        Self { start, template: random }
    }

    /// Rejects the pongs of all earlier pings from now on.
    pub(super) fn renew(&mut self, random: [u8; 16]) {
        *self = Self::new(self.start, random);
    }

    pub(super) fn stamp(&self, now: Instant) -> [u8; 16] {
        let nanos = u64::try_from(now.saturating_duration_since(self.start).as_nanos()).unwrap_or(u64::MAX);
        let mut stamp = self.template;
        stamp[..8].copy_from_slice(&nanos.to_le_bytes());
        stamp
    }

    /// When the ping was sent; `None` if another node or an earlier start sent it.
    pub(super) fn sent_at(&self, stamp: [u8; 16]) -> Option<Instant> {
        let (&nanos, _) = stamp.split_first_chunk().filter(|(_, rest)| **rest == self.template[8..])?;
        self.start.checked_add(Duration::from_nanos(u64::from_le_bytes(nanos)))
    }
}

/// Whether the sender of a ping with this timestamp supports AEAD.
pub(super) fn requests_offer(stamp: [u8; 16]) -> bool {
    stamp[15] == OFFER_REQUEST
}

/// The trailer of a pong: these fields in order, little endian. Further bytes are ignored.
#[derive(Debug, Clone, Copy)]
pub(super) struct Offer {
    /// The responder's session, and its next counter.
    session: SessionId,
    counter: u64,
    /// The responder's view of the requester's session: its short id and the end of its replay window. Zeros if unknown.
    peer_session: u32,
    peer_counter: u64,
}

impl Offer {
    pub(super) fn parse(trailer: &[u8]) -> Option<Self> {
        let (&session, rest) = trailer.split_first_chunk()?;
        let (&counter, rest) = rest.split_first_chunk()?;
        let (&peer_session, rest) = rest.split_first_chunk()?;
        Some(Self {
            session,
            counter: u64::from_le_bytes(counter),
            peer_session: u32::from_le_bytes(peer_session),
            peer_counter: u64::from_le_bytes(*rest.first_chunk()?),
        })
    }
}

/// This node's session. Its counter is shared by all peers, links and key files, and never restarts.
#[derive(Debug)]
pub(super) struct Outbound {
    keys: SessionKeys,
    counter: u64,
    pub(super) salt: [u8; 8],
}

impl Outbound {
    pub(super) fn new(node: u16, id: SessionId) -> Self {
        Self { keys: SessionKeys::new(node, id), counter: 0, salt: [0; 8] }
    }

    /// The encoded [`Offer`] for a peer.
    pub(super) fn offer(&self, peer: Option<&Inbound>) -> [u8; OFFER_LENGTH] {
        let mut offer = [0; OFFER_LENGTH];
        let mut out = &mut offer[..];
        out.put_slice(self.keys.id());
        out.put_u64_le(self.counter);
        if let Some(peer) = peer {
            out.put_u32_le(short_id(peer.keys.id()));
            out.put_u64_le(peer.window.end());
        }
        offer
    }

    /// Whether a peer has seen counters that this session has yet to use, as after the rollback of a memory snapshot.
    pub(super) fn is_rolled_back(&self, offer: &Offer) -> bool {
        offer.peer_session == short_id(self.keys.id()) && offer.peer_counter > self.counter
    }

    /// Mixes the salt into bytes from a generator that was rolled back too.
    pub(super) fn salted(&self, mut random: [u8; 16]) -> [u8; 16] {
        random.iter_mut().zip(self.salt.iter().cycle()).for_each(|(byte, salt)| *byte ^= salt);
        random
    }

    /// Starts another session.
    pub(super) fn renew(&mut self, node: u16, id: SessionId) {
        self.keys = SessionKeys::new(node, id);
    }

    /// Counts a packet that was sent only in knet's format, so that a gap in its sequence numbers is one in the counters too.
    pub(super) fn skip_counter(&mut self) {
        self.counter += 1;
    }

    /// Seals the fragments of a packet into one buffer. Returns it with the length of the first datagram.
    pub(super) fn seal_all<'a>(
        &mut self,
        master: &MasterKey,
        fragments: impl Iterator<Item = [&'a [u8]; 3]> + Clone,
    ) -> (Bytes, usize) {
        let mut lengths = fragments.clone().map(|[a, b, c]| a.len() + b.len() + c.len() + aead::OVERHEAD);
        let segment = lengths.next().unwrap_or_default();
        let mut out = Vec::with_capacity(segment + lengths.sum::<usize>());
        for parts in fragments {
            self.keys.seal(master, self.salt, self.counter, &parts, &mut out);
            self.counter += 1;
        }
        (out.into(), segment)
    }
}

/// A peer's session.
#[derive(Debug)]
pub(super) struct Inbound {
    pub(super) keys: SessionKeys,
    pub(super) window: ReplayWindow,
}

/// The result of the negotiation with one peer. It outlasts link failures.
#[derive(Debug, Default)]
pub(super) struct Negotiation {
    /// `None` if the peer supports only knet's format, or has not responded yet.
    pub(super) session: Option<Inbound>,
    /// This node was rolled back, so the replay window lacks datagrams that were delivered. The next offer closes the gap.
    pub(super) is_stale: bool,
    changed_at: Option<Instant>,
    /// The peer's earlier sessions with the ends of their windows, the latest first. A memory snapshot can bring one back.
    retired: VecDeque<(SessionId, u64)>,
}

impl Negotiation {
    /// Applies the offer, or its absence, in the pong for a ping of `sent_at`. Returns whether the session changed.
    pub(super) fn update(&mut self, now: Instant, sent_at: Instant, node: u16, offer: Option<Offer>) -> bool {
        let is_same =
            offer.map(|offer| offer.session) == self.session.as_ref().map(|session| *session.keys.id());
        // The peer's previous process cannot have replied to a ping that was sent after its successor had responded.
        if is_same || self.changed_at.is_some_and(|changed| sent_at <= changed) {
            return false;
        }
        self.changed_at = Some(now);
        if let Some(old) = &self.session {
            self.retired.push_front((*old.keys.id(), old.window.end()));
            self.retired.truncate(RETIRED_MAX);
        }
        self.session = offer.map(|offer| {
            let seen = self.retired.iter().find(|(id, _)| *id == offer.session).map_or(0, |(_, end)| *end);
            let window = ReplayWindow::new(offer.counter.max(seen));
            Inbound { keys: SessionKeys::new(node, offer.session), window }
        });
        true
    }

    /// Rejects all datagrams that the peer sealed before this offer.
    pub(super) fn skip_to(&mut self, offer: &Offer) {
        if let Some(session) = self.session.as_mut().filter(|session| *session.keys.id() == offer.session) {
            session.window.reject_below(offer.counter);
            self.is_stale = false;
        }
    }
}
