//! The limits on the text that a request stores in a guest's configuration. What is already stored is exempt.

use std::collections::BTreeSet;

use super::{keys::KeyError, tags};
use crate::{settings::excerpt, syntax::text};

/// The most bytes of a description or comment.
pub const DESCRIPTION_MAX: usize = 8 << 10;

fn bytes_max(key: &str) -> usize {
    match key {
        // Lists of guests contain the tags of each.
        "tags" => 1 << 10,
        "description" => DESCRIPTION_MAX,
        "sshkeys" | "args" => 64 << 10,
        _ => 4 << 10,
    }
}

/// Checks a value that replaces `stored`. One beyond its limit can be edited but not grow, and an invalid tag can stay.
///
/// # Errors
/// [`KeyError`].
pub fn check(key: &str, value: &str, stored: Option<&str>) -> Result<(), KeyError> {
    let stored = stored.unwrap_or_default();
    // Only these are dropped around a description.
    let (bytes, max) = (value.trim_matches(['\n', '\r', ' ']).len(), bytes_max(key));
    if bytes > max.max(stored.len()) {
        return Err(KeyError::new(key, format!("the value has {bytes} bytes; shorten it to at most {max}")));
    }
    if key != "tags" {
        return Ok(());
    }
    let kept: BTreeSet<&str> = text::list(stored).collect();
    let Some(tag) = text::list(value).find(|tag| !tags::is_tag(tag) && !kept.contains(tag)) else {
        return Ok(());
    };
    let expected = "letters, digits and '_', and after the first character also '-', '+' and '.'";
    Err(KeyError::new(key, format!("invalid tag '{}'; expected {expected}", excerpt(tag))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_beyond_its_limit_can_stay_or_shrink_but_not_grow() {
        for (key, max) in [("description", 8192), ("tags", 1024), ("sshkeys", 65_536), ("ciuser", 4096)] {
            let fits = |new, old| check(key, &"x".repeat(new), Some(&"y".repeat(old))).is_ok();
            assert!(fits(max, 0) && !fits(max + 1, 0), "{key}");
            assert!(fits(max + 9, max + 9) && !fits(max + 10, max + 9), "{key}");
        }
        assert!(check("description", &format!("x{}", "\t".repeat(9000)), None).is_err());
    }

    #[test]
    fn only_new_tags_are_validated() {
        assert_eq!(check("tags", "Web;_a, c++ 192.0.2.1;", None), Ok(()));
        for tag in ["a\u{1b}[2J", "-a", "a:b", "ü"] {
            assert!(check("tags", tag, Some("b")).unwrap_err().reason.starts_with("invalid tag"), "{tag}");
            assert_eq!(check("tags", &format!("{tag};new"), Some(tag)), Ok(()));
        }
    }
}
