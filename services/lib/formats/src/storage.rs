//! `storage.cfg`: the storage definitions.
//!
//! ```text
//! dir: local
//!         path /var/lib/vz
//!         content iso,images
//! ```
//!
//! The storage `local` exists even if the file does not define it. Unknown types and keys are not errors here; the [support
//! table](crate::settings) reports them. A repeated storage is an error, whereas Proxmox VE silently takes the last.

pub mod edit;
mod kind;
pub mod restic;
mod validation;

use std::collections::{BTreeMap, btree_map::Entry};

use quorate_types::{GuestKind, Vmid};

pub use self::{
    kind::{Capabilities, Locks, Protection, Snapshots, StorageKind},
    validation::{block_bytes, is_fixed, is_lvm_name},
};
use crate::{
    guest::volume::{Format, VolumeError, VolumeId, is_storage_name},
    syntax::{
        property::boolean,
        section::{self, Section, SectionError},
        text,
    },
};

/// A storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Storage {
    /// Its name.
    pub name: String,
    /// The name of its type, such as `dir`, for messages and responses. Decisions use [`Self::kind()`].
    pub kind: String,
    /// Its settings. The first line of a repeated key applies.
    pub settings: BTreeMap<String, String>,
    /// The later lines of repeated keys. They have no effect here, but the first release used the last of them.
    pub repeated: Vec<(String, String)>,
}

/// The settings of an existing storage that a web login may change. Its type, path, server, mount options, nodes and whether it
/// is shared are facts about the hosts.
pub const SESSION_KEYS: &[&str] = &[
    "bwlimit",
    "check-schedule",
    "comment",
    "content",
    "disable",
    "format",
    "max-protected-backups",
    "maxfiles",
    "min-free",
    "prune-backups",
];

/// All storages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageConfig {
    storages: Vec<Storage>,
    /// Positions in `storages`, by name.
    index: BTreeMap<String, usize>,
}

/// An invalid `storage.cfg`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The file is not UTF-8.
    #[error("the file is not valid UTF-8")]
    NoText,
    /// A line is malformed.
    #[error(transparent)]
    Syntax(#[from] SectionError),
    /// A storage has an invalid name.
    #[error(
        "line {line}: invalid storage name '{}': expected a letter, then up to 99 letters, digits, '-', '_' or '.'",
        crate::settings::excerpt(name)
    )]
    Name {
        /// The line number, from 1.
        line: usize,
        /// The name.
        name: String,
    },
    /// A storage is repeated.
    #[error("line {line}: duplicate storage '{name}'")]
    Duplicate {
        /// The line number, from 1.
        line: usize,
        /// Its name.
        name: String,
    },
}

impl Default for StorageConfig {
    fn default() -> Self {
        let settings = [("path", "/var/lib/vz"), ("content", "images,iso,vztmpl,backup,import")];
        let settings = settings.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let local =
            Storage { name: "local".to_owned(), kind: "dir".to_owned(), settings, repeated: Vec::new() };
        Self { index: [(local.name.clone(), 0)].into(), storages: vec![local] }
    }
}

impl StorageConfig {
    /// Reads the file.
    ///
    /// # Errors
    /// [`StorageError`].
    pub fn parse(bytes: &[u8]) -> Result<Self, StorageError> {
        let text = std::str::from_utf8(bytes).map_err(|_| StorageError::NoText)?;
        let mut storages = Vec::new();
        let mut positions = BTreeMap::new();
        for section in section::parse(text)?.iter() {
            let (line, name) = (section.line(), section.name.clone());
            if !is_storage_name(&name) {
                return Err(StorageError::Name { line, name });
            }
            if positions.insert(name.clone(), storages.len()).is_some() {
                return Err(StorageError::Duplicate { line, name });
            }
            storages.push(Storage::of(section));
        }
        if !positions.contains_key("local") {
            positions.insert("local".to_owned(), storages.len());
            storages.extend(Self::default().storages);
        }
        Ok(Self { storages, index: positions })
    }

