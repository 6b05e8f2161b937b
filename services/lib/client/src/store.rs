//! The typed client of the config store.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_daemon::{
    Root, caller,
    client::{DEADLINE, DaemonChannel, daemon_channel, deadline},
};
use quorate_proto::config::v1::{
    AppendLogRequest, DeleteRequest, Entry, FileVersion, GetGeneratedRequest, GetRequest, GetStatusRequest,
    GetStatusResponse, GetVersionRequest, Guest, ListGuestsRequest, ListRequest, ListVersionsRequest,
    MkdirRequest, PutRequest, TouchAsLearnerRequest, TransactRequest, TransactResponse,
    config_service_client::ConfigServiceClient, get_status_response::State,
    history_service_client::HistoryServiceClient, replication_service_client::ReplicationServiceClient,
    status_service_client::StatusServiceClient,
};
use tonic::{Request, Response, Status};

use crate::{Changes, Counters, Error, ErrorKind, Transaction, Watch, calls};

/// Entries per page of a listing: the most that configd returns.
const PAGE_SIZE: u32 = 10_000;
/// Largest response, in bytes. A full page of long paths exceeds tonic's default of 4 MiB.
const RESPONSE_MAX: usize = 64 << 20;

/// A file of the config store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    /// The whole content.
    pub content: Bytes,
    /// Store version of the last modification; the expected version of a compare-and-swap.
    pub version: u64,
}

impl File {
    /// The content as text, with invalid UTF-8 replaced by U+FFFD.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.content).into_owned()
    }
}

/// Deadlines of single calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// For calls that the local replica serves. Default: 5 s.
    pub read: Duration,
    /// For calls that go through the ring: writes and linearizable reads. Default: 20 s.
    pub write: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { read: DEADLINE, write: Duration::from_secs(20) }
    }
}

/// Syslog priority of a cluster log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// `LOG_ERR`.
    Error = 3,
    /// `LOG_WARNING`.
    Warning = 4,
    /// `LOG_NOTICE`.
    Notice = 5,
    /// `LOG_INFO`.
    Info = 6,
}

/// Whether a replica with this status accepts writes.
#[must_use]
pub fn is_writable(status: &GetStatusResponse) -> bool {
    matches!(status.state(), State::Standalone | State::Synchronised)
}

/// A client of configd; cheap to clone. Paths are relative to `/etc/pve`.
///
/// Reads come from the replica behind the channel and may be stale unless they are linearizable. Writes need quorum and
/// are never retried here. An expected version of 0 means that the file must not exist. The history records a write under the
/// current [author](caller::author).
#[derive(Clone)]
pub struct ConfigStore {
    channel: DaemonChannel,
    timeouts: Timeouts,
    error_hook: Arc<dyn Fn(Status) -> Status + Send + Sync>,
}

impl fmt::Debug for ConfigStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfigStore").field("timeouts", &self.timeouts).finish_non_exhaustive()
    }
}

impl ConfigStore {
    /// A client of this node's configd.
    #[must_use]
    pub fn local(root: &Root) -> Self {
        Self::new(daemon_channel(root, "configd"))
    }

    /// A client over any channel: to configd itself, or to a local or remote gateway.
    #[must_use]
    pub fn new(channel: DaemonChannel) -> Self {
        Self { channel, timeouts: Timeouts::default(), error_hook: Arc::new(|status| status) }
    }

    /// Replaces the default deadlines.
    #[must_use]
    pub fn with_timeouts(self, timeouts: Timeouts) -> Self {
        Self { timeouts, ..self }
    }

    /// Passes the status of every failed unary call through `hook`, for example to explain why configd is unreachable.
    #[must_use]
    pub fn with_error_hook(self, hook: impl Fn(Status) -> Status + Send + Sync + 'static) -> Self {
        Self { error_hook: Arc::new(hook), ..self }
    }

