//! An in-memory configd behind a real socket, for tests.
//!
//! It has directories, versions, transactions, paging and watches, and rejects operations with configd's reasons. It has
//! no history, locks, limits, symbolic links, access control or uniqueness of VMIDs. The module is not behind a cargo
//! feature, which would compile every dependent crate twice; the linker drops it from the programs.

mod service;
mod state;

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use quorate_daemon::{Daemon, NodeConfig, Root, Server};
use quorate_proto::config::v1::{
    AppendLogRequest, Change, GetStatusResponse,
    change::Kind,
    get_status_response::State as ReplicaState,
    transact_operation::{Delete, Operation, Put, Rename},
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub use self::service::FakeConfigd;
use self::state::{State, parent};

/// The node behind a [`FakeConfigd`]. A [`FakeStore`] is one by itself; a simulated cluster implements this to switch a
/// node between stores and to derive its state from the votes.
pub trait Backend: Clone + Send + Sync + 'static {
    /// The store that the node uses now.
    fn store(&self) -> FakeStore;

    /// The response to `GetStatus`. In the state `ReadOnly`, writes and linearizable reads fail with `NOT_QUORATE`.
    fn status(&self) -> GetStatusResponse {
        let store = self.store();
        let inner = store.lock();
        let state = if inner.is_read_only { ReplicaState::ReadOnly } else { ReplicaState::Synchronised };
        GetStatusResponse {
            state: state.into(),
            version: inner.state.version,
            ..GetStatusResponse::default()
        }
    }

    /// Handles `Reload` and returns the backup path.
    fn reload(&self, discard: bool) -> String {
        if discard {
            self.store().clear();
        }
        String::new()
    }

    /// Called after each successful write request.
    fn written(&self) {}
}

/// The content of a fake configd. Clones share it. The methods that change it ignore quorum, create missing parent
/// directories, and panic if the operation is invalid.
#[derive(Clone, Default)]
pub struct FakeStore(Arc<Shared>);

#[derive(Default)]
struct Shared {
    inner: Mutex<Inner>,
    version: watch::Sender<u64>,
}

type Hook = Box<dyn FnOnce(&FakeStore) + Send>;

#[derive(Default)]
struct Inner {
    state: State,
    /// The changes after the version `compacted`.
    changes: Vec<Change>,
    compacted: u64,
    log: Vec<AppendLogRequest>,
    is_read_only: bool,
    page_size: Option<usize>,
    after_list_guests: Option<Hook>,
    /// Ends the open watch streams.
    watchers: CancellationToken,
}

impl Backend for FakeStore {
    fn store(&self) -> FakeStore {
        self.clone()
    }
}

impl FakeStore {
    /// Serves this store on configd's socket below `root`, until the returned token is cancelled.
    pub fn serve(&self, root: &Root) -> CancellationToken {
        let node = NodeConfig::named("fake".parse().expect("a valid node name"));
        let daemon = Daemon::new("configd", root.clone(), node);
        let server = FakeConfigd(self.clone()).add_to(Server::new(&daemon));
        let server = server.bind(&daemon.socket()).expect("the socket of the fake configd is free");
        tokio::spawn(server.serve(daemon.shutdown.clone()));
        daemon.shutdown
    }

    /// Writes a file.
    pub fn put(&self, path: &str, content: impl AsRef<[u8]>) {
        let content = Bytes::copy_from_slice(content.as_ref());
        let put = Put { path: path.to_owned(), content, expected_version: None };
        self.commit(parent(path), vec![Operation::Put(put)]).expect("the file can be written");
    }

    /// Creates a directory unless it exists.
    pub fn mkdir(&self, path: &str) {
        self.commit(path, Vec::new()).expect("the directory can be created");
    }

    /// Renames an entry.
    pub fn rename(&self, from: &str, to: &str) {
        let rename = Rename { from: from.to_owned(), to: to.to_owned(), ..Rename::default() };
        self.commit(parent(to), vec![Operation::Rename(rename)]).expect("the entry can be renamed");
    }

    /// Deletes a file or an empty directory.
    pub fn remove(&self, path: &str) {
        let delete = Delete { path: path.to_owned(), expected_version: None };
        self.commit("", vec![Operation::Delete(delete)]).expect("the entry can be deleted");
    }

    /// Removes all entries. Watchers see a reload.
    pub fn clear(&self) {
        self.copy_from(&Self::default());
    }

    /// Replaces all entries with those of `other`, as a synchronization does. Watchers see a reload.
    pub fn copy_from(&self, other: &Self) {
        let mut state = other.lock().state.clone();
        let mut inner = self.lock();
        let version = state.version.max(inner.state.version) + 1;
        state.version = version;
        inner.state = state;
        inner.changes.push(Change { kind: Kind::Reloaded.into(), version, ..Change::default() });
        self.0.version.send_replace(version);
    }

    /// The content of a file; `None` if the path is not a file.
    #[must_use]
    pub fn content(&self, path: &str) -> Option<Bytes> {
        self.lock().state.inodes.get(path)?.content.clone()
    }

    /// Like [`Self::content`], as text.
    #[must_use]
    pub fn text(&self, path: &str) -> Option<String> {
        self.content(path).map(|content| String::from_utf8_lossy(&content).into_owned())
    }

    /// The paths of all files and directories, sorted.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        self.lock().state.inodes.keys().cloned().collect()
    }

    /// The store version.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.lock().state.version
    }

    /// Follows the store version.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.version.subscribe()
    }

    /// The entries appended to the cluster log, oldest first.
    #[must_use]
    pub fn log(&self) -> Vec<AppendLogRequest> {
        self.lock().log.clone()
    }

    /// Gives or takes quorum. A new store is quorate.
    pub fn set_quorate(&self, is_quorate: bool) {
        self.lock().is_read_only = !is_quorate;
    }

    /// Limits the entries per page, whatever the client requests.
    pub fn set_page_size(&self, entries: usize) {
        self.lock().page_size = Some(entries);
    }

    /// Runs `hook` once, after the next `ListGuests` has built its response, to provoke a race.
    pub fn after_next_list_guests(&self, hook: impl FnOnce(&Self) + Send + 'static) {
        self.lock().after_list_guests = Some(Box::new(hook));
    }

    /// Ends all open watch streams.
    pub fn disconnect_watchers(&self) {
        std::mem::take(&mut self.lock().watchers).cancel();
    }

    /// Forgets past changes, so that a watch cannot resume before the current version.
    pub fn compact(&self) {
        let mut inner = self.lock();
        inner.changes.clear();
        inner.compacted = inner.state.version;
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.inner.lock().expect("no code panics while it holds the lock")
    }

    /// Atomically creates `directory` with its parents and applies `operations`.
    fn commit(&self, directory: &str, operations: Vec<Operation>) -> Result<Vec<Change>, Status> {
        let mut inner = self.lock();
        let mut state = inner.state.clone();
        let mut changes = Vec::new();
        for operation in state.missing_directories(directory).into_iter().chain(operations) {
            changes.extend(state.apply(operation)?);
        }
        self.0.version.send_replace(state.version);
        inner.state = state;
        inner.changes.extend_from_slice(&changes);
        Ok(changes)
    }
}
