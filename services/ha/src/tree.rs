//! The replicated tree as high availability needs it: a snapshot of few files, and edits that happen together.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use guest_core::lease;
use ha_core::{Edit, File, Files, Sid, tree::config_path};
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel, deadline},
    status,
};
use quorate_proto::config::v1::{
    AppendLogRequest, EntryKind, FileVersion, GetRequest, GetStatusRequest, GetVersionRequest,
    ListGuestsRequest, ListRequest, ListVersionsRequest, MkdirRequest, TransactOperation, TransactRequest,
    WatchRequest, WatchResponse,
    config_service_client::ConfigServiceClient,
    file_version::Kind,
    get_status_response::State,
    history_service_client::HistoryServiceClient,
    status_service_client::StatusServiceClient,
    transact_operation::{Check, Delete, Operation, Put, Rename},
};
use tonic::{Code, Status, Streaming};

use crate::mistakes::{self, Mistakes};

/// Deadline of what only reads this node's replica.
const READ: Duration = Duration::from_secs(2);
/// Deadline of a write: shorter than a lease, so that another attempt has a chance.
const WRITE: Duration = Duration::from_secs(5);
/// Entries of one page.
const PAGE: u32 = 10_000;
/// Versions of a file that are looked at for one that makes sense.
const EARLIER: u32 = 20;
/// Where storages are described.
pub(crate) const STORAGES: &str = "storage.cfg";

/// The tree behind this node's configd.
#[derive(Clone)]
pub(crate) struct Tree {
    config: ConfigServiceClient<DaemonChannel>,
    history: HistoryServiceClient<DaemonChannel>,
    status: StatusServiceClient<DaemonChannel>,
}

impl Tree {
    pub(crate) fn new(root: &Root) -> Self {
        let channel = daemon_channel(root, "configd");
        Self {
            config: ConfigServiceClient::new(channel.clone()),
            history: HistoryServiceClient::new(channel.clone()),
            status: StatusServiceClient::new(channel),
        }
    }