    /// The generated client of `ConfigService`, for calls that have no method here.
    #[must_use]
    pub fn config_client(&self) -> ConfigServiceClient<DaemonChannel> {
        ConfigServiceClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_MAX)
    }

    /// The generated client of `StatusService`.
    #[must_use]
    pub fn status_client(&self) -> StatusServiceClient<DaemonChannel> {
        StatusServiceClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_MAX)
    }

    pub(crate) fn replication_client(&self) -> ReplicationServiceClient<DaemonChannel> {
        ReplicationServiceClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_MAX)
    }

    /// The generated client of `HistoryService`.
    #[must_use]
    pub fn history_client(&self) -> HistoryServiceClient<DaemonChannel> {
        HistoryServiceClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_MAX)
    }

    /// Reads a file from the replica; `None` if it does not exist.
    pub async fn get(&self, path: &str) -> Result<Option<File>, Error> {
        self.get_file(path, false, self.timeouts.read).await
    }

    /// Reads the cluster's latest version of a file; `None` if it does not exist. Needs quorum.
    pub async fn get_linearizable(&self, path: &str) -> Result<Option<File>, Error> {
        self.get_file(path, true, self.timeouts.write).await
    }

    async fn get_file(
        &self,
        path: &str,
        linearizable: bool,
        timeout: Duration,
    ) -> Result<Option<File>, Error> {
        let request = deadline(GetRequest { path: path.to_owned(), linearizable }, timeout);
        let response = self.optional(calls::get(self, request).await)?;
        Ok(response.map(|file| File { content: file.content, version: version_of(file.entry) }))
    }

    /// Writes a file, creating missing parent directories, and returns its new version.
    pub async fn put(
        &self,
        path: &str,
        content: impl Into<Bytes>,
        expected: Option<u64>,
    ) -> Result<u64, Error> {
        let request = PutRequest {
            path: path.to_owned(),
            content: content.into(),
            expected_version: expected,
            request_id: Bytes::new(),
            make_parents: true,
        };
        let response = calls::put(self, self.write_request(request)).await;
        Ok(version_of(self.required(response)?.entry))
    }

    /// Creates a file and returns its version. Fails with [`ErrorKind::AlreadyExists`] if it exists.
    pub async fn create(&self, path: &str, content: impl Into<Bytes>) -> Result<u64, Error> {
        self.put(path, content, Some(0)).await
    }

    /// Replaces a file if it still has `version`, and returns its new version.
    pub async fn compare_and_swap(
        &self,
        path: &str,
        content: impl Into<Bytes>,
        version: u64,
    ) -> Result<u64, Error> {
        self.put(path, content, Some(version)).await
    }

    /// Deletes a file or an empty directory, and returns whether it existed.
    pub async fn delete(&self, path: &str, expected: Option<u64>) -> Result<bool, Error> {
        let request =
            DeleteRequest { path: path.to_owned(), expected_version: expected, request_id: Bytes::new() };
        let response = calls::delete(self, self.write_request(request)).await;
        Ok(self.optional(response)?.is_some())
    }

    /// Applies all operations or none.
    pub async fn transact(&self, transaction: Transaction) -> Result<TransactResponse, Error> {
        self.transact_promptly(transaction, Duration::ZERO).await
    }

    /// The same, but waits at most `sync_timeout`, unless that is zero, for the replicas to synchronize. After that, it fails with
    /// the reason `SYNCHRONISING` if the transaction has not been sent.
    pub async fn transact_promptly(
        &self,
        transaction: Transaction,
        sync_timeout: Duration,
    ) -> Result<TransactResponse, Error> {
        let request = TransactRequest {
            operations: transaction.into_operations(),
            request_id: Bytes::new(),
            sync_timeout_ms: sync_timeout.as_millis().try_into().unwrap_or(u32::MAX),
        };
        self.required(calls::transact(self, self.write_request(request)).await)
    }

    /// Sets a file's modification time while the replica is a learner, and returns the file's content at that point. `None` if no
    /// other member has confirmed it, and at once if the replica is not a learner.
    pub async fn touch_as_learner(&self, path: &str) -> Result<Option<Bytes>, Error> {
        let request = deadline(TouchAsLearnerRequest { path: path.to_owned() }, self.timeouts.write);
        Ok(self.required(calls::touch_as_learner(self, request).await)?.content)
    }

    /// Creates a directory and its missing parents, like `mkdir -p`.
    pub async fn create_dir_all(&self, path: &str) -> Result<(), Error> {
        let request = MkdirRequest { path: path.to_owned(), parents: true, request_id: Bytes::new() };
        self.required(calls::mkdir(self, self.write_request(request)).await).map(drop)
    }

    /// Like [`Self::create_dir_all`], but makes no write request if the replica already has the directory.
    pub async fn ensure_dir(&self, path: &str) -> Result<(), Error> {
        let request = ListRequest { path: path.to_owned(), page_size: 1, ..ListRequest::default() };
        match self.optional(calls::list(self, deadline(request, self.timeouts.read)).await)? {
            Some(_) => Ok(()),
            None => self.create_dir_all(path).await,
        }
    }

    /// The children of a directory, sorted by path; empty if it does not exist. Reads every page. The pages are separate
    /// reads, so a listing of more than 10,000 entries is not a snapshot.
    pub async fn list(&self, directory: &str) -> Result<Vec<Entry>, Error> {
        self.list_pages(directory, false).await
    }

    /// Like [`Self::list`], with all descendants.
    pub async fn list_recursive(&self, directory: &str) -> Result<Vec<Entry>, Error> {
        self.list_pages(directory, true).await
    }

    /// Like [`Self::list`], but only the last component of each path.
    pub async fn names(&self, directory: &str) -> Result<Vec<String>, Error> {
        let name = |entry: &Entry| entry.path.rsplit('/').next().unwrap_or_default().to_owned();
        Ok(self.list(directory).await?.iter().map(name).collect())
    }

    /// Reads every page of any listing. `prepare` makes each page's request, for example to give it a deadline. A missing
    /// directory is an error.
    pub async fn list_with(
        &self,
        mut request: ListRequest,
        prepare: impl Fn(ListRequest) -> Request<ListRequest>,
    ) -> Result<Vec<Entry>, Error> {
        let mut entries = Vec::new();
        loop {
            let page = self.required(calls::list(self, prepare(request.clone())).await)?;
            entries.extend(page.entries);
            if page.next_page_token.is_empty() {
                return Ok(entries);
            }
            request.page_token = page.next_page_token;
        }
    }

    async fn list_pages(&self, directory: &str, recursive: bool) -> Result<Vec<Entry>, Error> {
        let path = directory.to_owned();
        let request = ListRequest { path, recursive, page_size: PAGE_SIZE, ..ListRequest::default() };
        match self.list_with(request, |page| deadline(page, self.timeouts.read)).await {
            // If the directory was deleted between two pages, so were the entries read so far.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            result => result,
        }
    }

    /// The replica's version and state.
    pub async fn status(&self) -> Result<GetStatusResponse, Error> {
        self.required(calls::get_status(self, deadline(GetStatusRequest {}, self.timeouts.read)).await)
    }

    /// Whether configd is reachable and accepts writes.
    pub async fn is_writable(&self) -> bool {
        self.status().await.is_ok_and(|status| is_writable(&status))
    }

    /// [`Self::status`] with the metadata of request and response.
    pub async fn status_response(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<Response<GetStatusResponse>, Error> {
        self.required(calls::get_status(self, request).await.map(Response::new))
    }

    /// The change counters. After a failure there are none, so everything counts as changed, and its read reports the cause.
    pub async fn counters(&self) -> Counters {
        let request = deadline(GetGeneratedRequest { name: ".version".to_owned() }, self.timeouts.read);
        let response = calls::get_generated(self, request).await;
        response.map(|file| Counters::parse(&file.get_ref().content)).unwrap_or_default()
    }

    /// All guests of the cluster, with the nodes that own them.
    pub async fn guests(&self) -> Result<Vec<Guest>, Error> {
        let request = deadline(ListGuestsRequest::default(), self.timeouts.read);
        Ok(self.required(calls::list_guests(self, request).await)?.guests)
    }

    /// One guest, with the node that owns it; `None` if it does not exist.
    pub async fn guest(&self, vmid: u32) -> Result<Option<Guest>, Error> {
        let request = deadline(ListGuestsRequest { vmid }, self.timeouts.read);
        let guests = self.required(calls::list_guests(self, request).await)?.guests;
        // An older configd lists all guests.
        Ok(guests.into_iter().find(|guest| guest.vmid == vmid))
    }

    /// Up to `limit` versions of a file older than `before`, newest first; empty if it has no history.
    pub async fn list_versions(
        &self,
        path: &str,
        before: u64,
        limit: u32,
    ) -> Result<Vec<FileVersion>, Error> {
        let request =
            deadline(ListVersionsRequest { path: path.to_owned(), limit, before }, self.timeouts.read);
        let response = self.optional(self.history_client().list_versions(request).await)?;
        Ok(response.map(|response| response.versions).unwrap_or_default())
    }

    /// The content that a file had at `version`.
    pub async fn get_version(&self, path: &str, version: u64) -> Result<Bytes, Error> {
        let request = deadline(GetVersionRequest { path: path.to_owned(), version }, self.timeouts.read);
        Ok(self.required(self.history_client().get_version(request).await)?.content)
    }

    /// Appends an entry to the cluster log as `root@pam`. Best effort: a failure is only logged locally.
    pub async fn log(&self, tag: &str, priority: Priority, message: impl Into<String>) {
        let request = AppendLogRequest {
            user: "root@pam".to_owned(),
            tag: tag.to_owned(),
            pid: std::process::id(),
            priority: priority as u32,
            message: message.into(),
        };
        let response = calls::append_log(self, deadline(request, self.timeouts.read)).await;
        if let Err(error) = self.required(response) {
            tracing::warn!(reason = error.message(), "cannot append to the cluster log");
        }
    }

    /// Watches the changes at and below `prefixes` (the whole store if there are none), starting at the current version.
    /// The first message has [`Changes::resync`] set.
    #[must_use]
    pub fn watch(&self, prefixes: impl IntoIterator<Item = impl Into<String>>) -> Watch<Changes> {
        Watch::store(self.config_client(), prefixes.into_iter().map(Into::into).collect(), None)
    }

    /// Like [`Self::watch`], starting with the changes after `version`. The first message may be empty.
    #[must_use]
    pub fn watch_after(
        &self,
        prefixes: impl IntoIterator<Item = impl Into<String>>,
        version: u64,
    ) -> Watch<Changes> {
        Watch::store(self.config_client(), prefixes.into_iter().map(Into::into).collect(), Some(version))
    }

    fn write_request<T>(&self, message: T) -> Request<T> {
        caller::authored(deadline(message, self.timeouts.write))
    }

    fn required<T>(&self, response: Result<Response<T>, Status>) -> Result<T, Error> {
        response.map(Response::into_inner).map_err(|status| (self.error_hook)(status).into())
    }

    /// Maps NOT_FOUND to `None`.
    fn optional<T>(&self, response: Result<Response<T>, Status>) -> Result<Option<T>, Error> {
        match self.required(response) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }
}

fn version_of(entry: Option<Entry>) -> u64 {
    entry.map_or(0, |entry| entry.version)
}
