//! The block nodes of synchronously replicated disks, for the command line and for QMP.
//!
//! The names must not change: a later guestd finds the nodes by them. QEMU limits them to 31 characters.

use std::{collections::BTreeSet, path::PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Prefix of the nodes that are connected to an export.
pub const CONNECTION_PREFIX: &str = "replica-nbd";
/// Prefix of the object with an export's key.
pub const CREDENTIALS_PREFIX: &str = "replica-key-";
/// How long a connection may take to open, in seconds. QEMU's main loop waits meanwhile.
const OPEN_TIMEOUT_SECONDS: u32 = 3;

/// The replicated disks of a new QEMU.
#[derive(Debug, Clone, Default)]
pub struct Replicated {
    /// Their keys.
    pub keys: BTreeSet<String>,
    /// The export to attach; `None` to start alone.
    pub export: Option<Endpoint>,
}

/// An export process. It serves each disk under its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// Identifies the process.
    pub id: u64,
    /// Its address, with a zone if it needs one.
    pub host: String,
    /// Its TCP port.
    pub port: u16,
    /// The directory with its key, in `keys.psk`.
    pub key_directory: PathBuf,
}

/// The name of a disk's `quorum` node.
#[must_use]
pub fn quorum_node(key: &str) -> String {
    format!("replica-both-{key}")
}

impl Endpoint {
    /// The name of the node that carries the guest's writes. It has a part of the ID, because QEMU delays events about it.
    #[must_use]
    pub fn remote_node(&self, key: &str) -> String {
        format!("{CONNECTION_PREFIX}{:08x}-{key}", self.id & 0xffff_ffff)
    }

    /// The ID of [`Self::credentials`].
    #[must_use]
    pub fn credentials_id(&self) -> String {
        format!("{CREDENTIALS_PREFIX}{:x}", self.id)
    }

    /// The object with a client's key.
    #[must_use]
    pub fn credentials(&self) -> Value {
        json!({
            "qom-type": "tls-creds-psk", "id": self.credentials_id(), "endpoint": "client", "dir": self.key_directory,
        })
    }

    /// A connection to the export of one disk.
    #[must_use]
    pub fn node(&self, name: &str, key: &str) -> Value {
        json!({
            "driver": "nbd", "node-name": name, "export": key, "tls-creds": self.credentials_id(),
            "server": { "type": "inet", "host": self.host, "port": self.port.to_string() },
            "discard": "unmap", "open-timeout": OPEN_TIMEOUT_SECONDS,
        })
    }

    /// The node that sends each write to both copies, and reads from `local`.
    #[must_use]
    pub fn quorum(&self, key: &str, local: &str) -> Value {
        json!({
            "driver": "quorum", "node-name": quorum_node(key), "children": [local, self.remote_node(key)],
            "vote-threshold": 2, "read-pattern": "fifo", "discard": "unmap",
        })
    }
}