    /// All storages, in file order.
    #[must_use]
    pub fn all(&self) -> &[Storage] {
        &self.storages
    }

    /// The storage of this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Storage> {
        self.storages.get(*self.index.get(name)?)
    }
}

impl Storage {
    fn of(section: &Section) -> Self {
        let (mut settings, mut repeated) = (BTreeMap::new(), Vec::new());
        for (key, value) in section.settings.iter().cloned() {
            match settings.entry(key) {
                Entry::Vacant(first) => drop(first.insert(value)),
                Entry::Occupied(first) => repeated.push((first.key().clone(), value)),
            }
        }
        Self { name: section.name.clone(), kind: section.kind.to_ascii_lowercase(), settings, repeated }
    }

    /// The settings that apply, then the [repeated](Self::repeated) lines.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        let repeated = self.repeated.iter().map(|(key, value)| (key, value));
        self.settings.iter().chain(repeated).map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// The value of `path`.
    #[must_use]
    pub fn path(&self) -> Option<&str> {
        self.settings.get("path").map(String::as_str)
    }

    /// Its type.
    #[must_use]
    pub fn kind(&self) -> StorageKind {
        StorageKind::of(&self.kind)
    }

    /// What its type can do.
    #[must_use]
    pub fn capabilities(&self) -> Capabilities {
        self.kind().capabilities()
    }

    /// The protection of a guest's volume on it: see [`StorageKind::protection`].
    #[must_use]
    pub fn protection(&self, guest: GuestKind, observed: Option<Locks>) -> Protection {
        self.kind().protection(&self.settings, guest, observed)
    }

    /// The ID of a guest's volume on it, such as `vm-100-cloudinit` for the `label` `cloudinit`.
    ///
    /// # Errors
    /// [`VolumeError`] if the label is not valid in a name.
    pub fn volume_id(&self, vmid: Vmid, label: &str, format: Format) -> Result<VolumeId, VolumeError> {
        let name = match (self.capabilities().has_files, format) {
            (true, _) => format!("{vmid}/vm-{vmid}-{label}.{}", format.name()),
            (false, Format::Raw) => format!("vm-{vmid}-{label}"),
            (false, Format::Qcow2) => format!("vm-{vmid}-{label}.qcow2"),
            (false, Format::Subvol) => format!("subvol-{vmid}-{label}"),
        };
        format!("{}:{name}", self.name).parse()
    }

    /// The value of a key that decides which data a volume ID refers to.
    ///
    /// # Errors
    /// As part of a sentence, if the key is missing or has two different values.
    pub fn required(&self, key: &str) -> Result<&str, String> {
        let first = self.settings.get(key).ok_or_else(|| format!("it has no '{key}'"))?;
        match self.repeated.iter().find(|(repeated, value)| repeated == key && value != first) {
            Some((_, later)) => {
                Err(format!("it has both '{key} {first}' and '{key} {later}'; remove one from storage.cfg"))
            }
            None => Ok(first),
        }
    }

    /// The value of a boolean key.
    ///
    /// # Errors
    /// As part of a sentence, if the value is not a boolean.
    pub fn flag(&self, key: &str, default: bool) -> Result<bool, String> {
        self.settings.get(key).map_or(Ok(default), |value| {
            boolean(value).ok_or_else(|| format!("invalid '{key} {value}': expected 0 or 1"))
        })
    }

    /// The content types that it allows.
    #[must_use]
    pub fn content(&self) -> Vec<&str> {
        let (default, has_files) = (self.kind().default_content(), self.capabilities().has_files);
        let content = text::list(self.settings.get("content").map_or(default, String::as_str));
        let possible: &[&str] =
            if self.kind() == StorageKind::Restic { &["backup"] } else { &["images", "rootdir"] };
        content.filter(|content| has_files || possible.contains(content)).collect()
    }

