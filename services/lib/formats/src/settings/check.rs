//! Looks settings up in the support table. Time and memory are linear in the input.

use std::collections::{BTreeMap, BTreeSet};

use super::schema::{Row, Schema, SectionSchema, Support, UnreadFile, Values};
use crate::syntax::{
    key_value::{self, Line},
    property::{self, PropertyError},
    text,
};

/// The most findings that are reported for one property string, section or guest. Rejections take precedence.
pub const FINDINGS_MAX: usize = 32;
/// The most keys in the configuration of a guest.
pub const KEYS_MAX: usize = 2048;
/// The most options in a property string.
pub const OPTIONS_MAX: usize = 256;
/// The most characters of user text that a finding quotes.
const EXCERPT_MAX: usize = 60;

/// A setting that is not implemented.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{key}: {reason}")]
pub struct Finding {
    /// The key (`net0`), or the section (`ct:100`).
    pub key: String,
    /// [`Support::Ignored`] or [`Support::Rejected`].
    pub support: Support,
    /// The option or value, and the consequence.
    pub reason: String,
    /// The value or the line is invalid, as opposed to valid but not implemented.
    pub is_invalid: bool,
}

impl Finding {
    /// A finding about a key or section.
    #[must_use]
    pub fn new(key: &str, support: Support, reason: impl Into<String>) -> Self {
        Self { key: excerpt(key), support, reason: reason.into(), is_invalid: false }
    }

    pub(crate) fn invalid(key: &str, support: Support, reason: String) -> Self {
        Self { is_invalid: true, ..Self::new(key, support, reason) }
    }

    /// Whether it is an error rather than a warning.
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        self.support == Support::Rejected
    }

    /// Collects the first [`FINDINGS_MAX`] findings, rejections before warnings, in bounded memory.
    pub fn collect(findings: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let (mut rejected, mut ignored) = (Vec::new(), Vec::new());
        for finding in findings {
            let list = if finding.is_rejected() { &mut rejected } else { &mut ignored };
            if list.len() < FINDINGS_MAX {
                list.push(finding);
            }
        }
        rejected.into_iter().chain(ignored).take(FINDINGS_MAX).collect()
    }
}

/// User text for a message: shortened, with control characters escaped.
#[must_use]
pub fn excerpt(text: &str) -> String {
    let mut shown = String::new();
    for (index, letter) in text.chars().enumerate() {
        match letter {
            _ if index == EXCERPT_MAX => return shown + "...",
            _ if letter.is_control() => shown.extend(letter.escape_default()),
            _ => shown.push(letter),
        }
    }
    shown
}

/// `'scsiblock=1' is not supported: NOTE`, or without a subject `not supported: NOTE`.
fn reason(subject: Option<String>, support: Support, note: &str) -> String {
    let verdict = if support == Support::Rejected { "not supported" } else { "ignored" };
    match subject {
        Some(subject) => format!("'{subject}' is {verdict}: {note}"),
        None => format!("{verdict}: {note}"),
    }
}

impl Schema {
    /// Whether the table has a row for a key.
    #[must_use]
    pub fn knows(&self, key: &str) -> bool {
        self.rows.iter().any(|row| row.has_name(key))
    }

