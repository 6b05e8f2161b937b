//! The files of the replicated tree as they were read, and edits of them.
//!
//! What is read may be old. Therefore each edit names the version that it is based on, and all edits of a round happen together
//! or not at all.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use guest_core::{Lease, lease};
use quorate_state::{Format, Newer};

use crate::{
    groups::{self, Groups},
    resources::{self, Resources},
    sid::Sid,
    status::{self, AgentStatus, ManagerStatus},
};

/// A file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    /// Its text.
    pub text: Arc<str>,
    /// Its version: unique, and higher with each change.
    pub version: u64,
}

/// An edit. All edits of a transaction are made, or none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// Writes a file that has this version; 0: that is not there.
    Put {
        /// The file.
        path: String,
        /// Its new text.
        text: String,
        /// Its version.
        expected: u64,
    },
    /// Renames a file. Nothing may have the new name.
    Rename {
        /// The file.
        from: String,
        /// Its new name.
        to: String,
    },
    /// Deletes a file that has this version.
    Delete {
        /// The file.
        path: String,
        /// Its version.
        expected: u64,
    },
    /// Refuses everything unless the file has this version; 0: is not there.
    Check {
        /// The file.
        path: String,
        /// Its version.
        expected: u64,
    },
}

/// The files that high availability looks at: `ha/`, `nodes/NODE/lrm_status`, guests' configurations and leases.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files(pub BTreeMap<String, File>);

/// The path of a guest's configuration.
#[must_use]
pub fn config_path(node: &str, sid: Sid) -> String {
    format!("nodes/{node}/qemu-server/{}.conf", sid.vmid())
}

impl Files {
    /// The text of a file; empty if it is not there.
    #[must_use]
    pub fn text(&self, path: &str) -> &str {
        self.0.get(path).map_or("", |file| &file.text)
    }

    /// The version of a file; 0 if it is not there.
    #[must_use]
    pub fn version(&self, path: &str) -> u64 {
        self.0.get(path).map_or(0, |file| file.version)
    }

    /// The guests under high availability. A file that makes no sense has none: what runs stays as it is.
    #[must_use]
    pub fn resources(&self) -> Resources {
        Resources::parse(self.text(resources::PATH)).unwrap_or_default()
    }

    /// The groups of nodes.
    #[must_use]
    pub fn groups(&self) -> Groups {
        Groups::parse(self.text(groups::PATH)).unwrap_or_default()
    }

    /// The manager's file.
    #[must_use]
    pub fn manager(&self) -> ManagerStatus {
        status::parse(self.text(status::MANAGER)).unwrap_or_default()
    }

    /// The file of a node's agent, with its version.
    #[must_use]
    pub fn agent(&self, node: &str) -> Option<(AgentStatus, u64)> {
        let file = self.0.get(&status::agent_path(node))?;
        Some((status::parse(&file.text)?, file.version))
    }

    /// Checks that a status file is not from a newer release.
    ///
    /// # Errors
    /// [`Newer`].
    pub fn check_format(&self, path: &str) -> Result<(), Newer> {
        Format::V1.check(path, self.text(path).as_bytes())
    }

    /// The status files that are from a newer release.
    pub fn newer(&self) -> impl Iterator<Item = Newer> {
        let is_status = |path: &&String| *path == status::MANAGER || path.ends_with("/lrm_status");
        self.0.keys().filter(is_status).filter_map(|path| self.check_format(path).err())
    }

    /// Nodes whose agents have a file.
    pub fn agents(&self) -> impl Iterator<Item = &str> {
        self.0.keys().filter_map(|path| path.strip_prefix("nodes/")?.strip_suffix("/lrm_status"))
    }

    /// The node that has a guest's configuration.
    #[must_use]
    pub fn place(&self, sid: Sid) -> Option<&str> {
        let name = format!("/qemu-server/{}.conf", sid.vmid());
        self.0.keys().find_map(|path| path.strip_prefix("nodes/")?.strip_suffix(name.as_str()))
    }

    /// The node on which a guest may have a process. A lease that makes no sense is somebody's.
    #[must_use]
    pub fn holder(&self, sid: Sid) -> Option<String> {
        let file = self.0.get(&lease::path(sid.guest()))?;
        Some(Lease::parse(file.text.as_bytes()).map_or_else(|_| "?".to_owned(), |lease| lease.node))
    }

    /// Guests whose lease a node has.
    #[must_use]
    pub fn held_by(&self, node: &str, of: impl IntoIterator<Item = Sid>) -> BTreeSet<Sid> {
        of.into_iter().filter(|sid| self.holder(*sid).as_deref() == Some(node)).collect()
    }
}

/// A configuration without the lock of what its dead node was doing: a guest that is recovered is nobody's business any more.
#[must_use]
pub fn without_lock(config: &str) -> String {
    let mut is_current = true;
    let mut text = String::with_capacity(config.len());
    for line in config.trim_start_matches('\u{feff}').lines() {
        is_current &= !line.starts_with('[');
        let is_lock = ["lock:", "migrationid:"].iter().any(|key| line.starts_with(key));
        if !(is_current && is_lock) {
            text.push_str(line);
            text.push('\n');
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_goes_and_those_of_snapshots_stay() {
        let config = "cores: 1\nlock: migrate\nmigrationid: 7\n\n[old]\nlock: x\n";
        assert_eq!(without_lock(config), "cores: 1\n\n[old]\nlock: x\n");
        assert_eq!(without_lock("\u{feff}lock: backup\ncores: 1\n"), "cores: 1\n");
    }

    #[test]
    fn a_guest_is_found_by_its_configuration_and_its_holder_by_its_lease() {
        let file = |text: &str| File { text: text.into(), version: 3 };
        let files = Files(BTreeMap::from([
            ("nodes/hp1/qemu-server/100.conf".to_owned(), file("")),
            ("nodes/hp1/lrm_status".to_owned(), file("{}")),
            ("priv/lease/100".to_owned(), file("node: hp2\nsince: 7\n")),
            ("priv/lease/101".to_owned(), file("")),
        ]));
        let sid = |text: &str| text.parse::<Sid>().unwrap();
        assert_eq!((files.place(sid("100")), files.place(sid("1001"))), (Some("hp1"), None));
        assert_eq!(files.holder(sid("100")).as_deref(), Some("hp2"));
        assert_eq!(files.holder(sid("101")).as_deref(), Some("?"), "unreadable is not free");
        assert_eq!(files.agents().collect::<Vec<_>>(), ["hp1"]);
    }
}
