//! Files of `key: value` lines.
//!
//! Blanks around the key and the value are ignored, `#` starts a comment line, and the last line of a repeated key wins.

use std::fmt;

use super::text;

/// A classified line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Line<'a> {
    /// Only white space.
    Blank,
    /// A comment, without its `#`.
    Comment(&'a str),
    /// A line with a colon. Both parts are trimmed and may be empty.
    Entry {
        /// The text before the first colon.
        key: &'a str,
        /// The text after it.
        value: &'a str,
    },
    /// Any other line, trimmed.
    Invalid(&'a str),
}

impl<'a> Line<'a> {
    /// Classifies one line.
    ///
    /// The config store's state machine reads `limits.cfg` with this function, so all releases must classify a line alike.
    #[must_use]
    pub fn parse(line: &'a str) -> Self {
        let line = line.trim();
        if line.is_empty() {
            Self::Blank
        } else if let Some(comment) = line.strip_prefix('#') {
            Self::Comment(comment)
        } else if let Some((key, value)) = line.split_once(':') {
            Self::Entry { key: key.trim_end(), value: value.trim_start() }
        } else {
            Self::Invalid(line)
        }
    }

    /// The key and the value of an entry.
    #[must_use]
    pub fn entry(self) -> Option<(&'a str, &'a str)> {
        if let Self::Entry { key, value } = self { Some((key, value)) } else { None }
    }
}

/// The lines of a file.
pub fn lines(text: &str) -> impl DoubleEndedIterator<Item = Line<'_>> {
    text::lines(text).map(Line::parse)
}

/// The value of a key in a file.
#[must_use]
pub fn get<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    lines(text).filter_map(Line::entry).rfind(|(found, _)| *found == key).map(|(_, value)| value)
}

/// Formats an entry, without the newline.
#[must_use]
pub fn entry(key: &str, value: impl fmt::Display) -> String {
    format!("{key}: {value}")
}

/// Formats a whole file.
pub fn print<'a>(entries: impl IntoIterator<Item = (&'a str, String)>) -> String {
    entries.into_iter().map(|(key, value)| entry(key, text::single_line(&value)) + "\n").collect()
}

/// A file that can be edited. Lines that are not changed keep their text and their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyValueFile {
    lines: Vec<String>,
}

impl KeyValueFile {
    /// Reads a file. This cannot fail: invalid lines are kept.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        Self { lines: text::lines(text).map(|line| line.trim_end().to_owned()).collect() }
    }

    /// The value of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.values(key).next_back()
    }

    /// The values of all lines of a key, in the order of the file.
    pub fn values<'a, 'k>(&'a self, key: &'k str) -> impl DoubleEndedIterator<Item = &'a str> + use<'a, 'k> {
        self.lines.iter().filter_map(move |line| value_of(line, key))
    }

    /// Replaces the line of a key that applies, or appends one.
    pub fn set(&mut self, key: &str, value: &str) {
        let new = entry(key, text::single_line(value)).trim_end().to_owned();
        match self.lines.iter_mut().rfind(|line| value_of(line, key).is_some()) {
            Some(line) => *line = new,
            None => self.lines.push(new),
        }
    }

    /// Removes all lines of a key.
    pub fn remove(&mut self, key: &str) {
        self.lines.retain(|line| value_of(line, key).is_none());
    }
}

fn value_of<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    Line::parse(line).entry().filter(|(found, _)| *found == key).map(|(_, value)| value)
}

impl fmt::Display for KeyValueFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lines.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}
