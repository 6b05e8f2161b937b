//! Deletes the cluster's data from the config store of a separated node.
//!
//! The node keeps its own directory with its guests, and the general settings: storages, users and firewall.

use std::collections::{BTreeMap, BTreeSet};

use corosync_conf::{ClusterConf, DEVICE_CREDENTIALS_PATH, RING_KEY_PATH};
use quorate_client::{ConfigStore, Transaction};
use quorate_formats::{
    floating_address,
    guest::{creation, lease},
    paths::{GuestPath, REPLICATION_CFG, TOKEN_CFG, is_below},
    ssh_keys::{self, KEY_FILES},
};
use quorate_pki::{
    ca::ClusterCa,
    paths::{self, CA_CERTIFICATE, CA_KEY},
};
use quorate_proto::config::v1::{Entry, EntryKind};

use crate::{
    corosync::{self, COROSYNC_CONF},
    error::Result,
    lifecycle::guests,
};

/// The HA configuration. A new cluster would start the old one's guests, wherever else they run.
const HIGH_AVAILABILITY: &str = "ha";
/// Secrets that the old cluster knows and a new one would use: the ring key, the QDevice credentials and join tokens.
const SECRETS: [&str; 4] = [RING_KEY_PATH, DEVICE_CREDENTIALS_PATH, "priv/qdevice.key", "priv/quorate"];
/// Other cluster-wide files. All nodes know Proxmox VE's ticket keys; it regenerates them.
const SHARED: [&str; 17] = [
    // The secrets of API tokens stay valid in the old cluster.
    TOKEN_CFG,
    // A job without its record and its target would keep its guest from starting.
    REPLICATION_CFG,
    floating_address::PATH,
    "floating-acme-order.json",
    "floating-ssl.pem",
    "priv/floating-ssl.key",
    CA_CERTIFICATE,
    CA_KEY,
    "priv/pve-root-ca.srl",
    "priv/authkey.key",
    "authkey.pub",
    "pve-www.key",
    "priv/removed",
    "priv/lock",
    HIGH_AVAILABILITY,
    "corosync.conf.new",
    "corosync.conf.bak",
];

/// The planned cleanup.
#[derive(Debug, Default)]
pub(super) struct Cleanup {
    /// The operations, in order.
    changes: Transaction,
    /// Their descriptions.
    pub(super) steps: Vec<String>,
}

/// Plans the cleanup for the node `own`.
///
/// # Errors
/// A config store error.
pub(super) async fn of(store: &ConfigStore, own: &str) -> Result<Cleanup> {
    let entries = store.list_recursive("").await?;
    let conf = store.get(COROSYNC_CONF).await?;
    let others = others(&entries, conf.as_ref().and_then(|file| ClusterConf::parse(&file.text()).ok()), own);
    let mut found = Cleanup::default();
    for path in KEY_FILES {
        let Some(file) = store.get(path).await? else { continue };
        let mut text = file.text();
        let mut dropped = 0;
        for (name, addresses) in &others {
            if let Some((rest, lines)) = ssh_keys::without(&text, name, addresses) {
                (text, dropped) = (rest, dropped + lines);
            }
        }
        if dropped > 0 {
            found.changes.put(path, text, Some(file.version));
            found.steps.push(format!("{path}: {dropped} line(s) of the other nodes are removed"));
        }
    }
    let gone = gone(&entries, own);
    gone.iter().for_each(|path| found.changes.delete(*path, None));
    found.steps.extend(described(&entries, &gone, own));
    if conf.is_some() {
        // Deleted last: its presence marks the cleanup as unfinished.
        found.changes.delete(COROSYNC_CONF, None);
    }
    Ok(found)
}

/// Runs the cleanup.
///
/// # Errors
/// A config store error; ABORTED after too many conflicts.
pub(super) async fn remove(store: &ConfigStore, own: &str) -> Result<()> {
    'retry: for _ in 0..corosync::TRIES {
        let Cleanup { mut changes, .. } = of(store, own).await?;
        while !changes.is_empty() {
            match store.transact(changes.take(Transaction::MAX_OPERATIONS)).await {
                Err(error) if error.is_conflict() => continue 'retry,
                done => drop(done?),
            }
        }
        return Ok(());
    }
    Err(corosync::contended("cannot delete the cluster's data from the config store"))
}

