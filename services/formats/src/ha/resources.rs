//! `ha/resources.cfg`: the guests under high availability, and what is wanted of them.

use std::{collections::BTreeMap, fmt, str::FromStr};

use super::Sid;
use crate::{
    paths,
    syntax::section::{self, Section, SectionConfig, SectionError},
};

/// Where the file is.
pub const PATH: &str = paths::HA_RESOURCES;

/// What is wanted of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Wanted {
    /// It runs, somewhere. `enabled` is an old word for it.
    #[default]
    Started,
    /// It is off, and belongs to a node that lives.
    Stopped,
    /// It is off and left alone, whatever happens to its node. The way out of the state `error`.
    Disabled,
    /// Nothing is done with it.
    Ignored,
}

impl Wanted {
    /// Its word in the file.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Stopped => "stopped",
            Self::Disabled => "disabled",
            Self::Ignored => "ignored",
        }
    }
}

impl fmt::Display for Wanted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

impl FromStr for Wanted {
    type Err = ResourceError;

    fn from_str(text: &str) -> Result<Self, ResourceError> {
        match text {
            "started" | "enabled" => Ok(Self::Started),
            "stopped" => Ok(Self::Stopped),
            "disabled" => Ok(Self::Disabled),
            "ignored" => Ok(Self::Ignored),
            _ => Err(ResourceError::Value {
                key: "state",
                value: text.to_owned(),
                expected: "started, stopped, disabled or ignored",
            }),
        }
    }
}

/// Why a setting is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResourceError {
    /// A value makes no sense.
    #[error("{key}: '{value}' is not {expected}")]
    Value {
        /// The setting.
        key: &'static str,
        /// What was given.
        value: String,
        /// What is expected.
        expected: &'static str,
    },
    /// There is no such setting.
    #[error(
        "there is no setting '{0}': state, group, max_restart, max_relocate, failback and comment can be set"
    )]
    Key(String),
}

/// A guest under high availability.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resource {
    /// What is wanted.
    pub wanted: Wanted,
    /// The group of nodes that it prefers.
    pub group: Option<String>,
    /// Starts that may fail on one node before another is tried, the first not counted.
    pub max_restart: u32,
    /// Other nodes that are tried before the guest is given up.
    pub max_relocate: u32,
    /// It goes back to a node that it likes better.
    pub failback: bool,
}

/// All of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resources(SectionConfig);

/// Refuses a setting that cannot be, or has no such value.
///
/// # Errors
/// [`ResourceError`].
pub fn check(key: &str, value: &str) -> Result<(), ResourceError> {
    let refused = |key, expected| ResourceError::Value { key, value: value.to_owned(), expected };
    let counts = |key| value.parse::<u8>().map(drop).map_err(|_| refused(key, "a number up to 255"));
    match key {
        "state" => value.parse::<Wanted>().map(drop),
        "max_restart" => counts("max_restart"),
        "max_relocate" => counts("max_relocate"),
        "failback" if !["0", "1"].contains(&value) => Err(refused("failback", "0 or 1")),
        "comment" if value.contains(['\n', '\r']) => Err(refused("comment", "one line")),
        "group" if value.contains(char::is_whitespace) => Err(refused("group", "a name")),
        "group" | "comment" | "failback" => Ok(()),
        _ => Err(ResourceError::Key(key.to_owned())),
    }
}

impl Resources {
    /// Reads the file.
    ///
    /// # Errors
    /// [`SectionError`].
    pub fn parse(text: &str) -> Result<Self, SectionError> {
        section::parse(text).map(Self)
    }

    /// The file's text.
    #[must_use]
    pub fn print(&self) -> String {
        self.0.to_string()
    }

    /// The section of a guest.
    #[must_use]
    pub fn section(&self, sid: Sid) -> Option<&Section> {
        self.0.iter().rfind(|section| sid_of(section) == Some(sid))
    }

    /// The same, to change it; made if it is not there.
    pub fn section_mut(&mut self, sid: Sid) -> &mut Section {
        self.0.find_or_insert(
            |section| sid_of(section) == Some(sid),
            Section::new("vm", &sid.vmid().to_string()),
        )
    }

    /// Removes a guest; whether it was there.
    pub fn remove(&mut self, sid: Sid) -> bool {
        self.0.remove_matching(|section| sid_of(section) == Some(sid))
    }

    /// All guests, by number. Sections of types that are not known are left out.
    #[must_use]
    pub fn all(&self) -> BTreeMap<Sid, Resource> {
        self.0.iter().filter_map(|section| Some((sid_of(section)?, resource(section)))).collect()
    }
}

fn sid_of(section: &Section) -> Option<Sid> {
    if section.kind == "vm" { section.name.parse().ok() } else { None }
}

fn resource(section: &Section) -> Resource {
    // A value that makes no sense, written by hand: leave the guest alone.
    let wanted = section.get("state").map_or(Wanted::Started, |word| word.parse().unwrap_or(Wanted::Ignored));
    Resource {
        wanted,
        group: section.get("group").map(str::to_owned),
        max_restart: section.number("max_restart", 1),
        max_relocate: section.number("max_relocate", 1),
        failback: section.flag("failback", true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_those_of_the_original() {
        let resources =
            Resources::parse("vm: 100\n\nct: 101\n\nvm: 102\n\tstate enabled\n\tfailback 0\n").unwrap();
        let all = resources.all();
        assert_eq!(all.len(), 2, "containers are not managed");
        let first = &all[&"100".parse().unwrap()];
        assert_eq!(
            (first.wanted, first.max_restart, first.max_relocate, first.failback),
            (Wanted::Started, 1, 1, true)
        );
        assert!(!all[&"102".parse().unwrap()].failback);
    }

    #[test]
    fn a_change_leaves_the_rest_of_the_file_alone() {
        let mut resources =
            Resources::parse("ct: 101\n\tnew 1\n\nvm: 100\n\tstate started\n\tnew 2\n").unwrap();
        let sid = "vm:100".parse().unwrap();
        resources.section_mut(sid).set("state", "stopped");
        assert_eq!(resources.print(), "ct: 101\n\tnew 1\n\nvm: 100\n\tstate stopped\n\tnew 2\n");
        assert!(resources.remove(sid) && !resources.remove(sid));
        assert_eq!(resources.print(), "ct: 101\n\tnew 1\n");
    }

    #[test]
    fn settings_that_make_no_sense_are_refused_by_name() {
        for (key, value) in [("state", "on"), ("max_restart", "-1"), ("failback", "yes"), ("stat", "started")]
        {
            assert!(check(key, value).unwrap_err().to_string().contains(key), "{key}");
        }
        assert!(check("state", "started").is_ok());
    }
}
