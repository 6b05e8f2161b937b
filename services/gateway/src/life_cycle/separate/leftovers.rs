//! What in the tree belongs to a cluster rather than to this node, and goes when the node leaves it.
//!
//! This node keeps its own directory with its guests, and all settings that any node could have: storages, users, firewall.

use std::collections::{BTreeMap, BTreeSet};

use corosync_conf::{ClusterConf, DEVICE_CREDENTIALS_PATH, RING_KEY_PATH};
use guest_core::lease;
use quorate_proto::config::v1::{Entry, EntryKind};
use tonic::Status;

use super::super::{
    conf, guests,
    ssh_keys::{self, KEY_FILES},
};
use crate::{
    batch::{BATCH_MAX, Batch},
    ca::ClusterCa,
    tree::{self, CA_CERTIFICATE, CA_KEY, COROSYNC_CONF, Tree},
};

/// What high availability knows of the old cluster's guests: in a new one it would start them, wherever else they run.
const HIGH_AVAILABILITY: &str = "ha";
/// What could come into force in a new cluster, where its old one knows it: keys of the ring and of the quorum device, and, with the
/// directory, join tokens.
const SECRETS: [&str; 4] = [RING_KEY_PATH, DEVICE_CREDENTIALS_PATH, "priv/qdevice.key", "priv/quorate"];
/// Other files and directories of a cluster. The keys that Proxmox VE signs its tickets with are known to all nodes; it makes new ones.
/// `ha` names services of other nodes, which must not be started here.
const SHARED: [&str; 11] = [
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

/// What there is of a cluster in this node's tree.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    /// Changes that take it away, in order.
    changes: Batch,
    /// What they do, for people.
    pub(super) steps: Vec<String>,
}

/// What there is of a cluster in the tree of the node `own`.
///
/// # Errors
/// What configd says.
pub(super) async fn of(tree: &Tree, own: &str) -> Result<Leftovers, Status> {
    let entries = tree.list("").await?;
    let conf = tree.read(COROSYNC_CONF).await?;
    let others = others(&entries, conf.as_ref().and_then(|file| ClusterConf::parse(&file.text()).ok()), own);
    let mut found = Leftovers::default();
    for path in KEY_FILES {
        let Some(file) = tree.read(path).await? else { continue };
        let mut text = file.text();
        let mut dropped = 0;
        for (name, addresses) in &others {
            if let Some((rest, lines)) = ssh_keys::without(&text, name, addresses) {
                (text, dropped) = (rest, dropped + lines);
            }
        }
        if dropped > 0 {
            found.changes.put(path, text, Some(file.version));
            found.steps.push(format!("{path}: {dropped} line(s) of the other nodes go"));
        }
    }
    let gone = gone(&entries, own);
    gone.iter().for_each(|path| found.changes.delete(*path, None));
    found.steps.extend(told(&entries, &gone, own));
    if conf.is_some() {
        // Last: it says that there is something left to do.
        found.changes.delete(COROSYNC_CONF, None);
    }
    Ok(found)
}

/// Takes it away.
///
/// # Errors
/// What configd says; ABORTED if others change the same all the time.
pub(super) async fn remove(tree: &Tree, own: &str) -> Result<(), Status> {
    'anew: for _ in 0..conf::TRIES {
        let Leftovers { mut changes, .. } = of(tree, own).await?;
        while !changes.is_empty() {
            match tree.transact(changes.take(BATCH_MAX)).await {
                Err(status) if tree::is_stale(&status) => continue 'anew,
                done => done?,
            }
        }
        return Ok(());
    }
    Err(conf::contended("cannot remove what is the cluster's from the tree"))
}

