//! Writes the file `SYNCED`, and syncs it on its own thread so that no batch waits for a second sync.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::mpsc::{self, Receiver, SyncSender},
    thread,
    time::Duration,
};

use super::SYNCED;

/// The pause after each sync. It limits the load on the disk, and bounds how far the file lags after a power loss.
const PAUSE: Duration = Duration::from_secs(1);

/// The open file. After it is dropped, its thread ends with the last sync.
pub(super) struct Marker {
    file: File,
    written: SyncSender<()>,
}

impl Marker {
    /// Opens or creates the file in a store's directory.
    pub(super) fn open(store: &Path) -> io::Result<Self> {
        let (directory, path) = (store.to_owned(), store.join(SYNCED));
        let file = File::options().write(true).create(true).truncate(false).open(&path)?;
        let (written, requests) = mpsc::sync_channel(1);
        thread::Builder::new().name("store-marker".to_owned()).spawn(move || {
            let mut has_entry = false;
            sync_after_writes(&requests, PAUSE, || {
                // Opened each time, so that a closed store does not keep its file system busy.
                let sync = |path: &Path| File::open(path).and_then(|file| file.sync_data()).is_ok();
                if sync(&path) && !has_entry {
                    has_entry = sync(&directory);
                }
            });
        })?;
        Ok(Self { file, written })
    }

    /// Records the sequence number of a synced write. Errors are ignored: that write is durable, and the file may lag.
    pub(super) fn write(&self, number: u64) {
        let _ = self.file.write_all_at([number, !number].map(u64::to_le_bytes).as_flattened(), 0);
        // If the channel is full, a sync is still to begin.
        let _ = self.written.try_send(());
    }
}

fn sync_after_writes(requests: &Receiver<()>, pause: Duration, mut sync: impl FnMut()) {
    while requests.recv().is_ok() {
        sync();
        thread::park_timeout(pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rocks::last_synced;

    #[test]
    fn writes_during_a_sync_share_one_further_sync_even_if_the_store_closes() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = File::create(dir.path().join(SYNCED)).expect("writable");
        let (written, requests) = mpsc::sync_channel(1);
        let marker = Marker { file, written };
        marker.write(1);
        let (mut open, mut synced) = (Some(marker), Vec::new());
        sync_after_writes(&requests, Duration::ZERO, || {
            synced.push(last_synced(dir.path()).expect("readable"));
            if let Some(marker) = open.take() {
                marker.write(2);
                marker.write(3);
            }
        });
        assert_eq!(synced, [Some(1), Some(3)]);
    }
}
