//! A cache of the config store files that the rules depend on.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use firewall_core::{
    facts::{Guest, Nic},
    keeper::Texts,
};
use futures_util::{StreamExt as _, stream};
use quorate_client::{ConfigStore, ErrorKind, File};
use quorate_formats::{
    firewall::{CLUSTER_FILE, decode},
    paths::{DATACENTER_CFG, GuestPath},
};
use quorate_proto::config::v1::{Entry, EntryKind};
use quorate_types::Vmid;

use crate::nics;

/// The cluster's configuration.
pub(crate) const COROSYNC_CONF: &str = "corosync.conf";
/// Firewall files of SDN VNets, which are not supported.
const SDN_FIREWALL: &str = "sdn/firewall";
/// Files that are reported as not read.
const UNREAD_MAX: usize = 100;
/// Listings in one read, while guests move between nodes.
const LISTINGS_MAX: usize = 8;

/// Concurrent reads. On a busy host, thousands of round trips in sequence would take minutes.
const READS_MAX: usize = 32;

/// Why the files cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    /// A call to configd failed.
    #[error(transparent)]
    Store(#[from] quorate_client::Error),
    /// No listing was consistent.
    #[error("the guest configs change faster than they can be read")]
    Unstable,
}

struct CachedFile {
    version: u64,
    /// Empty for a guest config.
    text: Arc<str>,
    /// For a guest config, the NICs with `firewall=1`.
    nics: Arc<[Nic]>,
}

/// Reads from this node's replica, and only the files whose version has changed.
pub(crate) struct FileCache {
    node: String,
    store: ConfigStore,
    cached: BTreeMap<String, CachedFile>,
}

/// The input of the rule compiler.
#[derive(Debug, Clone, Default)]
pub(crate) struct Files {
    /// The firewall files.
    pub(crate) texts: Texts,
    /// `corosync.conf`, if it exists.
    pub(crate) corosync_conf: Option<Arc<str>>,
    /// `datacenter.cfg`, if it exists.
    pub(crate) datacenter_cfg: Option<Arc<str>>,
    /// Guests with filtered NICs.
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
        "this file has no effect: only firewall/cluster.fw, firewall/VMID.fw and nodes/NODE/host.fw are read",
    )
}

/// Whether the rules of `node` depend on this file.
pub(crate) fn is_relevant(node: &str, path: &str) -> bool {
    let is_host = || path.strip_prefix("nodes/").and_then(|rest| rest.strip_suffix("/host.fw")) == Some(node);
    path == COROSYNC_CONF
        || path == DATACENTER_CFG
        || path.ends_with(".fw") && (path.starts_with("firewall/") || path.starts_with(SDN_FIREWALL))
        || is_host()
        || GuestPath::parse(path).is_some()
}

impl FileCache {
    pub(crate) fn new(store: ConfigStore, node: &str) -> Self {
        Self { node: node.to_owned(), store, cached: BTreeMap::new() }
    }

    /// Updates the cache and returns its content.
    ///
    /// Listing and reading are separate calls. A config that a migration renames in between must not be taken for deleted, or its
    /// guest would lose its filter for a moment: then the files are listed again.
    pub(crate) async fn read(&mut self) -> Result<Files, ReadError> {
        let mut expected = self.filtered_guests();
        for _ in 0..LISTINGS_MAX {
            let is_complete = self.refresh().await?;
            let found = self.filtered_guests();
            if is_complete && expected.is_subset(&found) {
                return Ok(self.files());
            }
            expected = found;
        }
        Err(ReadError::Unstable)
    }

    /// Reads one guest config again, and returns whether its filtered NICs may have changed. Most changes, such as a migration's
    /// lock, do not affect the rules and must not make every node list all guests.
    pub(crate) async fn nics_changed(&mut self, path: String) -> bool {
        let nics = |cache: &Self| cache.cached.get(&path).map(|file| file.nics.clone()).unwrap_or_default();
        let before = nics(self);
        let Ok(file) = self.store.get(&path).await else { return true };
        self.update(path.clone(), file);
        nics(self) != before
    }

    /// Whether configd responds, and the few files outside `firewall` and `nodes` are unchanged. The watch covers those two.
    pub(crate) async fn is_unchanged(&self) -> bool {
        let listed = self.versions(&[("", false), (SDN_FIREWALL, false)]).await;
        let cached = self
            .cached
            .iter()
            .filter(|(path, _)| !path.starts_with("firewall/") && !path.starts_with("nodes/"));
        listed.is_ok_and(|listed| listed.iter().eq(cached.map(|(path, file)| (path, &file.version))))
    }

    fn filtered_guests(&self) -> BTreeSet<Vmid> {
        let filtered = self.cached.iter().filter(|(_, file)| !file.nics.is_empty());
        filtered.filter_map(|(path, _)| Some(GuestPath::parse(path)?.vmid)).collect()
    }

