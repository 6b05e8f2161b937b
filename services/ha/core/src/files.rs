//! A snapshot of the HA files in the config store, and edits to them.
//!
//! A snapshot may be stale. So each edit names the version it is based on, and all edits of a round form one transaction.
//!
//! A file is parsed once, when it is inserted. Clones share the parsed data, and a heartbeat, which changes only a status
//! file's timestamp, is not parsed at all.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_formats::{
    guest::{Lease, lease},
    ha::{
        disarm::{self, Disarm},
        maintenance,
        rules::{self, Rules},
    },
    paths::{self, GuestPath},
};
use quorate_state::{Format, Newer};
use quorate_types::GuestKind;

use crate::{
    groups::{self, Groups},
    heartbeat,
    manager::COMMANDS,
    resources::{self, RequestedState, Resource, Resources},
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
#[derive(Debug, Clone, Default)]
pub struct Files {
    /// All files but those of guests. There are few, and some change every two seconds.
    cluster: BTreeMap<String, File>,
    /// Copied on write.
    guests: Arc<GuestFiles>,
    resources: Arc<BTreeMap<Sid, Resource>>,
    groups: Arc<Groups>,
    rules: Arc<Rules>,
    manager: Arc<ManagerStatus>,
    /// By node. The status is `None` if the file is invalid.
    agents: BTreeMap<String, (Option<Arc<AgentStatus>>, u64)>,
    /// The status files that are from a newer release, by path.
    newer: BTreeMap<String, Newer>,
}

/// The configs and leases of guests, with their indexes.
#[derive(Debug, Clone, Default)]
struct GuestFiles {
    files: BTreeMap<String, File>,
    /// The nodes that have a guest's config: one, unless the snapshot was read during a move.
    owners: BTreeSet<(Sid, String)>,
    holders: BTreeMap<Sid, String>,
}

/// The path of a guest's configuration.
#[must_use]
pub fn config_path(node: &str, sid: Sid) -> String {
    paths::guest_config(node, sid.kind(), sid.guest())
}

/// The guest whose config is at this path, and the node that owns it.
#[must_use]
pub fn config_of(path: &str) -> Option<(Sid, &str)> {
    let config = GuestPath::parse(path)?;
    Some((Sid::new(config.kind, config.vmid), config.node))
}

/// The guest whose lease is at this path.
#[must_use]
pub fn lease_of(path: &str) -> Option<Sid> {
    let sid: Sid = path.strip_prefix(lease::DIRECTORY)?.strip_prefix('/')?.parse().ok()?;
    (lease::path(sid.guest()) == path).then_some(sid)
}

/// The node whose agent's status is at this path.
#[must_use]
pub fn agent_of(path: &str) -> Option<&str> {
    path.strip_prefix("nodes/")?.strip_suffix("/lrm_status")
}

impl FromIterator<(String, File)> for Files {
    fn from_iter<I: IntoIterator<Item = (String, File)>>(all: I) -> Self {
        let mut files = Self::default();
        for (path, file) in all {
            files.set(&path, Some(file));
        }
        files
    }
}

impl Files {
    /// Adds or replaces a file, or removes it.
    pub fn set(&mut self, path: &str, file: Option<File>) {
        if self.get(path) == file.as_ref() {
            return;
        }
        if config_of(path).is_some() || lease_of(path).is_some() {
            return Arc::make_mut(&mut self.guests).set(path, file);
        }
        let old = match &file {
            Some(file) => self.cluster.insert(path.to_owned(), file.clone()),
            None => self.cluster.remove(path),
        };
        let text = file.as_ref().map_or("", |file| &*file.text);
        if path == resources::PATH || path == disarm::PATH {
            let mut all = Resources::parse(self.text(resources::PATH)).unwrap_or_default().all();
            if self.disarm() == Some(Disarm::Ignore) {
                all.values_mut().for_each(|resource| resource.wanted = RequestedState::Ignored);
            }
            self.resources = Arc::new(all);
        } else if path == groups::PATH {
            self.groups = Arc::new(Groups::parse(text).unwrap_or_default());
        } else if path == rules::PATH {
            self.rules = Arc::new(Rules::parse(text).unwrap_or_default());
        } else if path == status::MANAGER || agent_of(path).is_some() {
            if !old.is_some_and(|old| heartbeat::only_timestamp_differs(&old.text, text)) {
                self.parse_status(path, text);
            }
            match (agent_of(path), &file) {
                (Some(node), Some(file)) => self.agents.entry(node.to_owned()).or_default().1 = file.version,
                (Some(node), None) => _ = self.agents.remove(node),
                (None, _) => {}
            }
        }
    }

    fn parse_status(&mut self, path: &str, text: &str) {
        match Format::V1.check(path, text.as_bytes()) {
            Ok(()) => self.newer.remove(path),
            Err(newer) => self.newer.insert(path.to_owned(), newer),
        };
        if let Some(node) = agent_of(path) {
            let agent = status::parse(text).map(|agent| Arc::new(AgentStatus { timestamp: 0, ..agent }));
            self.agents.entry(node.to_owned()).or_default().0 = agent;
        } else {
            self.manager =
                Arc::new(ManagerStatus { timestamp: 0, ..status::parse(text).unwrap_or_default() });
        }
    }

    /// A file.
    #[must_use]
    pub fn get(&self, path: &str) -> Option<&File> {
        self.cluster.get(path).or_else(|| self.guests.files.get(path))
    }

    /// The paths of all files.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        self.cluster.keys().chain(self.guests.files.keys()).map(String::as_str)
    }

    /// Whether there is no file: HA has never been used, or the store was wiped and is catching up.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.paths().next().is_none()
    }

    /// The text of a file; empty if it is not there.
    #[must_use]
    pub fn text(&self, path: &str) -> &str {
        self.get(path).map_or("", |file| &file.text)
    }

    /// The version of a file; 0 if it is not there.
    #[must_use]
    pub fn version(&self, path: &str) -> u64 {
        self.get(path).map_or(0, |file| file.version)
    }

    /// Whether no input of a decision has changed since `earlier`, a clone of this snapshot, heartbeats aside. Its cost does
    /// not depend on the number of guests.
    #[must_use]
    pub fn is_unchanged_since(&self, earlier: &Self) -> bool {
        // `Arc` compares the pointers first.
        let mut agents = self.agents.iter().zip(&earlier.agents);
        self.has_same_guests(earlier)
            && self.groups == earlier.groups
            && self.rules == earlier.rules
            && self.version(maintenance::PATH) == earlier.version(maintenance::PATH)
            && self.disarm() == earlier.disarm()
            && self.manager == earlier.manager
            && self.newer == earlier.newer
            && self.version(COMMANDS) == earlier.version(COMMANDS)
            && self.agents.len() == earlier.agents.len()
            && agents.all(|((node, (status, _)), (other, (old, _)))| node == other && status == old)
    }

    /// Whether the resources, guest configs and guest leases are unchanged since `earlier`, a clone of this snapshot.
    #[must_use]
    pub fn has_same_guests(&self, earlier: &Self) -> bool {
        // IDs are equal whatever their kinds.
        let mut ids = self.resources.keys().zip(earlier.resources.keys());
        Arc::ptr_eq(&self.guests, &earlier.guests)
            && (Arc::ptr_eq(&self.resources, &earlier.resources)
                || self.resources == earlier.resources && ids.all(|(new, old)| new.kind() == old.kind()))
    }

    /// The resource mode, if HA is disarmed.
    #[must_use]
    pub fn disarm(&self) -> Option<Disarm> {
        self.get(disarm::PATH).map(|file| Disarm::parse(&file.text))
    }

    /// The HA resources; all are ignored under [`Disarm::Ignore`]. An invalid file has none, which leaves running guests untouched.
    #[must_use]
    pub fn resources(&self) -> &BTreeMap<Sid, Resource> {
        &self.resources
    }

    /// The groups of nodes.
    #[must_use]
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// The affinity rules, valid or not.
    #[must_use]
    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Whether the rules, groups and resources are unchanged since `earlier`, a clone of this snapshot.
    #[must_use]
    pub fn has_same_rules(&self, earlier: &Self) -> bool {
        self.rules == earlier.rules && self.groups == earlier.groups && self.resources == earlier.resources
    }

    /// The manager's file, without its [timestamp](Self::timestamp).
    #[must_use]
    pub fn manager(&self) -> &ManagerStatus {
        &self.manager
    }

    /// The file of a node's agent, without its [timestamp](Self::timestamp), and its version.
    #[must_use]
    pub fn agent(&self, node: &str) -> Option<(&AgentStatus, u64)> {
        let (status, version) = self.agents.get(node)?;
        Some((status.as_deref()?, *version))
    }

    /// When a status file was written, in Unix seconds by its writer's clock; 0 if unknown.
    #[must_use]
    pub fn timestamp(&self, path: &str) -> u64 {
        heartbeat::timestamp(self.text(path))
    }

    /// Whether a status file is from a newer release.
    #[must_use]
    pub fn is_newer(&self, path: &str) -> bool {
        self.newer.contains_key(path)
    }

    /// The status files that are from a newer release.
    pub fn newer(&self) -> impl Iterator<Item = &Newer> {
        self.newer.values()
    }

    /// Nodes whose agents have a file.
    pub fn agents(&self) -> impl Iterator<Item = &str> {
        self.agents.keys().map(String::as_str)
    }

    /// The node that owns a guest's config.
    #[must_use]
    pub fn owner(&self, sid: Sid) -> Option<&str> {
        let (found, node) = self.guests.owners.range((sid, String::new())..).next()?;
        (*found == sid).then_some(node.as_str())
    }

    /// The kind of a guest, according to its config.
    #[must_use]
    pub fn kind(&self, sid: Sid) -> Option<GuestKind> {
        let (found, _) = self.guests.owners.range((sid, String::new())..).next()?;
        (*found == sid).then_some(found.kind())
    }

    /// The holder of a guest's lease: the node on which it may have a process. An invalid lease counts as held.
    #[must_use]
    pub fn lease_holder(&self, sid: Sid) -> Option<&str> {
        self.guests.holders.get(&sid).map(String::as_str)
    }
}

