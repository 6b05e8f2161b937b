//! `nodes/NODE/config`: `key: value` lines. The comment lines are the node's description.

use std::{collections::BTreeMap, fmt, time::Duration};

use crate::{
    guest::config::DESCRIPTION,
    settings::{NODE, Support, excerpt},
    syntax::{
        key_value::{self, KeyValueFile, Line},
        text,
    },
};

/// The key that delays the `onboot` guests.
pub const ONBOOT_DELAY: &str = "startall-onboot-delay";
/// Its largest value, in seconds.
pub const ONBOOT_DELAY_MAX: u64 = 300;
/// The longest description, in bytes.
const DESCRIPTION_MAX: usize = 64 << 10;

/// The path of a node's file.
#[must_use]
pub fn path(node: &str) -> String {
    format!("nodes/{node}/config")
}

/// Whether this is the path of any node's file.
#[must_use]
pub fn is_path(path: &str) -> bool {
    matches!(path.splitn(3, '/').collect::<Vec<_>>()[..], ["nodes", _, "config"])
}

/// The options of a node. Unknown keys and invalid lines survive a rewrite.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeOptions {
    description: String,
    file: KeyValueFile,
}

impl NodeOptions {
    /// Reads the file.
    #[must_use]
    pub fn parse(content: &str) -> Self {
        let (mut comments, mut others) = (Vec::new(), String::new());
        for line in text::lines(content) {
            match Line::parse(line) {
                Line::Comment(comment) => comments.push(text::percent_decode(comment)),
                Line::Blank => {}
                Line::Entry { .. } | Line::Invalid(_) => others.extend([line, "\n"]),
            }
        }
        Self { description: comments.join("\n"), file: KeyValueFile::parse(&others) }
    }

    /// All keys that have a value.
    #[must_use]
    pub fn entries(&self) -> BTreeMap<String, String> {
        let content = self.file.to_string();
        let entries = key_value::lines(&content).filter_map(Line::entry);
        entries
            .chain([(DESCRIPTION, self.description.as_str())])
            .filter(|(_, value)| !value.is_empty())
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    }

    /// The delay before the `onboot` guests start; zero if the value is invalid.
    #[must_use]
    pub fn onboot_delay(&self) -> Duration {
        let seconds = self.entries().get(ONBOOT_DELAY).and_then(|value| value.parse().ok());
        Duration::from_secs(seconds.filter(|seconds| *seconds <= ONBOOT_DELAY_MAX).unwrap_or(0))
    }

    /// Sets a key, or removes it if the value is empty.
    ///
    /// # Errors
    /// The key and the cause, if the setting is invalid or would have no effect.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        if !(NODE.knows(key) || value.is_empty() && self.file.get(key).is_some()) {
            return Err(format!(
                "{}: unknown option; expected acme, acmedomain0 to acmedomain5, {DESCRIPTION} or {ONBOOT_DELAY}",
                excerpt(key)
            ));
        }
        if key == DESCRIPTION {
            if value.len() > DESCRIPTION_MAX {
                return Err(format!("{key}: longer than {DESCRIPTION_MAX} bytes"));
            }
            value.trim_end().clone_into(&mut self.description);
            self.file.remove(key);
        } else if value.is_empty() {
            self.file.remove(key);
        } else if let Some(finding) = NODE.check(key, value).first() {
            let row = NODE.row(key, value.trim()).filter(|row| row.support != Support::Implemented);
            let unsupported = row.map(|row| format!("{key}: not supported: {}", row.note));
            return Err(unsupported.unwrap_or_else(|| finding.to_string()));
        } else {
            self.file.set(key, value);
        }
        Ok(())
    }
}

impl fmt::Display for NodeOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in self.description.split_terminator('\n') {
            writeln!(f, "#{}", text::percent_encode(line))?;
        }
        self.file.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_edit_keeps_other_keys_and_rejects_settings_without_effect() {
        let mut options = NodeOptions::parse("#rack%3A 4\r\nacme: account=a\r\nlater: 1\r\n");
        options.set(ONBOOT_DELAY, "30").unwrap();
        options.set("later", "").unwrap();
        for (key, value, cause) in [
            (ONBOOT_DELAY, "301", "expected 0 to 300"),
            (ONBOOT_DELAY, "1\nacme: x", "invalid value"),
            ("acmedomain0", "a b", "expected a DNS name"),
            ("wakeonlan", "02:00:00:00:00:01", "not supported"),
            ("later", "", "unknown option"),
        ] {
            assert!(options.set(key, value).unwrap_err().contains(cause), "{key}");
        }
        assert_eq!(options.to_string(), "#rack%3A 4\nacme: account=a\nstartall-onboot-delay: 30\n");
        assert_eq!(options.onboot_delay(), Duration::from_secs(30));
    }

    proptest! {
        #[test]
        fn a_description_survives_and_sets_no_key(description in "[ -~é\r\n]{0,40}x") {
            let mut options = NodeOptions::default();
            options.set(DESCRIPTION, &description).unwrap();
            let entries = NodeOptions::parse(&options.to_string()).entries();
            prop_assert_eq!(entries, BTreeMap::from([(DESCRIPTION.to_owned(), description)]));
        }

        #[test]
        fn any_text_has_a_bounded_delay(content in "(startall-onboot-delay: [0-9]{0,25}\n)?(?s:.{0,40})") {
            prop_assert!(NodeOptions::parse(&content).onboot_delay().as_secs() <= ONBOOT_DELAY_MAX);
        }
    }
}
