//! A member's corosync.conf state, encoded as a status value: `PHASE VERSION DIGEST[ REASON]`.

use std::{fmt, str::FromStr};

use crate::sha256::sha256;

/// Maximum length of a published reason, in bytes.
const REASON_MAX: usize = 1024;

/// Identifies a corosync.conf. Files with the same version may differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display("{version} {digest:016x}")]
pub struct ConfId {
    /// `config_version`.
    pub version: u64,
    /// The first bytes of the SHA-256 of the text.
    digest: u64,
}

impl ConfId {
    /// The id of a text with this `config_version`.
    #[must_use]
    pub fn of(version: u64, text: &[u8]) -> Self {
        let hash = sha256(text);
        let digest = hash.iter().take(8).fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        Self { version, digest }
    }
}

/// A member's progress with a corosync.conf.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// The file is validated and staged on the member's disk.
    Prepared,
    /// The member's daemons have been notified to use the file.
    Active,
    /// The member cannot use the file, for this reason. Encoded as `refused`.
    Rejected(String),
}

/// The state that a member publishes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberState {
    /// The file.
    pub conf: ConfId,
    /// The member's progress with it.
    pub phase: Phase,
}

/// The text is not a valid [`MemberState`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected 'PHASE VERSION DIGEST'")]
pub struct ParseStateError;

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.phase {
            Phase::Prepared => write!(f, "prepared {}", self.conf),
            Phase::Active => write!(f, "active {}", self.conf),
            Phase::Rejected(reason) => {
                let end = (0..=reason.len().min(REASON_MAX)).rev().find(|end| reason.is_char_boundary(*end));
                write!(f, "refused {} {}", self.conf, &reason[..end.unwrap_or(0)])
            }
        }
    }
}

impl FromStr for MemberState {
    type Err = ParseStateError;

    fn from_str(text: &str) -> Result<Self, ParseStateError> {
        let mut parts = text.splitn(4, ' ');
        let mut next = || parts.next().ok_or(ParseStateError);
        let (phase, version, digest) = (next()?, next()?, next()?);
        let version = version.parse().map_err(|_| ParseStateError)?;
        let digest = u64::from_str_radix(digest, 16).map_err(|_| ParseStateError)?;
        let phase = match (phase, parts.next()) {
            ("prepared", None) => Phase::Prepared,
            ("active", None) => Phase::Active,
            ("refused", reason) => Phase::Rejected(reason.unwrap_or_default().to_owned()),
            _ => return Err(ParseStateError),
        };
        Ok(Self { conf: ConfId { version, digest }, phase })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn texts_of_one_version_have_ids_of_their_own() {
        assert_eq!(ConfId::of(3, b"a"), ConfId::of(3, b"a"));
        assert_ne!(ConfId::of(3, b"a"), ConfId::of(3, b"b"));
        assert_ne!(ConfId::of(3, b"a"), ConfId::of(4, b"a"));
    }

    #[test]
    fn a_long_reason_is_truncated_at_a_character_boundary() {
        let state = MemberState { conf: ConfId::of(1, b""), phase: Phase::Rejected("ä".repeat(REASON_MAX)) };
        let read: MemberState = state.to_string().parse().expect("a valid state");
        assert_eq!(read.phase, Phase::Rejected("ä".repeat(REASON_MAX / 2)));
    }

    proptest! {
        #[test]
        fn a_state_round_trips(version: u64, text: Vec<u8>, reason in "[a-z :]{0,40}", phase in 0..3) {
            let phase = match phase {
                0 => Phase::Prepared,
                1 => Phase::Active,
                _ => Phase::Rejected(reason),
            };
            let state = MemberState { conf: ConfId::of(version, &text), phase };
            prop_assert_eq!(state.to_string().parse::<MemberState>(), Ok(state));
        }

        #[test]
        fn no_text_makes_the_parser_panic(text in "\\PC{0,60}") {
            let _ = text.parse::<MemberState>();
        }
    }
}
