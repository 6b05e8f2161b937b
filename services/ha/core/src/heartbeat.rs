//! The timestamp in the text of a status file.
//!
//! Most writes of a status file change nothing else. With thousands of guests, parsing or printing the JSON for each of them
//! would be most of an idle daemon's work.

const KEY: &str = "\"timestamp\":";

/// The text before the top-level timestamp, its value, and the text after it. `None` if a nested object precedes it, which
/// is never the case in a file that Quorate wrote.
fn split(text: &str) -> Option<(&str, u64, &str)> {
    let (before, rest) = text.split_at(text.find(KEY)? + KEY.len());
    let (digits, after) = rest.split_at(rest.find(|next: char| !next.is_ascii_digit())?);
    let value = digits.parse().ok()?;
    (before.matches('{').count() == 1).then_some((before, value, after))
}

/// The timestamp; 0 if there is none.
pub(crate) fn timestamp(text: &str) -> u64 {
    let parsed = || crate::status::parse::<crate::status::ManagerStatus>(text).map(|status| status.timestamp);
    split(text).map(|(_, value, _)| value).or_else(parsed).unwrap_or(0)
}

/// Whether two texts have a timestamp and are otherwise equal.
pub(crate) fn only_timestamp_differs(old: &str, new: &str) -> bool {
    split(old).zip(split(new)).is_some_and(|(old, new)| (old.0, old.2) == (new.0, new.2))
}

/// The text with another timestamp.
pub(crate) fn with_timestamp(text: &str, timestamp: u64) -> Option<String> {
    split(text).map(|(before, _, after)| format!("{before}{timestamp}{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{self, AgentStatus, ManagerStatus};

    #[test]
    fn the_timestamp_of_both_status_files_is_replaced_in_place() {
        let manager = |timestamp| status::print(&ManagerStatus { timestamp, ..ManagerStatus::default() });
        let agent = |timestamp| status::print(&AgentStatus { timestamp, ..AgentStatus::default() });
        for (old, new) in [(manager(9), manager(10)), (agent(9), agent(10))] {
            assert!(only_timestamp_differs(&old, &new));
            assert_eq!(with_timestamp(&old, 10), Some(new));
        }
    }

    #[test]
    fn a_nested_timestamp_is_content() {
        let text = |nested| format!(r#"{{"later":{{"timestamp":{nested}}},"timestamp":7}}"#);
        assert!(!only_timestamp_differs(&text(1), &text(2)));
        assert_eq!((timestamp(&text(1)), with_timestamp(&text(1), 8)), (7, None));
    }
}