impl GuestFiles {
    fn set(&mut self, path: &str, file: Option<File>) {
        match (config_of(path), lease_of(path), &file) {
            (Some((sid, node)), _, Some(_)) => _ = self.owners.replace((sid, node.to_owned())),
            (Some((sid, node)), _, None) => {
                // A guest of the other kind may have taken the VMID already.
                let owner = (sid, node.to_owned());
                if self.owners.get(&owner).is_some_and(|(known, _)| known.kind() == sid.kind()) {
                    self.owners.remove(&owner);
                }
            }
            (_, Some(sid), Some(file)) => {
                let holder = Lease::parse(file.text.as_bytes());
                self.holders.insert(sid, holder.map_or_else(|_| "?".to_owned(), |lease| lease.node));
            }
            (_, Some(sid), None) => _ = self.holders.remove(&sid),
            (None, None, _) => {}
        }
        match file {
            Some(file) => self.files.insert(path.to_owned(), file),
            None => self.files.remove(path),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Files {
        /// Writes a file with the next version.
        pub(crate) fn write(&mut self, path: &str, text: &str) {
            let version = self.paths().map(|path| self.version(path)).max().unwrap_or(0) + 1;
            self.set(path, Some(File { text: text.into(), version }));
        }
    }

    fn sid(text: &str) -> Sid {
        text.parse().unwrap()
    }

    #[test]
    fn a_guest_is_found_by_its_configuration_and_its_holder_by_its_lease() {
        let mut files = Files::default();
        files.write("nodes/hp1/qemu-server/100.conf", "");
        files.write("nodes/hp1/lrm_status", "{}");
        files.write("priv/lease/100", "node: hp2\nsince: 7\n");
        files.write("priv/lease/101", "");
        assert_eq!((files.owner(sid("100")), files.owner(sid("1001"))), (Some("hp1"), None));
        assert_eq!(files.lease_holder(sid("100")), Some("hp2"));
        assert_eq!(files.lease_holder(sid("101")), Some("?"), "unreadable is not free");
        assert_eq!(files.agents().collect::<Vec<_>>(), ["hp1"]);

        files.write("nodes/hp2/qemu-server/100.conf", "");
        for path in ["nodes/hp1/qemu-server/100.conf", "nodes/hp1/lrm_status", "priv/lease/100"] {
            files.set(path, None);
        }
        assert_eq!((files.owner(sid("100")), files.lease_holder(sid("100"))), (Some("hp2"), None));
        assert_eq!(files.agents().count(), 0);
    }

    #[test]
    fn a_heartbeat_changes_only_the_version_and_the_timestamp() {
        let mut files = Files::default();
        files.write("nodes/hp1/lrm_status", r#"{"state":"active","timestamp":9}"#);
        files.write(status::MANAGER, r#"{"master_node":"hp1","timestamp":9}"#);
        let earlier = files.clone();

        files.write("nodes/hp1/lrm_status", r#"{"state":"active","timestamp":11}"#);
        files.write(status::MANAGER, r#"{"master_node":"hp1","timestamp":14}"#);

        assert!(files.is_unchanged_since(&earlier));
        assert!(std::ptr::eq(files.manager(), earlier.manager()), "not parsed again");
        assert_eq!((files.agent("hp1").unwrap().1, files.timestamp(status::MANAGER)), (3, 14));
        for (path, text) in [
            ("nodes/hp1/lrm_status", r#"{"state":"fenced","timestamp":11}"#),
            ("nodes/hp1/lrm_status", r#"{"state":"active","timestamp":11,"format_version":2}"#),
            ("nodes/hp2/lrm_status", "{}"),
            (status::MANAGER, r#"{"master_node":"hp2","timestamp":14}"#),
            (resources::PATH, "vm: 100\n"),
            (groups::PATH, "group: web\n"),
            (rules::PATH, "node-affinity: web\n"),
            (maintenance::PATH, "{}"),
            (COMMANDS, ""),
            (disarm::PATH, ""),
            ("priv/lease/100", ""),
            ("nodes/hp1/qemu-server/100.conf", ""),
        ] {
            let mut changed = files.clone();
            changed.write(path, text);
            assert!(!changed.is_unchanged_since(&files), "{path}: {text}");
        }
    }
}
