//! `etc/corosync/corosync.conf`: the local copy of the config store's corosync.conf, from which the daemons start.
//!
//! The copy with the higher valid version wins ([`config_store_core::conf_change::winner`]). A new file is first staged
//! next to the active one, and later replaces it atomically; `conf_change.rs` decides when.
//!
//! A new ring key carries the first config version that uses it ([`RingKey`]). It is staged with that version, and
//! installed before that version is.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use config_store_core::{
    COROSYNC_CONF,
    conf_change::{ConfCopy, ConfId, ListedNode, LocalCopy},
};
use corosync_conf::{ClusterConf, DEVICE_CREDENTIALS_PATH, RING_KEY_PATH, RingKey, Tree};
use quorate_daemon::{
    Root,
    atomic_file::{self, AtomicWrite},
    backoff::Backoff,
    client::{DaemonChannel, deadline},
};
use quorate_proto::{membership, quorum};
use quorate_types::NodeName;
use tokio_util::sync::CancellationToken;

/// A reload resolves host names, which may take a while.
const RELOAD_DEADLINE: Duration = Duration::from_secs(10);
/// Attempts to request a reload. A daemon that stays down reads the file when it starts.
const RELOAD_ATTEMPTS: u32 = 8;

/// The daemons that read corosync.conf.
pub(crate) struct Readers {
    pub(crate) membership: DaemonChannel,
    pub(crate) quorum: DaemonChannel,
}

/// The config store's files for this node's `etc/corosync`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OfferedConf {
    /// corosync.conf.
    pub(crate) conf: Bytes,
    /// [`RING_KEY_PATH`](corosync_conf::RING_KEY_PATH), if there is one.
    pub(crate) key: Option<Bytes>,
    /// [`DEVICE_CREDENTIALS_PATH`](corosync_conf::DEVICE_CREDENTIALS_PATH), if there is one.
    pub(crate) device: Option<Bytes>,
}

/// File mode of the ring key.
const KEY_MODE: u32 = 0o400;
const CONF_MODE: u32 = 0o644;
/// The last local file that was edited and then replaced, in configd's state directory.
const REPLACED: &str = "corosync.conf.replaced";