/// Takes away what of an earlier cluster could come into force in a new one: a node that was separated by hand may still have it.
///
/// # Errors
/// As [`remove`].
pub(in super::super) async fn remove_dangers(tree: &Tree) -> Result<(), Status> {
    let entries = tree.list("").await?;
    let mut changes = Batch::default();
    let is_danger =
        |path: &str| SECRETS.iter().chain([&HIGH_AVAILABILITY]).any(|danger| is_below(path, danger));
    descending(entries.iter().map(|entry| entry.path.as_str()).filter(|path| is_danger(path)))
        .for_each(|path| changes.delete(path, None));
    let authority = tree.read(CA_CERTIFICATE).await?;
    if authority.is_some_and(|file| ClusterCa::is_of_a_cluster(&file.text())) {
        // One that an operator brought along stays.
        let pair = entries.iter().filter(|entry| [CA_CERTIFICATE, CA_KEY].contains(&entry.path.as_str()));
        pair.for_each(|entry| changes.delete(entry.path.as_str(), None));
    }
    while !changes.is_empty() {
        tree.transact(changes.take(BATCH_MAX)).await?;
    }
    Ok(())
}

/// The other nodes with their addresses, as far as the tree knows them.
fn others(entries: &[Entry], conf: Option<ClusterConf>, own: &str) -> BTreeMap<String, Vec<String>> {
    let directories = entries.iter().filter_map(|entry| match *entry.path.split('/').collect::<Vec<_>>() {
        ["nodes", name] => Some((name.to_owned(), Vec::new())),
        _ => None,
    });
    let listed = conf.into_iter().flat_map(|conf| conf.nodes);
    let listed = listed.map(|node| (node.name.to_string(), node.addresses.into_values().collect()));
    directories.chain(listed).filter(|(name, _)| name != own).collect()
}

/// What goes, each path before the directory that it lies in.
fn gone<'a>(entries: &'a [Entry], own: &str) -> Vec<&'a str> {
    let guests: BTreeSet<&str> = entries.iter().filter_map(|entry| vmid(&entry.path, own)).collect();
    let published = [tree::certificate_path(own), tree::gateway_path(own), tree::joining_path(own)];
    let goes = |path: &str| {
        // Another node's lease would keep a guest of this number from starting here.
        let lease = path.strip_prefix(lease::DIRECTORY).and_then(|rest| rest.strip_prefix('/'));
        is_others(path, own)
            || lease.is_some_and(|vmid| !guests.contains(vmid))
            || published.iter().any(|file| file == path)
            || SECRETS.iter().chain(&SHARED).any(|cluster| is_below(path, cluster))
    };
    descending(entries.iter().map(|entry| entry.path.as_str()).filter(|path| goes(path))).collect()
}

fn descending<'a>(paths: impl Iterator<Item = &'a str>) -> impl Iterator<Item = &'a str> {
    let paths: BTreeSet<&str> = paths.collect();
    paths.into_iter().rev()
}

fn is_below(path: &str, top: &str) -> bool {
    path.strip_prefix(top).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether it is another node's directory, or in one.
fn is_others(path: &str, own: &str) -> bool {
    path.starts_with("nodes/") && !is_below(path, &format!("nodes/{own}"))
}

/// The number of a guest of this node.
fn vmid<'a>(path: &'a str, own: &str) -> Option<&'a str> {
    match *path.split('/').collect::<Vec<_>>() {
        ["nodes", node, "qemu-server" | "lxc", file] if node == own => file.strip_suffix(".conf"),
        _ => None,
    }
}

/// The same for people.
fn told(entries: &[Entry], gone: &[&str], own: &str) -> Vec<String> {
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
            format!(", with the configurations of their guests {}", guests.join(", "))
        };
        steps.push(format!("the directories of {} go{guests}", names.join(", ")));
    }
    let files = entries.iter().filter(|entry| entry.kind() == EntryKind::File);
    let rest =
        files.filter(|entry| gone.contains(&entry.path.as_str()) && !is_others(&entry.path, own)).count();
    if rest > 0 {
        steps.push(format!(
            "{rest} other file(s) of the cluster go: keys, certificates, join tokens, leases, locks, HA"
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
            "priv/removed/n9-4/removed.json",
            "priv/removed/n9-4",
            "priv/removed",
            "priv/quorate/tokens",
            "priv/quorate",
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
            "priv/shadow.cfg",
            "storage.cfg",
            "hardware.cfg",
        ];
        let all = entries(&[&goes[..], &stays].concat());
        assert_eq!(gone(&all, "n1"), goes, "and each before its directory");
        let told = told(&all, &gone(&all, "n1"), "n1");
        assert_eq!(told[0], "the directories of n2 go, with the configurations of their guests 101 (n2)");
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
