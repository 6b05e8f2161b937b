//! The file `ev_tracking`: the highest expected votes this node ever had, one number as text.
//!
//! It counts after a restart if `expected_votes_tracking` is on, so that a node that starts alone does
//! not believe in a smaller cluster. Source: votequorum(5).

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use quorate_daemon::atomic_file::{self, AtomicWrite};

/// The file that stores the tracked expected votes.
#[derive(Debug, Clone)]
pub(crate) struct TrackingFile {
    path: PathBuf,
}

/// Why the stored number cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TrackingError {
    /// The file exists but cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file holds something else than a number.
    #[error("{} does not contain a number of votes; delete it to start without tracked votes", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The parse error.
        source: std::num::ParseIntError,
    },
    /// The number cannot be stored.
    #[error("cannot write {}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl TrackingFile {
    pub(crate) fn new(state_dir: &Path) -> Self {
        Self { path: state_dir.join("ev_tracking") }
    }

    /// The stored number, if there is one.
    pub(crate) fn load(&self) -> Result<Option<u32>, TrackingError> {
        let unreadable = |source| TrackingError::Read { path: self.path.clone(), source };
        let text = quorate_daemon::if_found(fs::read_to_string(&self.path)).map_err(unreadable)?;
        let Some(text) = text else { return Ok(None) };
        let votes = text.trim().parse();
        votes.map(Some).map_err(|source| TrackingError::Malformed { path: self.path.clone(), source })
    }

    /// Removes the number; there need not be one.
    pub(crate) fn forget(&self) -> Result<(), TrackingError> {
        atomic_file::remove(&self.path)
            .map_err(|source| TrackingError::Write { path: self.path.clone(), source })
    }

    /// Replaces the number; it is on the disk when this returns.
    pub(crate) fn store(&self, votes: u32) -> Result<(), TrackingError> {
        let written = AtomicWrite::new().create_parents().write(&self.path, format!("{votes}\n"));
        written.map_err(|source| TrackingError::Write { path: self.path.clone(), source })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_value_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let file = TrackingFile::new(&dir.path().join("var/lib/quorate/quorumd"));
        assert_eq!(file.load().unwrap(), None);

        file.store(3).unwrap();
        file.store(5).unwrap();

        assert_eq!(file.load().unwrap(), Some(5));
        file.forget().unwrap();
        file.forget().unwrap();
        assert_eq!(file.load().unwrap(), None);
    }

    #[test]
    fn a_damaged_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let file = TrackingFile::new(dir.path());
        fs::write(dir.path().join("ev_tracking"), "many\n").unwrap();

        let err = file.load().unwrap_err();

        assert!(err.to_string().ends_with(
            "ev_tracking does not contain a number of votes; delete it to start without tracked votes"
        ));
    }
}
