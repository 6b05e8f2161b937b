//! The driver's handle: async methods that wrap its command channel.

use std::time::Instant;

use bytes::Bytes;
use config_store_core::{
    Applied, ConfigPath, ConflictHeader, ConflictItem, FileVersion, KeptContent, Operation, RequestId,
    TraceContext,
};
use quorate_proto::config::v1::{Change, Conflict, Entry, GetStatusResponse};
use tokio::sync::{mpsc, oneshot};

use crate::{
    error::Error,
    rocks::{Store, StoreError},
};

/// Capacity of the command queue. The driver responds within microseconds, so a full queue means it is stuck.
pub(crate) const COMMANDS_MAX: usize = 1024;
/// Capacity of a watcher's queue, in bursts of changes.
pub(crate) const BURSTS_MAX: usize = 1024;

type Responder<T> = oneshot::Sender<Result<T, Error>>;

/// A caller's write request.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) id: RequestId,
    pub(crate) operation: Operation,
    /// The caller's identity; empty if unknown.
    pub(crate) caller: String,
    pub(crate) trace: Option<TraceContext>,
    pub(crate) deadline: Instant,
    pub(crate) sync_deadline: Option<Instant>,
}

/// A request to the driver.
pub(crate) enum Command {
    Write {
        write: Write,
        responder: Responder<(Applied, Option<Entry>)>,
    },
    Transact {
        write: Write,
        responder: Responder<(Applied, Vec<Change>)>,
    },
    Barrier {
        deadline: Instant,
        responder: Responder<()>,
    },
    Touch {
        path: ConfigPath,
        deadline: Instant,
        responder: Responder<Option<Bytes>>,
    },
    Watch {
        prefixes: Vec<ConfigPath>,
        after: Option<Resume>,
        responder: Responder<Watch>,
    },
    Versions {
        path: ConfigPath,
        before: u64,
        limit: usize,
        responder: oneshot::Sender<Vec<FileVersion>>,
    },
    /// Runs a read on the store thread; the closure sends its own response.
    ReadStore {
        read: Box<dyn FnOnce(&Store) + Send>,
    },
    /// A read of the store failed: it may be damaged.
    Scrub,
    /// A conflict copy with this many entries was removed.
    ConflictDropped {
        entries: u64,
    },
    /// A learner on another node requests a chunk of its snapshot.
    Serve {
        request: Bytes,
        responder: Responder<Bytes>,
    },
    Status {
        responder: oneshot::Sender<GetStatusResponse>,
    },
    Reload {
        discard_tree: bool,
        responder: Responder<String>,
    },
}

/// A burst of changes, and the version up to which all changes have been published.
#[derive(Debug, Clone, Default)]
pub(crate) struct Burst {
    pub(crate) changes: Vec<Change>,
    pub(crate) version: u64,
    /// Identifies the history up to the version; 0 if unknown.
    pub(crate) history: u64,
}

/// The resume point of a watch, from its last burst.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Resume {
    pub(crate) version: u64,
    pub(crate) history: u64,
}

/// A watch: the missed changes, then the live ones.
#[derive(Debug)]
pub(crate) struct Watch {
    /// Never empty: the last one has the version of the tree.
    pub(crate) backlog: Vec<Burst>,
    pub(crate) bursts: mpsc::Receiver<Result<Burst, Error>>,
}

/// The replica as the rest of the daemon sees it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ReplicaHandle {
    pub(crate) commands: mpsc::Sender<Command>,
}

impl ReplicaHandle {
    async fn call<T>(&self, make: impl FnOnce(oneshot::Sender<T>) -> Command) -> Result<T, Error> {
        let (responder, response) = oneshot::channel();
        self.commands.send(make(responder)).await.map_err(|_| Error::Stopped)?;
        response.await.map_err(|_| Error::Stopped)
    }

    pub(crate) async fn write(&self, write: Write) -> Result<(Applied, Option<Entry>), Error> {
        self.call(|responder| Command::Write { write, responder }).await?
    }

    pub(crate) async fn transact(&self, write: Write) -> Result<(Applied, Vec<Change>), Error> {
        self.call(|responder| Command::Transact { write, responder }).await?
    }

