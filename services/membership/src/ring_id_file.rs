//! The file that makes ring ids unique across restarts: `ringid_<nodeid>`, 8 bytes, little endian.
//!
//! It holds an upper bound of the sequences in use, which the ring raises ahead of time through a [`RingIdWriter`].
//! A missing file counts as sequence 0, which the join messages of the other members raise.
//! A corrupt file implies earlier rings: the sequence resumes at the Unix time in seconds, far above any used one.
//! So a broken disk never keeps a node out, and leads to no ring id that was used before.
//!
//! This layout, which is corosync's, is format 1. A later format must be a JSON object with a `format_version`.

use std::{
    fs, io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    thread::{self, JoinHandle},
    time::{SystemTime, UNIX_EPOCH},
};

use membership_core::srp::message::RING_SEQ_STORED_MAX;
use quorate_daemon::atomic_file;
use quorate_state::Format;
use quorate_types::NodeId;
use tokio::sync::Notify;

/// Where one node's ring sequence is kept.
#[derive(Debug, Clone)]
pub struct RingIdFile {
    path: PathBuf,
}

impl RingIdFile {
    /// The file of this node in the daemon's state directory, which must exist.
    #[must_use]
    pub fn new(state_dir: &Path, node: NodeId) -> Self {
        Self { path: state_dir.join(format!("ringid_{node}")) }
    }

