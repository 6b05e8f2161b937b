//! `HistoryService`: past versions of files, backups, and conflict copies.

use bytes::Bytes;
use config_store_core::{ConfigPath, ConflictItem, EMPTY_VERSION, Entry, OperationError, Tree};
use corosync_conf::ClusterConf;
use quorate_daemon::caller;
use quorate_proto::config::v1::{
    BackupRequest, BackupResponse, DismissConflictRequest, DismissConflictResponse, DropConflictRequest,
    DropConflictResponse, GetConflictRequest, GetConflictResponse, GetVersionRequest, GetVersionResponse,
    ListConflictsRequest, ListConflictsResponse, ListVersionsRequest, ListVersionsResponse,
    RestoreConflictRequest, RestoreConflictResponse, backup_response as backup,
    get_conflict_response as conflict, history_service_server::HistoryService,
};
use quorate_types::NodeName;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::{
    access::Access, commit::Committer, conf_guard::COROSYNC_CONF, conflicts::Conflicts, convert,
    error::Error, handle::ReplicaHandle, identity::IdentitySource, mount::Links, view::View,
};

/// Default and maximum number of versions in a response.
const VERSIONS: usize = 100;
const VERSIONS_MAX: usize = 1000;
/// Capacity of a stream's response queue. Each response has at most one file.
const RESPONSES_MAX: usize = 4;

/// The service. Cheap to clone.
#[derive(Clone)]
pub(crate) struct HistoryGrpc {
    replica: ReplicaHandle,
    view: View,
    /// This node's name.
    node: String,
    links: Links,
    conflicts: Conflicts,
    identities: IdentitySource,
}

impl HistoryGrpc {
    pub(crate) fn new(
        committer: Committer,
        replica: ReplicaHandle,
        view: View,
        node: NodeName,
        identities: IdentitySource,
    ) -> Self {
        let conflicts = Conflicts { replica: replica.clone(), view: view.clone(), committer };
        Self { replica, view, conflicts, node: node.to_string(), links: Links(node), identities }
    }

    fn header(&self, tree: &Tree) -> backup::Header {
        let conf = tree.lookup(COROSYNC_CONF).and_then(|entry| std::str::from_utf8(entry.content()).ok());
        let cluster = conf.and_then(|conf| ClusterConf::parse(conf).ok()).map(|conf| conf.totem.cluster_name);
        backup::Header {
            cluster: cluster.unwrap_or_default(),
            node: self.node.clone(),
            version: tree.version(),
            checksum: tree.checksum().to_string(),
            entries: tree.entry_count() as u64,
            content_bytes: tree.byte_count() as u64,
        }
    }
}

type Stream<T> = ReceiverStream<Result<T, Status>>;

#[tonic::async_trait]
impl HistoryService for HistoryGrpc {
    type BackupStream = Stream<BackupResponse>;
    type GetConflictStream = Stream<GetConflictResponse>;

    async fn list_versions(
        &self,
        request: Request<ListVersionsRequest>,
    ) -> Result<Response<ListVersionsResponse>, Status> {
        let access = Access::of(&request);
        let request = request.into_inner();
        let limit = match usize::try_from(request.limit) {
            Ok(0) => VERSIONS,
            Ok(limit) => limit.min(VERSIONS_MAX),
            Err(_) => VERSIONS_MAX,
        };
        let before = if request.before == 0 { u64::MAX } else { request.before };
        let path = access.path(&self.links.follow(&request.path))?;
        let versions = self.replica.versions(path.clone(), before, limit).await?;
        if versions.is_empty() && before == u64::MAX {
            return Err(Error::NoHistory { path }.into());
        }
        // The file may have been private under an earlier name.
        let mut shown = Vec::new();
        for version in versions.iter().filter(|version| access.sees(&version.path)) {
            let content = match version.content {
                Some(kept) if access == Access::Public => {
                    self.replica.kept_content(version.inode, kept).await?
                }
                _ => None,
            };
            shown.push(redacted(version, content.as_ref(), access));
        }
        Ok(Response::new(ListVersionsResponse { versions: shown }))
    }

