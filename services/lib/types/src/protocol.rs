//! Which versions of the protocol between the nodes of a cluster a program speaks.

use std::fmt;

/// A range of versions. Nodes that have none in common cannot be in one cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Protocols {
    oldest: u32,
    newest: u32,
}

impl Protocols {
    /// What this program speaks.
    ///
    /// The newest one grows when replicas say something to each other that those of the version before cannot read; the
    /// oldest one when this program no longer understands the version that it names.
    pub const OURS: Self = Self { oldest: 1, newest: 1 };

    /// The versions from `oldest` to `newest`; `None` if that is no range. Versions begin at 1.
    #[must_use]
    pub const fn new(oldest: u32, newest: u32) -> Option<Self> {
        if oldest >= 1 && oldest <= newest { Some(Self { oldest, newest }) } else { None }
    }

    /// The oldest version.
    #[must_use]
    pub const fn oldest(self) -> u32 {
        self.oldest
    }

    /// The newest version.
    #[must_use]
    pub const fn newest(self) -> u32 {
        self.newest
    }

    /// The newest version that both speak.
    #[must_use]
    pub fn common(self, other: Self) -> Option<u32> {
        let newest = self.newest.min(other.newest);
        (newest >= self.oldest.max(other.oldest)).then_some(newest)
    }
}

impl fmt::Display for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.oldest == self.newest {
            true => write!(f, "{}", self.newest),
            false => write!(f, "{} to {}", self.oldest, self.newest),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn versions(oldest: u32, newest: u32) -> Protocols {
        Protocols::new(oldest, newest).unwrap()
    }

    #[test]
    fn the_newest_version_of_both_is_spoken() {
        assert_eq!(versions(1, 3).common(versions(2, 5)), Some(3));
        assert_eq!(versions(2, 5).common(versions(1, 3)), Some(3));
        assert_eq!(versions(1, 1).common(versions(2, 2)), None);
        assert_eq!(versions(4, 4).common(versions(1, 3)), None);
    }

    #[test]
    fn a_range_begins_at_1_and_does_not_run_backwards() {
        assert_eq!((Protocols::new(0, 1), Protocols::new(2, 1)), (None, None));
        assert_eq!((versions(2, 2).to_string(), versions(1, 2).to_string()), ("2".into(), "1 to 2".into()));
    }
}
