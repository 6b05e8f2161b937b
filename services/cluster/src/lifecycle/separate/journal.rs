//! The journal of a separation, from which clusterd resumes after a crash.

use std::time::Duration;

use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{LocalNode, error::Result, lifecycle::journal::Journal};

/// Bounds of the retry backoff. Retries never stop, since a separation cannot be rolled back.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// A separation in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeparationJournal {
    /// Name of the cluster; empty if its corosync.conf could not be read.
    pub cluster: String,
}

impl Journal for SeparationJournal {
    const FILE: &str = "separating.json";
    const DAMAGED: Reason = Reason::SeparationNoteDamaged;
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
    use quorate_daemon::Root;

    use super::*;
    use crate::files;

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
        assert!(
            rejected.is(Reason::StateFormatNewer) && rejected.message().contains(SeparationJournal::FILE),
            "{rejected}"
        );
    }
}