    /// Reads the files that changed; returns whether every listed file still existed.
    async fn refresh(&mut self) -> Result<bool, ReadError> {
        // Only these directories: the store may be large.
        let listed =
            self.versions(&[("", false), ("firewall", true), (SDN_FIREWALL, false), ("nodes", true)]).await?;
        self.cached.retain(|path, _| listed.contains_key(path));
        let changed: Vec<String> = listed
            .iter()
            .filter(|(path, version)| self.cached.get(*path).is_none_or(|file| file.version != **version))
            .map(|(path, _)| path.clone())
            .collect();
        let store = self.store.clone();
        let read = move |path: String| {
            let store = store.clone();
            async move { (store.get(&path).await, path) }
        };
        let mut reads = stream::iter(changed).map(read).buffer_unordered(READS_MAX);
        while let Some((file, path)) = reads.next().await {
            self.update(path, file?);
        }
        Ok(self.cached.len() == listed.len())
    }

    /// The versions of the relevant files in these directories, each with whether to list it recursively.
    async fn versions(&self, directories: &[(&str, bool)]) -> Result<BTreeMap<String, u64>, ReadError> {
        let mut listed = BTreeMap::new();
        for &(directory, recursive) in directories {
            let entries = self.list(directory, recursive).await?.into_iter();
            let files = entries
                .filter(|entry| entry.kind() == EntryKind::File && is_relevant(&self.node, &entry.path));
            listed.extend(files.map(|entry| (entry.path, entry.version)));
        }
        Ok(listed)
    }

    /// A file in the place of the directory counts as an empty directory.
    async fn list(&self, directory: &str, recursive: bool) -> Result<Vec<Entry>, ReadError> {
        let entries = if recursive {
            self.store.list_recursive(directory).await
        } else {
            self.store.list(directory).await
        };
        match entries {
            Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(Vec::new()),
            entries => Ok(entries?),
        }
    }

    fn update(&mut self, path: String, file: Option<File>) {
        let Some(file) = file else {
            // Deleted or renamed since it was listed.
            self.cached.remove(&path);
            return;
        };
        let text = decode(&file.content);
        let (text, nics) = match GuestPath::parse(&path) {
            Some(guest) => (Arc::default(), nics::filtered(guest.kind, guest.vmid, &text)),
            None => (text.into(), Vec::new()),
        };
        self.cached.insert(path, CachedFile { version: file.version, text, nics: nics.into() });
    }

    fn files(&self) -> Files {
        let text = |path: &str| self.cached.get(path).map(|file| file.text.clone());
        let guests = self.cached.iter().filter(|(_, file)| !file.nics.is_empty());
        let guests = guests.filter_map(|(path, file)| {
            Some(Guest { vmid: GuestPath::parse(path)?.vmid.get(), nics: file.nics.clone() })
        });
        Files {
            texts: Texts {
                cluster: text(CLUSTER_FILE).unwrap_or_default(),
                host: text(&format!("nodes/{}/host.fw", self.node)).unwrap_or_default(),
                guests: self
                    .cached
                    .iter()
                    .filter_map(|(path, file)| Some((firewall_of(path)?, file.text.clone())))
                    .collect(),
            },
            corosync_conf: text(COROSYNC_CONF),
            datacenter_cfg: text(DATACENTER_CFG),
            guests: guests.collect(),
            unread: self
                .cached
                .keys()
                .filter_map(|path| Some((path.clone(), why_unread(path)?)))
                .take(UNREAD_MAX)
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::fake::FakeStore;
    use quorate_daemon::Root;

    use super::*;

    #[tokio::test]
    async fn the_cache_follows_a_guest_across_pages_and_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let (root, fake) = (Root::new(dir.path()), FakeStore::default());
        fake.serve(&root);
        fake.set_page_size(1);
        let (config, moved) = ("nodes/hp2/qemu-server/100.conf", "nodes/hp1/qemu-server/100.conf");
        let nic = "net0: virtio,bridge=vmbr0,firewall=1\n";
        fake.put(config, nic);
        fake.put("firewall/100.fw", "[RULES]\n");
        fake.put(SDN_FIREWALL, "a file, not a directory");
        let mut cache = FileCache::new(ConfigStore::local(&root), "hp1");

        let files = cache.read().await.unwrap();
        assert_eq!(
            (&*files.guests[0].nics[0].interface, &*files.texts.guests[&100]),
            ("tap100i0", "[RULES]\n")
        );

        fake.put(config, format!("lock: migrate\n{nic}"));
        assert!(!cache.nics_changed(config.to_owned()).await);
        fake.rename(config, moved);
        assert_eq!(cache.read().await.unwrap().guests, files.guests);
        fake.put(moved, nic.replace("firewall=1", "firewall=0"));
        assert!(cache.nics_changed(moved.to_owned()).await);
        assert_eq!(cache.read().await.unwrap().guests, []);

        assert!(cache.is_unchanged().await);
        fake.put(DATACENTER_CFG, "");
        assert!(!cache.is_unchanged().await);
    }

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
