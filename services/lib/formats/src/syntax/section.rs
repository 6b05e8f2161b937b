//! Section config: `TYPE: NAME` headers, each followed by indented `key value` lines.
//!
//! A key without a value means `1`, and the first line of a repeated key wins. Comments, unknown types and unknown keys survive a
//! rewrite.

use std::{fmt, mem};

use super::{property, text};
use crate::settings::excerpt;

/// A section.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Section {
    /// The type, such as `vm`.
    pub kind: String,
    /// The name.
    pub name: String,
    /// Keys and values in file order, including repeated keys.
    pub settings: Vec<(String, String)>,
    /// Comment lines above the header. An empty entry is a blank line after a comment.
    leading: Vec<String>,
    /// Comment lines below the header, each with the number of settings above it.
    inner: Vec<(usize, String)>,
    line: usize,
}

/// A parsed file. It dereferences to its sections, in file order.
#[derive(Debug, Clone, Default, PartialEq, Eq, derive_more::Deref, derive_more::DerefMut)]
pub struct SectionConfig {
    #[deref]
    #[deref_mut]
    sections: Vec<Section>,
    /// Comment lines after the last section.
    trailing: Vec<String>,
}

/// A line that is neither a header nor a setting of a section.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: '{}' is neither 'TYPE: NAME' nor an indented setting", excerpt(text))]
pub struct SectionError {
    /// The line number, from 1.
    pub line: usize,
    /// The line, trimmed.
    pub text: String,
}

impl Section {
    /// An empty section.
    #[must_use]
    pub fn new(kind: &str, name: &str) -> Self {
        Self { kind: kind.to_owned(), name: name.to_owned(), ..Self::default() }
    }

    /// The line number of the header, from 1; 0 if the section was not read from a file.
    #[must_use]
    pub fn line(&self) -> usize {
        self.line
    }

    /// Keys and values in file order, including repeated keys.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        self.settings.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// The value of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.entries().find(|(found, _)| *found == key).map(|(_, value)| value)
    }

    /// The value of a key as a number; `default` if it is missing or invalid.
    #[must_use]
    pub fn number(&self, key: &str, default: u32) -> u32 {
        self.get(key).and_then(|value| value.parse().ok()).unwrap_or(default)
    }

    /// The value of a key as a boolean, where every number but 0 is true; `default` if it is missing or invalid.
    #[must_use]
    pub fn flag(&self, key: &str, default: bool) -> bool {
        self.get(key).and_then(property::boolean).unwrap_or_else(|| self.number(key, default.into()) != 0)
    }

    /// Sets a key, or removes it if the value is empty.
    pub fn set(&mut self, key: &str, value: &str) {
        let value = text::single_line(value);
        if value.is_empty() {
            self.remove(key);
        } else if let Some((_, old)) = self.settings.iter_mut().find(|(found, _)| found == key) {
            *old = value;
        } else {
            self.settings.push((key.to_owned(), value));
        }
    }

    fn remove(&mut self, key: &str) {
        let removed: Vec<usize> = (0..self.settings.len()).filter(|at| self.settings[*at].0 == key).collect();
        for (above, _) in &mut self.inner {
            *above -= removed.partition_point(|at| *at < *above);
        }
        self.settings.retain(|(found, _)| found != key);
    }
}

impl fmt::Display for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.leading.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        writeln!(f, "{}: {}", self.kind, self.name)?;
        let mut comments = self.inner.iter().peekable();
        for (index, (key, value)) in self.entries().enumerate() {
            while let Some((_, line)) = comments.next_if(|(above, _)| *above <= index) {
                writeln!(f, "{line}")?;
            }
            writeln!(f, "\t{key} {value}")?;
        }
        comments.try_for_each(|(_, line)| writeln!(f, "{line}"))
    }
}

impl SectionConfig {
    /// The last section that matches, for editing. `new` is appended if none does.
    pub fn find_or_insert(&mut self, matches: impl Fn(&Section) -> bool, new: Section) -> &mut Section {
        let index = self.sections.iter().rposition(matches).unwrap_or_else(|| {
            // The comments at the end of the file keep their place, set off from the new section.
            let mut leading = mem::take(&mut self.trailing);
            leading.extend((!leading.is_empty()).then(String::new));
            self.sections.push(Section { leading, ..new });
            self.sections.len() - 1
        });
        &mut self.sections[index]
    }

