//! The journal of a separation, from which clusterd resumes after a crash.

use std::{path::PathBuf, time::Duration};

use quorate_daemon::Root;
use quorate_state::Format;
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::{
    LocalNode,
    error::{Error, Result},
    files,
    lifecycle::STATE_DIR,
};

const FILE: &str = "separating.json";
/// Bounds of the retry backoff. Retries never stop, since a separation cannot be rolled back.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// A separation in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeparationJournal {
    /// Name of the cluster; empty if its corosync.conf could not be read.
    pub cluster: String,
}

impl SeparationJournal {
    fn path(root: &Root) -> PathBuf {
        root.state_dir(STATE_DIR).join(FILE)
    }

    /// Writes the journal.
    ///
    /// # Errors
    /// INTERNAL if the file cannot be written.
    pub fn write(&self, root: &Root) -> Result<()> {
        // No version marker: the first release rejects unknown fields.
        let text = serde_json::to_vec(self).expect("a text can be written");
        files::replace(&Self::path(root), &text, files::PRIVATE)
    }

    /// Reads the journal; `None` if no separation is in progress.
    ///
    /// # Errors
    /// INTERNAL or DATA_LOSS if the file cannot be read; FAILED_PRECONDITION if it is from a newer release.
    pub fn read(root: &Root) -> Result<Option<Self>> {
        let Some(text) = files::read(&Self::path(root))? else {
            return Ok(None);
        };
        Format::V1.check(Self::path(root).display(), &text)?;
        serde_json::from_slice(&text).map(Some).map_err(|error| {
            let message = format!("{} cannot be read: {error}", Self::path(root).display());
            Error::new(Code::DataLoss, Reason::SeparationNoteDamaged, message)
        })
    }

    /// Removes the journal.
    ///
    /// # Errors
    /// INTERNAL if the file cannot be removed.
    pub fn remove(root: &Root) -> Result<()> {
        files::remove(&Self::path(root))
    }
}

/// Resumes an interrupted separation, retrying until it completes or `shutdown`.
pub async fn resume(node: &LocalNode, shutdown: CancellationToken) {
    let mut pause = PAUSE_MIN;
    loop {
        match resume_once(node).await {
            Ok(()) => return,
            Err(error) => {
                tracing::warn!(reason = error.message(), ?pause, "the separation is incomplete; retrying");
                quorate_task::log(format!("{}; retrying", error.message()));
            }
        }
        tokio::select! {
            () = sleep(pause) => pause = (pause * 2).min(PAUSE_MAX),
            () = shutdown.cancelled() => return,
        }
    }
}

async fn resume_once(node: &LocalNode) -> Result<()> {
    let _busy = node.begin("cannot resume the separation").await?;
    // Read on every attempt: the operator may have completed it.
    let Some(journal) = SeparationJournal::read(&node.root)? else { return Ok(()) };
    tracing::info!(cluster = journal.cluster, "resuming an interrupted separation");
    super::execute(node).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_is_there_until_it_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let note = SeparationJournal { cluster: "lab".into() };
        assert_eq!(SeparationJournal::read(&root).unwrap(), None);
        note.write(&root).unwrap();
        assert_eq!(SeparationJournal::read(&root).unwrap(), Some(note));
        SeparationJournal::remove(&root).unwrap();
        assert_eq!(SeparationJournal::read(&root).unwrap(), None);
    }

    #[test]
    fn unknown_fields_are_ignored_and_a_newer_format_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let path = SeparationJournal::path(&root);
        files::replace(&path, br#"{"cluster":"lab","later":1}"#, files::PRIVATE).unwrap();
        SeparationJournal::read(&root).unwrap().unwrap().write(&root).unwrap();
        assert!(!std::fs::read_to_string(&path).unwrap().contains("format_version"));

        std::fs::write(&path, r#"{"format_version":2}"#).unwrap();
        let rejected = SeparationJournal::read(&root).unwrap_err();
        assert!(rejected.is(Reason::StateFormatNewer) && rejected.message().contains(FILE), "{rejected}");
    }
}
