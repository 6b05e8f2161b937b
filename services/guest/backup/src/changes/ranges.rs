//! A set of changed blocks.

use guestd_qemu::changes::GRANULARITY;
use serde::{Deserialize, Serialize};

/// The most ranges in a set. More are joined with their neighbours, which only adds blocks.
const RANGES_MAX: usize = 1 << 15;

/// Sorted ranges that do not touch, each as its first block and the block after its last. A block has [`GRANULARITY`] bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ranges(Vec<(u64, u64)>);

impl Ranges {
    /// Adds ranges that are given as start and end in bytes.
    pub(super) fn add(&mut self, bytes: &[(u64, u64)]) {
        self.0.extend(bytes.iter().map(|(start, end)| (start / GRANULARITY, end.div_ceil(GRANULARITY))));
        self.0.sort_unstable();
        self.join(0);
        let mut gap = 1;
        while self.0.len() > RANGES_MAX {
            self.join(gap);
            gap *= 2;
        }
    }

    /// Joins the ranges that are at most `gap` blocks apart.
    fn join(&mut self, gap: u64) {
        self.0.dedup_by(|next, kept| {
            let is_near = next.0 <= kept.1.saturating_add(gap);
            if is_near {
                kept.1 = kept.1.max(next.1);
            }
            is_near
        });
    }

    /// Each range as its offset and length in bytes.
    pub(super) fn extents(&self) -> Vec<(u64, u64)> {
        let bytes = |blocks: u64| blocks.saturating_mul(GRANULARITY);
        self.0.iter().map(|(start, end)| (bytes(*start), bytes(end.saturating_sub(*start)))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn blocks(ranges: &Ranges) -> BTreeSet<u64> {
        ranges.0.iter().flat_map(|(start, end)| *start..*end).collect()
    }

    #[test]
    fn a_set_with_too_many_ranges_only_grows() {
        let written = Vec::from_iter((0..100_000).map(|index| index * 3 + index / 7));
        let mut ranges = Ranges::default();
        ranges
            .add(&Vec::from_iter(written.iter().map(|block| (block * GRANULARITY, block * GRANULARITY + 1))));
        let found = blocks(&ranges);
        assert!(ranges.0.len() <= RANGES_MAX && written.iter().all(|block| found.contains(block)));
    }

    proptest! {
        #[test]
        fn a_set_has_exactly_the_blocks_that_were_touched(
            writes in prop::collection::vec((0..40 * GRANULARITY, 1..5 * GRANULARITY), 0..12),
        ) {
            let (mut ranges, mut expected) = (Ranges::default(), BTreeSet::new());
            for (offset, length) in writes {
                ranges.add(&[(offset, offset + length)]);
                expected.extend(offset / GRANULARITY..=(offset + length - 1) / GRANULARITY);
            }
            prop_assert_eq!(blocks(&ranges), expected);
            prop_assert!(ranges.0.windows(2).all(|pair| pair[0].1 < pair[1].0));
        }
    }
}