    /// The row that applies to a key with this value.
    #[must_use]
    pub fn row(&self, key: &str, value: &str) -> Option<&'static Row> {
        self.rows.iter().find(|row| row.has_name(key) && row.values.matches(value))
    }

    /// The class of a key with this value, without the options of a property string.
    #[must_use]
    pub fn support(&self, key: &str, value: &str) -> Support {
        let without_row = || if self.knows(key) { self.invalid } else { self.unknown };
        self.row(key, value).map_or_else(without_row, |row| row.support)
    }

    /// Checks a key with its value. The result is empty if both are implemented.
    #[must_use]
    pub fn check(&self, key: &str, value: &str) -> Vec<Finding> {
        self.check_named(key, None, value.trim())
    }

    /// Checks a file of `key: value` lines, such as `datacenter.cfg`. Of a repeated key, the last line with a value applies.
    #[must_use]
    pub fn check_lines(&self, text: &str) -> Vec<Finding> {
        let numbered = || key_value::lines(text).enumerate();
        let entries = numbered().filter_map(|(index, line)| Some((line.entry()?, index)));
        let last: BTreeMap<&str, usize> = entries
            .filter(|((_, value), _)| !value.is_empty())
            .map(|((key, _), index)| (key, index))
            .collect();
        Finding::collect(numbered().flat_map(|(index, line)| {
            let warning =
                |key: &str, reason: &str| vec![Finding::invalid(key, Support::Ignored, reason.to_owned())];
            match line {
                Line::Blank | Line::Comment(_) => Vec::new(),
                Line::Invalid(line) => warning(line, "ignored: expected 'key: value'"),
                Line::Entry { key, value: "" } => {
                    let reason = format!("the value is empty, so line {} is ignored; remove it", index + 1);
                    vec![Finding::invalid(key, Support::Rejected, reason)]
                }
                Line::Entry { key, .. } if last[key] != index => {
                    warning(key, "repeated: only the last line applies")
                }
                Line::Entry { key, .. } if !self.knows(key) => match self.likely_key(key) {
                    Some(meant) => warning(key, &format!("ignored: unknown key; did you mean '{meant}'?")),
                    None => warning(key, "ignored: unknown key"),
                },
                Line::Entry { key, value } => self.check(key, value),
            }
        }))
    }

    /// The known key that is at most one typo away, in any case.
    pub(crate) fn likely_key(&self, written: &str) -> Option<&'static str> {
        let written = written.to_ascii_lowercase();
        let mut keys = self.rows.iter().flat_map(|row| row.patterns()).map(|(key, _)| key);
        keys.find(|key| text::is_near(key, &written))
    }

    /// Checks `key` itself, or its `option`.
    fn check_named(&self, key: &str, option: Option<&str>, value: &str) -> Vec<Finding> {
        let name = option.unwrap_or(key);
        let with_value = || match option {
            Some(option) => format!("{option}={}", excerpt(value)),
            None => excerpt(value),
        };
        let Some(row) = self.row(name, value) else {
            if !self.knows(name) {
                return vec![self.unknown_name(key, option)];
            }
            let rows = self.rows.iter().filter(|row| row.has_name(name) && row.support != Support::Rejected);
            let accepted: Vec<String> = rows.map(|row| row.values.to_string()).collect();
            let reason = format!("invalid value '{}'; expected {}", with_value(), accepted.join(" or "));
            return vec![Finding::invalid(key, self.invalid, reason)];
        };
        let subject = match row.values {
            Values::Options { default, schema } => return schema.check_options(key, default, value),
            _ if row.support == Support::Implemented => return Vec::new(),
            Values::Any => option.map(str::to_owned),
            _ => Some(with_value()),
        };
        vec![Finding::new(key, row.support, reason(subject, row.support, row.note))]
    }

    fn unknown_name(&self, key: &str, option: Option<&str>) -> Finding {
        if let Some(option) = option {
            let suffix = if self.unknown == Support::Ignored { " is ignored" } else { "" };
            return Finding::new(key, self.unknown, format!("unknown option '{}'{suffix}", excerpt(option)));
        }
        // `net32` or `scsi01` names a device that the guest would not get; `unused256` does not.
        let stem = key.trim_end_matches(|letter: char| letter.is_ascii_digit());
        let is_device = |row: &&Row| row.support == Support::Rejected || !matches!(row.values, Values::Any);
        let mut patterns = self.rows.iter().filter(is_device).flat_map(|row| row.patterns());
        match patterns.find_map(|(known, count)| count.filter(|_| known == stem && stem != key)) {
            Some(count) => {
                let reason = format!("invalid index; expected {stem}0 to {stem}{}", count - 1);
                Finding::new(key, Support::Rejected, reason)
            }
            None => Finding::new(key, self.unknown, reason(None, self.unknown, "unknown key")),
        }
    }

    fn check_options(&self, key: &str, default: Option<&str>, text: &str) -> Vec<Finding> {
        let mut seen = BTreeSet::new();
        let parts = property::parts(text);
        if parts.clone().nth(OPTIONS_MAX).is_some() {
            return vec![Finding::invalid(key, self.invalid, format!("more than {OPTIONS_MAX} options"))];
        }
        Finding::collect(parts.flat_map(|part| {
            let invalid = |reason: String| vec![Finding::invalid(key, self.invalid, reason)];
            let (option, value) = match part.resolve(default) {
                Ok(pair) => pair,
                Err(error) => return invalid(error.to_string()),
            };
            if !seen.insert(option) {
                return invalid(PropertyError::Duplicate { key: option.to_owned() }.to_string());
            }
            self.check_named(key, Some(option), value)
        }))
    }
}

impl SectionSchema {
    /// Whether sections of this type take effect.
    #[must_use]
    pub fn implements(&self, kind: &str) -> bool {
        self.types.iter().any(|row| row.has_name(kind) && row.support == Support::Implemented)
    }

    /// The class and the note of a section's type; `None` if the type is implemented or the section is disabled.
    pub fn unsupported<'a>(
        &self,
        kind: &str,
        settings: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Option<(Support, &'static str)> {
        let row = self.types.iter().find(|row| row.has_name(kind));
        let (support, note) =
            row.map_or((Support::Rejected, "unknown section type"), |row| (row.support, row.note));
        let is_disabled = self.disabled_by.is_some_and(|(switch, values)| {
            settings
                .into_iter()
                .find(|(key, _)| *key == switch)
                .is_some_and(|(_, value)| values.matches(value))
        });
        (support != Support::Implemented && !is_disabled).then_some((support, note))
    }

    /// Checks a section. One of a type that is not implemented has a single finding, or none if it is disabled.
    pub fn check<'a>(
        &self,
        kind: &str,
        name: &str,
        settings: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Vec<Finding> {
        let section = format!("{kind}:{name}");
        if self.implements(kind) {
            let mut seen = BTreeSet::new();
            return Finding::collect(settings.into_iter().flat_map(|(key, value)| {
                if seen.insert(key) {
                    return self.keys.check_named(&section, Some(key), value);
                }
                let reason = format!("'{}' is repeated: only the first line applies", excerpt(key));
                vec![Finding::new(&section, Support::Ignored, reason)]
            }));
        }
        let found = self.unsupported(kind, settings);
        found
            .map(|(support, note)| Finding::new(&section, support, reason(None, support, note)))
            .into_iter()
            .collect()
    }
}

impl UnreadFile {
    /// The finding for the file, unless it holds only comments and the `PATH=` line of an empty crontab.
    #[must_use]
    pub fn check(&self, text: &str) -> Option<Finding> {
        let mut lines = text::lines(text);
        let has_setting = lines.any(|line| !is_comment_or_blank(line) && !line.starts_with("PATH="));
        has_setting.then(|| Finding::new(self.path, self.support, reason(None, self.support, self.note)))
    }
}

fn is_comment_or_blank(line: &str) -> bool {
    matches!(Line::parse(line), Line::Blank | Line::Comment(_))
}
