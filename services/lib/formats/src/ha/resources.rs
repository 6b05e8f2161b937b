//! `ha/resources.cfg`: the guests that HA manages, and their requested states.

use std::{collections::BTreeMap, str::FromStr};

use quorate_types::GuestKind;

use super::Sid;
use crate::{
    paths,
    syntax::section::{self, Section, SectionConfig, SectionError},
};

/// The path of the file.
pub const PATH: &str = paths::HA_RESOURCES;

/// The requested state of a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, strum::IntoStaticStr, derive_more::Display)]
#[strum(serialize_all = "snake_case")]
#[display("{}", self.word())]
pub enum RequestedState {
    /// Running on some node. `enabled` is an older name.
    #[default]
    Started,
    /// Stopped, and still recovered from a failed node.
    Stopped,
    /// Stopped and not recovered. This also clears the state `error`.
    Disabled,
    /// Not managed.
    Ignored,
}

impl RequestedState {
    /// The value in the file.
    #[must_use]
    pub fn word(self) -> &'static str {
        self.into()
    }
}

impl FromStr for RequestedState {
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

/// An invalid setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResourceError {
    /// The value is invalid.
    #[error("{key}: invalid value '{value}'; expected {expected}")]
    Value {
        /// The key.
        key: &'static str,
        /// The value.
        value: String,
        /// The valid values.
        expected: &'static str,
    },
    /// The key is unknown.
    #[error("unknown option '{0}'; expected state, group, max_restart, max_relocate, failback or comment")]
    Key(String),
}

/// An HA resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resource {
    /// The requested state.
    pub wanted: RequestedState,
    /// The group of nodes that it prefers.
    pub group: Option<String>,
    /// Retries of a failed start on one node before another node is tried.
    pub max_restart: u32,
    /// Other nodes that are tried before the resource enters the state `error`.
    pub max_relocate: u32,
    /// It moves back when a node of higher priority comes online.
    pub failback: bool,
}

/// The file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resources(SectionConfig);

/// Validates a setting.
///
/// # Errors
/// [`ResourceError`].
pub fn check(key: &str, value: &str) -> Result<(), ResourceError> {
    let invalid = |key, expected| ResourceError::Value { key, value: value.to_owned(), expected };
    let counts = |key| value.parse::<u8>().map(drop).map_err(|_| invalid(key, "a number from 0 to 255"));
    match key {
        "state" => value.parse::<RequestedState>().map(drop),
        "max_restart" => counts("max_restart"),
        "max_relocate" => counts("max_relocate"),
        "failback" if !["0", "1"].contains(&value) => Err(invalid("failback", "0 or 1")),
        "comment" if value.contains(['\n', '\r']) => Err(invalid("comment", "one line")),
        "group" if value.contains(char::is_whitespace) => Err(invalid("group", "a name without blanks")),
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

    /// The section of a resource. The last of repeated sections applies.
    #[must_use]
    pub fn section(&self, sid: Sid) -> Option<&Section> {
        self.0.iter().rfind(|section| sid_of(section) == Some(sid))
    }

    /// The ID under which a guest is listed, with its kind.
    #[must_use]
    pub fn listed(&self, sid: Sid) -> Option<Sid> {
        self.section(sid).and_then(sid_of)
    }

    /// The sections of all resources, by VMID.
    #[must_use]
    pub fn sections(&self) -> BTreeMap<Sid, &Section> {
        let mut sections = BTreeMap::new();
        // Backwards, because an insertion keeps the existing key, and with it the kind.
        for (sid, section) in self.0.iter().rev().filter_map(|section| Some((sid_of(section)?, section))) {
            sections.entry(sid).or_insert(section);
        }
        sections
    }

    /// The section of a resource, for editing. It is created if it is missing.
    pub fn section_mut(&mut self, sid: Sid) -> &mut Section {
        self.0.find_or_insert(
            |section| sid_of(section) == Some(sid),
            Section::new(sid.prefix(), &sid.vmid().to_string()),
        )
    }

    /// Removes a resource and returns whether it existed.
    pub fn remove(&mut self, sid: Sid) -> bool {
        self.0.remove_matching(|section| sid_of(section) == Some(sid))
    }

    /// All resources, by VMID. Sections of other types are skipped.
    #[must_use]
    pub fn all(&self) -> BTreeMap<Sid, Resource> {
        self.sections().into_iter().map(|(sid, section)| (sid, resource(section))).collect()
    }
}

/// The first fault of a section.
pub(crate) fn fault(section: &Section) -> Option<String> {
    if sid_of(section).is_none() {
        return Some("expected 'vm: VMID' or 'ct: VMID'".to_owned());
    }
    section.entries().find_map(|(key, value)| Some(check(key, value).err()?.to_string()))
}

fn sid_of(section: &Section) -> Option<Sid> {
    let kind = match section.kind.as_str() {
        "vm" => GuestKind::Vm,
        "ct" => GuestKind::Container,
        _ => return None,
    };
    Sid::parse_as(&section.name, kind).ok()
}

fn resource(section: &Section) -> Resource {
    // An invalid state must neither start nor stop the guest.
    let wanted = section
        .get("state")
        .map_or(RequestedState::Started, |word| word.parse().unwrap_or(RequestedState::Ignored));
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
    fn defaults_are_those_of_proxmox_ve() {
        let resources =
            Resources::parse("vm: 100\n\nct: 101\n\nvm: 102\n\tstate enabled\n\tfailback 0\n").unwrap();
        let all = resources.all();
        assert_eq!(all.keys().map(Sid::to_string).collect::<Vec<_>>(), ["vm:100", "ct:101", "vm:102"]);
        let first = &all[&"100".parse().unwrap()];
        assert_eq!(
            (first.wanted, first.max_restart, first.max_relocate, first.failback),
            (RequestedState::Started, 1, 1, true)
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
    fn an_edit_changes_the_repeated_section_that_applies() {
        let mut resources =
            Resources::parse("vm: 100\n\tstate ignored\n\nvm: 100\n\tstate started\n").unwrap();
        let sid = "vm:100".parse().unwrap();
        resources.section_mut(sid).set("state", "stopped");
        assert_eq!(resources.all()[&sid].wanted, RequestedState::Stopped);
    }

    #[test]
    fn the_last_section_of_a_vmid_decides_its_kind() {
        let mut resources = Resources::parse("vm: 100\n\nct: 100\n").unwrap();
        assert!(resources.all().keys().all(|sid| sid.is_container()));
        assert!(resources.listed("100".parse().unwrap()).unwrap().is_container());
        resources.section_mut("ct:101".parse().unwrap());
        assert!(resources.print().ends_with("ct: 101\n"));
    }

    #[test]
    fn an_invalid_setting_is_rejected_by_name() {
        for (key, value) in [("state", "on"), ("max_restart", "-1"), ("failback", "yes"), ("stat", "started")]
        {
            assert!(check(key, value).unwrap_err().to_string().contains(key), "{key}");
        }
        assert!(check("state", "started").is_ok());
    }
}
