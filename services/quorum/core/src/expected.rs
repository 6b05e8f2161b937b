//! Validates an override of the expected votes (`pvecm expected`) before it is multicast.

use crate::{nodes::Tally, recalculate::quorum};

/// Why an override was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ExpectedRejection {
    /// The number is 0.
    #[error("expected votes must be at least 1")]
    Zero,
    /// More votes are present than would be expected.
    #[error("{expected} expected votes are less than the {present} votes present; specify {present} or more")]
    BelowPresent {
        /// The requested expected votes.
        expected: u32,
        /// Votes present.
        present: u32,
    },
    /// A quorate ring would lose quorum.
    #[error(
        "{expected} expected votes need a quorum of {quorum}, more than the {present} votes present; specify fewer"
    )]
    QuorumWouldBeLost {
        /// The requested expected votes.
        expected: u32,
        /// The resulting quorum.
        quorum: u32,
        /// Votes present.
        present: u32,
    },
    /// There is no ring, or it synchronises: the votes present are not known.
    #[error("the votes present are unknown: the ring is not synchronized")]
    NotSynchronised,
}

/// Validates an override against the votes present. Source: corosync `exec/votequorum.c`.
pub(crate) fn check(
    expected: u32,
    present: &Tally,
    is_quorate: bool,
    two_node: bool,
) -> Result<(), ExpectedRejection> {
    if expected == 0 {
        return Err(ExpectedRejection::Zero);
    }
    if expected < present.votes {
        return Err(ExpectedRejection::BelowPresent { expected, present: present.votes });
    }
    let quorum = quorum(present, Some(expected), 0, two_node);
    if is_quorate && quorum > present.votes {
        return Err(ExpectedRejection::QuorumWouldBeLost { expected, quorum, present: present.votes });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO_OF_THREE: Tally = Tally { votes: 2, nodes: 2, highest_expected: 3 };

    #[test]
    fn less_than_the_votes_present_is_rejected() {
        let rejection = ExpectedRejection::BelowPresent { expected: 1, present: 2 };
        assert_eq!(check(1, &TWO_OF_THREE, true, false), Err(rejection));
        assert_eq!(check(0, &TWO_OF_THREE, true, false), Err(ExpectedRejection::Zero));
    }

    #[test]
    fn a_quorate_ring_is_not_stopped() {
        let rejection = ExpectedRejection::QuorumWouldBeLost { expected: 4, quorum: 3, present: 2 };
        assert_eq!(check(4, &TWO_OF_THREE, true, false), Err(rejection));
        assert_eq!(check(4, &TWO_OF_THREE, false, false), Ok(()));
        assert_eq!(check(2, &TWO_OF_THREE, true, false), Ok(()));
    }
}