    /// Whether guests lock their images on it.
    #[must_use]
    pub fn locks_images(&self) -> bool {
        kind::locks_images(&self.settings)
    }

    /// Whether all nodes see the same volumes.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        let is_on_server =
            self.kind() == StorageKind::Restic && self.place().is_ok_and(|place| place.server().is_some());
        self.kind().is_shared().unwrap_or_else(|| is_on_server || self.flag("shared", false).unwrap_or(false))
    }

    /// Whether it is enabled for a node.
    #[must_use]
    pub fn is_for(&self, node: &str) -> bool {
        let disabled = self.settings.get("disable").and_then(|value| boolean(value)).unwrap_or(false);
        let listed =
            self.settings.get("nodes").is_none_or(|nodes| text::list(nodes).any(|name| name == node));
        listed && !disabled
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FILE: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent iso,images\n\n# a remark\nnfs: shared-nfs\n\tserver 10.0.0.10\n\
        \tpath /mnt/pve/shared-nfs\n\tnodes node1,node2\n\nlvmthin: fast\n\tvgname pve\n\tdisable\n";

    #[test]
    fn a_file_is_read_with_unknown_types_and_keys() {
        let config = StorageConfig::parse(FILE.as_bytes()).unwrap();
        let local = config.get("local").unwrap();
        assert_eq!(
            (local.path(), local.content(), local.is_shared()),
            (Some("/var/lib/vz"), vec!["iso", "images"], false)
        );
        let nfs = config.get("shared-nfs").unwrap();
        assert!(nfs.is_shared() && nfs.is_for("node1") && !nfs.is_for("node3"));
        assert!(!config.get("fast").unwrap().is_for("node1"));
    }

    #[test]
    fn there_is_always_a_local_storage() {
        assert_eq!(StorageConfig::parse(b"").unwrap(), StorageConfig::default());
        assert!(StorageConfig::parse(b"dir: other\n\tpath /x\n").unwrap().get("local").is_some());
    }

    #[test]
    fn an_error_names_its_line() {
        let error = |text: &str| StorageConfig::parse(text.as_bytes()).unwrap_err().to_string();
        assert_eq!(error("\tpath /x\n"), "line 1: 'path /x' is neither 'TYPE: NAME' nor an indented setting");
        assert_eq!(error("dir: a\ndir: a\n"), "line 2: duplicate storage 'a'");
        assert!(error("dir: a/b\n").starts_with("line 1: invalid storage name 'a/b': expected a letter"));
    }

    #[test]
    fn repeated_keys_types_and_lists_are_read_as_by_proxmox_ve() {
        let config =
            StorageConfig::parse(b"DIR: a\n\tpath /a\n\t# path /c\n\tpath /b\n\tnodes n1;n2 n3,\n").unwrap();
        let storage = config.get("a").unwrap();
        assert_eq!((storage.kind.as_str(), storage.path()), ("dir", Some("/a")));
        assert_eq!(storage.repeated, [("path".to_owned(), "/b".to_owned())]);
        assert!(["n1", "n2", "n3"].iter().all(|node| storage.is_for(node)) && !storage.is_for(""));
    }

    #[test]
    fn a_file_of_the_largest_size_is_read_in_linear_time() {
        let text: String = (0..100_000).map(|number| format!("d:s{number:06}\n")).collect();
        let began = std::time::Instant::now();
        let config = StorageConfig::parse(text.as_bytes()).unwrap();
        assert!(config.all().iter().all(|storage| config.get(&storage.name) == Some(storage)));
        // A search of the list for each name takes minutes.
        assert!(began.elapsed().as_secs() < 20, "{:?}", began.elapsed());
    }

    proptest! {
        #[test]
        fn no_text_makes_the_parser_panic(text in "([a-z]{0,4}:? ?[a-z.]{0,5}|\t[a-z]{0,4} ?[a-z]{0,4}\n){0,9}") {
            let _ = StorageConfig::parse(text.as_bytes());
        }
    }
}
