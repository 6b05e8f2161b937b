//! The files of the tree that rules follow from, and word of their changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use firewall_core::{
    facts::{Card, Guest},
    file,
    keeper::{CLUSTER_FILE, Texts},
};
use guest_core::Vmid;
use quorate_daemon::{
    Root,
    backoff::Backoff,
    client::{DEADLINE, DaemonChannel, daemon_channel, deadline},
};
use quorate_proto::{
    config::v1::{
        AppendLogRequest, Change, EntryKind, GetRequest, ListRequest, WatchRequest, change::Kind,
        config_service_client::ConfigServiceClient, status_service_client::StatusServiceClient,
    },
    quorum::v1::{self as quorum, quorum_service_client::QuorumServiceClient},
};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::{
    driver::Signals,
    nics::{self, guest_of},
};

/// Entries of one page.
const PAGE: u32 = 10_000;
/// The cluster's configuration.
const COROSYNC_CONF: &str = "corosync.conf";
/// Settings of the cluster, the network of migrations among them.
const DATACENTER_CFG: &str = "datacenter.cfg";

/// Firewall files of SDN VNets, which are not supported.
const SDN_FIREWALL: &str = "sdn/firewall";
/// Files that are reported as not read.
const UNREAD_MAX: usize = 100;
/// Listings in one read, while guests move between nodes.
const LISTINGS_MAX: usize = 8;

/// A file as it was read last.
struct Known {
    version: u64,
    /// Empty for a guest's config.
    text: Arc<str>,
    /// Cards of the guest whose configuration it is, as far as they are filtered.
    cards: Vec<Card>,
}

/// The tree behind this node's configd.
pub(crate) struct Tree {
    node: String,
    config: ConfigServiceClient<DaemonChannel>,
    status: StatusServiceClient<DaemonChannel>,
    known: BTreeMap<String, Known>,
}

/// What rules follow from.
#[derive(Debug, Clone, Default)]
pub(crate) struct Files {
    /// The firewall's files.
    pub(crate) texts: Texts,
    /// The cluster's configuration; `None` if there is none.
    pub(crate) corosync_conf: Option<Arc<str>>,
    /// The cluster's settings.
    pub(crate) datacenter_cfg: Option<Arc<str>>,
    /// Guests with filtered cards.
    pub(crate) guests: Vec<Guest>,
    /// Files that look like firewall files and have no effect, each with the reason.
    pub(crate) unread: Vec<(String, &'static str)>,
}

/// The VMID in `firewall/VMID.fw`.
fn firewall_of(path: &str) -> Option<u32> {
    let name = path.strip_prefix("firewall/")?.strip_suffix(".fw")?;
    name.parse().ok().filter(|vmid: &u32| vmid.to_string() == name)
}

/// Why a file has no effect.
fn why_unread(path: &str) -> Option<&'static str> {
    if path.starts_with(SDN_FIREWALL) {
        return Some("this file has no effect: firewalls of SDN VNets are not supported");
    }
    let is_misnamed = path.starts_with("firewall/") && path != CLUSTER_FILE && firewall_of(path).is_none();
    is_misnamed.then_some(
        "this file has no effect: only cluster.fw and VMID.fw are read here, and nodes/NODE/host.fw",
    )
}

fn is_relevant(node: &str, path: &str) -> bool {
    let is_host = || path.strip_prefix("nodes/").and_then(|rest| rest.strip_suffix("/host.fw")) == Some(node);
    path == COROSYNC_CONF
        || path == DATACENTER_CFG
        || path.ends_with(".fw") && (path.starts_with("firewall/") || path.starts_with(SDN_FIREWALL))
        || is_host()
        || guest_of(path).is_some()
}

impl Tree {
    pub(crate) fn new(root: &Root, node: &str) -> Self {
        let channel = daemon_channel(root, "configd");
        let (config, status) = (ConfigServiceClient::new(channel.clone()), StatusServiceClient::new(channel));
        Self { node: node.to_owned(), config, status, known: BTreeMap::new() }
    }

    /// Reads from this node's replica what changed since the last time.
    ///
    /// Listing and reading are separate calls. A config that a migration renames in between must not be taken for deleted, or its
    /// guest would lose its filter for a moment: then the files are listed again.
    pub(crate) async fn read(&mut self) -> Result<Files, Status> {
        let mut expected = self.filtered_guests();
        for _ in 0..LISTINGS_MAX {
            let is_complete = self.refresh().await?;
            let found = self.filtered_guests();
            if is_complete && expected.is_subset(&found) {
                return Ok(self.files());
            }
            expected = found;
        }
        Err(Status::unavailable("the guest configs change faster than they can be read"))
    }

