//! Detects corruption of an open store on a background thread, and replaces a corrupt store.
//!
//! The new store is written from memory, not synchronized from the peers as at startup: that needs neither peers nor quorum, the
//! replica loses no write that it acknowledged, and its readers never see an empty tree.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError},
    },
    thread::JoinHandle,
    time::Duration,
};

use bytes::Bytes;
use config_store_core::Batch;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};

use crate::{
    error::Error,
    rocks::{Store, StoreError},
};

/// Interval between two scrubs.
const PERIOD: Duration = Duration::from_secs(3600);
/// The interval while the store is known to be damaged: each finding is another attempt to repair it.
const PERIOD_DAMAGED: Duration = Duration::from_secs(300);
/// Pause after each chunk that a scrub has read.
const PAUSE: Duration = Duration::from_millis(50);

/// The scrub thread's handle. Dropping it waits until the thread has released the store.
pub(crate) struct Scrubber {
    trigger: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Scrubber {
    /// Starts the thread, which reports corruption to `on_damage`.
    pub(crate) fn start(
        store: Arc<Store>,
        on_damage: impl Fn(String) + Send + 'static,
    ) -> Result<Self, Error> {
        let (trigger, requests) = mpsc::channel();
        let thread = std::thread::Builder::new().name("scrub".to_owned());
        let thread = thread.spawn(move || scrub_loop(&store, &requests, on_damage)).map_err(Error::Thread)?;
        Ok(Self { trigger, thread: Some(thread) })
    }

    /// Starts a scrub now, or after the one in progress.
    pub(crate) fn wake(&self) {
        let _ = self.trigger.send(());
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        self.trigger = mpsc::channel().0;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn scrub_loop(store: &Store, requests: &mpsc::Receiver<()>, on_damage: impl Fn(String)) {
    let mut delay = PERIOD;
    while requests.recv_timeout(delay) != Err(RecvTimeoutError::Disconnected) {
        requests.try_iter().for_each(drop);
        delay = PERIOD;
        let scrubbed = store.scrub(|| {
            let request = requests.recv_timeout(PAUSE);
            if request.is_ok() {
                delay = Duration::ZERO;
            }
            request != Err(RecvTimeoutError::Disconnected)
        });
        if let Some(damage) = scrubbed.err().as_ref().and_then(damage) {
            on_damage(damage);
            delay = PERIOD_DAMAGED;
        }
    }
}

/// The corruption that a failed scrub found, if any.
fn damage(error: &StoreError) -> Option<String> {
    if let StoreError::Lost { path, found, synced } = error {
        // Omit the remedy, which applies only at startup.
        return Some(format!("{}/*.log ends at write {found} of {synced}", path.display()));
    }
    let text = quorate_daemon::telemetry::chain(error);
    if error.is_damage() {
        return Some(text);
    }
    tracing::warn!(error = text, "the store could not be scrubbed");
    None
}

/// Writes a new store next to a corrupt one, verifies that it loads, and returns its path.
pub(crate) fn write_staged(old: &Store, full_batch: Batch, contents: Vec<Bytes>) -> Result<PathBuf, Error> {
    let path = old.path().with_file_name("tree.new");
    // Left over from a crash.
    if path.exists() {
        fs::remove_dir_all(&path).map_err(directory_error(&path))?;
    }
    let written = Store::open(&path).and_then(|new| {
        old.rewrite(&new, full_batch, contents)?;
        new.load().map(drop)
    });
    if written.is_err() {
        // The disk may be full.
        let _ = fs::remove_dir_all(&path);
    }
    written?;
    Ok(path)
}

/// Swaps two closed stores atomically: if a startup found no store, it would create an empty one.
pub(crate) fn exchange(old: &Path, new: &Path) -> Result<(), Error> {
    let exchanged = renameat2(AT_FDCWD, old, AT_FDCWD, new, RenameFlags::RENAME_EXCHANGE);
    exchanged
        .map_err(io::Error::from)
        .and_then(|()| File::open(old.join(".."))?.sync_all())
        .map_err(directory_error(new))
}

fn directory_error(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::StoreDirectory { path: path.to_owned(), source }
}