    async fn get_version(
        &self,
        request: Request<GetVersionRequest>,
    ) -> Result<Response<GetVersionResponse>, Status> {
        let access = Access::of(&request);
        let GetVersionRequest { path, version } = request.into_inner();
        let path = access.path(&self.links.follow(&path))?;
        let found = self.replica.versions(path.clone(), version.saturating_add(1), 1).await?;
        let Some(found) = found.into_iter().next() else {
            return Err(Error::VersionNotKept { path, version }.into());
        };
        if found.kind.is_end() {
            return Err(Error::Entry(OperationError::NotFound { path }).into());
        }
        // The file may have been private under an earlier name.
        access.check(&found.path)?;
        let content = match &found.content {
            Some(content) => self.replica.kept_content(found.inode, *content).await?,
            None => None,
        };
        let content = content.ok_or(Error::VersionNotKept { path, version: found.version })?;
        let version = Some(redacted(&found, Some(&content), access));
        Ok(Response::new(GetVersionResponse { version, content: access.content(&found.path, content) }))
    }

    async fn backup(&self, _: Request<BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        let tree = self.view.tree().clone();
        // The tree of a cluster has at least its corosync.conf.
        if tree.version() == EMPTY_VERSION && self.identities.has_peers()? {
            return Err(Error::Blank.into());
        }
        let header = self.header(&tree);
        let (sender, receiver) = mpsc::channel(RESPONSES_MAX);
        tokio::spawn(async move {
            let first = BackupResponse { part: Some(backup::Part::Header(header)) };
            if sender.send(Ok(first)).await.is_err() {
                return;
            }
            for (path, inode) in walk(&tree) {
                let Some(entry) = tree.entry(inode) else { continue };
                let part = Some(backup::Part::Item(item(&path, entry)));
                if sender.send(Ok(BackupResponse { part })).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn list_conflicts(
        &self,
        _: Request<ListConflictsRequest>,
    ) -> Result<Response<ListConflictsResponse>, Status> {
        Ok(Response::new(ListConflictsResponse { conflicts: self.conflicts.list().await? }))
    }

    async fn get_conflict(
        &self,
        request: Request<GetConflictRequest>,
    ) -> Result<Response<Self::GetConflictStream>, Status> {
        let number = request.into_inner().number;
        let first = self.replica.conflict_items(number, 0).await?;
        if first.is_empty() {
            return Err(Error::NoConflict { number }.into());
        }
        let (sender, receiver) = mpsc::channel(RESPONSES_MAX);
        tokio::spawn(send_conflict(self.replica.clone(), number, first, sender));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn restore_conflict(
        &self,
        request: Request<RestoreConflictRequest>,
    ) -> Result<Response<RestoreConflictResponse>, Status> {
        let caller = caller::of(&request);
        Ok(Response::new(self.conflicts.restore(request.into_inner(), &caller).await?))
    }

    async fn dismiss_conflict(
        &self,
        request: Request<DismissConflictRequest>,
    ) -> Result<Response<DismissConflictResponse>, Status> {
        self.conflicts.dismiss(request.get_ref().number, &caller::of(&request)).await?;
        Ok(Response::new(DismissConflictResponse {}))
    }

    async fn drop_conflict(
        &self,
        request: Request<DropConflictRequest>,
    ) -> Result<Response<DropConflictResponse>, Status> {
        let number = request.into_inner().number;
        let entries = self.replica.drop_conflict(number).await?;
        tracing::info!(number, entries, "conflict copy removed");
        Ok(Response::new(DropConflictResponse { entries }))
    }
}

/// Converts a version, and omits the other path of a rename if the caller may not see it. Also omits the hash, with which a
/// masked secret could be guessed offline, unless the caller may read all of the stored `content`.
fn redacted(
    version: &config_store_core::FileVersion,
    content: Option<&Bytes>,
    access: Access,
) -> quorate_proto::config::v1::FileVersion {
    let mut redacted = convert::version(version);
    if version.other.as_ref().is_some_and(|other| !access.sees(other)) {
        redacted.other_path.clear();
    }
    if !reads_unmasked(access, &version.path, content) {
        redacted.sha256.clear();
    }
    redacted
}

fn reads_unmasked(access: Access, path: &ConfigPath, content: Option<&Bytes>) -> bool {
    access == Access::Full || content.is_some_and(|content| access.content(path, content.clone()) == *content)
}

/// Paths and inodes of a whole tree, each directory before its entries.
fn walk(tree: &Tree) -> Vec<(ConfigPath, u64)> {
    let mut found = Vec::with_capacity(tree.entry_count());
    let mut open = vec![(ConfigPath::root(), config_store_core::ROOT)];
    while let Some((path, directory)) = open.pop() {
        for child in tree.children(directory) {
            let Ok(path) = path.join(&child.head().name) else { continue };
            found.push((path.clone(), child.inode()));
            if child.is_directory() {
                open.push((path, child.inode()));
            }
        }
    }
    found
}

fn item(path: &ConfigPath, entry: &Entry) -> backup::Item {
    let sha256 = Bytes::copy_from_slice(entry.digest());
    backup::Item { entry: Some(convert::entry(path, entry)), content: entry.content().clone(), sha256 }
}

/// Streams the items of a conflict copy, page by page.
async fn send_conflict(
    replica: ReplicaHandle,
    number: u64,
    first: Vec<(u32, ConflictItem)>,
    sender: mpsc::Sender<Result<GetConflictResponse, Status>>,
) {
    let mut items = first;
    while let Some(last) = items.last().map(|(index, _)| *index) {
        for (_, item) in items {
            let Some(part) = part(item) else { continue };
            if sender.send(Ok(GetConflictResponse { part: Some(part) })).await.is_err() {
                return;
            }
        }
        items = match replica.conflict_items(number, last.saturating_add(1)).await {
            Ok(items) => items,
            Err(error) => return drop(sender.send(Err(error.into())).await),
        };
    }
}

fn part(item: ConflictItem) -> Option<conflict::Part> {
    match item {
        ConflictItem::Header(_) | ConflictItem::Harmless => None,
        ConflictItem::Entry { path, entry } => {
            let content = entry.content().clone();
            Some(conflict::Part::Item(conflict::Item { entry: Some(convert::entry(&path, &entry)), content }))
        }
        ConflictItem::Record(record) => {
            Some(conflict::Part::Change(convert::change(&record.change, &Tree::new())))
        }
    }
}

#[cfg(test)]
mod tests {
    use config_store_core::{Expect, Operation};

    use super::*;

    #[test]
    fn every_directory_precedes_its_entries() {
        let mut tree = Tree::new();
        let path = |text: &str| text.parse::<ConfigPath>().expect("a path");
        for directory in ["b", "b/c", "a"] {
            tree.apply(1, 1, &Operation::Mkdir { path: path(directory) }).expect("created");
        }
        // Move a file into a nested directory.
        let put = Operation::Put { path: path("f"), expect: Expect::Any, content: Bytes::new() };
        tree.apply(1, 1, &put).expect("written");
        let rename =
            Operation::Rename { from: path("f"), to: path("b/c/f"), expect: Expect::Any, no_replace: false };
        tree.apply(1, 1, &rename).expect("moved");

        let found: Vec<String> = walk(&tree).iter().map(|(path, _)| path.to_string()).collect();

        assert_eq!(found.len(), 4);
        for (at, path) in found.iter().enumerate() {
            if let Some((parent, _)) = path.rsplit_once('/') {
                assert!(found[..at].iter().any(|before| before == parent), "{found:?}");
            }
        }
    }

    #[test]
    fn a_session_gets_the_hash_only_of_a_file_without_a_secret() {
        let path = "nodes/a/qemu-server/100.conf".parse().expect("a path");
        let (secret, plain) = (Bytes::from("cipassword: a\n"), Bytes::from("cores: 2\n"));
        let shown = |access| {
            [Some(&secret), Some(&plain), None].map(|content| reads_unmasked(access, &path, content))
        };
        assert_eq!(shown(Access::Public), [false, true, false]);
        assert_eq!(shown(Access::Full), [true; 3]);
    }
}
