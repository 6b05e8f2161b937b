//! `ConfigService`: validates requests, passes them to the driver, and converts the results.

use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use config_store_core::{ConfigPath, Expect, Operation, OperationError, RequestId};
use quorate_daemon::{
    caller,
    timeout::{self, GRPC_TIMEOUT},
};
use quorate_formats::invalid_lines;
use quorate_proto::config::v1::{
    DeleteRequest, DeleteResponse, Entry, EntryKind, GetRequest, GetResponse, GetStatusRequest,
    GetStatusResponse, ListRequest, ListResponse, MkdirRequest, MkdirResponse, PutRequest, PutResponse,
    ReloadRequest, ReloadResponse, RenameRequest, RenameResponse, TouchRequest, TouchResponse,
    TransactRequest, TransactResponse, WatchRequest, WatchResponse, config_service_server::ConfigService,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::{
    access::{Access, Current},
    commit::{Committer, WriteContext},
    conf_change::ConfNotes,
    convert,
    digests::Query,
    error::Error,
    handle::{Burst, ReplicaHandle, Resume, Watch},
    mount::{Links, Mounted},
    read, transact,
    view::View,
};

/// The default and the maximum page size of a listing.
const PAGE_SIZE: usize = 1000;
const PAGE_SIZE_MAX: usize = 10_000;
/// How long a write waits for its acknowledgement if the caller sets no deadline.
const WRITE_DEADLINE: Duration = Duration::from_secs(30);
/// The heartbeat interval of an idle watch.
const WATCH_HEARTBEAT: Duration = Duration::from_secs(30);
/// How long a watch that resumes at a future version waits for it.
const CATCH_UP: Duration = Duration::from_secs(2);
/// Capacity of a watch's response queue.
const WATCH_RESPONSES_MAX: usize = 16;
/// Maximum additional prefixes of a watch. Every change is compared with each.
const MORE_PREFIXES_MAX: usize = 64;
/// A new cluster has these directories. Scripts for 0.2.0 create them, so `Mkdir` succeeds if they exist.
const PRECREATED: [&str; 7] = ["firewall", "ha", "mapping", "priv/acme", "priv/lock", "sdn", "virtual-guest"];

/// The service. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Grpc {
    replica: ReplicaHandle,
    view: View,
    committer: Committer,
    mount: Mounted,
    notes: ConfNotes,
    links: Links,
}