    fn filtered_guests(&self) -> BTreeSet<Vmid> {
        let filtered = self.known.iter().filter(|(_, known)| !known.cards.is_empty());
        filtered.filter_map(|(path, _)| Some(guest_of(path)?.1)).collect()
    }

    /// Reads the files that changed; returns whether every listed file was still there.
    async fn refresh(&mut self) -> Result<bool, Status> {
        let mut there = BTreeMap::new();
        // Not all of it: a tree may be large.
        for (directory, recursive) in
            [("", false), ("firewall", true), (SDN_FIREWALL, false), ("nodes", true)]
        {
            there.extend(self.versions(directory, recursive).await?);
        }
        self.known.retain(|path, _| there.contains_key(path));
        for (path, version) in &there {
            if self.known.get(path).is_none_or(|known| known.version != *version) {
                self.read_file(path.clone()).await?;
            }
        }
        Ok(self.known.len() == there.len())
    }

    /// Reads one guest's configuration anew; whether its rules may be others now. Most changes, such as the locks of a
    /// migration, are no reason for every node to list all guests.
    pub(crate) async fn has_other_cards(&mut self, path: String) -> bool {
        let cards = |tree: &Self| tree.known.get(&path).map(|known| known.cards.clone()).unwrap_or_default();
        let before = cards(self);
        self.read_file(path.clone()).await.is_err() || cards(self) != before
    }

    /// The files of a directory that matter, with their versions; none if there is no such directory.
    async fn versions(&mut self, directory: &str, recursive: bool) -> Result<Vec<(String, u64)>, Status> {
        let is_file = |status: &Status| {
            quorate_daemon::status::reason(status).is_some_and(|told| told.reason == "NOT_A_DIRECTORY")
        };
        let (mut versions, mut page_token) = (Vec::new(), String::new());
        loop {
            let list = ListRequest {
                path: directory.to_owned(),
                recursive,
                page_size: PAGE,
                page_token,
                linearizable: false,
            };
            let page = match self.config.list(deadline(list, DEADLINE)).await {
                Err(status) if status.code() == Code::NotFound || is_file(&status) => return Ok(Vec::new()),
                page => page?.into_inner(),
            };
            let files = page.entries.into_iter().filter(|entry| entry.kind() == EntryKind::File);
            let files = files.filter(|entry| is_relevant(&self.node, &entry.path));
            versions.extend(files.map(|entry| (entry.path, entry.version)));
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(versions);
            }
        }
    }

    async fn read_file(&mut self, path: String) -> Result<(), Status> {
        let get = GetRequest { path: path.clone(), linearizable: false };
        let answer = match self.config.get(deadline(get, DEADLINE)).await {
            Ok(answer) => answer.into_inner(),
            // Gone since it was listed.
            Err(status) if status.code() == Code::NotFound => {
                self.known.remove(&path);
                return Ok(());
            }
            Err(status) => return Err(status),
        };
        let text = file::decode(&answer.content);
        let (text, cards) = match guest_of(&path) {
            Some((kind, vmid)) => (Arc::default(), nics::filtered(kind, vmid, &text)),
            None => (text.into(), Vec::new()),
        };
        let version = answer.entry.map_or(0, |entry| entry.version);
        self.known.insert(path, Known { version, text, cards });
        Ok(())
    }

    fn files(&self) -> Files {
        let text = |path: &str| self.known.get(path).map(|known| known.text.clone());
        let guests = self.known.iter().filter(|(_, known)| !known.cards.is_empty());
        let guests = guests.filter_map(|(path, known)| {
            Some(Guest { vmid: guest_of(path)?.1.get(), cards: known.cards.clone() })
        });
        Files {
            texts: Texts {
                cluster: text(CLUSTER_FILE).unwrap_or_default(),
                host: text(&format!("nodes/{}/host.fw", self.node)).unwrap_or_default(),
                guests: self
                    .known
                    .iter()
                    .filter_map(|(path, known)| Some((firewall_of(path)?, known.text.clone())))
                    .collect(),
            },
            corosync_conf: text(COROSYNC_CONF),
            datacenter_cfg: text(DATACENTER_CFG),
            guests: guests.collect(),
            unread: self
                .known
                .keys()
                .filter_map(|path| Some((path.clone(), why_unread(path)?)))
                .take(UNREAD_MAX)
                .collect(),
        }
    }

    /// Adds an entry to the cluster log, as an error; one that cannot be added is lost.
    pub(crate) async fn log(&self, message: String) {
        const ERROR: u32 = 3;
        let (user, tag, pid) = ("root@pam".to_owned(), crate::NAME.to_owned(), std::process::id());
        let entry = AppendLogRequest { user, tag, pid, priority: ERROR, message };
        if let Err(status) = self.status.clone().append_log(deadline(entry, DEADLINE)).await {
            tracing::warn!(reason = status.message(), "the cluster log takes no entry");
        }
    }
}

