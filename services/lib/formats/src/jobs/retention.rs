//! The value of `prune-backups`: `keep-last=3,keep-daily=7`.

use std::str::FromStr;

use crate::{
    settings::excerpt,
    syntax::property::{Properties, PropertyError, boolean},
};

/// The options, from the shortest period to the longest.
pub const OPTIONS: [&str; 6] =
    ["keep-last", "keep-hourly", "keep-daily", "keep-weekly", "keep-monthly", "keep-yearly"];
/// The policy that prunes nothing.
pub const KEEP_ALL: &str = "keep-all=1";

/// The number of archives to keep for each of the [`OPTIONS`]. If all are 0, every archive is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeepCounts(pub [usize; 6]);

/// An invalid retention policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RetentionError {
    /// The property string is malformed.
    #[error(transparent)]
    Property(#[from] PropertyError),
    /// An option is unknown or not a number.
    #[error(
        "invalid option '{}'; expected keep-last=N, keep-hourly, keep-daily, keep-weekly, keep-monthly, keep-yearly, or keep-all=1 alone",
        excerpt(.0)
    )]
    Option(String),
}

impl FromStr for KeepCounts {
    type Err = RetentionError;

    fn from_str(text: &str) -> Result<Self, RetentionError> {
        let options = Properties::parse(text, None)?;
        let is_alone = options.iter().count() == 1;
        let mut counts = [0; 6];
        for (key, value) in options.iter() {
            let invalid = || RetentionError::Option(format!("{key}={value}"));
            match OPTIONS.iter().position(|option| *option == key) {
                Some(option) => counts[option] = value.parse().map_err(|_| invalid())?,
                None if key == "keep-all" && boolean(value) == Some(false) => {}
                None if key == "keep-all"
                    && is_alone
                    && (boolean(value).is_some() || value.parse::<usize>().is_ok()) => {}
                None => return Err(invalid()),
            }
        }
        Ok(Self(counts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_all_stands_alone_unless_it_is_off() {
        assert_eq!(KEEP_ALL.parse(), Ok(KeepCounts([0; 6])));
        assert_eq!("keep-all=0,keep-last=3,keep-yearly=1".parse(), Ok(KeepCounts([3, 0, 0, 0, 0, 1])));
        for invalid in ["keep-all=1,keep-last=1", "keep-all=x", "keep-lats=3", "keep-last=-1"] {
            assert!(matches!(invalid.parse::<KeepCounts>(), Err(RetentionError::Option(_))), "{invalid}");
        }
    }
}