impl Grpc {
    /// Whether a file has had this content lately. Undoing a change must work although the old content has an invalid line.
    async fn has_had(&self, access: Access, path: &ConfigPath, content: &[u8]) -> Result<bool, Error> {
        const VERSIONS: usize = 100;
        for version in self.replica.versions(path.clone(), u64::MAX, VERSIONS).await? {
            let Some(kept) = version.content.filter(|_| access.sees(&version.path)) else { continue };
            let old = self.replica.kept_content(version.inode, kept).await?;
            if old.is_some_and(|old| access.content(path, old) == content) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) fn new(
        replica: ReplicaHandle,
        view: View,
        committer: Committer,
        mount: Mounted,
        notes: ConfNotes,
        links: Links,
    ) -> Self {
        Self { replica, view, committer, mount, notes, links }
    }

    async fn commit(
        &self,
        operation: Operation,
        context: WriteContext<'_>,
    ) -> Result<(u64, Option<Entry>), Error> {
        let (applied, entry) = self.committer.commit(operation, context).await?;
        Ok((applied.version, entry))
    }

    fn authorize(&self, access: Access, operation: Operation) -> Result<Operation, Error> {
        access.authorize(operation, |path| Current::of(&self.view.tree(), path))
    }

    /// Commits an operation below `parent`, which is created if needed. Each `Mkdir` is a round trip through the ring, so none is
    /// sent if the directory exists here, unless it turns out to have been removed.
    async fn commit_with_parents(
        &self,
        operation: Operation,
        parent: &ConfigPath,
        context: WriteContext<'_>,
    ) -> Result<(u64, Option<Entry>), Error> {
        let has_parent = || self.view.tree().resolve(parent).is_ok();
        if has_parent() {
            match self.commit(operation.clone(), context).await {
                // A rejected request is not logged, so its id can be used again.
                Err(Error::Entry(error))
                    if matches!(error, OperationError::NotFound { .. }) || !has_parent() => {}
                result => return result,
            }
        }
        self.create_directories(parent, context.deadline, context.caller).await?;
        self.commit(operation, context).await
    }

    /// Creates `path` and its missing ancestors. Returns its entry if it is new.
    async fn create_directories(
        &self,
        path: &ConfigPath,
        deadline: Instant,
        caller: &str,
    ) -> Result<Option<Entry>, Error> {
        let mut at = ConfigPath::root();
        let mut last = None;
        for name in path.names() {
            at = at.join(name).map_err(|source| Error::Path { path: path.to_string(), source })?;
            let id = fresh_id();
            let make =
                || self.commit(Operation::Mkdir { path: at.clone() }, WriteContext { id, deadline, caller });
            let mut created = make().await;
            // If a node was lost meanwhile, an existing directory is reported as an unknown outcome.
            if created.as_ref().is_err_and(Error::is_outcome_unknown)
                && let known @ (Ok(_) | Err(Error::Entry(_))) = make().await
            {
                created = known;
            }
            match created {
                Ok((_, entry)) => last = entry,
                Err(Error::Entry(OperationError::AlreadyExists { .. })) => last = None,
                Err(error) => return Err(error),
            }
        }
        Ok(last)
    }

    /// The value of [`caller::DIGESTS_HEADER`].
    fn digests(&self, access: Access, paths: &str) -> Result<String, Error> {
        let text = paths.to_owned();
        let paths = paths.split(',').map(|path| access.path(path)).collect::<Result<_, _>>()?;
        let query = Query { text, paths };
        let digests = query.digests(&self.view.tree());
        if access == Access::Full {
            self.view.track_digests(query);
        }
        Ok(digests)
    }

    fn entry_of(&self, path: &ConfigPath) -> Result<Entry, Error> {
        if path.name().is_none() {
            return Err(Error::Entry(OperationError::IsRoot));
        }
        let found = self.view.tree().get(path).map(|entry| convert::entry(path, entry));
        found.ok_or_else(|| Error::Entry(OperationError::NotFound { path: path.clone() }))
    }
}

/// Accepts an existing entry in place of a new directory.
fn must_be_directory(present: Entry, path: ConfigPath) -> Result<Entry, Error> {
    match present.kind() {
        EntryKind::Directory => Ok(present),
        _ => Err(Error::Entry(OperationError::NotADirectory { path })),
    }
}

pub(crate) fn fresh_id() -> RequestId {
    RequestId(rand::random())
}

/// The caller's id, or one of our own if it chose none.
fn request_id(bytes: &Bytes) -> Result<RequestId, Error> {
    if bytes.is_empty() {
        return Ok(fresh_id());
    }
    <[u8; 16]>::try_from(bytes.as_ref()).map(RequestId).map_err(|_| Error::RequestId(bytes.len()))
}

/// The request's deadline: shortly before the caller's, so that it receives a specific error instead of a timeout.
pub(crate) fn deadline<T>(request: &Request<T>) -> Instant {
    let wanted = request.metadata().get(GRPC_TIMEOUT).and_then(|value| value.to_str().ok());
    let wanted = wanted.and_then(timeout::parse).unwrap_or(WRITE_DEADLINE).min(WRITE_DEADLINE);
    Instant::now() + timeout::ahead_of(wanted)
}

#[tonic::async_trait]
impl ConfigService for Grpc {
    type WatchStream = ReceiverStream<Result<WatchResponse, Status>>;

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let (access, deadline) = (Access::of(&request), deadline(&request));
        let request = request.into_inner();
        let path = access.path(&self.links.follow(&request.path))?;
        if request.linearizable {
            self.replica.barrier(deadline).await?;
        }
        let (entry, content) = read::get(&self.view.tree(), &path)?;
        Ok(Response::new(GetResponse { entry: Some(entry), content: access.content(&path, content) }))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let (access, deadline, caller) = (Access::of(&request), deadline(&request), caller::of(&request));
        let request = request.into_inner();
        let path = access.path(&self.links.through(&request.path))?;
        let id = request_id(&request.request_id)?;
        // Before missing directories are created for it.
        let (size, max) = (request.content.len(), self.view.tree().file_max(&path));
        if size > max {
            return Err(Error::Entry(OperationError::FileTooLarge { path, size, max }).into());
        }
        // A compare-and-swap of a missing file must not create directories.
        let must_exist = request.expected_version.is_some_and(|version| version > 0);
        let parent = if request.make_parents && !must_exist { path.parent() } else { None };
        let stored = read::get(&self.view.tree(), &path).map(|(_, content)| content).unwrap_or_default();
        // A session has read the file with its secrets masked.
        let added =
            if access == Access::Full { invalid_lines::added } else { invalid_lines::added_in_editor };
        let mut invalid = added(path.as_str(), &access.content(&path, stored), &request.content);
        if invalid.is_some() && self.has_had(access, &path, &request.content).await? {
            invalid = None;
        }
        let operation = Operation::Put {
            path,
            expect: transact::expect(request.expected_version),
            content: request.content,
        };
        let operation = self.authorize(access, operation)?;
        if let Some(line) = invalid {
            return Err(Error::InvalidLine(line).into());
        }
        let context = WriteContext { id, deadline, caller: &caller };
        let (_, entry) = match parent {
            Some(parent) => self.commit_with_parents(operation, &parent, context).await?,
            None => self.commit(operation, context).await?,
        };
        Ok(Response::new(PutResponse { entry }))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let (access, deadline) = (Access::of(&request), deadline(&request));
        let request = request.into_inner();
        let path = access.path(&self.links.follow(&request.path))?;
        if !request.page_token.is_empty() && request.page_token.parse::<ConfigPath>().is_err() {
            return Err(Error::PageToken.into());
        }
        let limit = match usize::try_from(request.page_size) {
            Ok(0) => PAGE_SIZE,
            Ok(size) => size.min(PAGE_SIZE_MAX),
            Err(_) => PAGE_SIZE_MAX,
        };
        if request.linearizable {
            self.replica.barrier(deadline).await?;
        }
        let mut entries =
            read::list(&self.view.tree(), access, &path, request.recursive, &request.page_token, limit + 1)?;
        let more = entries.len() > limit;
        entries.truncate(limit);
        let next_page_token =
            entries.last().filter(|_| more).map(|last| last.path.clone()).unwrap_or_default();
        Ok(Response::new(ListResponse { entries, next_page_token }))
    }

