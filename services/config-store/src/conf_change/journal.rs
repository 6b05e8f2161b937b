//! `configd/conf-change.json`: the trial of a corosync.conf and the last rollback, which must outlast a restart.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use config_store_core::conf_change::Trial;
use quorate_daemon::{Root, atomic_file::AtomicWrite};
use quorate_state::Format;
use quorate_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::local_conf::ConfFile;

const FILE: &str = "conf-change.json";
const FORMAT: Format = Format::V1;

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Journal {
    pub(crate) trial: Option<SavedTrial>,
    pub(crate) rollback: Option<Rollback>,
}

/// A [`Trial`] with the file to roll back to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedTrial {
    /// Version and digest of the file on trial.
    conf: String,
    before: String,
    together: Vec<u32>,
    was_quorate: bool,
    seconds: u64,
}

/// The last rollback. It is reported until the store has a version above `restored`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rollback {
    /// Version of the discarded file; 0 if it never was in the store.
    pub(crate) config_version: u64,
    pub(crate) restored: u64,
    pub(crate) description: String,
}

impl SavedTrial {
    pub(crate) fn new(trial: &Trial, before: &ConfFile) -> Self {
        Self {
            conf: trial.conf.to_string(),
            before: before.text.clone(),
            together: trial.together.iter().map(|node| node.get()).collect(),
            was_quorate: trial.was_quorate,
            seconds: trial.bound.as_secs(),
        }
    }

    /// The trial and the file to roll back to, if `local` is the file on trial.
    pub(crate) fn resume(&self, local: &ConfFile) -> Option<(Trial, ConfFile)> {
        let before =
            ConfFile::parse(self.before.as_bytes()).ok().filter(|_| local.id.to_string() == self.conf)?;
        let together = self.together.iter().filter_map(|id| NodeId::new(*id).ok()).collect();
        let bound = Duration::from_secs(self.seconds.min(u32::MAX.into()));
        Some((Trial { conf: local.id, together, was_quorate: self.was_quorate, bound }, before))
    }
}

impl Journal {
    /// Empty if the file is missing or unusable: the ring must start regardless.
    pub(crate) fn read(root: &Root) -> Self {
        let path = path(root);
        Self::read_at(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::error!(path = %path.display(), %error, "an interrupted change of corosync.conf cannot be rolled back");
            }
            Self::default()
        })
    }

    fn read_at(path: &Path) -> io::Result<Self> {
        FORMAT.parse(path.display(), &fs::read(path)?).map_err(io::Error::other)
    }

    /// A failure is logged, and matters only after a restart.
    pub(crate) fn write(&self, root: &Root) {
        let path = path(root);
        let write = || {
            FORMAT.check_file(&path).map_err(io::Error::other)?;
            AtomicWrite::new().create_parents().write(&path, serde_json::to_vec(&FORMAT.marked(self))?)
        };
        if let Err(error) = write() {
            tracing::error!(path = %path.display(), %error, "cannot record the state of the change of corosync.conf");
        }
    }
}

fn path(root: &Root) -> PathBuf {
    root.state_dir("configd").join(FILE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recorded_journal_opens_and_resumes_only_the_file_on_trial() {
        let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data");
        let open = |name: &str| Journal::read_at(&data.join(name)).expect("version 1 opens");
        let rollback = open("conf-change-rollback-v1.json").rollback.expect("it has one");
        assert_eq!((rollback.config_version, rollback.restored), (20, 21));
        let saved = open("conf-change-trial-v1.json").trial.expect("it has one");
        let before = ConfFile::parse(saved.before.as_bytes()).expect("a valid file");
        assert!(saved.resume(&before).is_none());

        let text = fs::read(data.join("conf-change-trial-v1.conf")).expect("the file on trial");
        let (trial, restored) =
            saved.resume(&ConfFile::parse(&text).expect("a valid file")).expect("resumed");
        assert_eq!((trial.together.len(), trial.was_quorate, restored.id), (2, true, before.id));
    }

    #[test]
    fn a_journal_of_a_newer_release_is_left_unchanged() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let root = Root::new(directory.path());
        let newer = r#"{"format_version":2}"#;
        AtomicWrite::new().create_parents().write(path(&root), newer).expect("written");
        Journal::read(&root).write(&root);
        assert_eq!(fs::read_to_string(path(&root)).expect("readable"), newer);
    }
}