/// Deletes the secrets, the HA state and the floating address of a previous cluster, which a manually separated node may still have.
///
/// # Errors
/// As [`remove`].
pub(in crate::lifecycle) async fn remove_stale_secrets(store: &ConfigStore) -> Result<()> {
    let entries = store.list_recursive("").await?;
    let mut changes = Transaction::default();
    let is_danger = |path: &str| {
        is_secret(path)
            || [HIGH_AVAILABILITY, floating_address::PATH].iter().any(|danger| is_below(path, danger))
    };
    descending(entries.iter().map(|entry| entry.path.as_str()).filter(|path| is_danger(path)))
        .for_each(|path| changes.delete(path, None));
    let authority = store.get(CA_CERTIFICATE).await?;
    if authority.is_some_and(|file| ClusterCa::is_of_a_cluster(&file.text())) {
        // A CA that the operator provided is kept.
        let pair = entries.iter().filter(|entry| [CA_CERTIFICATE, CA_KEY].contains(&entry.path.as_str()));
        pair.for_each(|entry| changes.delete(entry.path.as_str(), None));
    }
    while !changes.is_empty() {
        store.transact(changes.take(Transaction::MAX_OPERATIONS)).await?;
    }
    Ok(())
}

/// The other nodes and their addresses, from corosync.conf and `nodes/`.
fn others(entries: &[Entry], conf: Option<ClusterConf>, own: &str) -> BTreeMap<String, Vec<String>> {
    let directories = entries.iter().filter_map(|entry| match *entry.path.split('/').collect::<Vec<_>>() {
        ["nodes", name] => Some((name.to_owned(), Vec::new())),
        _ => None,
    });
    let listed = conf.into_iter().flat_map(|conf| conf.nodes);
    let listed = listed.map(|node| (node.name.to_string(), node.addresses.into_values().collect()));
    directories.chain(listed).filter(|(name, _)| name != own).collect()
}

/// The paths to delete, children first.
fn gone<'a>(entries: &'a [Entry], own: &str) -> Vec<&'a str> {
    let guests: BTreeSet<String> = entries.iter().filter_map(|entry| vmid(&entry.path, own)).collect();
    let published = [paths::certificate(own), paths::gateway(own), paths::joining(own)];
    let goes = |path: &str| {
        // Another node's lease would prevent a guest with that VMID from starting here.
        let lease = path.strip_prefix(lease::DIRECTORY).and_then(|rest| rest.strip_prefix('/'));
        is_others(path, own)
            || lease.is_some_and(|vmid| !guests.contains(vmid))
            || published.iter().any(|file| file == path)
            || is_secret(path)
            || SHARED.iter().any(|cluster| is_below(path, cluster))
    };
    descending(entries.iter().map(|entry| entry.path.as_str()).filter(|path| goes(path))).collect()
}

/// Whether `path` is among the [`SECRETS`]. The guests' creation records are not: they tell a guest's backups and volumes from
/// those of an earlier guest with its VMID.
fn is_secret(path: &str) -> bool {
    let holds_records = is_below(path, creation::DIRECTORY) || is_below(creation::DIRECTORY, path);
    !holds_records && SECRETS.iter().any(|secret| is_below(path, secret))
}

fn descending<'a>(paths: impl Iterator<Item = &'a str>) -> impl Iterator<Item = &'a str> {
    let paths: BTreeSet<&str> = paths.collect();
    paths.into_iter().rev()
}

/// Whether `path` is in another node's directory.
fn is_others(path: &str, own: &str) -> bool {
    path.starts_with("nodes/") && !is_below(path, &format!("nodes/{own}"))
}

/// The VMID, if `path` is a guest config of the node `own`.
fn vmid(path: &str, own: &str) -> Option<String> {
    GuestPath::parse(path).filter(|guest| guest.node == own).map(|guest| guest.vmid.to_string())
}

