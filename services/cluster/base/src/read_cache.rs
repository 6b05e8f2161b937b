//! A cache of unchanged files for the periodic health examination.
//!
//! The functions use the cache only within [`ReadCache::scope`], and otherwise call configd, so the checks can share their code
//! with operations. Their `store` must be the local one. A watch invalidates the cache, which can thus lag by a moment: nothing
//! within the scope may write on the basis of what it has read.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use quorate_client::{ConfigStore, Error, Event, File, is_writable};
use quorate_proto::config::v1::{Entry, GetStatusResponse};
use tokio::sync::{OnceCell, watch};

use crate::daemons::Daemons;

/// Maximum paths per watch; configd limits their number.
const WATCH_PATHS_MAX: usize = 64;
/// The delay before new paths are watched, in which an examination requests the rest of them.
const WATCH_DELAY: Duration = Duration::from_secs(1);

tokio::task_local! {
    static SCOPE: Arc<Scope>;
}

/// The state that the checks of one examination share.
struct Scope {
    cache: Arc<ReadCache>,
    status: GetStatusResponse,
    nodes: OnceCell<Vec<Entry>>,
}

/// Files that rarely change. It keeps none unless [`ReadCache::follow`] runs.
#[derive(Default)]
pub struct ReadCache {
    /// The paths that have been requested.
    wanted: watch::Sender<BTreeSet<String>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    watched: BTreeSet<String>,
    files: BTreeMap<String, Option<File>>,
    /// Incremented on each invalidation, including each change of `watched`.
    generation: u64,
}

impl State {
    /// Drops all files, and the results of the reads in progress.
    fn invalidate(&mut self) {
        self.files.clear();
        self.generation += 1;
    }

    /// Keeps the result of a read that began in `generation`, if the watch will report its next change.
    fn keep(&mut self, path: &str, file: Option<File>, generation: u64) {
        if generation == self.generation && self.watched.contains(path) {
            self.files.insert(path.to_owned(), file);
        }
    }
}

impl ReadCache {
    /// Runs `work` with the cache, if the replica's current `status` is known and shows that it is in sync.
    pub async fn scope<T>(self: Arc<Self>, status: Option<GetStatusResponse>, work: BoxFuture<'_, T>) -> T {
        let Some(status) = status.filter(is_writable) else { return work.await };
        SCOPE.scope(Arc::new(Scope { cache: self, status, nodes: OnceCell::new() }), work).await
    }

    /// Watches the requested files. After a failure, the next examination requests them again.
    pub async fn follow(&self, store: &ConfigStore) -> Infallible {
        let mut wanted = self.wanted.subscribe();
        loop {
            let _ = wanted.wait_for(|paths| !paths.is_empty()).await;
            tokio::time::sleep(WATCH_DELAY).await;
            let paths: Vec<String> = wanted.borrow_and_update().iter().cloned().collect();
            let mut watches = FuturesUnordered::new();
            for chunk in paths.chunks(WATCH_PATHS_MAX) {
                watches.push(self.until_disconnected(store, chunk));
            }
            tokio::select! {
                _ = watches.next() => self.wanted.send_modify(BTreeSet::clear),
                _ = wanted.changed() => {}
            }
            self.state.lock().watched.clear();
            self.state.lock().invalidate();
        }
    }

    async fn until_disconnected(&self, store: &ConfigStore, paths: &[String]) {
        let mut changes = store.watch(paths);
        loop {
            match changes.next().await {
                Event::Connected => {}
                Event::Message(_) => {
                    let mut state = self.state.lock();
                    state.watched.extend(paths.iter().cloned());
                    state.invalidate();
                }
                Event::Disconnected(_) => return,
            }
        }
    }

    async fn get(&self, store: &ConfigStore, path: &str) -> Result<Option<File>, Error> {
        let generation = {
            let state = self.state.lock();
            if let Some(file) = state.files.get(path) {
                return Ok(file.clone());
            }
            state.generation
        };
        let file = store.get(path).await?;
        self.state.lock().keep(path, file.clone(), generation);
        self.wanted.send_if_modified(|paths| paths.insert(path.to_owned()));
        Ok(file)
    }
}

fn current() -> Option<Arc<Scope>> {
    SCOPE.try_with(Arc::clone).ok()
}

/// Reads a file that rarely changes.
///
/// # Errors
/// A config store error.
pub async fn get(store: &ConfigStore, path: &str) -> Result<Option<File>, Error> {
    match current() {
        Some(scope) => scope.cache.get(store, path).await,
        None => store.get(path).await,
    }
}

/// Lists the directory `nodes`.
///
/// # Errors
/// A config store error.
pub async fn nodes(store: &ConfigStore) -> Result<Vec<Entry>, Error> {
    match current() {
        Some(scope) => scope.nodes.get_or_try_init(|| store.list("nodes")).await.cloned(),
        None => store.list("nodes").await,
    }
}

/// The replica's status at the start of the scope; `None` outside one.
#[must_use]
pub fn status() -> Option<GetStatusResponse> {
    current().map(|scope| scope.status.clone())
}

/// The replica's status: that of the scope, or else a new one.
///
/// # Errors
/// UNAVAILABLE if configd is down.
pub async fn current_status(daemons: &Daemons) -> crate::error::Result<GetStatusResponse> {
    match status() {
        Some(status) => Ok(status),
        None => daemons.store_status().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_kept_only_if_it_was_watched_and_unchanged_throughout_its_read() {
        let mut state = State { watched: ["a".to_owned()].into(), ..State::default() };
        state.keep("a", None, 0);
        state.keep("b", None, 0);
        assert_eq!(state.files.keys().collect::<Vec<_>>(), ["a"]);
        state.invalidate();
        state.keep("a", None, 0);
        assert!(state.files.is_empty());
    }
}
