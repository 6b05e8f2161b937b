//! Files of sections: `TYPE: NAME`, and indented settings below it. What is not known stays as it is.

use std::fmt::Write as _;

/// A section.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Section {
    /// Its type, such as `vm`.
    pub kind: String,
    /// Its name.
    pub name: String,
    /// Its settings in the file's order.
    pub settings: Vec<(String, String)>,
    /// Comments before it.
    comments: Vec<String>,
}

/// Why a text has no sections.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: '{text}' is neither 'TYPE: NAME' nor an indented setting")]
pub struct SectionError {
    /// The line, from 1.
    pub line: usize,
    /// What it says.
    pub text: String,
}

impl Section {
    /// A section without settings.
    #[must_use]
    pub fn new(kind: &str, name: &str) -> Self {
        Self { kind: kind.to_owned(), name: name.to_owned(), ..Self::default() }
    }

    /// The value of a setting.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.settings.iter().find(|(found, _)| found == key).map(|(_, value)| value.as_str())
    }

    /// A setting that is a number; the default if it is missing or none.
    #[must_use]
    pub fn number(&self, key: &str, default: u32) -> u32 {
        self.get(key).and_then(|value| value.parse().ok()).unwrap_or(default)
    }

    /// Sets a value, or removes the setting if the value is empty.
    pub fn set(&mut self, key: &str, value: &str) {
        if value.is_empty() {
            self.settings.retain(|(found, _)| found != key);
        } else if let Some((_, old)) = self.settings.iter_mut().find(|(found, _)| found == key) {
            value.clone_into(old);
        } else {
            self.settings.push((key.to_owned(), value.to_owned()));
        }
    }
}

/// Reads a file.
///
/// # Errors
/// [`SectionError`] with the first line that makes no sense.
pub fn parse(text: &str) -> Result<Vec<Section>, SectionError> {
    let mut sections: Vec<Section> = Vec::new();
    let mut comments = Vec::new();
    for (index, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        let wrong = || SectionError { line: index + 1, text: line.trim().to_owned() };
        if line.trim().is_empty() {
            continue;
        }
        if line.starts_with('#') {
            comments.push(line.trim_end().to_owned());
        } else if line.starts_with([' ', '\t']) {
            let section = sections.last_mut().ok_or_else(wrong)?;
            let (key, value) = line.trim().split_once(char::is_whitespace).unwrap_or((line.trim(), "1"));
            section.settings.push((key.to_owned(), value.trim().to_owned()));
        } else {
            let (kind, name) = line.split_once(':').ok_or_else(wrong)?;
            let (kind, name) = (kind.trim(), name.trim());
            if kind.is_empty() || name.is_empty() || name.contains(char::is_whitespace) {
                return Err(wrong());
            }
            let comments = std::mem::take(&mut comments);
            sections.push(Section { comments, ..Section::new(kind, name) });
        }
    }
    Ok(sections)
}

/// The file's text.
#[must_use]
pub fn print(sections: &[Section]) -> String {
    let mut text = String::new();
    for section in sections {
        if !text.is_empty() {
            text.push('\n');
        }
        for comment in &section.comments {
            let _ = writeln!(text, "{comment}");
        }
        let _ = writeln!(text, "{}: {}", section.kind, section.name);
        for (key, value) in &section.settings {
            let _ = writeln!(text, "\t{key} {value}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_byte_order_mark_changes_nothing() {
        for text in ["vm: 100\n\tstate started\n", "# note\ngroup: a\n\tnodes hp1\n"] {
            assert_eq!(parse(&format!("\u{feff}{text}")).unwrap(), parse(text).unwrap());
        }
    }

    #[test]
    fn what_is_not_known_stays() {
        let text = "# web servers\nvm: 100\n\tstate started\n\tnew-thing 7\n\nct: 101\n\tcomment two words\n";
        assert_eq!(print(&parse(text).unwrap()), text);
    }

    #[test]
    fn a_line_that_makes_no_sense_is_named() {
        let error = parse("vm: 100\nnonsense\n").unwrap_err();
        assert_eq!(error.to_string(), "line 2: 'nonsense' is neither 'TYPE: NAME' nor an indented setting");
        assert!(parse("\tstate started\n").is_err(), "a setting of nothing");
    }

    proptest! {
        #[test]
        fn what_was_printed_is_read_as_the_same(text in "([a-z#:\t \n]|[a-z]+: [a-z]+\n){0,60}") {
            if let Ok(sections) = parse(&text) {
                let printed = print(&sections);
                prop_assert_eq!(print(&parse(&printed).unwrap()), printed);
            }
        }
    }
}
