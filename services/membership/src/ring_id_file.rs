//! The file that makes ring ids unique across restarts: `ringid_<nodeid>`, 8 bytes, little endian.
//!
//! A missing file counts as sequence 0, which the join messages of the other members raise.
//! A damaged one tells that there were rings: it goes on from the seconds since 1970, far above what rings can have used.
//! So a broken disk never keeps a node out, and leads to no ring id that was used before.
//!
//! This layout, which is corosync's, is format 1. A later format must be a JSON object with a `format_version`.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use membership_core::srp::message::RING_SEQ_STORED_MAX;
use quorate_daemon::atomic_file;
use quorate_state::Format;
use quorate_types::NodeId;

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

    /// Where it lies.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The stored sequence; 0 if there is none, the time in seconds if the file is damaged.
    ///
    /// # Errors
    /// Whatever reading fails with, other than a missing file; a file of a newer release.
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
    /// Whatever writing, syncing or renaming fails with; the old sequence is then still there.
    pub fn store(&self, sequence: u64) -> io::Result<()> {
        atomic_file::write(&self.path, sequence.to_le_bytes())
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
    fn what_was_stored_is_loaded() {
        let (_dir, file) = file();
        file.store(0x1_0000_0005).expect("writable");
        file.store(0x1_0000_0009).expect("writable");
        assert_eq!(file.load().expect("readable"), 0x1_0000_0009);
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