    async fn mkdir(&self, request: Request<MkdirRequest>) -> Result<Response<MkdirResponse>, Status> {
        let (access, deadline, caller) = (Access::of(&request), deadline(&request), caller::of(&request));
        let request = request.into_inner();
        let path = access.path(&self.links.follow(&request.path))?;
        self.authorize(access, Operation::Mkdir { path: path.clone() })?;
        let is_precreated = PRECREATED.contains(&path.as_str()) && self.entry_of(&path).is_ok();
        let entry = if request.parents || is_precreated {
            self.create_directories(&path, deadline, &caller).await?
        } else {
            let context = WriteContext { id: request_id(&request.request_id)?, deadline, caller: &caller };
            self.commit(Operation::Mkdir { path: path.clone() }, context).await?.1
        };
        let entry = match entry {
            Some(entry) => entry,
            None => must_be_directory(self.entry_of(&path)?, path)?,
        };
        Ok(Response::new(MkdirResponse { entry: Some(entry) }))
    }

    async fn rename(&self, request: Request<RenameRequest>) -> Result<Response<RenameResponse>, Status> {
        let (access, deadline, caller) = (Access::of(&request), deadline(&request), caller::of(&request));
        let request = request.into_inner();
        let (from, to) = (
            access.path(&self.links.through(&request.from))?,
            access.path(&self.links.through(&request.to))?,
        );
        let operation = Operation::Rename { from, to, expect: Expect::Any, no_replace: false };
        let operation = self.authorize(access, operation)?;
        let context = WriteContext { id: request_id(&request.request_id)?, deadline, caller: &caller };
        let (_, entry) = self.commit(operation, context).await?;
        Ok(Response::new(RenameResponse { entry }))
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        let (access, deadline, caller) = (Access::of(&request), deadline(&request), caller::of(&request));
        let request = request.into_inner();
        let operation = Operation::Delete {
            path: access.path(&self.links.through(&request.path))?,
            expect: request.expected_version.map_or(Expect::Any, Expect::Version),
        };
        let operation = self.authorize(access, operation)?;
        let context = WriteContext { id: request_id(&request.request_id)?, deadline, caller: &caller };
        let (version, _) = self.commit(operation, context).await?;
        Ok(Response::new(DeleteResponse { version }))
    }

