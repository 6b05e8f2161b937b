//! The copies of a config store on a `restic` storage, which guestd saves and clusterd recovers a cluster from.
//!
//! Each cluster has a repository of its own, so that its successor neither hides nor prunes its copies. A copy holds one
//! [archive](crate::archive). It has no label `name`, and its repository belongs to no VMID, so it is never listed as a backup.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use quorate_formats::{
    guest::{config::without_lock, creation},
    paths::BACKUP_ID,
    state_files::{self, Author, OnRestore},
};
use quorate_proto::config::v1::backup_response::Header;
use sha2::{Digest as _, Sha256};

use crate::{
    Node, Snapshot,
    paths::{is_below, vmid},
};

/// The start of the names of these repositories.
pub const PREFIX: &str = "config-";
/// The archive's name in a copy.
pub const FILE: &str = "config.tar";

/// The labels of a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Labels {
    /// One more than the highest in the repository before the store was read. Unlike times, these do not depend on clocks.
    pub serial: u64,
    /// The version of the store.
    pub version: u64,
    /// See [`digest`].
    pub digest: String,
    /// The name of the cluster, or of the standalone node.
    pub cluster: String,
    /// The name under which the cluster knew the storage.
    pub storage: String,
}

impl Labels {
    /// Reads them. One that is missing or invalid has its default.
    #[must_use]
    pub fn of(labels: &BTreeMap<String, String>) -> Self {
        let text = |name: &str| labels.get(name).cloned().unwrap_or_default();
        let number = |name: &str| text(name).parse::<u64>().unwrap_or_default();
        Self {
            serial: number("serial"),
            version: number("version"),
            digest: text("digest"),
            cluster: text("cluster"),
            storage: text("storage"),
        }
    }

    /// Their stored form.
    #[must_use]
    pub fn into_map(self) -> BTreeMap<String, String> {
        let labels = [
            ("serial", self.serial.to_string()),
            ("version", self.version.to_string()),
            ("digest", self.digest),
            ("cluster", self.cluster),
            ("storage", self.storage),
        ];
        labels.map(|(name, value)| (name.to_owned(), value)).into()
    }

    /// Orders the copies in one repository. Two nodes that save at once use the same serial.
    #[must_use]
    pub const fn order(&self) -> (u64, u64) {
        (self.serial, self.version)
    }
}

/// The repository of a store; `None` if it was never saved.
#[must_use]
pub fn repository_of(header: &Header, snapshot: &Snapshot) -> Option<String> {
    let Node::File(id) = &snapshot.get(BACKUP_ID)?.node else { return None };
    // A node that is separated from its cluster keeps the ID, but not the cluster's name.
    let hash = Sha256::new().chain_update(id).chain_update(&header.cluster).finalize();
    Some(format!("{PREFIX}{}", HEXLOWER.encode(&hash[..8])))
}

/// A hash of the content that is worth another copy. The daemons' own state and the guests' locks change all the time.
#[must_use]
pub fn digest(snapshot: &Snapshot) -> String {
    let mut hash = Sha256::new();
    for (path, entry) in snapshot {
        let Node::File(content) = &entry.node else { continue };
        let is_configuration = state_files::find(path)
            .is_none_or(|file| file.author == Author::User && file.on_restore == OnRestore::Restored);
        if is_configuration || is_below(path, creation::DIRECTORY) {
            let unlocked = vmid(path).map(|_| without_lock(&String::from_utf8_lossy(content)));
            hash.update(Sha256::digest(path));
            hash.update(Sha256::digest(unlocked.as_ref().map_or(&content[..], String::as_bytes)));
        }
    }
    HEXLOWER.encode(&hash.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Entry;

    fn digest_of(files: &[(&str, &'static str)]) -> String {
        let entry = |text: &'static str| Entry { node: Node::File(text.into()), version: 1, modified: 0 };
        digest(&files.iter().map(|&(path, text)| (path.to_owned(), entry(text))).collect())
    }

    #[test]
    fn locks_and_runtime_state_are_no_reason_for_another_copy_but_a_guests_identity_is() {
        let guest = "nodes/a/qemu-server/100.conf";
        let plain = digest_of(&[(guest, "name: a\n")]);
        assert_eq!(
            digest_of(&[(guest, "lock: backup\nname: a\n"), ("priv/quorate/jobs/100.json", "1")]),
            plain
        );
        assert_ne!(digest_of(&[(guest, "name: b\n")]), plain);
        assert_ne!(digest_of(&[(guest, "name: a\n"), ("priv/quorate/jobs/created/100.json", "1")]), plain);
    }

    #[test]
    fn the_stored_labels_are_read_and_written() {
        let stored =
            [("serial", "3"), ("version", "70"), ("digest", "ab"), ("cluster", "lab"), ("storage", "vault")];
        let stored = BTreeMap::from(stored.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let labels = Labels::of(&stored);
        assert_eq!((labels.order(), &*labels.storage), ((3, 70), "vault"));
        assert_eq!(labels.into_map(), stored);
    }
}