/// Why a corosync.conf is not used on this node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unusable {
    #[error("it is invalid")]
    Invalid(#[source] corosync_conf::ConfErrors),
    #[error("it does not list this node, '{0}': this node was removed from the cluster")]
    NotListed(NodeName),
    #[error("{0}")]
    NotRunnable(String),
    #[error("this node cannot store it")]
    Write(#[source] io::Error),
    #[error("cannot write the QDevice certificates")]
    Device(#[source] io::Error),
}

/// A parsed corosync.conf.
#[derive(Debug, Clone)]
pub(crate) struct ConfFile {
    pub(crate) id: ConfId,
    pub(crate) text: String,
    pub(crate) conf: Arc<ClusterConf>,
}

impl ConfFile {
    /// Parses and validates the content of a file.
    pub(crate) fn parse(content: &[u8]) -> Result<Self, Unusable> {
        let text = String::from_utf8_lossy(content).into_owned();
        let conf = ClusterConf::parse(&text).map_err(Unusable::Invalid)?;
        Ok(Self { id: ConfId::of(conf.totem.config_version, text.as_bytes()), text, conf: Arc::new(conf) })
    }

    /// Like [`Self::parse`], but reuses `known` if it has this content. Both copies are compared every second.
    fn parse_or_reuse(content: &[u8], known: Option<&Self>) -> Result<Self, Unusable> {
        match known.filter(|known| known.text.as_bytes() == content) {
            Some(known) => Ok(known.clone()),
            None => Self::parse(content),
        }
    }

    /// The fields that are needed to decide which of the two copies wins.
    pub(crate) fn to_copy(&self) -> ConfCopy {
        let listed = |node: &corosync_conf::Node| ListedNode {
            id: node.id,
            name: node.name.to_string(),
            addresses: node.addresses.values().cloned().collect(),
            votes: node.votes,
            is_new_name: false,
        };
        let nodes = self.conf.nodes.iter().map(listed).collect();
        ConfCopy { id: self.id, cluster: self.conf.totem.cluster_name.clone(), nodes }
    }

    /// The file that this node uses; `None` if it is missing or unusable, so that it is replaced.
    pub(crate) fn local(root: &Root) -> Option<Self> {
        Self::parse(&fs::read(root.corosync_conf()).ok()?).ok()
    }

    /// A copy with another `config_version`. The resulting text is identical on every node.
    pub(crate) fn with_version(&self, version: u64) -> Option<Self> {
        let mut tree = Tree::parse(&self.text).ok()?;
        tree.set("totem.config_version", &version.to_string()).ok()?;
        Self::parse(tree.print().as_bytes()).ok()
    }

    /// Whether the files are equal except for their version.
    pub(crate) fn equals_ignoring_version(&self, other: &Self) -> bool {
        let text = |file: &Self| file.with_version(0).map(|file| file.text);
        text(self) == text(other)
    }

    /// Whether switching from `before` to this file can break the ring. Only changes to membership and votes are safe.
    pub(crate) fn is_risky_after(&self, before: &Self) -> bool {
        let totem = |file: &Self| corosync_conf::Totem { config_version: 0, ..file.conf.totem.clone() };
        let has_moved = |node: &corosync_conf::Node| {
            before.conf.node(node.id).is_some_and(|old| old.addresses != node.addresses)
        };
        totem(self) != totem(before)
            || self.conf.quorum != before.conf.quorum
            || self.conf.nodes.iter().any(has_moved)
    }

    /// A warning if the votes of all nodes are not a majority of the expected votes. A trial cannot detect this while
    /// the expected votes are overridden.
    pub(crate) fn lack_of_votes(&self) -> Option<String> {
        let of_nodes: u64 = self.conf.nodes.iter().map(|node| u64::from(node.votes)).sum();
        let votes = of_nodes + u64::from(self.conf.device_votes().unwrap_or(0));
        let expected = self.conf.expected_votes();
        (!self.conf.quorum.two_node && 2 * votes <= u64::from(expected)).then(|| {
            format!(
                "corosync.conf expects {expected} votes, so its {votes} are no majority even with all nodes online; lower or remove quorum.expected_votes"
            )
        })
    }

    /// Stages this file next to the active one, and likewise a ring key that takes effect with it.
    pub(crate) fn store(&self, root: &Root, key: Option<&Bytes>) -> Result<(), Unusable> {
        self.store_after(Self::local(root).as_ref(), root, key)
    }

    /// Like [`Self::store`], but relative to `active`, the file that the daemons use. The local file may have been
    /// edited since they loaded it.
    pub(crate) fn store_after(
        &self,
        active: Option<&Self>,
        root: &Root,
        key: Option<&Bytes>,
    ) -> Result<(), Unusable> {
        let local = active.map_or(0, |active| active.id.version);
        let key = key.and_then(|text| new_key(text, local, self.id.version));
        let stored = match &key {
            Some(key) => store(&prepared(&root.authkey()), &key.key, KEY_MODE),
            None => atomic_file::remove(prepared(&root.authkey())),
        };
        let path = prepared(&root.corosync_conf());
        stored.and_then(|()| store(&path, self.text.as_bytes(), CONF_MODE)).map_err(Unusable::Write)
    }

    /// Replaces the active files with the staged ones, the key first. Each replacement is atomic, even across a power
    /// loss.
    pub(crate) fn activate_staged(root: &Root) -> Result<(), Unusable> {
        let path = root.corosync_conf();
        let key = match fs::rename(prepared(&root.authkey()), root.authkey()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            renamed => renamed.inspect(|()| tracing::info!("replaced the ring key")),
        };
        let moved = key.and_then(|()| fs::rename(prepared(&path), &path));
        moved.and_then(|()| atomic_file::sync_parent(&path)).map_err(Unusable::Write)
    }
}

/// The local file as it is on disk.
#[derive(Debug)]
pub(crate) enum LocalFile {
    Missing,
    Valid(Box<ConfFile>),
    Invalid { text: String, errors: String },
}

impl LocalFile {
    pub(crate) fn read(root: &Root) -> Self {
        Self::reread(root, None)
    }

    /// Parses the file only if it differs from `known`.
    pub(crate) fn reread(root: &Root, known: Option<&ConfFile>) -> Self {
        let content = match fs::read(root.corosync_conf()) {
            Ok(content) => content,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Self::Missing,
            Err(error) => return Self::Invalid { text: String::new(), errors: error.to_string() },
        };
        ConfFile::parse_or_reuse(&content, known).map_or_else(
            |error| {
                let errors = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
                let text = String::from_utf8_lossy(&content).into_owned();
                Self::Invalid { text, errors: errors.replace('\n', "; ") }
            },
            |file| Self::Valid(Box::new(file)),
        )
    }

    pub(crate) fn valid(&self) -> Option<&ConfFile> {
        if let Self::Valid(file) = self { Some(file) } else { None }
    }

    pub(crate) fn text(&self) -> Option<&str> {
        match self {
            Self::Missing => None,
            Self::Valid(file) => Some(&file.text),
            Self::Invalid { text, .. } => Some(text),
        }
    }

    /// The `config_version`, even if the file does not parse.
    pub(crate) fn version(&self) -> Option<u64> {
        let of_line = |line: &str| {
            let (key, value) = line.split_once(':')?;
            (key.trim() == "config_version").then(|| value.trim().parse::<u64>().ok())?
        };
        self.valid().map(|file| file.id.version).or_else(|| self.text()?.lines().find_map(of_line))
    }

    pub(crate) fn to_copy(&self) -> Option<LocalCopy> {
        match self {
            Self::Missing => None,
            Self::Valid(file) => Some(LocalCopy::Valid(file.to_copy())),
            Self::Invalid { .. } => Some(LocalCopy::Invalid { version: self.version() }),
        }
    }

    /// Backs up the file before `successor` replaces it, unless it is merely older and not an edit of the `running`
    /// file. Returns the path of the backup.
    pub(crate) fn keep_if_edited(
        &self,
        root: &Root,
        running: Option<&ConfFile>,
        successor: &ConfFile,
    ) -> Result<Option<PathBuf>, Unusable> {
        let is_superseded = |file: &ConfFile| {
            let is_edit = running.is_some_and(|it| it.id != file.id && it.id.version >= file.id.version);
            file.id == successor.id || file.id.version < successor.id.version && !is_edit
        };
        let Some(text) = self.text().filter(|_| !self.valid().is_some_and(is_superseded)) else {
            return Ok(None);
        };
        let path = root.state_dir("configd").join(REPLACED);
        store(&path, text.as_bytes(), CONF_MODE).map_err(Unusable::Write)?;
        Ok(Some(path))
    }
}

/// The config store's copy, with the files that accompany it.
pub(crate) struct StoredConf {
    pub(crate) file: ConfFile,
    /// Version of its entry in the store.
    pub(crate) version: u64,
    pub(crate) is_from_local_mode: bool,
    key: Option<Bytes>,
    device: Option<Bytes>,
}

impl StoredConf {
    /// `None` if the store has none that parses.
    pub(crate) fn read(tree: &config_store_core::Tree) -> Option<Self> {
        Self::reread(tree, None)
    }

    /// Parses the file only if it differs from `known`.
    pub(crate) fn reread(tree: &config_store_core::Tree, known: Option<&ConfFile>) -> Option<Self> {
        let content = |path: &str| tree.lookup(path).map(|entry| entry.content().clone());
        let conf = tree.lookup(COROSYNC_CONF)?;
        Some(Self {
            file: ConfFile::parse_or_reuse(conf.content(), known).ok()?,
            version: conf.head().version,
            is_from_local_mode: conf.head().writer == 0,
            key: content(RING_KEY_PATH),
            device: content(DEVICE_CREDENTIALS_PATH),
        })
    }

    pub(crate) fn gives_votes_to(&self, name: &NodeName) -> bool {
        self.file.conf.node_named(name.as_str()).is_some_and(|node| node.votes > 0)
    }

    /// Stages the file for [`ConfFile::activate_staged`].
    pub(crate) fn prepare(&self, root: &Root) -> Result<(), Unusable> {
        install_credentials(root, self.device.as_ref())?;
        self.file.store(root, self.key.as_ref())
    }
}

/// Syncs the QDevice certificates from the config store, before the version that needs them is activated. quorumd reads
/// them whenever it connects.
pub(crate) fn install_credentials(root: &Root, offered: Option<&Bytes>) -> Result<(), Unusable> {
    let path = root.qdevice_credentials();
    let present = quorate_daemon::if_found(fs::read(&path)).map_err(Unusable::Device)?;
    let written = match offered {
        None if present.is_some() => fs::remove_file(&path),
        Some(offered) if present.as_deref() != Some(offered) => {
            tracing::info!(path = %path.display(), "replaced the QDevice certificates");
            store(&path, offered, KEY_MODE)
        }
        _ => Ok(()),
    };
    written.map_err(Unusable::Device)
}

/// The key, if it takes effect between the versions `local` and `version`. An invalid key is logged, and the ring keeps
/// its current key.
fn new_key(text: &[u8], local: u64, version: u64) -> Option<RingKey> {
    match RingKey::parse(&String::from_utf8_lossy(text)) {
        Ok(key) => Some(key).filter(|key| key.is_due(local, version)),
        Err(error) => {
            tracing::error!(path = RING_KEY_PATH, %error, "ignoring the invalid ring key in the config store");
            None
        }
    }
}

/// The path at which a file is staged until all members have it.
fn prepared(path: &Path) -> PathBuf {
    path.with_added_extension("prepared")
}

fn store(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    AtomicWrite::new().mode(mode).create_parents().write(path, content)
}

impl Readers {
    /// Makes the daemons reload the active file.
    pub(crate) async fn reload(&self, shutdown: &CancellationToken) {
        let mut backoff = Backoff::new();
        for _ in 0..RELOAD_ATTEMPTS {
            match self.reload_once().await {
                Ok(()) => return,
                Err(status) => {
                    tracing::warn!(code = ?status.code(), message = status.message(), "a daemon did not reload corosync.conf")
                }
            }
            if !backoff.wait(shutdown).await {
                return;
            }
        }
    }

    /// Reloads if the ring's config version is older than `version`: configd may have crashed between replacing the
    /// file and notifying the readers.
    pub(crate) async fn reload_if_behind(&self, version: u64, shutdown: &CancellationToken) {
        if self.ring().await.is_some_and(|ring| version > ring.config_version) {
            self.reload(shutdown).await;
        }
    }

    /// The ring status from membershipd; `None` if it does not respond, in which case it reads the file when it starts.
    pub(crate) async fn ring(&self) -> Option<membership::v1::GetStatusResponse> {
        use membership::v1::{GetStatusRequest, membership_service_client::MembershipServiceClient};
        let request = deadline(GetStatusRequest {}, RELOAD_DEADLINE);
        let ring = MembershipServiceClient::new(self.membership.clone()).get_status(request).await;
        Some(ring.ok()?.into_inner())
    }

    /// Whether an operator has overridden the expected votes.
    pub(crate) async fn is_overridden(&self) -> bool {
        use quorum::v1::{GetStatusRequest, quorum_service_client::QuorumServiceClient};
        let request = deadline(GetStatusRequest {}, RELOAD_DEADLINE);
        let votes = QuorumServiceClient::new(self.quorum.clone()).get_status(request).await;
        votes.is_ok_and(|votes| votes.into_inner().status.is_some_and(|it| it.expected_override.is_some()))
    }

    async fn reload_once(&self) -> Result<(), tonic::Status> {
        use membership::v1::membership_service_client::MembershipServiceClient;
        use quorum::v1::quorum_service_client::QuorumServiceClient;
        let request = deadline(membership::v1::ReloadRequest {}, RELOAD_DEADLINE);
        let ring = MembershipServiceClient::new(self.membership.clone()).reload(request).await;
        // quorumd reloads the votes even if the ring's reload has failed.
        let request = deadline(quorum::v1::ReloadRequest {}, RELOAD_DEADLINE);
        QuorumServiceClient::new(self.quorum.clone()).reload(request).await?;
        ring.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conf(version: u64, rest: &str) -> ConfFile {
        let text = format!(
            "totem {{\n version: 2\n cluster_name: lab\n config_version: {version}\n}}\n\
             nodelist {{\n node {{\n name: hp1\n nodeid: 1\n ring0_addr: 127.0.0.1\n }}\n{rest}}}\n\
             quorum {{\n provider: corosync_votequorum\n}}\n"
        );
        ConfFile::parse(text.as_bytes()).expect("a good file")
    }

    fn node(id: u32, address: &str, votes: u32) -> String {
        format!(
            " node {{\n name: hp{id}\n nodeid: {id}\n quorum_votes: {votes}\n ring0_addr: {address}\n }}\n"
        )
    }

    #[test]
    fn a_file_is_active_only_after_it_is_staged_and_activated() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = Root::new(dir.path());
        conf(2, "").store(&root, None).expect("stored");
        assert!(ConfFile::local(&root).is_none());
        ConfFile::activate_staged(&root).expect("replaced");
        assert_eq!(ConfFile::local(&root).map(|file| file.id), Some(conf(2, "").id));
        assert!(
            matches!(ConfFile::activate_staged(&root), Err(Unusable::Write(_))),
            "nothing is stored any more"
        );
    }

    #[test]
    fn a_new_key_is_installed_once_at_its_version_with_mode_0400() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = Root::new(dir.path());
        let in_use = || fs::read(root.authkey()).ok().map(|key| key[0]);
        let take = |version, config_version, byte| {
            let key = RingKey { config_version, key: vec![byte; 256] };
            conf(version, "").store(&root, Some(&key.print().into())).expect("stored");
            ConfFile::activate_staged(&root).expect("activated");
        };
        take(2, 3, 7);
        assert_eq!(in_use(), None, "its version has not come");
        take(4, 3, 7);
        assert_eq!(in_use(), Some(7));
        let mode = fs::metadata(root.authkey()).expect("there").permissions().mode();
        assert_eq!(mode & 0o777, 0o400);

        fs::remove_file(root.authkey()).expect("an operator may");
        fs::write(root.authkey(), [9; 256]).expect("and put another one there");
        take(5, 3, 7);
        assert_eq!(in_use(), Some(9), "an old key never comes back");
        take(6, 6, 8);
        assert_eq!(in_use(), Some(8));
    }

    #[test]
    fn an_invalid_key_is_ignored_and_the_configuration_is_still_activated() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = Root::new(dir.path());
        conf(2, "").store(&root, Some(&Bytes::from_static(b"key: none"))).expect("stored");
        ConfFile::activate_staged(&root).expect("activated");
        assert!(!root.authkey().exists() && root.corosync_conf().exists());
    }

    #[test]
    fn qdevice_certificates_follow_the_config_store() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = Root::new(dir.path());
        install_credentials(&root, None).expect("nothing to do");
        let device = Bytes::from_static(b"certificates");
        install_credentials(&root, Some(&device)).expect("written");
        assert_eq!(fs::read(root.qdevice_credentials()).ok().map(Bytes::from), Some(device));
        install_credentials(&root, None).expect("removed");
        assert!(!root.qdevice_credentials().exists());
    }

    #[test]
    fn unparsable_content_is_a_validation_error() {
        assert!(matches!(ConfFile::parse(b"totem {"), Err(Unusable::Invalid(_))));
        assert!(matches!(ConfFile::parse(b"\xff"), Err(Unusable::Invalid(_))));
    }

    #[test]
    fn an_edit_is_kept_before_it_is_replaced_and_an_older_file_is_not() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = Root::new(dir.path());
        let kept = |text: &str| {
            store(&root.corosync_conf(), text.as_bytes(), CONF_MODE).expect("written");
            let local = LocalFile::read(&root);
            let path = local.keep_if_edited(&root, Some(&conf(4, "")), &conf(5, "")).expect("kept");
            (local.version(), path.is_some_and(|path| fs::read_to_string(path).is_ok_and(|it| it == text)))
        };
        assert_eq!(kept(&conf(4, "").text), (Some(4), false));
        assert_eq!(kept(&conf(4, "# edited\n").text), (Some(4), true));
        assert_eq!(kept(&conf(5, "").text), (Some(5), false));
        assert_eq!(kept(&conf(6, "").text), (Some(6), true));
        assert_eq!(kept("totem {\n  config_version : 3\n"), (Some(3), true));
        assert_eq!(kept(""), (None, true));
    }

    #[test]
    fn an_unreachable_quorum_causes_a_warning() {
        let warns = |expected: u32| {
            let text = conf(4, &node(2, "127.0.0.2", 1)).text;
            let text = text.replace("provider:", &format!("expected_votes: {expected}\n provider:"));
            ConfFile::parse(text.as_bytes()).expect("a good file").lack_of_votes().is_some()
        };
        assert_eq!([2, 3, 4, 9].map(warns), [false, false, true, true]);
    }

    #[test]
    fn a_rollback_is_the_old_file_with_a_higher_version() {
        let old = conf(4, "");
        let back = old.with_version(6).expect("printable");
        assert_eq!((back.id.version, back.is_risky_after(&old)), (6, false));
        assert_eq!(Some(back.text), old.with_version(6).map(|file| file.text), "the same on every node");
    }

    #[test]
    fn members_and_votes_do_not_break_a_ring_but_addresses_may() {
        let one = conf(4, "");
        let two = conf(5, &node(2, "127.0.0.2", 0));
        let counted = conf(6, &node(2, "127.0.0.2", 1));
        let moved = conf(7, &node(2, "127.0.0.3", 1));
        assert!(!two.is_risky_after(&one) && !counted.is_risky_after(&two) && !one.is_risky_after(&counted));
        assert!(moved.is_risky_after(&counted));
    }
}
