//! Edits of a firewall file. Each changes only the lines that it concerns, so comments and unknown lines survive.
//!
//! | file | holds |
//! |---|---|
//! | `document.rs` | lines, sections and digests |
//! | `fields.rs` | an entry as named fields |
//! | `check.rs` | whether the result may be stored |

mod check;
mod document;
mod fields;

pub use check::Change;
pub use document::{Document, Entry, Section, SectionKind, list_digest};
pub use fields::Fields;
use quorate_formats::settings::excerpt;

use self::fields::{COMMENT, clean, get};
use crate::{Addresses, file::Kind};

/// Why an edit is rejected. Clients of Proxmox VE match the texts of `Missing`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    /// A value is invalid, or a limit is exceeded.
    #[error("{text}")]
    Invalid {
        /// The field at fault.
        field: Option<String>,
        /// The cause and the remedy.
        text: String,
    },
    /// The object does not exist.
    #[error("{0}")]
    Missing(String),
    /// The object exists.
    #[error("{0} already exists")]
    Exists(String),
    /// The section has entries.
    #[error("{0} is not empty; delete its entries first")]
    NotEmpty(String),
    /// A line would lose a name that it uses.
    #[error("'{name}' is still used in {file}; change the rules and IP sets that use it first")]
    InUse {
        /// The alias, IP set or group.
        name: String,
        /// The path of the file.
        file: String,
    },
    /// The digest is outdated.
    #[error("the firewall's entries have changed since they were read; read them again and retry")]
    Changed,
}

impl EditError {
    fn field(name: &str, text: String) -> Self {
        Self::Invalid { field: Some(excerpt(name)), text }
    }
}

/// The kind of change; `firewall.proto` has the details.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Inserts an entry.
    Add,
    /// Changes fields of an entry.
    Update,
    /// Moves an entry before the one at this position.
    Move(usize),
    /// Deletes an entry.
    Delete,
    /// Sets and removes options.
    SetOptions,
    /// Creates an IP set or a group.
    CreateSection,
    /// Changes its name or comment.
    UpdateSection,
    /// Deletes it, if it is empty.
    DeleteSection,
    /// Deletes it with its entries.
    PurgeSection,
}

/// One change of a section.
#[derive(Debug, Clone)]
pub struct Edit {
    /// The kind of change.
    pub operation: Operation,
    /// The kind of section.
    pub kind: SectionKind,
    /// The name of the IP set or group.
    pub name: String,
    /// Selects an entry by its position.
    pub position: Option<usize>,
    /// Otherwise, selects an alias by its name or a member by its address.
    pub key: String,
    /// New values; an empty one removes the field.
    pub fields: Fields,
    /// The expected digest; empty for any.
    pub digest: String,
}

impl Edit {
    /// Changes the document. [`Change::check`] validates the result.
    ///
    /// # Errors
    /// [`EditError`]; the document must then be discarded.
    pub fn apply(&self, document: &mut Document) -> Result<(), EditError> {
        use Operation::{
            Add, CreateSection, Delete, DeleteSection, Move, PurgeSection, SetOptions, Update, UpdateSection,
        };

        let (kind, operation) = (self.kind, self.operation);
        let is_whole = matches!(operation, CreateSection | UpdateSection | DeleteSection | PurgeSection);
        if !kind.is_named() && (is_whole || !self.name.is_empty())
            || operation == SetOptions && kind != SectionKind::Options
        {
            return Err(EditError::field(
                "kind",
                format!("this edit does not apply to [{}]", kind.keyword()),
            ));
        }
        let (fields, sections) = (self.clean_fields()?, document.sections());
        let find =
            |name: &str| sections.iter().find(|it| it.kind == kind && it.name.eq_ignore_ascii_case(name));
        let section = find(&self.name);
        if !self.digest.is_empty()
            && section.is_none_or(|section| section.digest() != self.digest)
            && !(is_whole && list_digest(&sections, kind) == self.digest)
        {
            return Err(EditError::Changed);
        }
        let comment = fields.get(COMMENT).map(String::as_str);
        let Some(section) = section else {
            if operation != CreateSection {
                return Err(EditError::Missing(format!("no such {}", section_label(kind, &self.name))));
            }
            document.append(&header(kind, &self.name)?, comment.unwrap_or_default());
            return Ok(());
        };
        match operation {
            Add => {
                let text = format_unique(section, None, &fields)?;
                self.check_not_repeated(section, &text, comment.unwrap_or_default())?;
                let index = slot(document, section, self.position.unwrap_or(usize::MAX));
                document.insert(index, &text, comment.unwrap_or_default());
            }
            Update => {
                let entry = self.select(section)?;
                let merged = entry.fields.clone().into_iter().chain(fields.clone()).collect();
                document.replace(entry.index, &format_unique(section, Some(entry), &merged)?, comment);
            }
            Move(target) => {
                let (from, to) = (self.select(section)?.index, slot(document, section, target));
                let line = document.lines.remove(from);
                document.lines.insert(to - usize::from(from < to), line);
            }
            Delete => document.remove(vec![self.select(section)?.index]),
            SetOptions => set_options(document, section, &fields),
            CreateSection => return Err(EditError::Exists(section_label(kind, &self.name))),
            UpdateSection => {
                let name = fields.get("name").unwrap_or(&section.name);
                if find(name).is_some_and(|other| other.name != section.name) {
                    return Err(EditError::Exists(section_label(kind, name)));
                }
                for (at, index) in section.headers.iter().enumerate() {
                    document.replace(*index, &header(kind, name)?, comment.filter(|_| at == 0));
                }
            }
            DeleteSection if !section.entries.is_empty() => {
                return Err(EditError::NotEmpty(section_label(kind, &self.name)));
            }
            DeleteSection | PurgeSection => {
                // With the blank line before it, so that replacing a section does not grow the file.
                let gap = section.headers[0]
                    .checked_sub(1)
                    .filter(|at| document.lines[*at].trim_ascii().is_empty());
                let entries = section.entries.iter().map(|entry| entry.index);
                document.remove(entries.chain(section.headers.iter().copied()).chain(gap).collect());
            }
        }
        Ok(())
    }