    async fn touch(&self, request: Request<TouchRequest>) -> Result<Response<TouchResponse>, Status> {
        let (access, deadline, caller) = (Access::of(&request), deadline(&request), caller::of(&request));
        let request = request.into_inner();
        let seconds = request.modified.unwrap_or_else(|| SystemTime::now().into()).seconds;
        let mtime = u32::try_from(seconds).map_err(|_| Error::Time(seconds))?;
        // Sent on its own: inside a transaction it would not break a lock.
        let operation = Operation::SetMtime { path: access.path(&self.links.follow(&request.path))?, mtime };
        let operation = self.authorize(access, operation)?;
        let context = WriteContext { id: request_id(&request.request_id)?, deadline, caller: &caller };
        let (version, _) = self.commit(operation, context).await?;
        Ok(Response::new(TouchResponse { version }))
    }

    async fn transact(
        &self,
        request: Request<TransactRequest>,
    ) -> Result<Response<TransactResponse>, Status> {
        let (access, deadline, caller) = (Access::of(&request), deadline(&request), caller::of(&request));
        let request = request.into_inner();
        let context = WriteContext { id: request_id(&request.request_id)?, deadline, caller: &caller };
        let operation = transact::operation(request.operations, &self.links)?;
        let operation = self.authorize(access, operation)?;
        let sync_timeout =
            Some(Duration::from_millis(request.sync_timeout_ms.into())).filter(|it| !it.is_zero());
        let sync_deadline = sync_timeout.map(|timeout| Instant::now() + timeout);
        let (applied, changes) = self.committer.transact(operation, context, sync_deadline).await?;
        Ok(Response::new(TransactResponse { version: applied.version, changes }))
    }

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let access = Access::of(&request);
        let request = request.into_inner();
        let count = request.more_prefixes.len();
        if count > MORE_PREFIXES_MAX {
            let message = format!(
                "more_prefixes has {count} paths, at most {MORE_PREFIXES_MAX} are allowed; watch a common parent directory"
            );
            return Err(quorate_daemon::status::error(
                tonic::Code::InvalidArgument,
                quorate_types::Reason::TooManyPrefixes,
                message,
                [("limit", MORE_PREFIXES_MAX)],
            ));
        }
        let prefixes = std::iter::once(&request.prefix).chain(&request.more_prefixes);
        let prefixes =
            prefixes.map(|prefix| access.path(&self.links.follow(prefix))).collect::<Result<_, _>>()?;
        let after = request.after_version.map(|version| Resume { version, history: request.after_history });
        if after.is_some_and(|after| after.version > self.view.tree().version()) {
            // Another node may be slightly ahead. If the barrier fails, the watcher at worst has to reread.
            let _ = self.replica.barrier(Instant::now() + CATCH_UP).await;
        }
        let watch = self.replica.watch(prefixes, after).await?;
        let (sender, receiver) = mpsc::channel(WATCH_RESPONSES_MAX);
        tokio::spawn(forward(watch, access, sender));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn get_status(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<Response<GetStatusResponse>, Status> {
        if let Some(paths) =
            request.metadata().get(caller::DIGESTS_HEADER).and_then(|paths| paths.to_str().ok())
        {
            let digests = self.digests(Access::of(&request), paths)?.parse().expect("hex digits and commas");
            let mut response = Response::new(GetStatusResponse::default());
            response.metadata_mut().insert(caller::DIGESTS_HEADER, digests);
            return Ok(response);
        }
        let status = self.replica.status().await?;
        Ok(Response::new(GetStatusResponse {
            mount: self.mount.to_string(),
            configuration_notes: self.notes.get(),
            conf_state: self.notes.state(),
            checksum: Access::of(&request).checksum(status.checksum),
            ..status
        }))
    }

    async fn reload(&self, request: Request<ReloadRequest>) -> Result<Response<ReloadResponse>, Status> {
        let backup_path = self.replica.reload(request.into_inner().discard_tree).await?;
        Ok(Response::new(ReloadResponse { backup_path }))
    }
}

/// Sends the backlog, then each burst, and heartbeats while idle.
async fn forward(watch: Watch, access: Access, sender: mpsc::Sender<Result<WatchResponse, Status>>) {
    let to_response = |Burst { changes, version, history }| {
        let changes = changes.into_iter().filter_map(|change| access.redact(change)).collect();
        WatchResponse { changes, version, history }
    };
    let Watch { backlog, mut bursts } = watch;
    let (mut version, mut history) = (0, 0);
    for missed in backlog {
        (version, history) = (missed.version, missed.history);
        if sender.send(Ok(to_response(missed))).await.is_err() {
            return;
        }
    }
    loop {
        let next = tokio::select! {
            next = bursts.recv() => next,
            () = tokio::time::sleep(WATCH_HEARTBEAT) => Some(Ok(Burst { changes: Vec::new(), version, history })),
            () = sender.closed() => return,
        };
        let Some(next) = next else { return };
        if let Ok(burst) = &next {
            (version, history) = (burst.version, burst.history);
        }
        let ended = next.is_err();
        if sender.send(next.map(to_response).map_err(Status::from)).await.is_err() || ended {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use config_store_core::{Applied, Epoch, RequestError};

    use super::*;
    use crate::handle::Command;

    /// A service and the receiver of its replica commands.
    fn service() -> (Grpc, mpsc::Receiver<Command>) {
        let (commands, received) = mpsc::channel(1);
        let (replica, view) = (ReplicaHandle { commands }, View::new(config_store_core::Tree::new()));
        let unreachable_channel = quorate_daemon::client::socket_channel("/nonexistent".into());
        let committer = Committer::new(replica.clone(), view.clone(), unreachable_channel);
        let links = Links("hp1".parse().expect("a name"));
        (Grpc::new(replica, view, committer, Mounted::default(), ConfNotes::default(), links), received)
    }

    /// Creates one directory against a replica that returns these responses. All attempts must use the same request id.
    async fn create_directory(responses: Vec<Result<(), Error>>) -> Result<(), Error> {
        let (grpc, mut received) = service();
        let make = async move {
            grpc.create_directories(&Access::Full.path("a")?, Instant::now(), "").await.map(drop)
        };
        let replica = async move {
            let mut first = None;
            for response in responses {
                let Some(Command::Write { write, responder }) = received.recv().await else {
                    panic!("no write")
                };
                assert_eq!(*first.get_or_insert(write.id), write.id);
                let applied = Applied { version: 1, epoch: Epoch::LOCAL, inode: 1 };
                responder.send(response.map(|()| (applied, None))).expect("the caller waits");
            }
            assert!(received.recv().await.is_none(), "an extra write");
        };
        tokio::join!(make, replica).0
    }

    #[tokio::test]
    async fn a_mkdir_with_an_unknown_outcome_is_retried_once_and_only_a_definite_result_replaces_it() {
        let failed =
            |error| Err(Error::Request { context: String::new(), error: Box::new(error), metadata: vec![] });
        let unknown = || failed(RequestError::OutcomeUnknown);
        let exists = Error::Entry(OperationError::AlreadyExists { path: Access::Full.path("a").unwrap() });

        create_directory(vec![unknown(), Ok(())]).await.unwrap();
        create_directory(vec![unknown(), Err(exists)]).await.unwrap();
        for second in [unknown(), failed(RequestError::DeadlineExceeded)] {
            assert!(create_directory(vec![unknown(), second]).await.unwrap_err().is_outcome_unknown());
        }
        assert!(
            !create_directory(vec![failed(RequestError::Overloaded)]).await.unwrap_err().is_outcome_unknown()
        );
    }

    #[tokio::test]
    async fn a_put_creates_an_existing_parent_only_after_it_was_removed() {
        let path = || Access::Full.path("a").unwrap();
        let removed = Err(OperationError::NotFound { path: path() });
        let exists = Err(OperationError::AlreadyExists { path: path() });
        for script in [
            vec![("a/f", Ok(()))],
            vec![("a/f", exists)],
            vec![("a/f", removed), ("a", Ok(())), ("a/f", Ok(()))],
        ] {
            let (grpc, mut commands) = service();
            let mut tree = config_store_core::Tree::new();
            tree.apply(1, 7, &Operation::Mkdir { path: path() }).unwrap();
            grpc.view.reset(tree);
            let succeeds = script.last().unwrap().1.is_ok();
            let request = PutRequest { path: "a/f".into(), make_parents: true, ..PutRequest::default() };
            let put = async move { grpc.put(Request::new(request)).await };
            let replica = async move {
                for (expected, result) in script {
                    let Some(Command::Write { write, responder }) = commands.recv().await else {
                        panic!("no write")
                    };
                    assert_eq!(write.operation.path().as_str(), expected);
                    let applied = Applied { version: 1, epoch: Epoch::LOCAL, inode: 1 };
                    responder.send(result.map(|()| (applied, None)).map_err(Error::Entry)).unwrap();
                }
                assert!(commands.recv().await.is_none(), "an extra write");
            };
            assert_eq!(tokio::join!(put, replica).0.is_ok(), succeeds);
        }
    }

    #[test]
    fn the_deadline_expires_before_the_callers_timeout() {
        let mut request = Request::new(());
        request.set_timeout(Duration::from_secs(2));
        let left = deadline(&request).saturating_duration_since(Instant::now());
        assert!(left > Duration::from_millis(1700) && left <= Duration::from_millis(1800), "{left:?}");
    }

    #[test]
    fn mkdir_accepts_an_existing_entry_only_if_it_is_a_directory() {
        let present = |kind: EntryKind| Entry { kind: kind.into(), ..Entry::default() };
        let path = || "a/b".parse::<ConfigPath>().expect("a path");
        assert!(must_be_directory(present(EntryKind::Directory), path()).is_ok());
        let rejected = must_be_directory(present(EntryKind::File), path());
        assert!(matches!(rejected, Err(Error::Entry(OperationError::NotADirectory { .. }))));
    }

    #[test]
    fn a_request_id_has_sixteen_bytes_or_is_generated() {
        assert!(request_id(&Bytes::new()).is_ok());
        assert_eq!(request_id(&Bytes::from_static(&[7; 16])).ok(), Some(RequestId([7; 16])));
        assert!(matches!(request_id(&Bytes::from_static(b"short")), Err(Error::RequestId(5))));
    }

    fn session_request<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(caller::ACCESS_HEADER, caller::PUBLIC.parse().expect("ASCII"));
        request
    }

    #[tokio::test]
    async fn a_symlink_does_not_bypass_session_restrictions() {
        use quorate_proto::config::v1::{TransactOperation, transact_operation as wire};

        let (grpc, _) = service();

        let secret = || "local/priv/a".to_owned();
        let get = GetRequest { path: secret(), linearizable: false };
        let rename = RenameRequest { from: secret(), to: "a".into(), ..RenameRequest::default() };
        let put = PutRequest {
            path: "qemu-server/100.conf".into(),
            content: "args: -S\n".into(),
            ..PutRequest::default()
        };
        let operation = Some(wire::Operation::Mkdir(wire::Mkdir { path: secret() }));
        let transaction = TransactRequest {
            operations: vec![TransactOperation { operation }],
            ..TransactRequest::default()
        };
        for rejected in [
            grpc.get(session_request(get)).await.unwrap_err(),
            grpc.rename(session_request(rename)).await.unwrap_err(),
            grpc.put(session_request(put)).await.unwrap_err(),
            grpc.transact(session_request(transaction)).await.unwrap_err(),
        ] {
            assert_eq!(rejected.code(), tonic::Code::PermissionDenied, "{rejected:?}");
        }
    }
}