/// Says when the tree has changed where rules follow from it. Runs until shutdown.
pub(crate) async fn watch(root: Root, signals: Signals, shutdown: CancellationToken) {
    let mut client = ConfigServiceClient::new(daemon_channel(&root, "configd"));
    let mut backoff = Backoff::new();
    loop {
        let follow = async {
            let more_prefixes = ["nodes", COROSYNC_CONF, DATACENTER_CFG].map(String::from).into();
            let request =
                WatchRequest { prefix: "firewall".into(), more_prefixes, ..WatchRequest::default() };
            let mut changes = client.watch(request).await?.into_inner();
            // The first answer says that from now on nothing is missed.
            let mut is_first = true;
            while let Some(answer) = changes.message().await? {
                let concerns = |change: &Change| {
                    let path = change.entry.as_ref().map_or("", |entry| entry.path.as_str());
                    let is_told = |path: &str| {
                        guest_of(path).is_some() && signals.guest_changed.try_send(path.to_owned()).is_ok()
                    };
                    let is_mine = |path: &str| is_relevant(&signals.node, path) && !is_told(path);
                    // A directory takes what is in it along.
                    let is_above = |path: &str| path.starts_with("nodes") || path == "firewall";
                    change.kind() == Kind::Reloaded
                        || is_mine(path)
                        || is_mine(&change.old_path)
                        || change.entry.as_ref().is_some_and(|entry| entry.kind() == EntryKind::Directory)
                            && is_above(path)
                };
                if std::mem::take(&mut is_first) || answer.changes.iter().any(concerns) {
                    signals.changed.notify_one();
                }
            }
            Ok::<(), Status>(())
        };
        if let Some(Err(status)) = shutdown.run_until_cancelled(follow).await {
            tracing::debug!(reason = status.message(), "configd tells no changes");
        }
        if !backoff.wait(&shutdown).await {
            return;
        }
    }
}

/// Says whether this node has quorum. Runs until shutdown.
pub(crate) async fn watch_quorum(root: Root, signals: Signals, shutdown: CancellationToken) {
    let mut client = QuorumServiceClient::new(daemon_channel(&root, "quorumd"));
    let mut backoff = Backoff::new();
    loop {
        let follow = async {
            let mut votes = client.watch(quorum::WatchRequest {}).await?.into_inner();
            while let Some(answer) = votes.message().await? {
                // A node in no cluster has none to lose.
                let status = answer.status.unwrap_or_default();
                let is_quorate = (status.node_id != 0).then_some(status.quorate);
                signals.quorate.send_if_modified(|known| std::mem::replace(known, is_quorate) != is_quorate);
            }
            Ok::<(), Status>(())
        };
        // While quorumd is away nothing is known: that it ends is no sign of bad rules.
        let _ = shutdown.run_until_cancelled(follow).await;
        if !backoff.wait(&shutdown).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_that_rules_follow_from_are_read() {
        for path in
            ["corosync.conf", "firewall/cluster.fw", "nodes/hp1/host.fw", "nodes/hp2/qemu-server/100.conf"]
        {
            assert!(is_relevant("hp1", path), "{path}");
        }
        for path in
            ["nodes/hp2/host.fw", "storage.cfg", "firewall/notes", "nodes/hp1/qemu-server/x", "nodes/host.fw"]
        {
            assert!(!is_relevant("hp1", path), "{path}");
        }
    }

    #[test]
    fn firewall_files_without_effect_are_named() {
        for path in ["firewall/vm100.fw", "firewall/0100.fw", "firewall/host.fw", "sdn/firewall/vnet0.fw"] {
            assert!(is_relevant("hp1", path) && why_unread(path).is_some(), "{path}");
        }
        for path in ["firewall/100.fw", CLUSTER_FILE, "nodes/hp1/host.fw", "nodes/hp1/lxc/100.conf"] {
            assert!(is_relevant("hp1", path) && why_unread(path).is_none(), "{path}");
        }
    }
}
