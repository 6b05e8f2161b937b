//! The interfaces of a release, as sets of items that later versions must still have.
//!
//! | module | file | subject | items |
//! |---|---|---|---|
//! | [`commands`] | `commands.txt` | a command | flags, their values and defaults, argument counts |
//! | [`session`], [`output`] | `output.txt` | a step of a session on three nodes | exit code, reason code, JSON keys with types |
//! | [`metrics`] | `metrics.txt` | a metric | type, labels |
//! | [`reasons`] | `reasons.txt` | a reason code | none |
//! | [`routes`] | `routes.txt` | a REST route | parameters with types, values and ranges |

pub mod commands;
pub mod metrics;
pub mod output;
pub mod reasons;
pub mod routes;
pub mod session;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs,
    path::Path,
};

/// Items by subject. In a file, a subject is a line of its own, followed by indented lines of items.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Surface(pub BTreeMap<String, BTreeSet<String>>);

/// Width at which the items of a subject are wrapped.
const WIDTH: usize = 120;

impl Surface {
    /// Reads a recording, which must not be empty.
    #[must_use]
    pub fn read(path: &Path) -> Self {
        let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let surface = Self::parse(&text);
        assert!(!surface.0.is_empty(), "{} is empty", path.display());
        surface
    }

    /// The reverse of [`fmt::Display`].
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let (mut surface, mut subject) = (Self::default(), "");
        for line in text.lines().filter(|line| !line.trim().is_empty()) {
            if line.starts_with(' ') {
                surface.add(subject, line.split_whitespace().map(str::to_owned));
            } else {
                subject = line;
                surface.add(subject, []);
            }
        }
        surface
    }

    /// Adds a subject, and items to it.
    pub fn add(&mut self, subject: &str, items: impl IntoIterator<Item = String>) {
        self.0.entry(subject.to_owned()).or_default().extend(items);
    }

    /// Whether a subject has an item. `KEY:TYPE` also counts as `KEY`, which is how a JSON null is recorded.
    fn has(&self, subject: &str, item: &str) -> bool {
        let matches = |own: &String| {
            own.strip_prefix(item).is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
        };
        self.0.get(subject).is_some_and(|items| items.iter().any(matches))
    }

    /// Everything of this surface that `current` lacks, one description each.
    #[must_use]
    pub fn missing_in(&self, current: &Self) -> Vec<String> {
        let mut missing = Vec::new();
        for (subject, items) in &self.0 {
            if !current.0.contains_key(subject) {
                missing.push(subject.clone());
                continue;
            }
            let lost = items.iter().filter(|item| !current.has(subject, item));
            missing.extend(lost.map(|item| format!("{subject}: {item}")));
        }
        missing
    }

    /// What two observations have in common: it excludes items that depend on timing.
    #[must_use]
    pub fn common(&self, other: &Self) -> Self {
        let mut common = Self::default();
        for (subject, items) in &self.0 {
            let Some(others) = other.0.get(subject) else { continue };
            let in_both = |item: &&String| self.has(subject, item) && other.has(subject, item);
            common.add(subject, items.union(others).filter(in_both).cloned());
        }
        common
    }
}

impl fmt::Display for Surface {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (subject, items) in &self.0 {
            f.write_str(subject)?;
            let mut column = WIDTH;
            for item in items {
                if column + item.len() >= WIDTH {
                    f.write_str("\n ")?;
                    column = 1;
                }
                write!(f, " {item}")?;
                column += 1 + item.len();
            }
            writeln!(f)?;
        }
        Ok(())
    }
}
