//! The free space and the sync latency of the file system with the daemons' state.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use clusterd_base::error::{Error, Result};
use nix::{
    fcntl::OFlag,
    sys::statvfs::statvfs,
    unistd::{AccessFlags, access},
};
use quorate_proto::config::v1::{GetStatusResponse, get_status_response::State};

use super::{check::digest_of, evaluate::SYNC_MAX};

/// A slower test read prompts a test write. It is a single sample, so a busy disk needs a wide margin.
const READ_MAX: Duration = Duration::from_secs(1);
/// Samples of the disk latency.
const TRIES: usize = 5;
/// Payload of each sample: one file system block.
const BLOCK: [u8; 4096] = [0; 4096];

/// A digest of the signs of a disk fault that need no write: a full or read-only file system, and slow or failed writes of configd.
pub(super) fn symptoms(place: &Path, store: &GetStatusResponse) -> u64 {
    let is_full = statvfs(place).ok().map(|disk| (disk.blocks_free() == 0, disk.files_free() == 0));
    let is_slow = store.last_sync_time.and_then(|time| Duration::try_from(time).ok()) > Some(SYNC_MAX);
    digest_of((is_full, access(place, AccessFlags::W_OK).is_ok(), is_slow, store.state() == State::Failed))
}

/// Whether a block of the node's certificate comes from the disk in time. This reveals a failed disk while nothing is written.
pub(super) async fn is_responsive(place: &Path, in_flight: Arc<tokio::sync::Mutex<()>>) -> bool {
    let path = place.join("node.pem");
    let read = async {
        let guard = in_flight.lock_owned().await;
        let read = move || -> io::Result<usize> {
            // The file must stay in the cache, or a hung disk would block the daemons that read it.
            let (_guard, flags) = (guard, OFlag::O_DIRECT | OFlag::O_NOATIME);
            let mut file = File::options().read(true).custom_flags(flags.bits()).open(path)?;
            let mut buffer = [0_u8; 2 * BLOCK.len()];
            let aligned = buffer.as_ptr().align_offset(BLOCK.len());
            file.read(&mut buffer[aligned..aligned + BLOCK.len()])
        };
        tokio::task::spawn_blocking(read).await
    };
    matches!(tokio::time::timeout(READ_MAX, read).await, Ok(Ok(Ok(_))))
}

pub(super) fn free_bytes(place: &Path) -> Result<u64> {
    let disk = statvfs(place).map_err(|error| Error::internal(format!("{}: {error}", place.display())))?;
    Ok(disk.blocks_available().saturating_mul(disk.fragment_size()))
}

/// Median latency of a write and fsync; `None` if the write fails.
pub(super) async fn sync_time(place: PathBuf, in_flight: Arc<tokio::sync::Mutex<()>>) -> Option<Duration> {
    let guard = in_flight.lock_owned().await;
    let path = place.join("disk-check");
    let tried = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        let mut times = (0..TRIES).map(|_| sync_once(&path)).collect::<io::Result<Vec<Duration>>>();
        let _ = std::fs::remove_file(&path);
        if let Ok(times) = &mut times {
            times.sort_unstable();
        }
        times
    });
    tried.await.ok()?.ok()?.get(TRIES / 2).copied()
}

fn sync_once(path: &Path) -> io::Result<Duration> {
    let begun = Instant::now();
    let mut file = File::create(path)?;
    file.write_all(&BLOCK)?;
    file.sync_all()?;
    Ok(begun.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_disk_is_tried_and_nothing_stays_on_it() {
        let place = tempfile::tempdir().unwrap();
        assert!(sync_time(place.path().to_owned(), Arc::default()).await.is_some());
        assert_eq!(std::fs::read_dir(place.path()).unwrap().count(), 0);
        assert_eq!(sync_time(place.path().join("nowhere"), Arc::default()).await, None);
    }

    #[tokio::test]
    async fn a_disk_test_waits_for_the_previous_one() {
        let (place, in_flight) = (tempfile::tempdir().unwrap(), Arc::new(tokio::sync::Mutex::new(())));
        let _hung = in_flight.lock().await;
        let next = sync_time(place.path().join("nowhere"), in_flight.clone());
        assert!(tokio::time::timeout(Duration::from_millis(100), next).await.is_err());
    }
}
