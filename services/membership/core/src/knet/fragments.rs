//! Fragmentation and reassembly of packets that exceed the path MTU.
//!
//! All fragments of a packet but the last have the same size, which the sender chooses per packet:
//! a receiver learns it from any fragment but the last. Memory use per sender is
//! bounded: [`BUFFERS`] packets of at most [`PACKET_MAX`] bytes.
//!
//! Source: kronosnet `libknet/threads_rx.c`.

use bytes::{Bytes, BytesMut};

use super::window::Window;

/// Maximum packet length in bytes.
pub(super) const PACKET_MAX: usize = 65_536;
/// Maximum fragments per packet.
pub(super) const FRAGMENTS_MAX: usize = 255;
/// Maximum incomplete packets per sender.
pub(super) const BUFFERS: usize = 32;
/// A packet that is this far behind a new one is abandoned.
pub(super) const STALE: u16 = 33;

/// The number of fragments of `size` bytes in a packet; `None` if it is too long.
#[must_use]
pub(super) fn count(length: usize, size: usize) -> Option<u8> {
    let count = length.div_ceil(size.max(1)).max(1);
    u8::try_from(count).ok().filter(|_| count <= FRAGMENTS_MAX && length <= PACKET_MAX)
}

/// A fragment of a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Fragment<P = Bytes> {
    /// The packet's sequence number.
    pub(super) seq: u16,
    /// The fragment number, from 1.
    pub(super) number: u8,
    /// The fragment count, at least 2.
    pub(super) count: u8,
    /// Its bytes.
    pub(super) piece: P,
}

/// The result of adding a fragment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FragmentOutcome {
    /// It was buffered; others are missing.
    Buffered,
    /// It completed this packet.
    Complete(Bytes),
    /// It is a duplicate, or belongs to an abandoned packet.
    Duplicate,
    /// It is inconsistent with its packet's other fragments.
    Bad,
}

/// The incomplete packets of one sender.
#[derive(Debug, Default)]
pub(super) struct Reassembly {
    buffers: Vec<Buffer>,
    /// Fragment counter, for LRU eviction of buffers.
    clock: u64,
    abandoned: u64,
}

#[derive(Debug)]
struct Buffer {
    seq: u16,
    count: u8,
    used: u64,
    /// Bitmap of the received fragments.
    have: [u64; 4],
    missing: u8,
    /// Size of all fragments but the last, once known.
    size: Option<usize>,
    /// The data received so far, without the last fragment.
    bytes: BytesMut,
    last: Option<Bytes>,
}

impl Reassembly {
    /// Adds a fragment whose number is not a duplicate in `window`.
    pub(super) fn insert(
        &mut self,
        window: &mut Window,
        fragment: &Fragment<impl AsRef<[u8]>>,
    ) -> FragmentOutcome {
        let Fragment { seq, number, count, .. } = *fragment;
        let fragment = &Fragment { seq, number, count, piece: fragment.piece.as_ref() };
        if count < 2 || number == 0 || number > count || fragment.piece.is_empty() {
            return FragmentOutcome::Bad;
        }
        self.clock += 1;
        let index = match self.buffers.iter().position(|buffer| buffer.seq == seq) {
            Some(index) => index,
            None if !window.begin(seq) => return FragmentOutcome::Duplicate,
            None => self.new_buffer(seq, count),
        };
        let buffer = &mut self.buffers[index];
        buffer.used = self.clock;
        match buffer.put(fragment) {
            FragmentOutcome::Buffered if buffer.missing == 0 => {
                FragmentOutcome::Complete(self.buffers.swap_remove(index).finish())
            }
            outcome => outcome,
        }
    }

    /// Discards all incomplete packets.
    pub(super) fn clear(&mut self) {
        self.abandoned += self.buffers.len() as u64;
        self.buffers.clear();
    }

    /// Packets abandoned with fragments missing.
    #[must_use]
    pub(super) fn abandoned(&self) -> u64 {
        self.abandoned
    }

    /// Bytes buffered for incomplete packets.
    #[must_use]
    pub(super) fn bytes(&self) -> usize {
        let last = |buffer: &Buffer| buffer.last.as_ref().map_or(0, Bytes::len);
        self.buffers.iter().map(|buffer| buffer.bytes.capacity() + last(buffer)).sum()
    }

    fn new_buffer(&mut self, seq: u16, count: u8) -> usize {
        let before = self.buffers.len();
        self.buffers.retain(|buffer| !(STALE..1 << 15).contains(&seq.wrapping_sub(buffer.seq)));
        if self.buffers.len() == BUFFERS
            && let Some(oldest) = (0..BUFFERS).min_by_key(|index| self.buffers[*index].used)
        {
            self.buffers.swap_remove(oldest);
        }
        self.abandoned += (before - self.buffers.len()) as u64;
        self.buffers.push(Buffer {
            seq,
            count,
            used: self.clock,
            have: [0; 4],
            missing: count,
            size: None,
            bytes: BytesMut::new(),
            last: None,
        });
        self.buffers.len() - 1
    }
}

impl Buffer {
    fn put(&mut self, fragment: &Fragment<&[u8]>) -> FragmentOutcome {
        let (word, bit) = (usize::from(fragment.number) / 64, 1 << (fragment.number % 64));
        if fragment.count != self.count {
            return FragmentOutcome::Bad;
        }
        if self.have[word] & bit != 0 {
            return FragmentOutcome::Duplicate;
        }
        let fits = if fragment.number == self.count {
            self.put_last(fragment.piece)
        } else {
            self.put_inner(fragment)
        };
        if !fits {
            return FragmentOutcome::Bad;
        }
        self.have[word] |= bit;
        self.missing -= 1;
        FragmentOutcome::Buffered
    }

    fn put_last(&mut self, piece: &[u8]) -> bool {
        let fits = self.size.is_none_or(|size| self.fits(size, piece.len()));
        if fits {
            self.last = Some(Bytes::copy_from_slice(piece));
        }
        fits
    }

    fn put_inner(&mut self, fragment: &Fragment<&[u8]>) -> bool {
        let piece = fragment.piece;
        let size = self.size.unwrap_or(piece.len());
        if piece.len() != size || !self.fits(size, self.last.as_ref().map_or(1, Bytes::len)) {
            return false;
        }
        if self.size.is_none() {
            self.size = Some(size);
            self.bytes.reserve(size * usize::from(self.count));
        }
        let start = size * (usize::from(fragment.number) - 1);
        if self.bytes.len() == start {
            self.bytes.extend_from_slice(piece);
            return true;
        }
        if self.bytes.len() < start + size {
            self.bytes.resize(start + size, 0);
        }
        self.bytes[start..start + size].copy_from_slice(piece);
        true
    }

    /// Whether the packet stays within the limit and its last fragment is no longer than the others.
    fn fits(&self, size: usize, last: usize) -> bool {
        last <= size && size * (usize::from(self.count) - 1) + last <= PACKET_MAX
    }

    fn finish(mut self) -> Bytes {
        let last = self.last.take().unwrap_or_default();
        self.bytes.extend_from_slice(&last);
        self.bytes.freeze()
    }
}

#[cfg(test)]
mod tests;