/// Describes the deletions.
fn described(entries: &[Entry], gone: &[&str], own: &str) -> Vec<String> {
    let nodes: Vec<&str> = gone
        .iter()
        .filter(|path| is_others(path, own))
        .filter_map(|path| path.strip_prefix("nodes/"))
        .collect();
    let names: Vec<&str> = nodes.iter().copied().filter(|name| !name.contains('/')).rev().collect();
    let mut steps = Vec::new();
    if !names.is_empty() {
        let theirs: Vec<Entry> =
            entries.iter().filter(|entry| is_others(&entry.path, own)).cloned().collect();
        let guests = guests::of(&theirs);
        let guests = if guests.is_empty() {
            String::new()
        } else {
            format!(", with the configs of their guests {}", guests.join(", "))
        };
        steps.push(format!("the directories of {} are deleted{guests}", names.join(", ")));
    }
    let files = entries.iter().filter(|entry| entry.kind() == EntryKind::File);
    let rest =
        files.filter(|entry| gone.contains(&entry.path.as_str()) && !is_others(&entry.path, own)).count();
    if rest > 0 {
        steps.push(format!(
            "{rest} other cluster file(s) are deleted: keys, certificates, join tokens, secrets of API tokens, leases, locks, HA, replication jobs"
        ));
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(paths: &[&str]) -> Vec<Entry> {
        let entry = |path: &&str| {
            let is_file = path.rsplit('/').next().is_some_and(|name| name.contains('.') || name == "100");
            let kind = if is_file { EntryKind::File } else { EntryKind::Directory };
            Entry { path: (*path).to_owned(), kind: kind.into(), ..Entry::default() }
        };
        paths.iter().map(entry).collect()
    }

    #[test]
    fn what_is_the_clusters_goes_and_what_is_the_nodes_stays() {
        let goes = [
            "replication.cfg",
            "priv/token.cfg",
            "priv/removed/n9-4/removed.json",
            "priv/removed/n9-4",
            "priv/removed",
            "priv/quorate/tokens",
            "priv/quorate/jobs/nightly.json",
            "priv/pve-root-ca.key",
            "priv/lease/101",
            "priv/corosync.key",
            "nodes/n2/qemu-server/101.conf",
            "nodes/n2/qemu-server",
            "nodes/n2",
            "nodes/n1/pve-ssl.pem",
            "ha/manager_status",
            "ha",
        ];
        let stays = [
            "nodes",
            "nodes/n1",
            "nodes/n1/lxc/100.conf",
            "nodes/n1/config",
            "priv",
            "priv/lease",
            "priv/lease/100",
            "priv/quorate",
            "priv/quorate/jobs",
            "priv/quorate/jobs/created",
            "priv/quorate/jobs/created/100.json",
            "priv/shadow.cfg",
            "storage.cfg",
            "hardware.cfg",
        ];
        let all = entries(&[&goes[..], &stays].concat());
        assert_eq!(gone(&all, "n1"), goes, "and each before its directory");
        let described = described(&all, &gone(&all, "n1"), "n1");
        assert_eq!(
            described[0],
            "the directories of n2 are deleted, with the configs of their guests 101 (n2)"
        );
    }

    #[test]
    fn the_other_nodes_are_those_of_corosync_conf_and_those_with_a_directory() {
        let conf = "totem {\n version: 2\n cluster_name: lab\n config_version: 2\n}\nnodelist {\n node {\n name: n1\n \
                    nodeid: 1\n ring0_addr: 10.0.0.1\n }\n node {\n name: n2\n nodeid: 2\n ring0_addr: 10.0.0.2\n }\n}\n\
                    quorum {\n provider: corosync_votequorum\n}\n";
        let entries = entries(&["nodes", "nodes/n1", "nodes/n2", "nodes/n3", "nodes/n3/lxc"]);
        let others = others(&entries, ClusterConf::parse(conf).ok(), "n1");
        let expected = [("n2".to_owned(), vec!["10.0.0.2".to_owned()]), ("n3".to_owned(), Vec::new())];
        assert_eq!(others, expected.into());
    }
}