    /// Removes the sections that match and returns whether there were any. A comment directly above a header goes with its
    /// section; one that a blank line sets off stays.
    pub fn remove_matching(&mut self, matches: impl Fn(&Section) -> bool) -> bool {
        let before = self.sections.len();
        let mut kept = Vec::new();
        for mut section in mem::take(&mut self.sections) {
            if matches(&section) {
                let set_off = section.leading.iter().rposition(String::is_empty).map_or(0, |at| at + 1);
                kept.extend(section.leading.drain(..set_off));
            } else {
                kept.append(&mut section.leading);
                self.sections.push(Section { leading: mem::take(&mut kept), ..section });
            }
        }
        kept.append(&mut self.trailing);
        self.set_trailing(kept);
        self.sections.len() < before
    }

    fn set_trailing(&mut self, mut comments: Vec<String>) {
        comments.pop_if(|line| line.is_empty());
        self.trailing = comments;
    }
}

impl fmt::Display for SectionConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for section in &self.sections {
            write!(f, "{}{section}", mem::replace(&mut separator, "\n"))?;
        }
        self.trailing.iter().try_for_each(|line| writeln!(f, "{}{line}", mem::take(&mut separator)))
    }
}

/// The key and the value of a line below a header.
#[must_use]
pub fn setting(line: &str) -> (&str, &str) {
    let line = line.trim();
    line.split_once(char::is_whitespace).map_or((line, "1"), |(key, value)| (key, value.trim_start()))
}

/// Reads a file.
///
/// # Errors
/// [`SectionError`] for the first invalid line.
pub fn parse(text: &str) -> Result<SectionConfig, SectionError> {
    let mut config = SectionConfig::default();
    // Comments that belong to the next setting or header.
    let mut comments: Vec<String> = Vec::new();
    let mut follows_blank = false;
    for (index, line) in text::lines(text).enumerate() {
        let content = line.trim();
        let invalid = || SectionError { line: index + 1, text: content.to_owned() };
        let is_indented = line.starts_with([' ', '\t']);
        if content.is_empty() {
            comments.extend((!follows_blank && !comments.is_empty()).then(String::new));
        } else if content.starts_with('#') {
            let comment = line.trim_end().to_owned();
            match config.sections.last_mut() {
                Some(section) if is_indented && !follows_blank && comments.is_empty() => {
                    section.inner.push((section.settings.len(), comment));
                }
                _ => comments.push(comment),
            }
        } else if is_indented {
            let section = config.sections.last_mut().ok_or_else(invalid)?;
            let above = section.settings.len();
            section
                .inner
                .extend(comments.drain(..).filter(|line| !line.is_empty()).map(|line| (above, line)));
            let (key, value) = setting(content);
            section.settings.push((key.to_owned(), value.to_owned()));
        } else {
            let (kind, name) = content.split_once(':').ok_or_else(invalid)?;
            let (kind, name) = (kind.trim_end(), name.trim_start());
            if kind.is_empty() || name.is_empty() || name.contains(char::is_whitespace) {
                return Err(invalid());
            }
            let leading = mem::take(&mut comments);
            config.sections.push(Section { leading, line: index + 1, ..Section::new(kind, name) });
        }
        follows_blank = content.is_empty();
    }
    config.set_trailing(comments);
    Ok(config)
}

/// Renames a node in every `nodes` list (`n1,n2` or `n1:2,n2`), and keeps its priority. Returns whether anything changed.
pub fn rename_node(config: &mut SectionConfig, old: &str, new: &str) -> bool {
    let mut is_changed = false;
    for (_, list) in
        config.iter_mut().flat_map(|section| &mut section.settings).filter(|(key, _)| key == "nodes")
    {
        let is_old = |item: &str| item.split(':').next() == Some(old);
        if text::list(list).any(is_old) {
            let renamed =
                |item: &str| if is_old(item) { item.replacen(old, new, 1) } else { item.to_owned() };
            *list = text::list(list).map(renamed).collect::<Vec<_>>().join(",");
            is_changed = true;
        }
    }
    is_changed
}

/// Takes a node out of every `nodes` list (`n1,n2` or `n1:2,n2`) in `storage.cfg` or `ha/groups.cfg`. A list of only that node
/// stays, since a missing list means all nodes. Returns whether anything changed.
pub fn remove_node(config: &mut SectionConfig, node: &str) -> bool {
    let mut is_changed = false;
    for (_, list) in
        config.iter_mut().flat_map(|section| &mut section.settings).filter(|(key, _)| key == "nodes")
    {
        let rest: Vec<&str> = text::list(list).filter(|item| item.split(':').next() != Some(node)).collect();
        if !rest.is_empty() && rest.len() < text::list(list).count() {
            *list = rest.join(",");
            is_changed = true;
        }
    }
    is_changed
}
