//! A large packet that the ring sends to one host again and again is sent in slices.
//!
//! The slices keep the packet's sequence number, so the receiver collects the fragments of all attempts. The packet thus passes
//! a buffer that is smaller than itself, and a link that loses some of its fragments every time.

use std::ops::Range;

use bytes::Bytes;
use quorate_types::NodeId;

use super::fragments::STALE;

/// Shorter packets are always sent whole. That includes all tokens.
const LARGE: usize = 8 * 1024;
/// The size of a slice in bytes, unless one fragment is larger.
const SLICE_MAX: usize = 6000;
/// How often each fragment is repeated. The receiver may have abandoned the packet, so it then gets a new number.
const PASSES: usize = 2;

/// The last large packet for a single host.
#[derive(Debug)]
pub(super) struct Repeat {
    to: NodeId,
    packet: Bytes,
    fragment_size: usize,
    seq: u16,
    slices_sent: usize,
}

impl Repeat {
    /// Records a packet that was sent whole with this number; `None` if it is not large.
    pub(super) fn new(to: NodeId, packet: &Bytes, fragment_size: usize, seq: u16) -> Option<Self> {
        (packet.len() > LARGE.max(fragment_size)).then(|| Self {
            to,
            packet: packet.clone(),
            fragment_size,
            seq,
            slices_sent: 0,
        })
    }

    /// Whether the receiver may have abandoned the packet for the one that was sent last.
    pub(super) fn is_stale(&self, last_seq: u16) -> bool {
        last_seq.wrapping_sub(self.seq) >= STALE
    }

    /// The sequence number and the fragment indexes of the next slice, if this is a repetition.
    pub(super) fn next_slice(
        &mut self,
        to: NodeId,
        packet: &Bytes,
        fragment_size: usize,
    ) -> Option<(u16, Range<usize>)> {
        if (to, fragment_size, packet) != (self.to, self.fragment_size, &self.packet) {
            return None;
        }
        let (fragments, per_slice) =
            (packet.len().div_ceil(fragment_size), (SLICE_MAX / fragment_size).max(1));
        let slices = fragments.div_ceil(per_slice);
        if self.slices_sent == slices * PASSES {
            return None;
        }
        // From the end: a full buffer has dropped the last fragments.
        let first = (slices - 1 - self.slices_sent % slices) * per_slice;
        self.slices_sent += 1;
        Some((self.seq, first..fragments.min(first + per_slice)))
    }
}
