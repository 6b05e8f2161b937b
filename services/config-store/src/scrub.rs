//! Damage of a store that is in use: the thread that looks for it, and the store that takes the damaged one's place.
//!
//! The new store is written from memory, not filled by the peers as at a start: that needs neither peers nor quorum, the
//! replica forgets nothing that it vouched for, and its readers never see an empty tree.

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

/// Between two scrubs.
const PERIOD: Duration = Duration::from_secs(3600);
/// The same while the store is known to be damaged: each finding is another attempt to repair it.
const PERIOD_DAMAGED: Duration = Duration::from_secs(300);
/// After each part that was read.
const PAUSE: Duration = Duration::from_millis(50);

/// The way to the thread. Dropping it waits until the thread has let go of the store.
pub(crate) struct Scrubber {
    wishes: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Scrubber {
    /// Starts the thread, which reports corruption to `found`.
    pub(crate) fn start(store: Arc<Store>, found: impl Fn(String) + Send + 'static) -> Result<Self, Error> {
        let (wishes, wished) = mpsc::channel();
        let thread = std::thread::Builder::new().name("scrub".to_owned());
        let thread = thread.spawn(move || keep_scrubbing(&store, &wished, found)).map_err(Error::Thread)?;
        Ok(Self { wishes, thread: Some(thread) })
    }

    /// Starts a scrub now, or after the one in progress.
    pub(crate) fn wake(&self) {
        let _ = self.wishes.send(());
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        self.wishes = mpsc::channel().0;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn keep_scrubbing(store: &Store, wished: &mpsc::Receiver<()>, found: impl Fn(String)) {
    let mut rest = PERIOD;
    while wished.recv_timeout(rest) != Err(RecvTimeoutError::Disconnected) {
        wished.try_iter().for_each(drop);
        rest = PERIOD;
        let scrubbed = store.scrub(|| {
            let wish = wished.recv_timeout(PAUSE);
            if wish.is_ok() {
                rest = Duration::ZERO;
            }
            wish != Err(RecvTimeoutError::Disconnected)
        });
        if let Some(damage) = scrubbed.err().as_ref().and_then(damage) {
            found(damage);
            rest = PERIOD_DAMAGED;
        }
    }
}

/// The corruption that a failed scrub found, if any.
fn damage(error: &StoreError) -> Option<String> {
    if let StoreError::Lost { path, found, synced } = error {
        // Without the advice, which is for a start.
        return Some(format!("{}/*.log ends at write {found} of {synced}", path.display()));
    }
    let text = quorate_daemon::telemetry::chain(error);
    if error.is_damage() {
        return Some(text);
    }
    tracing::warn!(error = text, "the store could not be scrubbed");
    None
}

/// Writes a new store beside a corrupt one, verifies that it loads, and returns its path.
pub(crate) fn write_beside(old: &Store, whole: Batch, contents: Vec<Bytes>) -> Result<PathBuf, Error> {
    let path = old.path().with_file_name("tree.new");
    // What a crash has left.
    if path.exists() {
        fs::remove_dir_all(&path).map_err(not_aside(&path))?;
    }
    let written = Store::open(&path).and_then(|new| {
        old.rewrite(&new, whole, contents)?;
        new.load().map(drop)
    });
    if written.is_err() {
        // The disk may be full.
        let _ = fs::remove_dir_all(&path);
    }
    written?;
    Ok(path)
}

/// Lets two closed stores change places in one step: a start that found none would make an empty one.
pub(crate) fn exchange(old: &Path, new: &Path) -> Result<(), Error> {
    let exchanged = renameat2(AT_FDCWD, old, AT_FDCWD, new, RenameFlags::RENAME_EXCHANGE);
    exchanged
        .map_err(io::Error::from)
        .and_then(|()| File::open(old.join(".."))?.sync_all())
        .map_err(not_aside(new))
}

fn not_aside(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::SetAside { path: path.to_owned(), source }
}
