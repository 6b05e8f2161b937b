//! The archive of a removed node, `priv/removed/NAME-VERSION`: the record `removed.json`, and its former directory as `node`.
//! VERSION is the first `config_version` without the node, so that a name can be reused and removed again.

use quorate_client::ConfigStore;
use quorate_state::Format;
use serde::{Deserialize, Serialize};

use crate::error::Result;

/// Parent directory of the archives.
pub const DIRECTORY: &str = "priv/removed";
const RECORD: &str = "removed.json";

/// The record of a removed node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalRecord {
    /// Node name.
    pub name: String,
    /// Node ID.
    pub node_id: u32,
    /// Its addresses in corosync.conf and what they resolved to, to recognize its packets. None if it was replaced.
    pub addresses: Vec<String>,
    /// The first `totem.config_version` without it.
    pub config_version: u64,
    /// Time of the removal, in Unix seconds.
    pub removed: u64,
    /// The member that removed it.
    pub removed_by: String,
    /// SHA-256 of its revoked certificate; empty if it had published none.
    pub certificate: String,
    /// Whether the key rotation is still pending.
    pub key_due: bool,
}

impl RemovalRecord {
    /// Whether a new installation has taken the node's place.
    #[must_use]
    pub fn is_replacement(&self) -> bool {
        self.addresses.is_empty()
    }

    /// Path of its archive.
    #[must_use]
    pub fn archive(&self) -> String {
        archive(&self.name, self.config_version)
    }

    /// Serializes the record.
    ///
    /// # Panics
    /// Never: it has only strings and numbers.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        let mut text = serde_json::to_vec_pretty(self).expect("texts and numbers can be written");
        text.push(b'\n');
        text
    }
}

/// Path of the archive of a node that was removed in `config_version`.
#[must_use]
pub fn archive(name: &str, config_version: u64) -> String {
    format!("{DIRECTORY}/{name}-{config_version}")
}

/// Path of the record in an archive.
#[must_use]
pub fn path(archive: &str) -> String {
    format!("{archive}/{RECORD}")
}

/// All records with their paths and versions. Invalid ones are logged and skipped.
///
/// # Errors
/// A config store error.
pub async fn all(store: &ConfigStore) -> Result<Vec<(String, u64, RemovalRecord)>> {
    let mut found = Vec::new();
    for entry in store.list_recursive(DIRECTORY).await? {
        let parts: Vec<&str> = entry.path.split('/').collect();
        if !matches!(parts[..], [_, _, _, RECORD]) {
            continue;
        }
        let Some(file) = store.get(&entry.path).await? else { continue };
        match Format::V1.parse(&entry.path, &file.content) {
            Ok(removed) => found.push((entry.path, file.version, removed)),
            Err(error) => tracing::warn!(path = entry.path, %error, "invalid record of a removed node"),
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_as_written() {
        let removed = RemovalRecord {
            name: "n4".into(),
            node_id: 4,
            addresses: vec!["10.0.0.4".into()],
            config_version: 7,
            removed: 1_700_000_000,
            removed_by: "n1".into(),
            certificate: String::new(),
            key_due: true,
        };
        assert_eq!(removed.archive(), "priv/removed/n4-7");
        assert_eq!(serde_json::from_slice::<RemovalRecord>(&removed.to_json()).unwrap(), removed);
    }
}
