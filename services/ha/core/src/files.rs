//! A snapshot of the HA files in the config store, and edits to them.
//!
//! A snapshot may be stale. So each edit names the version it is based on, and all edits of a round form one transaction.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_formats::{
    guest::{Lease, lease},
    paths::{self, GuestPath},
};
use quorate_state::{Format, Newer};
use quorate_types::GuestKind;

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

/// One operation of an atomic transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// Writes a file if it has the expected version; 0 means that it must not exist.
    Put {
        /// The file.
        path: String,
        /// Its new text.
        text: String,
        /// Its version.
        expected: u64,
    },
    /// Renames a file. The destination must not exist.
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
    /// Fails the transaction unless the file has the expected version; 0 means that it must not exist.
    Check {
        /// The file.
        path: String,
        /// Its version.
        expected: u64,
    },
}

/// The files that HA reads, by path: `ha/`, `nodes/NODE/lrm_status`, guest configs and guest leases.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files(pub BTreeMap<String, File>);

/// The path of a guest's configuration.
#[must_use]
pub fn config_path(node: &str, sid: Sid) -> String {
    paths::guest_config(node, GuestKind::Vm, sid.guest())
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

    /// The HA resources. An invalid file has none, which leaves running guests untouched.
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

    /// The node that owns a guest's config.
    #[must_use]
    pub fn owner(&self, sid: Sid) -> Option<&str> {
        let mut configs = self.0.keys().filter_map(|path| GuestPath::parse(path));
        configs
            .find(|config| config.kind == GuestKind::Vm && config.vmid == sid.guest())
            .map(|config| config.node)
    }

    /// The holder of a guest's lease: the node on which it may have a process. An invalid lease counts as held.
    #[must_use]
    pub fn lease_holder(&self, sid: Sid) -> Option<String> {
        let file = self.0.get(&lease::path(sid.guest()))?;
        Some(Lease::parse(file.text.as_bytes()).map_or_else(|_| "?".to_owned(), |lease| lease.node))
    }

    /// The guests in `of` whose lease the node holds.
    #[must_use]
    pub fn held_by(&self, node: &str, of: impl IntoIterator<Item = Sid>) -> BTreeSet<Sid> {
        of.into_iter().filter(|sid| self.lease_holder(*sid).as_deref() == Some(node)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!((files.owner(sid("100")), files.owner(sid("1001"))), (Some("hp1"), None));
        assert_eq!(files.lease_holder(sid("100")).as_deref(), Some("hp2"));
        assert_eq!(files.lease_holder(sid("101")).as_deref(), Some("?"), "unreadable is not free");
        assert_eq!(files.agents().collect::<Vec<_>>(), ["hp1"]);
    }
}