    /// Rejects a rule that the same edit has just added, as after a lost response. Rules have no name, so their place serves as
    /// one. With a digest, the sender has seen that rule.
    fn check_not_repeated(&self, section: &Section, text: &str, comment: &str) -> Result<(), EditError> {
        let last = section.entries.len().saturating_sub(1);
        let position = self.position.unwrap_or(last).min(last);
        match section.entries.get(position) {
            Some(entry)
                if self.digest.is_empty() && entry.text == text && get(&entry.fields, COMMENT) == comment =>
            {
                Err(EditError::Exists(format!("the same rule at position {position}")))
            }
            _ => Ok(()),
        }
    }

    fn clean_fields(&self) -> Result<Fields, EditError> {
        let is_known = |name: &str| match self.operation {
            Operation::Add | Operation::Update => fields::is_known(self.kind, name),
            Operation::SetOptions => [Kind::Cluster, Kind::Host, Kind::Guest]
                .iter()
                .any(|kind| kind.schema().rows.iter().any(|row| row.has_name(name))),
            Operation::CreateSection => name == COMMENT,
            Operation::UpdateSection => name == COMMENT || name == "name",
            _ => false,
        };
        let mut fields = Fields::new();
        for (name, value) in &self.fields {
            if !is_known(name) {
                return Err(EditError::field(name, format!("unknown field '{}'", excerpt(name))));
            }
            fields.insert(name.clone(), clean(name, value)?);
        }
        Ok(fields)
    }

    fn select<'a>(&self, section: &'a Section) -> Result<&'a Entry, EditError> {
        let (found, missing) = match self.position {
            Some(position) => (section.entries.get(position), format!("no rule at position {position}")),
            None => (by_key(section, &self.key), format!("no such {}", entry_label(self.kind, &self.key))),
        };
        found.ok_or(EditError::Missing(missing))
    }
}

fn section_label(kind: SectionKind, name: &str) -> String {
    format!("{} '{}'", if kind == SectionKind::IpSet { "IPSet" } else { "security group" }, excerpt(name))
}

fn entry_label(kind: SectionKind, key: &str) -> String {
    let noun = match kind {
        SectionKind::Aliases => "alias",
        SectionKind::IpSet => "IP/Network",
        _ => "entry",
    };
    format!("{noun} '{}'", excerpt(key))
}

fn header(kind: SectionKind, name: &str) -> Result<String, EditError> {
    match clean("name", name)?.as_str() {
        "" => Err(EditError::field("name", "name is required".to_owned())),
        name => Ok(format!("[{} {name}]", kind.keyword())),
    }
}

/// The value that identifies an entry in its section. A rule has none.
fn key(kind: SectionKind, fields: &Fields) -> &str {
    get(fields, if kind == SectionKind::IpSet { "cidr" } else { "name" })
}

fn by_key<'a>(section: &'a Section, wanted: &str) -> Option<&'a Entry> {
    let keyed = || section.entries.iter().map(|entry| (key(section.kind, &entry.fields), entry));
    let by_address = || {
        let addresses = Addresses::parse(wanted).ok()?;
        keyed().find(|(key, _)| Addresses::parse(key).is_ok_and(|other| other == addresses))
    };
    let by_text = keyed().find(|(key, _)| !key.is_empty() && key.eq_ignore_ascii_case(wanted));
    by_text.or_else(by_address).map(|(_, entry)| entry)
}

/// The line for `fields`, unless an entry other than `own` has their key.
fn format_unique(section: &Section, own: Option<&Entry>, fields: &Fields) -> Result<String, EditError> {
    let key = key(section.kind, fields);
    if by_key(section, key).is_some_and(|other| own.is_none_or(|own| own.index != other.index)) {
        return Err(EditError::Exists(entry_label(section.kind, key)));
    }
    fields::format(section.kind, fields)
}

/// The line index for an entry at `position`. It follows its predecessor, so a comment line stays above its own entry.
fn slot(document: &mut Document, section: &Section, position: usize) -> usize {
    let previous = section.entries[..position.min(section.entries.len())].last().map(|entry| entry.index);
    let previous = previous.or(section.headers.first().copied());
    1 + previous.unwrap_or_else(|| document.append(&format!("[{}]", section.kind.keyword()), ""))
}

/// Sets options in place, and removes their repetitions.
fn set_options(document: &mut Document, section: &Section, options: &Fields) {
    let (mut added, mut removed) = (Vec::new(), Vec::new());
    for (name, value) in options {
        let mut old = section.entries.iter().filter(|entry| get(&entry.fields, "name") == name);
        if !value.is_empty() {
            match old.next() {
                Some(entry) => document.replace(entry.index, &format!("{name}: {value}"), None),
                None => added.push(format!("{name}: {value}")),
            }
        }
        removed.extend(old.map(|entry| entry.index));
    }
    if !added.is_empty() {
        let end = slot(document, section, usize::MAX);
        added.iter().rev().for_each(|text| document.insert(end, text, ""));
    }
    document.remove(removed);
}
