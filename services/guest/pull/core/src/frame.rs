//! The blocks of a disk as the source sends them: in order, each exactly once.
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 1 | `S`: the blocks have the receiver's hashes; `Z`: they have only zeroes; `D`: the data of one block follows |
//! | 1 | 4 | the number of blocks, big-endian |

use std::ops::Range;

/// The size of a header.
pub const HEADER_BYTES: usize = 5;

/// What a header says about its blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// The receiver has them.
    Same,
    /// They have only zeroes.
    Zeroes,
    /// Their data follows.
    Data,
}

/// A header that no source sends.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid frame at byte {0} of the disk; check that the login shell prints nothing")]
pub struct InvalidFrame(u64);

/// Turns headers into ranges of a disk.
#[derive(Debug)]
pub struct Decoder {
    rest: Range<u64>,
    block: u64,
}

impl Decoder {
    /// For a disk of `bytes`, whose last block may be shorter than `block`.
    #[must_use]
    pub const fn new(bytes: u64, block: u64) -> Self {
        Self { rest: 0..bytes, block }
    }

    /// Whether all blocks have arrived.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.rest.is_empty()
    }

    /// Decodes the next header. The range is in bytes, within the disk, and not empty.
    ///
    /// # Errors
    /// [`InvalidFrame`]; the decoder is then unchanged.
    pub fn decode(
        &mut self,
        [kind, count @ ..]: [u8; HEADER_BYTES],
    ) -> Result<(Content, Range<u64>), InvalidFrame> {
        let (count, start) = (u64::from(u32::from_be_bytes(count)), self.rest.start);
        let content = match kind {
            _ if !(1..=(self.rest.end - start).div_ceil(self.block)).contains(&count) => None,
            b'S' => Some(Content::Same),
            b'Z' => Some(Content::Zeroes),
            b'D' if count == 1 => Some(Content::Data),
            _ => None,
        };
        let content = content.ok_or(InvalidFrame(start))?;
        self.rest.start = self.rest.end.min(start.saturating_add(count.saturating_mul(self.block)));
        Ok((content, start..self.rest.start))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_ranges_follow_each_other_and_stay_within_the_disk(
            bytes in 0..100_u64,
            headers in prop::collection::vec((prop::sample::select(b"SZDx".to_vec()), 0..6_u8), 0..20),
        ) {
            let (mut decoder, mut end) = (Decoder::new(bytes, 8), 0);
            for (kind, count) in headers {
                if let Ok((content, range)) = decoder.decode([kind, 0, 0, 0, count]) {
                    prop_assert!(range.start == end && range.start < range.end && range.end <= bytes);
                    prop_assert!(content != Content::Data || range.end - range.start <= 8);
                    end = range.end;
                }
                prop_assert_eq!(decoder.is_complete(), end == bytes);
            }
        }
    }
}
