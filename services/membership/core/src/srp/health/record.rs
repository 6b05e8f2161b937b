//! The outcome of the latest probes to one node.

/// Probes in a full record. They span one fast token timeout.
pub(super) const WINDOW: u32 = u16::BITS;

/// A sliding window of probes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// One bit per probe, set if no response came in time. Bit 0 is the latest.
    pub(super) missed: u16,
    /// The number of probes, up to [`WINDOW`].
    pub(super) count: u32,
}

impl Record {
    pub(super) fn push(&mut self, missed: bool) {
        self.missed = self.missed << 1 | u16::from(missed);
        self.count = (self.count + 1).min(WINDOW);
    }

    /// Counts the latest `probes` as acknowledged.
    pub(super) fn forgive(&mut self, probes: u32) {
        self.missed &= u16::MAX.checked_shl(probes).unwrap_or(0);
    }

    pub(super) fn misses(self) -> u32 {
        self.missed.count_ones()
    }

    /// The record of the latest `probes`.
    pub(super) fn latest(self, probes: u32) -> Self {
        Self {
            missed: self.missed & !u16::MAX.checked_shl(probes).unwrap_or(0),
            count: self.count.min(probes),
        }
    }

    pub(super) fn recent_misses(self, probes: u32) -> u32 {
        self.latest(probes).misses()
    }

    /// Half of a full window is missed, in both of its halves and up to now. A pause below the token timeout is not enough.
    pub(super) fn is_bad(self) -> bool {
        let newer = self.recent_misses(WINDOW / 2);
        self.count == WINDOW
            && self.recent_misses(2) > 0
            && self.misses() >= WINDOW / 2
            && newer.min(self.misses() - newer) >= 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(probes: &str) -> Record {
        let mut record = Record::default();
        probes.chars().for_each(|probe| record.push(probe == 'x'));
        record
    }

    #[test]
    fn only_misses_that_last_are_bad() {
        assert!(record("x.x.x.x.x.x.x.x.").is_bad());
        assert!(record(".....xxxxxxxxxxx").is_bad());
        assert!(!record("......xxxxxxxxxx").is_bad());
        assert!(!record("xxxxxxxxxx......").is_bad());
        assert!(!record("....xxxxxxxx....").is_bad());
        assert!(!record("x.x.x.x.x.x.x...").is_bad());
        assert!(!record("xxxxxxxxxxxxxxx").is_bad(), "the window is not full");
    }

    #[test]
    fn forgiving_clears_the_latest_misses() {
        let mut record = record("xx..xxx");
        record.forgive(2);
        assert_eq!((record.misses(), record.recent_misses(3)), (3, 1));
        record.forgive(100);
        assert_eq!(record, Record { missed: 0, count: 7 });
    }
}