    /// Reads a file of this replica.
    pub(crate) async fn read(&self, path: &str) -> Result<Option<File>, Status> {
        let request = GetRequest { path: path.to_owned(), linearizable: false };
        match self.config.clone().get(deadline(request, READ)).await {
            Ok(answer) => {
                let answer = answer.into_inner();
                let text = String::from_utf8_lossy(&answer.content).as_ref().into();
                Ok(Some(File { text, version: answer.entry.map_or(0, |entry| entry.version) }))
            }
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// The paths below a directory with their versions; files only.
    async fn below(&self, path: &str) -> Result<BTreeMap<String, u64>, Status> {
        let mut found = BTreeMap::new();
        let mut page_token = String::new();
        loop {
            let request = ListRequest {
                path: path.to_owned(),
                recursive: true,
                page_size: PAGE,
                page_token: page_token.clone(),
                linearizable: false,
            };
            let page = match self.config.clone().list(deadline(request, READ)).await {
                Ok(page) => page.into_inner(),
                Err(status) if status.code() == Code::NotFound => return Ok(found),
                Err(status) => return Err(status),
            };
            let files = page.entries.into_iter().filter(|entry| entry.kind() == EntryKind::File);
            found.extend(files.map(|entry| (entry.path, entry.version)));
            if page.next_page_token.is_empty() {
                return Ok(found);
            }
            page_token = page.next_page_token;
        }
    }

    /// The versions of a file before this one whose content this node has, the newest first, back to when it was made.
    pub(crate) async fn earlier(&self, path: &str, before: u64) -> Result<Vec<u64>, Status> {
        let request = ListVersionsRequest { path: path.to_owned(), limit: EARLIER, before };
        let versions = match self.history.clone().list_versions(deadline(request, READ)).await {
            Ok(answer) => answer.into_inner().versions,
            Err(status) if status.code() == Code::NotFound => Vec::new(),
            Err(status) => return Err(status),
        };
        let is_end = |version: &FileVersion| matches!(version.kind(), Kind::Deleted | Kind::MovedAway);
        let versions = versions.into_iter().take_while(|version| !is_end(version));
        Ok(versions.filter(|version| version.content_kept).map(|version| version.version).collect())
    }

    /// The text of a file in a version.
    pub(crate) async fn text_at(&self, path: &str, version: u64) -> Result<String, Status> {
        let request = GetVersionRequest { path: path.to_owned(), version };
        let content = self.history.clone().get_version(deadline(request, READ)).await?.into_inner().content;
        Ok(String::from_utf8_lossy(&content).into_owned())
    }

    /// All that high availability looks at. What has the same version as before is not read again; of what makes no sense the
    /// mistakes are told.
    pub(crate) async fn files(&self, before: &Files, known: &Mistakes) -> Result<(Files, Mistakes), Status> {
        let mut paths = self.below("ha").await?;
        let (mut files, mut mistakes) = (Files::default(), Mistakes::new());
        for path in mistakes::WRITTEN_BY_HAND {
            let Some(file) = self.fresh(before, path, paths.remove(path).as_ref()).await? else { continue };
            let file = mistakes::judge(self, path, file, before, known, &mut mistakes).await?;
            files.0.insert(path.to_owned(), file);
        }
        let guests: Vec<Sid> = files.resources().all().into_keys().collect();
        let is_wanted = |path: &str| {
            path.ends_with("/lrm_status")
                || path
                    .strip_prefix("nodes/")
                    .and_then(|path| path.split_once('/'))
                    .is_some_and(|(node, _)| guests.iter().any(|sid| config_path(node, *sid) == path))
        };
        paths.extend(self.below("nodes").await?.into_iter().filter(|(path, _)| is_wanted(path)));
        if !guests.is_empty() {
            let leases = self.below(lease::DIRECTORY).await?.into_iter();
            paths.extend(
                leases.filter(|(path, _)| guests.iter().any(|sid| lease::path(sid.guest()) == *path)),
            );
            let storages = self.read(STORAGES).await?;
            paths.extend(storages.map(|file| (STORAGES.to_owned(), file.version)));
        }
        for (path, version) in &paths {
            if let Some(file) = self.fresh(before, path, Some(version)).await? {
                files.0.insert(path.clone(), file);
            }
        }
        crate::unsupported::report(&files, known, &mut mistakes);
        Ok((files, mistakes))
    }

    async fn fresh(&self, before: &Files, path: &str, version: Option<&u64>) -> Result<Option<File>, Status> {
        let Some(version) = version else { return Ok(None) };
        match before.0.get(path).filter(|file| file.version == *version) {
            Some(file) => Ok(Some(file.clone())),
            None => self.read(path).await,
        }
    }

    /// The version of the tree, and whether it can be written.
    pub(crate) async fn state(&self) -> Result<(u64, bool), Status> {
        let status = self.config.clone().get_status(deadline(GetStatusRequest {}, READ)).await?.into_inner();
        let writable = matches!(status.state(), State::Standalone | State::Synchronised);
        Ok((status.version, writable))
    }

    /// From now on, the changes where [`Tree::files`] looks.
    pub(crate) async fn watch(&self) -> Result<Streaming<WatchResponse>, Status> {
        let more_prefixes = ["nodes", lease::DIRECTORY, STORAGES].map(String::from).into();
        let request = WatchRequest { prefix: "ha".into(), more_prefixes, ..WatchRequest::default() };
        Ok(self.config.clone().watch(request).await?.into_inner())
    }

    /// Makes all edits or none; gives the tree's version after them.
    pub(crate) async fn transact(&self, edits: &[Edit]) -> Result<u64, Status> {
        for edit in edits {
            let path = match edit {
                Edit::Put { path, .. } => path,
                Edit::Rename { to, .. } => to,
                Edit::Delete { .. } | Edit::Check { .. } => continue,
            };
            self.make_parent(path).await?;
        }
        let operations = edits.iter().map(|edit| TransactOperation { operation: Some(operation(edit)) });
        let request = TransactRequest { operations: operations.collect(), request_id: Bytes::new() };
        let answer = self.config.clone().transact(deadline(request, WRITE)).await?.into_inner();
        // The version that the last file has now.
        let changed = answer.changes.last().and_then(|change| change.entry.as_ref());
        Ok(changed.map_or(answer.version, |entry| entry.version))
    }

    async fn make_parent(&self, path: &str) -> Result<(), Status> {
        let Some((parent, _)) = path.rsplit_once('/') else { return Ok(()) };
        let look = ListRequest { path: parent.to_owned(), page_size: 1, ..ListRequest::default() };
        match self.config.clone().list(deadline(look, READ)).await {
            Err(status) if status.code() == Code::NotFound => {}
            found => return found.map(drop),
        }
        let request = MkdirRequest { path: parent.to_owned(), parents: true, request_id: Bytes::new() };
        self.config.clone().mkdir(deadline(request, WRITE)).await.map(drop)
    }

    /// Whether any node has the virtual machine.
    pub(crate) async fn has_guest(&self, sid: Sid) -> Result<bool, Status> {
        let guests =
            self.status.clone().list_guests(deadline(ListGuestsRequest {}, READ)).await?.into_inner();
        Ok(guests.guests.iter().any(|guest| guest.vmid == sid.vmid() && guest.r#type == "qemu"))
    }

    /// Adds an entry to the cluster log; one that cannot be added is lost.
    pub(crate) async fn log(&self, priority: u32, message: String) {
        let (user, tag) = ("root@pam".to_owned(), crate::NAME.to_owned());
        let request = AppendLogRequest { user, tag, pid: std::process::id(), priority, message };
        if let Err(status) = self.status.clone().append_log(deadline(request, READ)).await {
            tracing::warn!(reason = status.message(), "the cluster log takes no entry");
        }
    }
}

fn operation(edit: &Edit) -> Operation {
    match edit.clone() {
        Edit::Put { path, text, expected } => {
            Operation::Put(Put { path, content: text.into(), expected_version: Some(expected) })
        }
        Edit::Rename { from, to } => {
            Operation::Rename(Rename { from, to, no_replace: true, ..Rename::default() })
        }
        Edit::Delete { path, expected } => {
            Operation::Delete(Delete { path, expected_version: Some(expected) })
        }
        Edit::Check { path, expected } => {
            Operation::Check(Check { path, expected_version: Some(expected), ..Check::default() })
        }
    }
}

/// Whether edits were refused since somebody else was faster.
pub(crate) fn is_refusal(status: &Status) -> bool {
    let reason = status::reason(status).map(|reason| reason.reason).unwrap_or_default();
    ["VERSION_MISMATCH", "NOT_FOUND", "ALREADY_EXISTS"].contains(&reason.as_str())
}
