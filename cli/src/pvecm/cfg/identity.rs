//! What in a tree makes the cluster this one: by it the nodes know each other, so another cluster's must not replace it.

use corosync_conf::{DEVICE_CREDENTIALS_PATH, RING_KEY_PATH};

use quorate_config_backup::{Node, Snapshot, paths::is_below};

const CA_CERTIFICATE: &str = "pve-root-ca.pem";
const AUTHORIZED_KEYS: &str = "priv/authorized_keys";
/// What is used up or revoked must stay so.
const REVOCABLE: [&str; 2] = ["priv/quorate/tokens", "priv/quorate/sessions"];
/// Files and directories of the whole cluster.
const OF_THE_CLUSTER: [&str; 14] = [
    CA_CERTIFICATE,
    "priv/pve-root-ca.key",
    "priv/pve-root-ca.srl",
    RING_KEY_PATH,
    DEVICE_CREDENTIALS_PATH,
    "priv/qdevice.key",
    // Nodes that are refused.
    "priv/removed",
    // Join tokens, sessions, notes of overrides.
    "priv/quorate",
    AUTHORIZED_KEYS,
    "priv/known_hosts",
    // What Proxmox VE signs its tickets with.
    "priv/authkey.key",
    "authkey.pub",
    "authkey.pub.old",
    "pve-www.key",
];
/// Files in `nodes/NODE`.
const OF_A_NODE: [&str; 5] =
    ["pve-ssl.pem", "pve-ssl.key", "pveproxy-ssl.pem", "pveproxy-ssl.key", "gateway"];

/// Whether the tree has a CA, and the copy another one or none.
pub(super) fn differs(copy: &Snapshot, tree: &Snapshot) -> bool {
    let other = copy.get(CA_CERTIFICATE).map(|other| &other.node);
    tree.get(CA_CERTIFICATE).is_some_and(|own| other != Some(&own.node))
}

/// Whether a path is part of it.
pub(super) fn has(path: &str) -> bool {
    match path.strip_prefix("nodes/").and_then(|rest| rest.split_once('/')) {
        Some((_, rest)) => OF_A_NODE.iter().any(|own| is_below(rest, own)),
        None => OF_THE_CLUSTER.iter().any(|own| is_below(path, own)),
    }
}

/// Whether even the cluster's own copy of a path would bring back credentials that were replaced or revoked.
pub(super) fn is_rolled_back(path: &str, copied: &Node, tree: &Snapshot) -> bool {
    let is_revocable = REVOCABLE.iter().any(|own| is_below(path, own));
    let is_renewed = path == AUTHORIZED_KEYS || (path.starts_with("nodes/") && has(path));
    tree.get(path).map_or(is_revocable, |there| (is_revocable || is_renewed) && there.node != *copied)
}
