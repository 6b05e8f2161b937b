//! `ha/groups.cfg`: the nodes on which HA resources prefer to run.

use std::collections::BTreeMap;

use crate::{
    paths,
    syntax::{
        section::{self, Section, SectionConfig, SectionError},
        text,
    },
};

/// The path of the file.
pub const PATH: &str = paths::HA_GROUPS;

/// A group of nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Group {
    /// Its nodes, each with its priority: the highest is preferred.
    pub nodes: BTreeMap<String, u32>,
    /// Its resources run on no other node.
    pub restricted: bool,
    /// Its resources stay where they are when a node of higher priority comes online.
    pub no_failback: bool,
}

/// All groups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Groups(SectionConfig);

impl Groups {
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

    /// The group of this name. The last section of a repeated name applies.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Group> {
        let section = self.0.iter().rfind(|section| is_group(section, name))?;
        Some(Group {
            nodes: nodes(section.get("nodes").unwrap_or_default()),
            restricted: section.flag("restricted", false),
            no_failback: section.flag("nofailback", false),
        })
    }

    /// The sections of groups, in the file's order.
    pub fn sections(&self) -> impl Iterator<Item = &Section> {
        self.0.iter().filter(|section| section.kind == "group")
    }

    /// The section of a group, for editing. It is created if it is missing.
    pub fn section_mut(&mut self, name: &str) -> &mut Section {
        self.0.find_or_insert(|section| is_group(section, name), Section::new("group", name))
    }

    /// Removes a group and returns whether it existed.
    pub fn remove(&mut self, name: &str) -> bool {
        self.0.remove_matching(|section| is_group(section, name))
    }
}

fn is_group(section: &Section, name: &str) -> bool {
    section.kind == "group" && section.name == name
}

/// Parses a list of nodes with priorities, such as `hp1:2,hp2`. The default priority is 0.
#[must_use]
pub fn nodes(list: &str) -> BTreeMap<String, u32> {
    text::list(list)
        .map(|word| {
            let (name, priority) = word.split_once(':').unwrap_or((word, "0"));
            (name.to_owned(), priority.parse().unwrap_or(0))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_have_priorities() {
        let groups = Groups::parse("group: web\n\tnodes hp1:2, hp2\n\trestricted 1\n").unwrap();
        let group = groups.get("web").unwrap();
        assert_eq!(group.nodes, BTreeMap::from([("hp1".to_owned(), 2), ("hp2".to_owned(), 0)]));
        assert!(group.restricted && !group.no_failback);
        assert_eq!(groups.get("db"), None);
    }
}
