//! Machine-readable reasons of errors, failed checks and doctor findings.

use std::{fmt, str::FromStr};

/// Defines [`Reason`] and its tables from areas of `Variant = "CODE": "Meaning."` entries.
macro_rules! reasons {
    ($($area:literal { $($variant:ident = $code:literal: $meaning:literal,)+ })+) => {
        /// The reason of an error, a failed check or a doctor finding. Programs match on it, not on the message.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Reason {
            $($(#[doc = $meaning] $variant,)+)+
        }

        impl Reason {
            /// Every reason of this release.
            pub const ALL: &[Self] = &[$($(Self::$variant,)+)+];

            /// The sections of the error reference: a title and its reasons.
            pub const AREAS: &[(&str, &[Self])] = &[$(($area, &[$(Self::$variant,)+]),)+];

            /// The code on the wire, such as `NOT_QUORATE`.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $($(Self::$variant => $code,)+)+
                }
            }

            /// The meaning, as one sentence of Markdown.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self {
                    $($(Self::$variant => $meaning,)+)+
                }
            }

            /// The reason with this wire code; `None` for an unknown one, such as a code of a newer release.
            #[must_use]
            pub fn from_code(code: &str) -> Option<Self> {
                match code {
                    $($($code => Some(Self::$variant),)+)+
                    _ => None,
                }
            }
        }
    };
}

mod list;

pub use list::Reason;

/// A code that this release does not know. A newer peer may send one: pass it on unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown reason code '{0}'")]
pub struct UnknownReason(pub String);

impl FromStr for Reason {
    type Err = UnknownReason;

    fn from_str(code: &str) -> Result<Self, UnknownReason> {
        Self::from_code(code).ok_or_else(|| UnknownReason(code.to_owned()))
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl From<Reason> for &'static str {
    fn from(reason: Reason) -> Self {
        reason.as_str()
    }
}

impl From<Reason> for String {
    fn from(reason: Reason) -> Self {
        reason.as_str().to_owned()
    }
}

impl Reason {
    /// Whether `code`, such as the `reason` field of a received message, is this reason.
    #[must_use]
    pub fn is(self, code: &str) -> bool {
        self.as_str() == code
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_round_trips_and_matches_its_variant() {
        for &reason in Reason::ALL {
            let mut code = String::new();
            for letter in format!("{reason:?}").chars() {
                if letter.is_ascii_uppercase() && !code.is_empty() {
                    code.push('_');
                }
                code.push(letter.to_ascii_uppercase());
            }
            assert_eq!(reason.to_string(), code);
            assert_eq!(code.parse(), Ok(reason));
            assert!(reason.meaning().ends_with('.') && !reason.meaning().contains('|'), "{reason}");
        }
    }

    #[test]
    fn every_area_is_sorted_by_code() {
        for pair in Reason::AREAS.iter().flat_map(|(_, reasons)| reasons.windows(2)) {
            assert!(pair[0].as_str() < pair[1].as_str(), "{} must come before {}", pair[1], pair[0]);
        }
    }

    #[test]
    fn an_unknown_code_is_preserved() {
        assert_eq!(Reason::from_code("not_quorate"), None);
        assert_eq!("FROM_THE_FUTURE".parse::<Reason>(), Err(UnknownReason("FROM_THE_FUTURE".into())));
    }
}
