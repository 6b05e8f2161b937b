//! The files that make up a cluster's identity. Nodes authenticate each other with them, so a restore must not replace them
//! with those of another cluster, nor with superseded ones.

use corosync_conf::{DEVICE_CREDENTIALS_PATH, RING_KEY_PATH};

use quorate_config_backup::{Node, Snapshot, paths::is_below};
use quorate_formats::ssh_keys::{AUTHORIZED_KEYS, KNOWN_HOSTS};
use quorate_pki::{ca, fingerprint::Fingerprint};
use quorate_proto::config::v1::backup_response::Header;

use super::upload::Backup;

const CA_CERTIFICATE: &str = "pve-root-ca.pem";
/// Used or revoked credentials must stay invalid.
const REVOCABLE: [&str; 2] = ["priv/quorate/tokens", "priv/quorate/sessions"];
/// Cluster-wide files and directories.
const CLUSTER_PATHS: [&str; 14] = [
    CA_CERTIFICATE,
    "priv/pve-root-ca.key",
    "priv/pve-root-ca.srl",
    RING_KEY_PATH,
    DEVICE_CREDENTIALS_PATH,
    "priv/qdevice.key",
    // Removed nodes, whose certificates are rejected.
    "priv/removed",
    // Join tokens, sessions, records of vote overrides.
    "priv/quorate",
    AUTHORIZED_KEYS,
    KNOWN_HOSTS,
    // Proxmox VE's ticket signing keys.
    "priv/authkey.key",
    "authkey.pub",
    "authkey.pub.old",
    "pve-www.key",
];
/// The floating address's certificate.
const FLOATING_PATHS: [&str; 3] = ["floating-ssl.pem", "priv/floating-ssl.key", "floating-acme-order.json"];
/// Files in `nodes/NODE`.
const NODE_PATHS: [&str; 6] =
    ["pve-ssl.pem", "pve-ssl.key", "pveproxy-ssl.pem", "pveproxy-ssl.key", "acme-order.json", "gateway"];

/// Whether the store has a CA, and the backup has a different one or none.
pub(super) fn differs(backup: &Snapshot, current: &Snapshot) -> bool {
    let other = backup.get(CA_CERTIFICATE).map(|other| &other.node);
    current.get(CA_CERTIFICATE).is_some_and(|own| other != Some(&own.node))
}

/// Whether a backup was certainly taken from this cluster, or from this standalone node.
pub(super) fn is_own(backup: &Backup, header: &Header, current: &Snapshot) -> bool {
    let ca = |snapshot: &Snapshot| snapshot.get(CA_CERTIFICATE).map(|entry| entry.node.clone());
    let is_same_cluster = cluster_id(current).is_some_and(|id| cluster_id(&backup.snapshot) == Some(id));
    backup.cluster.as_ref() == Some(&header.cluster)
        && (is_same_cluster || ca(&backup.snapshot) == ca(current))
        && (!header.cluster.is_empty() || backup.node.as_ref() == Some(&header.node))
}

/// The ID that a replaced CA shares with its successor.
fn cluster_id(snapshot: &Snapshot) -> Option<Fingerprint> {
    let Node::File(pem) = &snapshot.get(CA_CERTIFICATE)?.node else { return None };
    Some(ca::cluster_id(&ca::certificates(&String::from_utf8_lossy(pem)).ok()?[0]))
}

/// Whether a path is part of the identity.
pub(super) fn contains(path: &str) -> bool {
    match path.strip_prefix("nodes/").and_then(|rest| rest.split_once('/')) {
        Some((_, rest)) => NODE_PATHS.iter().any(|own| is_below(rest, own)),
        None => CLUSTER_PATHS.iter().chain(&FLOATING_PATHS).any(|own| is_below(path, own)),
    }
}

/// Whether restoring a path from the cluster's own backup would revive credentials that were replaced or revoked.
pub(super) fn would_roll_back(path: &str, restored: &Node, current: &Snapshot) -> bool {
    let is_revocable = REVOCABLE.iter().any(|own| is_below(path, own));
    let is_renewed = path == AUTHORIZED_KEYS
        || FLOATING_PATHS.contains(&path)
        || (path.starts_with("nodes/") && contains(path));
    current.get(path).map_or(is_revocable, |entry| (is_revocable || is_renewed) && entry.node != *restored)
}