    /// After this, a read is no older than any write that was acknowledged before.
    pub(crate) async fn barrier(&self, deadline: Instant) -> Result<(), Error> {
        self.call(|responder| Command::Barrier { deadline, responder }).await?
    }

    /// See [`config_store_core::Input::Touch`].
    pub(crate) async fn touch_as_learner(
        &self,
        path: ConfigPath,
        deadline: Instant,
    ) -> Result<Option<Bytes>, Error> {
        self.call(|responder| Command::Touch { path, deadline, responder }).await?
    }

    pub(crate) async fn watch(
        &self,
        prefixes: Vec<ConfigPath>,
        after: Option<Resume>,
    ) -> Result<Watch, Error> {
        self.call(|responder| Command::Watch { prefixes, after, responder }).await?
    }

    /// Committed versions of a path below `before`, the newest first.
    pub(crate) async fn versions(
        &self,
        path: ConfigPath,
        before: u64,
        limit: usize,
    ) -> Result<Vec<FileVersion>, Error> {
        self.call(|responder| Command::Versions { path, before, limit, responder }).await
    }

    async fn read_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Error> {
        let (responder, response) = oneshot::channel();
        let read = Box::new(move |store: &Store| drop(responder.send(read(store))));
        self.commands.send(Command::ReadStore { read }).await.map_err(|_| Error::Stopped)?;
        let read: Result<T, StoreError> = response.await.map_err(|_| Error::Stopped)?;
        if read.is_err() {
            let _ = self.commands.send(Command::Scrub).await;
        }
        Ok(read?)
    }

    /// A file's content from the history; `None` if it is no longer stored.
    pub(crate) async fn kept_content(&self, inode: u64, kept: KeptContent) -> Result<Option<Bytes>, Error> {
        self.read_store(move |store| store.content(inode, kept)).await
    }

    pub(crate) async fn conflicts(&self) -> Result<Vec<Conflict>, Error> {
        let conflicts = self.read_store(Store::conflicts).await?;
        let conflict = |(header, entries, changes): (ConflictHeader, u64, u64)| Conflict {
            number: header.number,
            version: header.version,
            common_version: header.common,
            winner_version: header.winner_version,
            entries,
            changes,
            ..Conflict::default()
        };
        Ok(conflicts.into_iter().map(conflict).collect())
    }

    /// One page of a conflict copy's items, starting at an index; empty at the end.
    pub(crate) async fn conflict_items(
        &self,
        number: u64,
        from: u32,
    ) -> Result<Vec<(u32, ConflictItem)>, Error> {
        self.read_store(move |store| store.conflict_items(number, from)).await
    }

    /// All items of a conflict copy; none if it does not exist.
    pub(crate) async fn whole_conflict(&self, number: u64) -> Result<Vec<ConflictItem>, Error> {
        let (mut items, mut from) = (Vec::new(), 0);
        loop {
            let page = self.conflict_items(number, from).await?;
            let Some((last, _)) = page.last() else { return Ok(items) };
            from = last + 1;
            items.extend(page.into_iter().map(|(_, item)| item));
        }
    }

    /// Removes a conflict copy and returns its number of entries.
    pub(crate) async fn drop_conflict(&self, number: u64) -> Result<u64, Error> {
        let dropped = self.read_store(move |store| store.drop_conflict(number)).await?;
        let entries = dropped.ok_or(Error::NoConflict { number })?;
        self.commands.send(Command::ConflictDropped { entries }).await.map_err(|_| Error::Stopped)?;
        Ok(entries)
    }

    pub(crate) async fn serve(&self, request: Bytes) -> Result<Bytes, Error> {
        self.call(|responder| Command::Serve { request, responder }).await?
    }

    pub(crate) async fn status(&self) -> Result<GetStatusResponse, Error> {
        self.call(|responder| Command::Status { responder }).await
    }

    pub(crate) async fn reload(&self, discard_tree: bool) -> Result<String, Error> {
        self.call(|responder| Command::Reload { discard_tree, responder }).await?
    }
}