    /// The file's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The stored sequence; 0 if there is none, the time in seconds if the file is damaged.
    ///
    /// # Errors
    /// Any read error other than a missing file; a file of a newer release.
    pub fn load(&self) -> io::Result<u64> {
        match fs::read(&self.path) {
            Ok(bytes) => match <[u8; 8]>::try_from(bytes.as_slice()).map(u64::from_le_bytes) {
                Ok(sequence) if sequence <= RING_SEQ_STORED_MAX => Ok(sequence),
                _ => {
                    Format::V1.check(self.path.display(), &bytes).map_err(io::Error::other)?;
                    let sequence = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
                    tracing::warn!(path = %self.path.display(), length = bytes.len(), sequence, "the ring ID file is corrupt, continuing with a sequence derived from the clock");
                    Ok(sequence)
                }
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Makes the sequence durable: the file holds the old or the new one, never a part.
    ///
    /// # Errors
    /// Any write, sync or rename error; the file then still covers the old sequence.
    pub fn store(&self, sequence: u64) -> io::Result<()> {
        match atomic_file::write(&self.path, sequence.to_le_bytes()) {
            // A full disk must not cost the node its vote at the next membership change.
            Err(error)
                if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
            {
                self.overwrite(sequence).or(Err(error))
            }
            result => result,
        }
    }

    /// Writes in place, which needs no free block unless the file system is copy-on-write. The 8 bytes are within one
    /// sector, so the write is atomic.
    fn overwrite(&self, sequence: u64) -> io::Result<()> {
        let file = fs::OpenOptions::new().write(true).open(&self.path)?;
        if file.metadata()?.len() != 8 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        file.write_all_at(&sequence.to_le_bytes(), 0)?;
        file.sync_all()?;
        // The failed replacement may have renamed the file without syncing the directory.
        atomic_file::sync_parent(&self.path)
    }
}

/// Stores sequences on another thread, one at a time, so that a slow disk does not delay the token.
#[derive(Debug, Default)]
pub struct RingIdWriter {
    thread: Option<JoinHandle<io::Result<u64>>>,
    done: Arc<Notify>,
}

impl RingIdWriter {
    /// Begins to store a sequence.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    ///
    /// # Panics
    /// If the result of the previous write has not been taken.
    pub fn start(&mut self, file: RingIdFile, sequence: u64) -> io::Result<()> {
        assert!(self.thread.is_none(), "the ring stores one sequence at a time");
        let done = Arc::clone(&self.done);
        let write = move || {
            let result = file.store(sequence);
            done.notify_one();
            result.map(|()| sequence)
        };
        self.thread = Some(thread::Builder::new().name("ring-id".to_owned()).spawn(write)?);
        Ok(())
    }

    /// Waits until [`RingIdWriter::take`] has a result. Cancel-safe.
    pub async fn finished(&self) {
        self.done.notified().await;
    }

    /// The stored sequence, or the error; `None` if no write was started. Blocks until the write ends.
    pub fn take(&mut self) -> Option<io::Result<u64>> {
        Some(self.thread.take()?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    }
}

impl Drop for RingIdWriter {
    /// Waits for the write in progress: if it ended later, it could replace a higher sequence of the next ring.
    fn drop(&mut self) {
        if let Some(Err(error)) = self.take() {
            tracing::warn!(%error, "cannot store the ring ID of a ring that has ended");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> (tempfile::TempDir, RingIdFile) {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = RingIdFile::new(dir.path(), NodeId::new(3).expect("not 0"));
        (dir, file)
    }

    #[test]
    fn a_missing_file_counts_as_zero() {
        let (_dir, file) = file();
        assert_eq!(file.load().expect("readable"), 0);
    }

    #[test]
    fn a_stored_sequence_is_loaded() {
        let (_dir, file) = file();
        file.store(0x1_0000_0005).expect("writable");
        file.store(0x1_0000_0009).expect("writable");
        assert_eq!(file.load().expect("readable"), 0x1_0000_0009);
    }

    #[test]
    fn only_an_intact_file_is_overwritten_in_place() {
        let (_dir, file) = file();
        assert_eq!(file.overwrite(5).expect_err("missing").kind(), io::ErrorKind::NotFound);
        fs::write(file.path(), [1; 9]).expect("writable");
        assert_eq!(file.overwrite(5).expect_err("damaged").kind(), io::ErrorKind::InvalidData);

        file.store(0x4ff).expect("writable");
        file.overwrite(0x503).expect("writable");
        assert_eq!(file.load().expect("readable"), 0x503);
    }

    #[tokio::test]
    async fn the_writer_reports_the_stored_sequence_or_the_error() {
        let (dir, file) = file();
        let mut writer = RingIdWriter::default();
        writer.start(file.clone(), 1029).expect("a thread");
        writer.finished().await;
        assert_eq!(writer.take().expect("started").expect("writable"), 1029);

        fs::create_dir(dir.path().join("ringid_3.new")).expect("writable");
        writer.start(file.clone(), 1033).expect("a thread");
        writer.finished().await;
        assert!(writer.take().expect("started").is_err());
        assert_eq!(file.load().expect("readable"), 1029);
    }

    #[test]
    fn no_write_outlives_its_writer() {
        let (_dir, file) = file();
        let mut writer = RingIdWriter::default();
        writer.start(file.clone(), 1029).expect("a thread");
        drop(writer);
        assert_eq!(file.load().expect("readable"), 1029);
    }

    #[test]
    fn a_sequence_that_no_ring_can_have_had_is_damage() {
        let (_dir, file) = file();
        fs::write(file.path(), [0xff; 8]).expect("writable");
        assert!((1 << 30..1 << 40).contains(&file.load().expect("readable")));
    }

    #[test]
    fn after_a_file_cut_short_by_a_crash_no_sequence_is_used_again() {
        let (_dir, file) = file();
        file.store(0x1234).expect("writable");
        fs::write(file.path(), [1, 2, 3]).expect("writable");
        assert!(file.load().expect("readable") > 0x1234);
    }

    #[test]
    fn a_file_of_a_newer_release_is_not_taken_for_damage() {
        let (_dir, file) = file();
        fs::write(file.path(), r#"{"format_version":2,"sequence":9}"#).expect("writable");
        let error = file.load().expect_err("newer").to_string();
        assert!(error.contains("ringid_3 was written by a newer version"), "{error}");
    }
}
